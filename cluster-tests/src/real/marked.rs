//! Finds leaked processes, even reparented ones, by a marker in their inherited environment.

use super::system;
pub use super::system::ProcessInfo;

/// The environment variable that holds the marker.
/// Servers inherit it, because it looks like a part of the locale.
pub const VARIABLE: &str = "LC_CLUSTER_TEST_MARK";

/// Returns a marker that is unique across tests and runs.
pub fn new(label: &str) -> String {
    use std::sync::atomic::{AtomicU64, Ordering};
    static NEXT: AtomicU64 = AtomicU64::new(0);
    format!("{label}-{}-{}", std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed))
}

/// Returns all live processes with `mark` in their environment.
pub fn all(mark: &str) -> Vec<ProcessInfo> {
    let mut found = system::processes_with(&format!("{VARIABLE}={mark}"));
    found.sort_by_key(|process| process.pid);
    found
}

/// Kills all processes with `mark` in their environment.
pub fn kill_all(mark: &str) {
    for process in all(mark) {
        // The process may have exited with its parent.
        let _ = system::signal(process.pid, libc::SIGKILL);
    }
}

/// Formats processes like `ps -o pid,ppid,pgid,s,args`.
pub fn table(found: &[ProcessInfo]) -> String {
    let lines: Vec<String> = found.iter().map(|process| format!("\n{process}")).collect();
    format!("{:>8} {:>8} {:>8} S ARGS{}", "PID", "PPID", "PGID", lines.concat())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)] // test setup may panic
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn finds_marked_process_and_children_until_exit() {
        let mark = new("marked");
        assert_eq!(all(&mark), []);
        let script = "sleep 60 & echo up; read line; kill $!; wait";
        let mut shell = Command::new("sh")
            .args(["-c", script])
            .env(VARIABLE, &mark)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut output = [0; 2];
        std::io::Read::read_exact(&mut shell.stdout.take().unwrap(), &mut output).unwrap();
        let pid = libc::pid_t::try_from(shell.id()).unwrap();
        let found = all(&mark);
        let is_family = found.iter().all(|process| process.pid == pid || process.parent == pid);
        assert!(found.len() == 2 && is_family, "{}", table(&found));
        drop(shell.stdin.take());
        shell.wait().unwrap();
        assert_eq!(all(&mark), []);
    }
}
