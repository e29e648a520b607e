//! Tests with real child processes and a real guardian, for each implementation of [`System`].

use super::*;
use crate::Launcher;
use crate::spares::Spares;
use bytes::Bytes;
use nix::sys::signal::{self, Signal};
use nix::unistd::Pid;
use ringway_mcp::Message;
use ringway_mcp::channel::Channel;
use std::fs;
use std::time::{Duration, Instant};

use tokio::task::JoinSet;

/// Declares a test for each implementation of [`System`], from an async function that takes [`Children`].
macro_rules! on_each_system {
    ($test:ident) => {
        mod $test {
            #[cfg(target_os = "linux")]
            #[tokio::test]
            async fn linux() {
                super::$test(super::children_on(&ringway_os::sys::Linux)).await;
            }

            #[tokio::test]
            async fn portable() {
                super::$test(super::children_on(&ringway_os::sys::Portable)).await;
            }
        }
    };
}

mod control;
mod endings;
mod health;
mod logs;
mod probe;
mod processes;

/// A generous timeout, for busy machines.
const TIMEOUT: Duration = Duration::from_secs(60);
const ROUTE: &str = "/shell";
const SESSION: &str = "test";

/// The `printf` format with which scripts send a value.
const RESULT: &str = r#"{"jsonrpc":"2.0","id":0,"result":%s}\n"#;

fn command(program: &str, arguments: &[&str]) -> ChildCommand {
    ChildCommand {
        program: program.to_owned(),
        arguments: arguments.iter().map(|&one| one.to_owned()).collect(),
        start_timeout: TIMEOUT,
        env: [("RESULT".to_owned(), RESULT.to_owned())].into(),
        ..ChildCommand::default()
    }
}

fn sh(script: &str) -> ChildCommand {
    command("sh", &["-c", script])
}

fn children_on(system: &'static dyn System) -> Children {
    sys::open_files::raise();
    Children { system, ..Children::new(None) }
}

/// Starts `script` as a child. Also returns its pid, which is the id of its process group.
async fn start(children: &Children, script: &str) -> (Channel, Pid) {
    let command = sh(&format!("printf $RESULT $$; {script}"));
    let mut pipe = children.start(ROUTE, &command, SESSION, None).await.expect("a shell");
    let pid = next_pid(&mut pipe).await;
    (pipe, pid)
}

async fn next_pid(pipe: &mut Channel) -> Pid {
    Pid::from_raw(serde_json::from_slice(&next(pipe).await.expect("a line")).expect("a pid"))
}

/// Returns the result or error in the child's next response.
async fn next(pipe: &mut Channel) -> Option<Bytes> {
    let message = tokio::time::timeout(TIMEOUT, pipe.from.recv()).await.expect("in time")?;
    Some(message.raw(&["result"]).or(message.raw(&["error"])).unwrap_or_default().to_owned().into())
}

