//! Opens [late files](super::late_files) for a sandbox, whose rules can't be extended once it runs.
//!
//! The broker sees each call that opens a file for reading. It completes the call with a late file, or lets the kernel
//! run the call under the rules. A caller that changes its path meanwhile gains nothing: the broker opens only the path
//! that it has checked. A mount namespace could hide files without a broker, but containers and Ubuntu deny it to
//! ordinary users.

use super::late_files::{Decision, ETC, LateFiles};
use super::listener::{self, Listener, OpenCall};
use crate::sys::system::FileBroker;
use nix::errno::Errno;
use nix::fcntl::{OFlag, open};
use nix::sys::stat::Mode;
use nix::unistd::geteuid;
use std::collections::HashSet;
use std::ffi::OsString;
use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixDatagram;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, SystemTime};

/// Limit on the logged problems of one sandbox, whose server may read all of `/etc`.
const PROBLEMS_MAX: usize = 20;
/// How often a broker without a listener looks for a change of `/etc`.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Makes the command's reads wait for the returned broker.
#[expect(unsafe_code, reason = "the compiler can't check code that runs between fork and exec")]
pub(super) fn attach(command: &mut Command, files: LateFiles) -> io::Result<FileBroker> {
    let filter = listener::build_filter().map_err(io::Error::other)?;
    let (from_child, to_parent) = UnixDatagram::pair()?;
    // SAFETY: the closure allocates, but the parent has one thread, so the fork inherits no held lock.
    unsafe { command.pre_exec(move || listener::install(&filter, &to_parent)) };
    let etc_at_start = etc_modification_time();
    Ok(Box::new(move |log| {
        let mut broker = Broker { files, etc_at_start, log, logged: HashSet::new() };
        match Listener::receive(&from_child) {
            Some(listener) => broker.serve(&listener),
            None => broker.report_first_change(),
        }
    }))
}

struct Broker<'a> {
    files: LateFiles,
    etc_at_start: Option<SystemTime>,
    log: &'a dyn Fn(&str),
    logged: HashSet<String>,
}

impl Broker<'_> {
    fn serve(&mut self, listener: &Listener) {
        loop {
            match listener.next_call() {
                Ok(Some(call)) => match self.open_late_file(&call) {
                    Some(file) => listener.complete(&call, &file),
                    None => listener.resume(&call),
                },
                Ok(None) => return,
                Err(error) => return self.report(format!("can't open files any more: {error}")),
            }
        }
    }

    fn open_late_file(&mut self, call: &OpenCall) -> Option<File> {
        let path = match call.read_path() {
            Ok(path) => resolve(call, &path)?,
            Err(Errno::EPERM | Errno::ENOSYS) if etc_modification_time() != self.etc_at_start => {
                self.report_etc_change("the node may not inspect one of its processes");
                return None;
            }
            Err(_) => return None,
        };
        let owner = || fs::metadata(format!("/proc/{}", call.thread)).map(|metadata| metadata.uid());
        match self.files.decide(&path, || owner().is_ok_and(|uid| uid == geteuid().as_raw())) {
            Decision::LeaveToKernel => None,
            Decision::Provide(file) => Some(file),
            Decision::Withhold(reason) => {
                let path = path.to_string_lossy();
                let path = path.escape_debug();
                self.report(format!("can't read {path} until it restarts, because {reason}"));
                None
            }
        }
    }

    fn report_first_change(&mut self) {
        while etc_modification_time() == self.etc_at_start {
            std::thread::sleep(POLL_INTERVAL);
        }
        self.report_etc_change("this system gives the node no seccomp listener");
    }

    fn report_etc_change(&mut self, reason: &str) {
        self.report(format!(
            "can't read the files that have just changed in {ETC} until it restarts, because {reason}; \
             to avoid that, keep the node's files outside {ETC}"
        ));
    }

    fn report(&mut self, problem: String) {
        if self.logged.len() < PROBLEMS_MAX && !self.logged.contains(&problem) {
            (self.log)(&problem);
            self.logged.insert(problem);
        }
    }
}

/// Returns the real path of the file that the call names, if the file exists.
fn resolve(call: &OpenCall, path: &Path) -> Option<PathBuf> {
    let start = match call.directory {
        _ if path.is_absolute() => "root".to_owned(),
        libc::AT_FDCWD => "cwd".to_owned(),
        descriptor => format!("fd/{descriptor}"),
    };
    let mut from_caller = OsString::from(format!("/proc/{}/{start}/", call.thread));
    from_caller.push(path);
    let flags = OFlag::O_PATH | OFlag::O_CLOEXEC | OFlag::from_bits_truncate(call.flags & libc::O_NOFOLLOW);
    let file = open(from_caller.as_os_str(), flags, Mode::empty()).ok()?;
    fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd())).ok()
}

fn etc_modification_time() -> Option<SystemTime> {
    fs::metadata(ETC).and_then(|metadata| metadata.modified()).ok()
}
