//! The warden: supervises one child from its start until its last descendant has exited.
//!
//! The warden is the child's parent. On Linux it also adopts descendants that detach (`setsid`, a double fork), so a
//! session's processes are all those below its warden. On other systems they are the child's process group.

use super::directories::ChildDirectories;
use super::sigchld::ChildExits;
use super::spawn::spawn;
use super::wire::{SpawnRequest, WardenReport, send_failure};
use crate::timers::{STDIN_CLOSE_GRACE, TERM_GRACE, TERM_GRACE_WITHOUT_NODE};
use nix::poll::PollTimeout;
use nix::sys::signal::{self, Signal};
use nix::unistd::Pid;
use ringway_os::sys::{self, reap};
use std::io::{self, Read};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

/// Backoff for polling killed processes that can't exit at once, as in an uninterruptible system call.
const KILL_POLL_MIN_MS: u16 = 10;
const KILL_POLL_MAX_MS: u16 = 1_000;

/// Starts the child requested on `control`, and returns once all its processes have exited.
pub(super) fn run(control: UnixStream, pipes: [OwnedFd; 3]) -> io::Result<()> {
    sys::current().set_process_name(c"warden");
    let request = SpawnRequest::read(&control)?;
    let exits = ChildExits::install()?; // the guardian's instance does not report this process's children
    sys::current().adopt_orphans()?;
    WardenReport::Forked(Pid::this().as_raw()).send(&control);

    let mut dirs = ChildDirectories::default();
    match spawn(&request, pipes, &mut dirs, &control) {
        Ok(child) => {
            WardenReport::Started(child.as_raw()).send(&control);
            Warden { _dirs: dirs, control, exits, child: Some(child), phase: ShutdownPhase::Running }.watch()
        }
        Err(error) => {
            drop(dirs);
            send_failure(&control, &error);
            Ok(())
        }
    }
}

/// The progress of stopping the child.
#[derive(Clone, Copy)]
enum ShutdownPhase {
    Running,
    /// The child's standard input is closed; SIGTERM is next.
    Grace(Instant),
    /// SIGTERM was sent; SIGKILL is next.
    Term(Instant),
}

struct Warden {
    /// Dropped before `control`, whose EOF signals to the node that the folder is free.
    _dirs: ChildDirectories,
    /// The node sends one byte when the session ends. EOF means that the node is gone.
    control: UnixStream,
    exits: ChildExits,
    /// `None` once the child is reaped, since its pid may then be reused.
    child: Option<Pid>,
    phase: ShutdownPhase,
}

impl Warden {
    fn watch(mut self) -> io::Result<()> {
        let mut is_node_gone = false;
        while self.reap() && self.child.is_some() {
            let control = (!is_node_gone).then_some(&self.control);
            let wakeup = self.exits.wait(control, self.time_to_next_step())?;
            let now = Instant::now();
            if wakeup.is_readable {
                is_node_gone = self.control.read_exact(&mut [0]).is_err();
                if is_node_gone {
                    self.terminate(now + TERM_GRACE_WITHOUT_NODE);
                } else {
                    self.phase = ShutdownPhase::Grace(now + STDIN_CLOSE_GRACE);
                }
            }

            match self.phase {
                ShutdownPhase::Grace(until) if until <= now => self.terminate(now + TERM_GRACE),
                ShutdownPhase::Term(until) if until <= now => break,
                ShutdownPhase::Running | ShutdownPhase::Grace(_) | ShutdownPhase::Term(_) => {}
            }
        }
        self.kill_remaining()
    }

    fn time_to_next_step(&self) -> PollTimeout {
        match self.phase {
            ShutdownPhase::Running => PollTimeout::NONE,
            ShutdownPhase::Grace(until) | ShutdownPhase::Term(until) => {
                // Round up, since waking early would spin until the deadline.
                let remaining = until.saturating_duration_since(Instant::now()) + Duration::from_millis(1);
                PollTimeout::try_from(remaining).unwrap_or(PollTimeout::MAX)
            }
        }
    }

    fn terminate(&mut self, until: Instant) {
        if let Some(child) = self.child {
            let _ = signal::killpg(child, Signal::SIGTERM); // fails if the group is empty
        }
        self.phase = ShutdownPhase::Term(until);
    }

    /// Reaps exited children, and returns whether any process is left below this one.
    fn reap(&mut self) -> bool {
        let mut exit_status = None;
        let has_descendants = reap(|pid, status| {
            if self.child == Some(pid) {
                sys::current().kill_orphaned_group(pid);
                exit_status = Some(status);
            }
        });
        if let Some(status) = exit_status {
            self.child = None;
            WardenReport::Ended(status).send(&self.control);
        }
        has_descendants
    }

    /// Kills all descendants, level by level: each killed process's children are reparented here and killed next.
    fn kill_remaining(mut self) -> io::Result<()> {
        if let Some(child) = self.child {
            let _ = signal::killpg(child, Signal::SIGKILL);
            let _ = signal::kill(child, Signal::SIGKILL); // the child may have left its group
        }
        let mut poll_ms = KILL_POLL_MIN_MS;
        while self.reap() {
            sys::current().kill_adopted(&|pid| self.child == Some(pid));
            let died = self.exits.wait(None, poll_ms.into())?.has_exit;
            poll_ms = if died { KILL_POLL_MIN_MS } else { (poll_ms * 2).min(KILL_POLL_MAX_MS) };
        }
        Ok(())
    }
}
