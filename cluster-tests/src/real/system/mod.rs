//! Operating system access for the harness: process lists, signals and resource limits.

#[cfg(target_os = "linux")]
mod linux;
#[cfg_attr(
    target_os = "linux",
    expect(dead_code, unreachable_pub, reason = "on Linux only its test uses it")
)]
mod portable;

use std::fmt::{self, Display};
use std::time::{Duration, Instant};

use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::signal::Signal;
use nix::unistd::Pid;

#[cfg(target_os = "linux")]
pub use linux::*;
#[cfg(not(target_os = "linux"))]
pub use portable::*;

/// Selects the node's system layer. Unlike other settings, nodes inherit it from the test run.
pub const VARIABLE: &str = "RINGWAY_SYSTEM";

/// Time allowed for SIGSTOP to take effect, normally a few scheduler time slices.
const FREEZE_DEADLINE: Duration = Duration::from_secs(30);

/// One process, as `ps` would show it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProcessInfo {
    pub pid: libc::pid_t,
    pub parent: libc::pid_t,
    pub group: libc::pid_t,
    /// The kernel's state letter, such as `R`, `S` or `D`. Searches by environment never find zombies (`Z`).
    pub state: char,
    pub command: String,
}

impl Display for ProcessInfo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ProcessInfo { pid, parent, group, state, command } = self;
        write!(f, "{pid:>8} {parent:>8} {group:>8} {state} {command}")
    }
}

/// Returns whether nodes use the portable system layer, which has weaker guarantees (docs/deployment.md#platforms).
pub fn is_portable() -> bool {
    !cfg!(target_os = "linux") || std::env::var_os(VARIABLE).is_some_and(|value| value == "portable")
}

/// Returns all processes except zombies.
pub fn live_processes() -> Vec<ProcessInfo> {
    process_table().into_iter().filter(|process| !matches!(process.state, 'Z' | 'X')).collect()
}

/// Returns the live descendants of a process. Ringway's processes hide their environment, so markers cannot find them.
pub fn descendants(ancestor: libc::pid_t) -> Vec<ProcessInfo> {
    let mut others = live_processes();
    let mut found = Vec::new();
    let mut parents = vec![ancestor];
    while let Some(parent) = parents.pop() {
        for child in others.extract_if(.., |process| process.parent == parent) {
            parents.push(child.pid);
            found.push(child);
        }
    }
    found
}

/// Sends a signal to a process that the test started, directly or through a node.
pub fn signal(pid: libc::pid_t, signal: libc::c_int) -> nix::Result<()> {
    nix::sys::signal::kill(Pid::from_raw(pid), Signal::try_from(signal)?)
}

/// Sends SIGSTOP and waits until the process has stopped. Its sockets and pipes stay open but unresponsive.
pub fn freeze(pid: libc::pid_t) -> anyhow::Result<()> {
    signal(pid, libc::SIGSTOP)?;
    // One thread receives the signal and stops the others, which may keep running for a while on a busy machine.
    let end = Instant::now() + FREEZE_DEADLINE;
    while !is_stopped(pid) {
        anyhow::ensure!(Instant::now() < end, "process {pid} does not stop");
        std::thread::sleep(Duration::from_millis(1));
    }
    Ok(())
}

/// Sends SIGKILL to a process that the test started. Panics if it does not exist.
pub fn kill(pid: libc::pid_t) {
    signal(pid, libc::SIGKILL).unwrap_or_else(|error| panic!("killing {pid}: {error}"));
}

/// Raises the limit on open files, which all tests of a program share, and returns the new limit.
pub fn raise_open_files() -> nix::Result<libc::rlim_t> {
    /// macOS reports an infinite hard limit, but may refuse more than `OPEN_MAX`.
    const OPEN_MAX: libc::rlim_t = 10_240;
    let (soft, hard) = getrlimit(Resource::RLIMIT_NOFILE)?;
    let raised = if cfg!(target_os = "linux") { hard } else { hard.min(OPEN_MAX).max(soft) };
    setrlimit(Resource::RLIMIT_NOFILE, raised, hard)?;
    Ok(raised)
}
