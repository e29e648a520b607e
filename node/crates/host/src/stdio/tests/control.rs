//! Pausing and killing a child, and the lock on its folder.

use super::*;
use crate::stdio::guarded::GuardedChild;
use crate::stdio::guardian::SpawnRequest;
use nix::fcntl::{Flock, FlockArg};
use ringway_state::Processes;

async fn start_guarded(children: &Children, script: &str, folder: Option<&str>) -> GuardedChild {
    let request = SpawnRequest::for_command(&sh(script), SESSION, folder, &Default::default())
        .and_then(|it| it.to_bytes());
    children.guardian().expect("a guardian").start_child(&request.expect("a request")).await.expect("a shell")
}

on_each_system!(pause_stops_all_processes);
async fn pause_stops_all_processes(children: Children) {
    let detach = if adopts_orphans(&children) { "setsid" } else { "" };
    let script = format!("({detach} sh -c 'echo $$; exec sleep 600' &); exec cat");
    let child = start_guarded(&children, &script, None).await;
    let orphan = child.stdout.read_until(|output| output.ends_with(b"\n")).await.expect("a line");
    let orphan = String::from_utf8_lossy(&orphan);

    let pids = [child.pid, orphan.trim().parse().expect("a pid")].map(Pid::from_raw);
    let count = |is_stopped| {
        processes::running().iter().filter(|it| pids.contains(&it.pid) && it.is_stopped == is_stopped).count()
    };
    let paused = child.reports.processes.pause();
    wait_until("both have stopped", || count(true) == 2).await;
    drop(child.reports.processes.pause_without_waiting());
    assert_eq!(count(true), 2, "the first pause still holds");
    drop(paused);
    wait_until("both run", || count(false) == 2).await;

    let _paused = child.reports.processes.pause();
    child.reports.processes.kill();
    wait_until("both have ended", || count(true) + count(false) == 0).await;
}

on_each_system!(warden_locks_the_folder);
async fn warden_locks_the_folder(children: Children) {
    let dir = nix::unistd::mkdtemp(&std::env::temp_dir().join("ringway-lock-XXXXXX")).expect("a directory");
    let can_lock = |mode| Flock::lock(fs::File::open(&dir).expect("it exists"), mode).is_ok();
    let child = start_guarded(&children, "cat", dir.to_str()).await;
    assert!(can_lock(FlockArg::LockSharedNonblock) && !can_lock(FlockArg::LockExclusiveNonblock));
    child.reports.processes.kill();
    child.reports.wait_all_exited().await;
    assert!(can_lock(FlockArg::LockExclusiveNonblock));
    fs::remove_dir(&dir).expect("it is empty");
}

/// The line's second half comes only after the pause has begun. A stopped child could not write it.
#[tokio::test]
async fn pause_waits_for_the_end_of_a_message() {
    let children = Children::new(None);
    let mut child = start_guarded(&children, "printf half; read line; echo; exec cat", None).await;
    child.stdout.read_until(|output| !output.is_empty()).await.expect("a beginning");
    assert!(child.stdout.is_in_use());

    let processes = child.reports.processes.clone();
    let pausing = tokio::task::spawn_blocking(move || processes.pause());
    tokio::time::sleep(Duration::from_millis(50)).await;
    tokio::io::AsyncWriteExt::write_u8(&mut child.stdin, b'\n').await.expect("an open pipe");
    let rest = child.stdout.read_until(|output| output.ends_with(b"\n"));
    tokio::time::timeout(Duration::from_secs(60), rest).await.expect("a running child").expect("an end");
    assert!(!child.stdout.is_in_use());
    pausing.await.expect("no panic");
}
