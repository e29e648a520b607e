//! Finds processes by a mark in their environment, whoever their parent is by now: what a child was started
//! with, its children and theirs have too. Called by tests that look for processes left behind.

use super::system;
pub use super::system::Found;

/// The variable that carries the mark.
pub const VARIABLE: &str = "CLUSTER_TEST_MARK";

/// A mark that no other test of any run has.
pub fn new(label: &str) -> String {
    use std::sync::atomic::{AtomicU64, Ordering};
    static NEXT: AtomicU64 = AtomicU64::new(0);
    format!("{label}-{}-{}", std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed))
}

/// Every living process that carries `mark`.
pub fn all(mark: &str) -> Vec<Found> {
    let mut found = system::processes_with(&format!("{VARIABLE}={mark}"));
    found.sort_by_key(|process| process.pid);
    found
}

/// Kills every process that carries `mark`.
pub fn kill_all(mark: &str) {
    for process in all(mark) {
        // The process may have ended with its parent.
        let _ = system::signal(process.pid, libc::SIGKILL);
    }
}

/// Processes as a table, as `ps -o pid,ppid,pgid,s,args` prints it.
pub fn table(found: &[Found]) -> String {
    let lines: Vec<String> = found.iter().map(|process| format!("\n{process}")).collect();
    format!("{:>8} {:>8} {:>8} S ARGS{}", "PID", "PPID", "PGID", lines.concat())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)] // a test that can't prepare itself has failed
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn a_process_is_found_by_its_mark_with_its_children_until_it_ends() {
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
        let mut said = [0; 2];
        std::io::Read::read_exact(&mut shell.stdout.take().unwrap(), &mut said).unwrap();
        let pid = libc::pid_t::try_from(shell.id()).unwrap();
        let found = all(&mark);
        let is_family = found.iter().all(|process| process.pid == pid || process.parent == pid);
        assert!(found.len() == 2 && is_family, "{}", table(&found));
        drop(shell.stdin.take());
        shell.wait().unwrap();
        assert_eq!(all(&mark), []);
    }
}
