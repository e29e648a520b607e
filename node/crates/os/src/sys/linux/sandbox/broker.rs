//! Performs the few operations that Landlock's rules can't express, and traces refusals on request.
//!
//! The broker performs an operation itself, or lets the kernel run the call under the rules. A caller that changes its
//! path meanwhile gains nothing: the broker uses only the path that it has checked. A mount namespace could do without a
//! broker, but containers and Ubuntu deny it to ordinary users.

use super::by_name::NamedFiles;
use super::connections::{Connection, Connections, Verdict};
use super::denials::DenialCheck;
use super::interception::{Interception, Selection};
use super::listener::{self, Call, Delivery, Listener, Reply, Wakeup};
use super::modes::{self, FileModes};
use super::operation::{self, Action, Operation};
use super::shared_memory::SharedMemory;
use crate::sys::{BrokerEvent, FileBroker};
use nix::errno::Errno;
use nix::fcntl::OFlag;
use nix::poll::PollTimeout;
use nix::unistd::Pid;
use std::collections::{HashSet, VecDeque};
use std::io;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Limit on the events of one sandbox in each period. A server may search the whole disk.
const EVENTS_MAX: usize = 100;
const EVENT_PERIOD: Duration = Duration::from_secs(60);
/// Limit on the replies that wait for the repetition of their calls.
const KEPT_REPLIES_MAX: usize = 64;

pub(super) struct Services {
    pub(super) modes: FileModes,
    pub(super) connections: Option<Connections>,
    pub(super) shared_memory: Option<SharedMemory>,
    pub(super) named_files: Option<NamedFiles>,
    pub(super) trace: Option<DenialCheck>,
}

impl Services {
    fn selection(&self) -> Selection {
        let for_memory = self.shared_memory.as_ref().map(SharedMemory::interception);
        let for_trace = self.trace.as_ref().map(|_| Interception::Everything);
        let files = for_memory.max(self.named_files.as_ref().map(NamedFiles::interception)).max(for_trace);
        Selection { files, has_connections: self.connections.is_some() }
    }

    /// Returns `None` if the kernel must decide.
    fn perform(&mut self, operation: &Operation, call: &Call) -> Option<Reply> {
        let named = self.named_files.as_ref().and_then(|files| files.perform(operation, call));
        named.or_else(|| self.shared_memory.as_mut()?.perform(operation, call))
    }
}

/// Makes some of the command's operations wait for the returned broker.
#[expect(unsafe_code, reason = "the compiler can't check code that runs between fork and exec")]
pub(super) fn attach(command: &mut Command, services: Services) -> io::Result<FileBroker> {
    let filter = services.selection().build_filter().map_err(io::Error::other)?;
    let (from_child, to_parent) = UnixStream::pair()?;
    // SAFETY: the closure only makes system calls and does not allocate.
    unsafe { command.pre_exec(move || listener::install(&filter, &to_parent)) };

    Ok(Box::new(move |on_event| {
        // Without a listener, the child has not started.
        let Ok(listener) = Listener::receive(&from_child) else { return };
        let events = Events { on_event, reported: HashSet::new(), period_start: Instant::now() };
        Broker { services, events, kept: VecDeque::new() }.serve(&Arc::new(listener));
    }))
}

/// Stands in for a broker on a system that allows none.
pub(super) fn absent() -> FileBroker {
    Box::new(|on_event| on_event(blindness("this system does not let the node intercept its calls")))
}

/// Says what a process lacks whose operations the broker can't see.
fn blindness(reason: &str) -> BrokerEvent {
    BrokerEvent::Problem(format!(
        "may be refused shared memory, new files and journals, because {reason}; if the server needs /dev/shm or \
         must create a file that its route names, add the directory to the route's `writable`"
    ))
}

struct Broker<'a> {
    services: Services,
    events: Events<'a>,
    kept: VecDeque<KeptReply>,
}

/// The reply to an operation that was performed, although its caller may have been interrupted. The kernel or the
/// program then repeats the call, which must not run twice.
struct KeptReply {
    thread: Pid,
    operation: Operation,
    reply: Reply,
}

