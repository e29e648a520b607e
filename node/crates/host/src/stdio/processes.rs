//! Pauses or kills a child with its descendants.

use nix::sys::signal::{Signal, kill, killpg};
use nix::unistd::Pid;
use ringway_os::sys::System;
use std::sync::Arc;
use std::sync::atomic::{AtomicI32, Ordering};
use std::time::{Duration, Instant};

/// How long to wait for threads to stop. A thread that waits in vfork(2) for a stopped process never does.
const STOP_TIMEOUT: Duration = Duration::from_millis(500);
const POLL_MIN: Duration = Duration::from_micros(20);

/// The processes of one child. The methods block, and do nothing once the child's exit has been reported.
#[derive(Clone, Debug)]
pub(crate) struct ProcessTree {
    /// 0 while there is no child.
    child: Arc<AtomicI32>,
    pub(super) warden: Option<Pid>,
    pub(super) system: &'static dyn System,
}

impl ProcessTree {
    pub(super) fn new(system: &'static dyn System) -> Self {
        Self { child: Arc::default(), warden: None, system }
    }

    pub(super) fn set_child(&self, pid: Option<i32>) {
        self.child.store(pid.unwrap_or(0), Ordering::SeqCst);
    }

    fn child(&self) -> Option<Pid> {
        Some(self.child.load(Ordering::SeqCst)).filter(|pid| *pid > 0).map(Pid::from_raw)
    }

    fn list(&self) -> Vec<Pid> {
        self.child().and(self.warden).map(|warden| self.system.descendants(warden)).unwrap_or_default()
    }

    fn signal_group(&self, signal: Signal) {
        if let Some(child) = self.child() {
            let _ = killpg(child, signal); // fails if the group is empty
        }
    }
}

impl ringway_state::Processes for ProcessTree {
    /// Stops the processes with SIGSTOP. On Linux, also waits up to [`STOP_TIMEOUT`] for all their threads. Pauses of
    /// one child must not overlap.
    fn pause(&self) -> Box<dyn Send> {
        let mut paused = PauseGuard { processes: self.clone(), stopped: Vec::new() };
        let began = Instant::now();
        self.signal_group(Signal::SIGSTOP);

        // A process can fork until it has stopped, so repeat until no new one appears.
        loop {
            let known = paused.stopped.len();
            for pid in self.list() {
                if paused.stopped.contains(&pid) || kill(pid, Signal::SIGSTOP).is_err() {
                    continue;
                }
                paused.stopped.push(pid);
                // Parents first: a shell that sees its job stop moves the job to the background.
                while self.system.is_running(pid) && began.elapsed() < STOP_TIMEOUT {
                    std::thread::sleep(POLL_MIN.max(began.elapsed() / 4));
                }
            }
            if paused.stopped.len() == known || began.elapsed() >= STOP_TIMEOUT {
                return Box::new(paused);
            }
        }
    }

    /// Sends SIGKILL, which also ends paused processes.
    fn kill(&self) {
        let pids = self.list();
        self.signal_group(Signal::SIGKILL);
        for pid in pids {
            let _ = kill(pid, Signal::SIGKILL);
        }
    }

    fn mapped_inodes(&self) -> Vec<u64> {
        self.list().into_iter().flat_map(|pid| self.system.mapped_inodes(pid)).collect()
    }
}

/// Resumes the processes when dropped.
struct PauseGuard {
    processes: ProcessTree,
    stopped: Vec<Pid>,
}

impl Drop for PauseGuard {
    fn drop(&mut self) {
        if self.processes.child().is_some() {
            for pid in self.stopped.iter().rev() {
                let _ = kill(*pid, Signal::SIGCONT);
            }
            self.processes.signal_group(Signal::SIGCONT);
        }
    }
}
