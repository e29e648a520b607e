//! The guardian (`ringway guardian`): a helper process that forks the children of stdio routes, so that none outlives
//! the node.
//!
//! For each session it forks a *warden* ([`warden`]), which starts the child and later kills all its descendants. The
//! guardian stays small and single-threaded, so forking is cheap and safe.
//!
//! It must survive whatever ends the node, so it has its own session and process group (Ctrl-C is for the node) and
//! blocks signals. It exits once the node's socket is closed and the last warden has exited. If a warden is killed,
//! Linux reparents its descendants to the guardian, which kills them.

mod directories;
mod downloads;
mod home;
mod home_copies;
mod private_places;
mod run_dir;
mod server_code;
mod short_paths;
mod sigchld;
mod spawn;
mod tmp_links;
mod warden;
pub mod wire;

pub(super) use directories::{ChildDirectories, create as create_dir};
pub(super) use run_dir::RunName;
pub(crate) use run_dir::is_home_in_use;
pub(super) use wire::{END_SESSION, SpawnRequest, WardenReport, send_descriptors};

use nix::poll::PollTimeout;
use nix::sys::signal::{self, SigHandler, Signal};
use nix::unistd::{self, ForkResult, Pid};
use ringway_os::sys::{self, reap};
use sigchld::ChildExits;
use std::collections::HashSet;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;

/// The guardian's main function: serves the node connected to its stdin.
///
/// # Errors
///
/// If it was not started by a node, or a system call fails.
#[expect(unsafe_code, reason = "closes descriptors by number")]
pub fn run() -> io::Result<()> {
    let system = sys::current();
    // Inherited descriptors must not stay open here or reach the children: those of the node's own parent, and on
    // macOS pipes that another thread of the node had not marked close-on-exec yet.
    // SAFETY: this process has opened nothing yet.
    unsafe { system.close_inherited() };
    system.volunteer_for_oom_kill(); // inherited by the children
    system.forbid_inspection();

    // So that `pkill ringway` hits the node, but not the process that cleans up after it.
    system.set_process_name(c"guardian");
    let node = take_node_socket()?;
    unistd::setsid()?;
    let exits = ChildExits::install()?;
    reset_signal_dispositions()?;
    system.adopt_orphans()?;
    system.allow_huge_pages(true); // huge pages are disabled only for the node
    let _ = system.check_sandbox(); // so that the wardens inherit the results of its trials
    for dir in tmp_links::LINK_DIRS {
        tmp_links::remove_dangling(dir.as_ref());
    }
    Guardian { node: Some(node), exits, wardens: HashSet::new(), is_childless: true }.serve()
}

/// Moves the socket on stdin to a descriptor that no child inherits.
fn take_node_socket() -> io::Result<UnixStream> {
    let node: UnixStream = io::stdin().as_fd().try_clone_to_owned()?.into();
    node.local_addr().map_err(|_| io::Error::other("a guardian is started by a node, not by hand"))?;
    unistd::dup2_stdin(File::open("/dev/null")?)?;
    Ok(node)
}

/// Resets signals that the node inherited as ignored (`nohup`, a shell's `&`), since children would inherit that too.
/// The standard library resets SIGPIPE at each spawn.
#[expect(unsafe_code, reason = "sigaction(2) can install handlers, for which nix can't vouch")]
fn reset_signal_dispositions() -> io::Result<()> {
    use Signal::{SIGBUS, SIGCHLD, SIGKILL, SIGPIPE, SIGSEGV, SIGSTOP};
    let kept = [SIGBUS, SIGCHLD, SIGKILL, SIGPIPE, SIGSEGV, SIGSTOP]; // in use, or can't be set
    for signal in Signal::iterator().filter(|signal| !kept.contains(signal)) {
        // SAFETY: `SigDfl` installs no handler, so none of our code can run in signal context.
        unsafe { signal::signal(signal, SigHandler::SigDfl) }?;
    }
    Ok(())
}

struct Guardian {
    /// `None` once the node has ended.
    node: Option<UnixStream>,
    exits: ChildExits,
    wardens: HashSet<Pid>,
    /// Whether no process is left below this one.
    is_childless: bool,
}

impl Guardian {
    fn serve(mut self) -> io::Result<()> {
        while self.node.is_some() || !self.is_childless {
            let wakeup = self.exits.wait(self.node.as_ref(), PollTimeout::NONE)?;
            if wakeup.has_exit {
                self.reap_wardens();
            }

            let Some(node) = self.node.as_ref().filter(|_| wakeup.is_readable) else { continue };
            let Some((control, pipes)) = wire::recv_descriptors(node)? else {
                self.node = None;
                continue;
            };
            self.fork_warden(control, pipes);
        }
        Ok(())
    }

    #[expect(unsafe_code, reason = "fork(2) has no safe wrapper")]
    fn fork_warden(&mut self, control: UnixStream, pipes: [OwnedFd; 3]) {
        // SAFETY: this process has one thread, so the child inherits no lock held by another thread.
        match unsafe { unistd::fork() } {
            Ok(ForkResult::Child) => {
                self.node = None; // close the warden's copy, so that the node sees EOF when the guardian exits
                let result = warden::run(control, pipes);
                std::process::exit(i32::from(result.is_err()));
            }
            Ok(ForkResult::Parent { child }) => {
                self.wardens.insert(child);
                self.is_childless = false;
            }
            Err(errno) => WardenReport::Failed(errno as i32).send(&control),
        }
    }

    /// Reaps exited wardens, and kills the orphans of a killed warden: every child that is not a warden, and in turn
    /// their orphans.
    fn reap_wardens(&mut self) {
        let mut has_orphans = false;
        self.is_childless = !reap(|pid, status| {
            has_orphans |= !self.wardens.remove(&pid) || !status.success();
        });
        if has_orphans && !self.is_childless {
            sys::current().kill_adopted(&|pid| self.wardens.contains(&pid));
        }
    }
}
