//! Sees a sandbox's file operations before the kernel does, because Landlock's rules are fixed and report nothing.
//!
//! The broker performs an operation itself, or lets the kernel run the call under the rules. A caller that changes its
//! path meanwhile gains nothing: the broker uses only the path that it has checked. A mount namespace could do without a
//! broker, but containers and Ubuntu deny it to ordinary users.

use super::by_name::NamedFiles;
use super::denials::DenialCheck;
use super::late_files::{Decision, ETC, LateFiles};
use super::listener::{self, Call, Listener, Reply};
use super::operation::{self, Action, OTHER_USES, Operation};
use crate::sys::{BrokerEvent, FileBroker};
use nix::errno::Errno;
use nix::fcntl::OFlag;
use std::collections::HashSet;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::time::{Duration, Instant, SystemTime};
use std::{fs, io};

/// Limit on the events of one sandbox in each period. A server may search the whole disk.
const EVENTS_MAX: usize = 20;
const EVENT_PERIOD: Duration = Duration::from_secs(60);
/// How often a broker without a listener looks for a change of `/etc`.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct Services {
    pub(super) late_files: Option<LateFiles>,
    pub(super) named_files: Option<NamedFiles>,
    pub(super) denials: Option<DenialCheck>,
}

/// Makes the command's operations wait for the returned broker, if any service needs one.
#[expect(unsafe_code, reason = "the compiler can't check code that runs between fork and exec")]
pub(super) fn attach(command: &mut Command, services: Services) -> io::Result<Option<FileBroker>> {
    let calls = match (&services.named_files, &services.late_files) {
        (Some(_), _) => operation::all_calls(),
        (None, Some(_)) => operation::open_calls(OTHER_USES),
        (None, None) => return Ok(None),
    };
    let filter = calls.and_then(listener::build_filter).map_err(io::Error::other)?;
    let (from_child, to_parent) = UnixStream::pair()?;
    // SAFETY: the closure only makes system calls and does not allocate.
    unsafe { command.pre_exec(move || listener::install(&filter, &to_parent)) };

    let etc_at_start = etc_modification_time();
    Ok(Some(Box::new(move |on_event| {
        let reported = HashSet::new();
        let mut broker = Broker { services, etc_at_start, on_event, reported, period_start: Instant::now() };
        match Listener::receive(&from_child) {
            Ok(Some(listener)) => broker.serve(&listener),
            Ok(None) => broker.run_without_listener(),
            Err(_) => {} // the child has not started
        }
    })))
}

struct Broker<'a> {
    services: Services,
    etc_at_start: Option<SystemTime>,
    on_event: &'a dyn Fn(BrokerEvent),
    reported: HashSet<BrokerEvent>,
    period_start: Instant,
}

impl Broker<'_> {
    fn serve(&mut self, listener: &Listener) {
        loop {
            match listener.next_call() {
                Ok(Some(call)) => self.answer(listener, &call),
                Ok(None) => return,
                Err(error) => return self.report_problem(format!("can't open files any more: {error}")),
            }
        }
    }

    fn answer(&mut self, listener: &Listener, call: &Call) {
        match operation::decode(call) {
            Ok(operation) => {
                if let Some(reply) = self.perform(&operation, call) {
                    let closes_on_exec = matches!(operation.action, Action::Open { flags, .. } if flags.contains(OFlag::O_CLOEXEC));
                    return listener.complete(call, reply, closes_on_exec);
                }
                if let Some(denial) =
                    self.services.denials.as_ref().and_then(|denials| denials.check(&operation))
                {
                    self.report(BrokerEvent::Denied(denial));
                }
            }
            // Until its first exec, the child forbids inspection as its parent does.
            Err(Errno::EPERM | Errno::ENOSYS) if call.number != libc::SYS_execve => {
                self.report_blindness("the node may not inspect one of its processes");
            }
            Err(_) => {}
        }
        listener.resume(call);
    }

    fn perform(&mut self, operation: &Operation, call: &Call) -> Option<Reply> {
        let named = self.services.named_files.as_ref().and_then(|files| files.perform(operation, call));
        named.or_else(|| self.open_late_file(operation, call))
    }

    fn open_late_file(&mut self, Operation { path, action }: &Operation, call: &Call) -> Option<Reply> {
        if !matches!(action, Action::Open { flags, .. } if !flags.intersects(OTHER_USES)) {
            return None;
        }
        match self.services.late_files.as_ref()?.decide(path, || call.has_own_user()) {
            Decision::LeaveToKernel => None,
            Decision::Provide(file) => Some(Ok(Some(file.into()))),
            Decision::Withhold(reason) => {
                let path = path.to_string_lossy();
                let path = path.escape_debug();
                self.report_problem(format!("can't read {path} until it restarts, because {reason}"));
                None
            }
        }
    }

    fn run_without_listener(&mut self) {
        let reason = "this system gives the node no seccomp listener";
        self.report_blindness(reason);
        while self.services.late_files.is_some() && etc_modification_time() == self.etc_at_start {
            std::thread::sleep(POLL_INTERVAL);
        }
        self.report_blindness(reason);
    }

    /// Says which services a process lacks whose operations the broker can't see.
    fn report_blindness(&mut self, reason: &str) {
        if self.services.named_files.is_some() {
            self.report_problem(format!(
                "may be refused files without a report, because {reason}; if the server needs /dev/shm or must create \
                 a file that its route names, add the directory to the route's `writable`"
            ));
        }
        if self.services.late_files.is_some() && etc_modification_time() != self.etc_at_start {
            self.report_problem(format!(
                "can't read the files that have just changed in {ETC} until it restarts, because {reason}; \
                 to avoid that, keep the node's files outside {ETC}"
            ));
        }
    }

    fn report_problem(&mut self, problem: String) {
        self.report(BrokerEvent::Problem(problem));
    }

    /// Reports a problem once, and a denial once in each period.
    fn report(&mut self, event: BrokerEvent) {
        if self.period_start.elapsed() >= EVENT_PERIOD {
            self.period_start = Instant::now();
            self.reported.retain(|event| matches!(event, BrokerEvent::Problem(_)));
        }
        if self.reported.len() < EVENTS_MAX && self.reported.insert(event.clone()) {
            (self.on_event)(event);
        }
    }
}

fn etc_modification_time() -> Option<SystemTime> {
    fs::metadata(ETC).and_then(|metadata| metadata.modified()).ok()
}