/// Sends a message, or a response with this result.
async fn send(pipe: &Channel, json: &str) {
    let message = Message::parse(json.to_owned().into())
        .or_else(|_| Message::parse(format!(r#"{{"jsonrpc":"2.0","id":0,"result":{json}}}"#).into()));
    pipe.to.send(message.expect("JSON").into()).await.expect("a child that listens");
}

async fn wait_all_exited(children: &Children) {
    tokio::time::timeout(TIMEOUT, children.wait_all_exited()).await.expect("in time");
}

fn are_groups_empty(groups: &[Pid]) -> bool {
    !processes::running().iter().any(|process| groups.contains(&process.group))
}

fn adopts_orphans(children: &Children) -> bool {
    children.system.name() == "linux"
}

/// Waits for all sessions to end, and asserts that these process groups are empty.
async fn assert_groups_exit(children: &Children, groups: &[Pid]) {
    wait_all_exited(children).await;
    if adopts_orphans(children) {
        assert!(are_groups_empty(groups));
    } else {
        wait_until("the killed processes have exited", || are_groups_empty(groups)).await;
    }
}

fn kill(pid: Pid) {
    signal::kill(pid, Signal::SIGKILL).expect("a process of this test");
}

async fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    let start = Instant::now();
    while !condition() {
        assert!(start.elapsed() < TIMEOUT, "timed out waiting until {what}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

on_each_system!(child_echoes_messages_in_order);
async fn child_echoes_messages_in_order(children: Children) {
    let mut pipe = children.start(ROUTE, &command("cat", &[]), "echo", None).await.expect("cat");
    for _ in 0..3 {
        send(&pipe, r#"{"id":1}"#).await;
        send(&pipe, r#"{"id":"ä"}"#).await;
        assert_eq!(next(&mut pipe).await, Some(Bytes::from_static(br#"{"id":1}"#)));
        assert_eq!(next(&mut pipe).await, Some(Bytes::from(r#"{"id":"ä"}"#)));
    }
    assert_eq!(children.count(), 1);
    drop(pipe);
    wait_all_exited(&children).await;
    assert_eq!(children.count(), 0);
}

on_each_system!(forwards_4_mib_message);
async fn forwards_4_mib_message(children: Children) {
    let mut pipe = children.start(ROUTE, &command("cat", &[]), "large", None).await.expect("cat");
    let large = format!("\"{}\"", "x".repeat(4 * 1024 * 1024));
    send(&pipe, &large).await;
    assert!(next(&mut pipe).await == Some(large.into()));
}

on_each_system!(drops_non_json_and_accepts_unterminated_line);
async fn drops_non_json_and_accepts_unterminated_line(children: Children) {
    let script = r#"printf 'Starting\n\n {"jsonrpc":"2.0","id":1,"result":{"a":1}}\r\n[INFO] up\n{"jsonrpc":"2.0","id":2,"result":{"b":2}}'"#;
    let (mut pipe, _) = start(&children, script).await;
    assert_eq!(next(&mut pipe).await, Some(Bytes::from_static(b"{\"a\":1}")));
    assert_eq!(next(&mut pipe).await, Some(Bytes::from_static(b"{\"b\":2}")));
    assert_eq!(next(&mut pipe).await, None);
}

on_each_system!(malformed_response_is_repaired_or_fails_call);
async fn malformed_response_is_repaired_or_fails_call(children: Children) {
    let script = r#"printf '{"jsonrpc":"2.0","id":1,"result":"\326\334!"}\n{"jsonrpc":"2.0","id":2,"result":NaN}\n'; printf $RESULT {}"#;
    let (mut pipe, _) = start(&children, script).await;
    let repaired = "\"\u{fffd}\u{fffd}!\"";
    assert_eq!(next(&mut pipe).await, Some(Bytes::from(repaired)));
    let error = next(&mut pipe).await.expect("a response");
    assert!(error.starts_with(br#"{"code":-31001"#), "{error:?}");
    assert_eq!(next(&mut pipe).await, Some(Bytes::from_static(b"{}")));
}

on_each_system!(start_error_names_program);
async fn start_error_names_program(children: Children) {
    let failure = async |program| {
        children.start(ROUTE, &command(program, &[]), "none", None).await.expect_err("no child")
    };
    let missing = failure("/no-such-program").await;
    assert_eq!(missing.kind(), io::ErrorKind::NotFound);
    assert!(missing.to_string().contains("no-such-program"), "{missing}");
    let forbidden = failure("/etc/passwd").await;
    assert_eq!(forbidden.kind(), io::ErrorKind::PermissionDenied);
    assert!(forbidden.to_string().contains("/etc/passwd"), "{forbidden}");
    assert_eq!(children.count(), 0);
}

on_each_system!(child_gets_configured_env_and_no_extra_fds);
async fn child_gets_configured_env_and_no_extra_fds(children: Children) {
    let (_other, _) = start(&children, "cat").await;
    let script = r#"for fd in 3 4 5 6 7 8 9; do (: >&$fd) 2>/dev/null && printf $RESULT $fd; done
        printf $RESULT "[\"$GREETING\",\"$RINGWAY_SESSION\",\"$RINGWAY_SYSTEM\"]""#;
    let mut command = sh(script);
    command.env.insert("GREETING".to_owned(), "hello".to_owned());
    let mut pipe = children.start(ROUTE, &command, "name", None).await.expect("a shell");
    assert_eq!(next(&mut pipe).await, Some(Bytes::from(r#"["hello","name",""]"#)));
}

#[cfg(target_os = "linux")]
on_each_system!(child_inherits_no_fds_or_signal_settings);
#[cfg(target_os = "linux")]
async fn child_inherits_no_fds_or_signal_settings(children: Children) {
    let _inheritable = nix::unistd::dup(fs::File::open("/dev/null").expect("a file")).expect("a descriptor");
    let (_other, _) = start(&children, "cat").await;
    let (mut pipe, _) = start(&children, "printf $RESULT $(ls /proc/self/fd | wc -l)").await;
    assert_eq!(next(&mut pipe).await, Some(Bytes::from("4")), "stdio, and the directory that `ls` reads");
    let masks = command(
        "sed",
        &["-En", r#"s/^Sig(Blk|Ign):.(.*)/{"jsonrpc":"2.0","id":0,"result":"\2"}/p"#, "/proc/self/status"],
    );
    let mut pipe = children.start(ROUTE, &masks, SESSION, None).await.expect("sed");

    for which in ["blocked", "ignored"] {
        let signals: String = serde_json::from_slice(&next(&mut pipe).await.expect("a line")).expect("JSON");
        let signals = u64::from_str_radix(&signals, 16).expect("a mask");
        // Signals from 32 on belong to the C library, which reserves the first few.
        assert_eq!(signals & 0x7fff_ffff, 0, "{which}: {signals:x}");
    }
}

on_each_system!(spares_are_used_once_and_replaced);
async fn spares_are_used_once_and_replaced(children: Children) {
    let children = &Arc::new(children);
    let states = ringway_state::test_util::dummy_states();
    let nodes = crate::sim::queries::nodes_of(&states);
    let neighbors = nodes.cluster().clone();
    let launcher = Arc::new(Launcher::new(children.clone(), states, nodes, neighbors));
    let spares = Spares::default();
    let wanted = |spare| Arc::new(ChildCommand { spare, ..sh("printf $RESULT $$; cat") });
    let wait_for_count =
        async |count| wait_until(&format!("{count} run"), || children.count() == count).await;

    let two = wanted(2);
    let take = |route| spares.take(&crate::LaunchSpec::anonymous(route, two.clone(), crate::Priority::Call));
    spares.configure(&launcher, vec![(ROUTE.to_owned(), two.clone())]);
    wait_for_count(2).await;
    assert!(take("/other").is_none());
    let (mut one, mut other) = (take(ROUTE).expect("a child"), take(ROUTE).expect("another"));
    assert_ne!(next(&mut one.channel).await, next(&mut other.channel).await);

    wait_for_count(4).await;
    // A spare that is dropped unused is replaced too.
    let idle = take(ROUTE).expect("another one");
    drop(idle);
    wait_for_count(4).await;
    let one_more = wanted(1);
    spares.configure(&launcher, vec![(ROUTE.to_owned(), one_more.clone())]);
    wait_for_count(3).await;
    assert!(take(ROUTE).is_none());

    drop((one, other));
    spares.end_all();
    wait_all_exited(children).await;
}

on_each_system!(child_gets_requested_open_file_limit);
async fn child_gets_requested_open_file_limit(children: Children) {
    let guardian = children.guardian().expect("a guardian");
    let mut request =
        SpawnRequest::for_command(&sh("ulimit -Sn"), "limit", None, &Default::default()).expect("no folder");
    request.open_files = Some(123);
    let child = guardian.start_child(&request.to_bytes().expect("short")).await.expect("a shell");
    let output = child.stdout.read_until(|_| false).await.expect("read");
    let output = String::from_utf8_lossy(&output);
    assert_eq!(output, "123\n");
}

on_each_system!(two_hundred_children_start_at_once);
async fn two_hundred_children_start_at_once(children: Children) {
    let children = Arc::new(children);
    let starting: JoinSet<_> = (0..200)
        .map(|_| {
            let children = children.clone();
            async move { start(&children, r#"read -r line; echo "$line"; read -r line"#).await }
        })
        .collect();
    let (mut pipes, groups): (Vec<_>, Vec<_>) = starting.join_all().await.into_iter().unzip();

    for pipe in &pipes {
        send(pipe, "{}").await;
    }

    for pipe in &mut pipes {
        assert_eq!(next(pipe).await, Some(Bytes::from_static(b"{}")));
    }
    assert_eq!(children.count(), 200);
    drop(pipes);
    assert_groups_exit(&children, &groups).await;
}
