//! Tests that no process survives the end of a session, child, warden, guardian or node.

use super::processes::parent;
use super::*;

/// Starts `script` and a daemon that ignores signals. If the system adopts orphans, the daemon also leaves the child's
/// process group and session. Returns the pids of child and daemon.
async fn start_with_daemon(children: &Children, script: &str) -> (Channel, [Pid; 2]) {
    let detach = if adopts_orphans(children) { "setsid" } else { "" };
    let daemon = r#"sh -c 'trap "" TERM HUP INT; sleep 1000 & printf $RESULT $$; wait'"#;
    let (mut pipe, child) = start(children, &format!("{detach} {daemon} & {script}")).await;
    let daemon = next_pid(&mut pipe).await;
    assert!(!are_groups_empty(&[child]));
    assert_eq!(are_groups_empty(&[daemon]), detach.is_empty());
    (pipe, [child, daemon])
}

/// A unique path for a file that a script creates.
fn marker_file() -> std::path::PathBuf {
    let name = u64::from_ne_bytes(ringway_os::random().expect("random bytes"));
    std::env::temp_dir().join(format!("ringway-test-{name:016x}"))
}

on_each_system!(session_end_kills_detached_daemons);
async fn session_end_kills_detached_daemons(children: Children) {
    let (pipe, groups) = start_with_daemon(&children, "exec cat").await;
    drop(pipe);
    assert_groups_exit(&children, &groups).await;
}

on_each_system!(child_gets_time_to_exit_gracefully);
async fn child_gets_time_to_exit_gracefully(children: Children) {
    let file = marker_file();
    let script = format!("cat >/dev/null; sleep 0.2; printf $RESULT '{{}}'; : > '{}'", file.display());
    let (pipe, _) = start(&children, &script).await;
    drop(pipe);
    wait_all_exited(&children).await;
    fs::remove_file(file).expect("the script ran to its end");
}

on_each_system!(child_that_ignores_signals_is_killed);
async fn child_that_ignores_signals_is_killed(children: Children) {
    let (mut pipe, child) =
        start(&children, "trap '' TERM INT HUP; printf $RESULT '{}'; while :; do sleep 1; done").await;
    next(&mut pipe).await.expect("the trap is set");
    let begun = Instant::now();
    drop(pipe);
    assert_groups_exit(&children, &[child]).await;
    assert!(begun.elapsed() >= Duration::from_secs(5), "2 s of grace and 3 s after SIGTERM");
}

on_each_system!(child_exit_closes_pipe_and_kills_descendants);
async fn child_exit_closes_pipe_and_kills_descendants(children: Children) {
    let script = "read line; (trap 'printf $RESULT 15' TERM; printf $RESULT '{}'; sleep 1000 & wait) & read line; printf $RESULT '{}'; exit 3";
    let (mut pipe, groups) = start_with_daemon(&children, script).await;
    for _ in 0..2 {
        send(&pipe, "{}").await;
        assert_eq!(next(&mut pipe).await, Some(Bytes::from_static(b"{}")));
    }
    let output = next(&mut pipe).await;
    assert_eq!(output, None, "the descendants that hold stdout are killed without a SIGTERM first");
    assert_groups_exit(&children, &groups).await;
    assert!(pipe.to.is_closed());
}

on_each_system!(child_that_closes_stdout_is_stopped);
async fn child_that_closes_stdout_is_stopped(children: Children) {
    let (mut pipe, child) = start(&children, "exec >&-; exec sleep 1000").await;
    assert_eq!(next(&mut pipe).await, None);
    assert_groups_exit(&children, &[child]).await;
}

on_each_system!(blocked_child_does_not_stall_other_children);
async fn blocked_child_does_not_stall_other_children(children: Children) {
    let (pipe, child) = start(&children, "exec sleep 1000").await;
    let large = Message::cancellation("1".repeat(1024 * 1024)); // a pipe holds 64 KiB
    let mut sent = 0;
    while pipe.to.send_timeout(large.clone().into(), Duration::from_secs(1)).await.is_ok() {
        sent += 1;
    }
    assert!((INPUT_CAPACITY..=INPUT_CAPACITY + 1).contains(&sent), "{sent}");

    let (mut other, _) = start(&children, "exec cat").await;
    send(&other, "{}").await;
    assert_eq!(next(&mut other).await, Some(Bytes::from_static(b"{}")));
    drop((pipe, other));
    assert_groups_exit(&children, &[child]).await;
}

on_each_system!(stdout_is_drained_so_child_can_exit);
async fn stdout_is_drained_so_child_can_exit(children: Children) {
    let file = marker_file();
    // More than the pipe holds: without a reader, the script would not reach its last command.
    let script = format!("cat >/dev/null; yes '[{:1000}]' | head -n 300; : > '{}'", 0, file.display());
    let (pipe, _) = start(&children, &script).await;
    let Channel { to, from, .. } = pipe;
    drop(to);
    wait_all_exited(&children).await;
    fs::remove_file(file).expect("the script ran to its end");
    drop(from);
}

on_each_system!(oversized_line_stops_child);
async fn oversized_line_stops_child(children: Children) {
    let (mut pipe, child) = start(&children, "printf $RESULT '{}'; cat /dev/zero").await;
    assert_eq!(next(&mut pipe).await, Some(Bytes::from_static(b"{}")));
    assert_eq!(next(&mut pipe).await, None);
    assert_groups_exit(&children, &[child]).await;
}

on_each_system!(killed_guardian_is_replaced_and_children_survive);
async fn killed_guardian_is_replaced_and_children_survive(children: Children) {
    let (mut pipe, child) = start(&children, "exec cat").await;
    let guardian = parent(parent(child));
    kill(guardian);
    send(&pipe, "{}").await;
    assert_eq!(next(&mut pipe).await, Some(Bytes::from_static(b"{}")), "the session goes on");
    let (mut other, other_child) = start(&children, "exec cat").await;
    send(&other, "[]").await;
    assert_eq!(next(&mut other).await, Some(Bytes::from_static(b"[]")));
    assert_ne!(parent(parent(other_child)), guardian);
    drop((pipe, other));
    assert_groups_exit(&children, &[child, other_child]).await;
}

on_each_system!(killed_warden_ends_only_its_own_session);
async fn killed_warden_ends_only_its_own_session(children: Children) {
    let (mut pipe, groups) = start_with_daemon(&children, "exec cat").await;
    let (mut other, _) = start(&children, "exec cat").await;
    kill(parent(groups[0]));
    assert_eq!(next(&mut pipe).await, None);
    wait_until("nothing is left", || are_groups_empty(&groups)).await;
    send(&other, "{}").await;
    assert_eq!(next(&mut other).await, Some(Bytes::from_static(b"{}")));
}

on_each_system!(node_death_kills_all_children);
async fn node_death_kills_all_children(children: Children) {
    // The kernel closes the descriptors of a killed node; shutting down a runtime does the same.
    let node = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .expect("a runtime");
    let started = node.spawn(async move {
        let stubborn = "trap '' TERM HUP; while :; do sleep 1000; done";
        let (first, first_groups) = start_with_daemon(&children, "exec cat").await;
        let (second, second_groups) = start_with_daemon(&children, stubborn).await;
        ((children, first, second), [first_groups, second_groups].concat())
    });

    let (state, groups) = started.await.expect("no panic");
    let guardian = parent(parent(groups[0]));
    node.shutdown_background();
    drop(state);
    wait_until("nothing is left", || are_groups_empty(&groups)).await;
    wait_until("the guardian and its wardens have ended", || are_groups_empty(&[guardian])).await;
}