impl Broker<'_> {
    fn serve(&mut self, listener: &Arc<Listener>) {
        loop {
            let timeout =
                self.services.shared_memory.as_mut().map_or(PollTimeout::NONE, SharedMemory::collect);
            match listener.wait(timeout) {
                Ok(Wakeup::Call(call)) => self.answer(listener, call),
                Ok(Wakeup::Nothing) => {}
                Ok(Wakeup::Ended) => return,
                Err(error) => {
                    return self.events.report(BrokerEvent::Problem(format!("has lost its broker: {error}")));
                }
            }
        }
    }

    fn answer(&mut self, listener: &Arc<Listener>, call: Call) {
        let reply = match (call.number, &mut self.services.connections) {
            // The process stays open to the broker, which must refuse what it can't inspect. The rules already keep other
            // sandboxes from the process.
            (libc::SYS_prctl, _) => Ok(None),
            (libc::SYS_listen, Some(connections)) => match connections.listen(&call) {
                Some(reply) => reply,
                None => return listener.resume(&call),
            },
            (libc::SYS_connect, Some(connections)) => match connections.judge(&call) {
                Ok(Verdict::Allowed(connection)) => return connect(listener, call, connection),
                Ok(Verdict::Denied(denial)) => {
                    self.events.report(BrokerEvent::Denied(denial));
                    Err(Errno::EACCES)
                }
                Ok(Verdict::Other) | Err(Errno::EPERM) => return self.answer_for_file(listener, &call),
                Err(errno) => Err(errno),
            },
            (number, _) if modes::CALLS.contains(&number) => self.services.modes.perform(&call),
            _ => return self.answer_for_file(listener, &call),
        };
        listener.complete(&call, &reply, false);
    }

    fn answer_for_file(&mut self, listener: &Listener, call: &Call) {
        let operation = match operation::decode(call) {
            Ok(operation) if listener.is_waiting(call) => operation,
            // Until its first exec, the child forbids inspection as its parent does.
            Err(Errno::EPERM | Errno::ENOSYS) if call.number != libc::SYS_execve => {
                self.events.report(blindness("the node may not inspect one of its processes"));
                return listener.resume(call);
            }
            Ok(_) | Err(_) => return listener.resume(call),
        };

        let kept = self.take_kept(call.thread, &operation);
        let is_repetition = kept.is_some();
        let Some(reply) = kept.or_else(|| self.services.perform(&operation, call)) else {
            if let Some(denial) = self.services.trace.as_ref().and_then(|trace| trace.check(&operation)) {
                self.events.report(BrokerEvent::Denied(denial));
            }
            return listener.resume(call);
        };

        let closes_on_exec =
            matches!(operation.action, Action::Open { flags, .. } if flags.contains(OFlag::O_CLOEXEC));
        let delivery = listener.complete(call, &reply, closes_on_exec);
        let may_be_repeated = match delivery {
            Delivery::Certain => false,
            // A program may well open a file twice.
            Delivery::Uncertain => !is_repetition && matches!(reply, Ok(None)),
            Delivery::Missed => reply.is_ok(),
        };
        if may_be_repeated {
            self.kept.truncate(KEPT_REPLIES_MAX - 1);
            self.kept.push_front(KeptReply { thread: call.thread, operation, reply });
        }
    }

    /// Returns the reply to an earlier attempt of this operation. Any other operation of the thread, or on the path,
    /// ends the wait for a repetition.
    fn take_kept(&mut self, thread: Pid, operation: &Operation) -> Option<Reply> {
        let position =
            self.kept.iter().position(|kept| kept.thread == thread && kept.operation == *operation);
        let found = position.and_then(|position| self.kept.remove(position));
        self.kept.retain(|kept| kept.thread != thread && kept.operation.path != operation.path);
        found.map(|kept| kept.reply)
    }
}

/// Makes a connection, on a thread of its own if the server's other calls would have to wait for it.
fn connect(listener: &Arc<Listener>, call: Call, connection: Connection) {
    let may_block = connection.may_block();
    let own_listener = listener.clone();
    let finish = move || _ = own_listener.complete(&call, &connection.make(), false);
    if !may_block {
        finish();
    } else if std::thread::Builder::new().spawn(finish).is_err() {
        listener.complete(&call, &Err(Errno::EAGAIN), false);
    }
}

struct Events<'a> {
    on_event: &'a dyn Fn(BrokerEvent),
    reported: HashSet<BrokerEvent>,
    period_start: Instant,
}

impl Events<'_> {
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
