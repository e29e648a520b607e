//! Pauses or kills a child with its descendants.

use super::stdout::Stdout;
use crate::timers::{MESSAGE_END_TIMEOUT, PAUSE_POLL_MIN, PAUSE_TIMEOUT};
use nix::sys::signal::{Signal, kill, killpg};
use nix::unistd::Pid;
use ringway_os::sys::{Activity, Descendants, System};
use ringway_runtime::MutexExt;
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicBool, AtomicI32, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Instant;

const PIPE_CAPACITY: i32 = 64 << 10;
/// The most that an unprivileged process gets. A user's pipes can have only 64 MiB together, so this is for pauses only.
const PAUSED_PIPE_CAPACITY: i32 = 1 << 20;

/// The processes of one child. The methods block, and do nothing once the child's exit has been reported.
#[derive(Clone, Debug)]
pub(crate) struct ProcessTree {
    /// 0 while there is no child.
    child: Arc<AtomicI32>,
    pub(super) warden: Option<Pid>,
    pub(super) system: &'static dyn System,
    pub(super) stdout: Weak<Stdout>,
    pauses: Arc<Mutex<Pauses>>,
    was_killed: Arc<AtomicBool>,
}

/// The saver and the watchdog pause independently, so the processes resume when the last pause ends.
#[derive(Debug, Default)]
struct Pauses {
    count: usize,
    /// The processes that the ended pauses have stopped.
    stopped: Vec<Pid>,
}

impl ProcessTree {
    pub(super) fn new(system: &'static dyn System) -> Self {
        Self {
            child: Arc::default(),
            warden: None,
            system,
            stdout: Weak::new(),
            pauses: Arc::default(),
            was_killed: Arc::default(),
        }
    }

    pub(super) fn set_child(&self, pid: Option<i32>) {
        self.child.store(pid.unwrap_or(0), Ordering::SeqCst);
    }

    fn child(&self) -> Option<Pid> {
        Some(self.child.load(Ordering::SeqCst)).filter(|pid| *pid > 0).map(Pid::from_raw)
    }

    /// Returns the processes that can be found.
    pub(super) fn list(&self) -> Vec<Pid> {
        self.descendants().pids
    }

    fn descendants(&self) -> Descendants {
        match (self.child(), self.warden) {
            (Some(_), Some(warden)) => self.system.descendants(warden),
            (child, _) => Descendants { pids: Vec::new(), is_complete: child.is_none() },
        }
    }

    pub(super) fn activity(&self) -> Activity {
        let mut activity: Activity = self.list().into_iter().map(|pid| self.system.activity(pid)).sum();
        activity.is_held_up |= self.pauses.locked().count > 0;
        activity
    }

    pub(super) fn was_killed(&self) -> bool {
        self.was_killed.load(Ordering::SeqCst)
    }

    /// Sends SIGSTOP to all processes. Each stops at the end of its current system call.
    pub(super) fn pause_without_waiting(&self) -> PauseGuard {
        let mut paused = self.pause_group();
        paused.stopped.extend(self.list().into_iter().filter(|pid| kill(*pid, Signal::SIGSTOP).is_ok()));
        paused
    }

    fn pause_group(&self) -> PauseGuard {
        self.pauses.locked().count += 1;
        self.resize_stdout(PAUSED_PIPE_CAPACITY); // so that a write that has just begun can finish
        self.signal_group(Signal::SIGSTOP);
        PauseGuard { processes: self.clone(), stopped: Vec::new() }
    }

    fn resize_stdout(&self, capacity: i32) {
        if let Some(stdout) = self.stdout.upgrade() {
            self.system.resize_pipe(stdout.as_fd(), capacity);
        }
    }

    fn wait_for_message_end(&self) {
        let began = Instant::now();
        while self.stdout.upgrade().is_some_and(|stdout| stdout.is_in_use())
            && began.elapsed() < MESSAGE_END_TIMEOUT
        {
            std::thread::sleep(PAUSE_POLL_MIN.max(began.elapsed() / 16));
        }
    }

    fn signal_group(&self, signal: Signal) {
        if let Some(child) = self.child() {
            let _ = killpg(child, signal); // fails if the group is empty
        }
    }
}

impl ringway_state::Processes for ProcessTree {
    /// Stops the processes with SIGSTOP. On Linux, also waits up to [`PAUSE_TIMEOUT`] for all their threads.
    fn pause(&self) -> Box<dyn Send> {
        self.wait_for_message_end();
        let mut paused = self.pause_group();
        let began = Instant::now();

        // A process can fork until it has stopped, so repeat until no new one appears.
        loop {
            let known = paused.stopped.len();
            for pid in self.list() {
                if paused.stopped.contains(&pid) || kill(pid, Signal::SIGSTOP).is_err() {
                    continue;
                }
                paused.stopped.push(pid);
                // Parents first: a shell that sees its job stop moves the job to the background.
                while self.system.is_running(pid) && began.elapsed() < PAUSE_TIMEOUT {
                    std::thread::sleep(PAUSE_POLL_MIN.max(began.elapsed() / 4));
                }
            }
            if paused.stopped.len() == known || began.elapsed() >= PAUSE_TIMEOUT {
                return Box::new(paused);
            }
        }
    }

    /// Sends SIGKILL, which also ends paused processes.
    fn kill(&self) {
        self.was_killed.store(true, Ordering::SeqCst);
        let pids = self.list();
        self.signal_group(Signal::SIGKILL);
        for pid in pids {
            let _ = kill(pid, Signal::SIGKILL);
        }
    }

    fn mapped_inodes(&self) -> Option<Vec<u64>> {
        let Descendants { pids, is_complete } = self.descendants();
        let lists: Option<Vec<_>> = pids.into_iter().map(|pid| self.system.mapped_inodes(pid)).collect();
        lists.filter(|_| is_complete).map(|lists| lists.concat())
    }
}

/// Ends a pause when dropped.
pub(super) struct PauseGuard {
    processes: ProcessTree,
    stopped: Vec<Pid>,
}

impl Drop for PauseGuard {
    fn drop(&mut self) {
        let mut pauses = self.processes.pauses.locked();
        pauses.count -= 1;
        pauses.stopped.append(&mut self.stopped);
        if pauses.count == 0 && self.processes.child().is_some() {
            self.processes.resize_stdout(PIPE_CAPACITY);
            for pid in pauses.stopped.drain(..).rev() {
                let _ = kill(pid, Signal::SIGCONT);
            }
            self.processes.signal_group(Signal::SIGCONT);
        }
    }
}
