//! Drives the [`Machine`] of one process. A single task moves the messages, keeps the time and runs the saver.

use crate::machine::{Ending, Machine, Output, Policy, Saving, Scope, SessionNumber};
use crate::process::ReadActivity;
use crate::timers::{SEND_TIMEOUT, SILENCE_POLL};
use proto::id::{NodeRef, Principal};
use ringway_mcp::Message;
use ringway_mcp::channel::{Channel, ServerBoundMessage};
use ringway_runtime::{BoxFuture, MutexExt, boxed};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};
use std::time::SystemTime;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, Sleep, sleep_until, timeout};
use tokio_util::sync::{CancellationToken, PollSender};

/// Messages queued for a server before the sender blocks: at most 32 MiB with requests of 4 MiB.
pub(crate) const INPUT_CAPACITY: usize = 8;
/// Messages queued from a server before it blocks. Few, since a response may be 64 MiB.
pub(crate) const OUTPUT_CAPACITY: usize = 2;
/// Sessions that share a process are not read while this many messages wait for the server.
const OUTBOX_MAX: usize = 1_024;

/// A session's connection to a process.
pub(crate) struct Attachment {
    pub(crate) channel: Channel,
    /// Resolves once the channel has closed.
    pub(crate) ending: BoxFuture<'static, Ending>,
    /// The other node that runs the process, if any.
    pub(crate) peer: Option<NodeRef>,
}

pub(crate) struct Actor(Mutex<Shared>);

/// An actor's links to its permit and to the node's lease.
#[derive(Default)]
pub(crate) struct Hooks {
    /// Called once the process begins to stop, which may be long before its last save is done.
    pub(crate) on_ending: Option<Box<dyn FnOnce() + Send>>,
    /// Counts the lease's changes. Read before each message, even the first one after a pause.
    pub(crate) lease_changes: Option<Box<dyn Fn() -> u64 + Send>>,
}

struct Shared {
    machine: Machine,
    ports: BTreeMap<SessionNumber, SessionPort>,
    task: Waker,
    hooks: Hooks,
    ending: CancellationToken,
}

/// The actor's end of an [`Attachment`].
struct SessionPort {
    input: Option<mpsc::Receiver<ServerBoundMessage>>,
    output: PollSender<Message>,
    /// Shows the session's departure while its input is not being read.
    departure: BoxFuture<'static, ()>,
    ending: oneshot::Sender<Ending>,
}

impl Actor {
    pub(crate) fn new(policy: Policy, saving: Saving, hooks: Hooks) -> Arc<Self> {
        let mut machine = Machine::new(policy, saving, Instant::now());
        if let Some(changes) = &hooks.lease_changes {
            machine.gate.lease_changes = changes();
            machine.gate.checked_lease_changes = machine.gate.lease_changes;
        }
        let shared = Shared {
            machine,
            ports: BTreeMap::new(),
            task: Waker::noop().clone(),
            hooks,
            ending: CancellationToken::new(),
        };
        Arc::new(Self(Mutex::new(shared)))
    }

    /// Returns `None` if the process is stopping.
    pub(crate) fn attach(&self, caller: Principal) -> Option<Attachment> {
        let (to, input) = mpsc::channel(INPUT_CAPACITY);
        let (output, from) = mpsc::channel(OUTPUT_CAPACITY);
        let (ending, ended) = oneshot::channel();
        let port = SessionPort {
            input: Some(input),
            output: PollSender::new(output.clone()),
            departure: boxed(async move { output.closed().await }),
            ending,
        };

        let mut shared = self.0.locked();
        let session = shared.machine.attach(caller)?;
        shared.ports.insert(session, port);
        shared.task.wake_by_ref();
        let ending = boxed(async { ended.await.unwrap_or(Ending::Broken) });
        Some(Attachment { channel: Channel { to, from }, ending, peer: None })
    }

    /// Waits until the process begins to stop.
    pub(crate) async fn wait_ending(&self) {
        let ending = self.0.locked().ending.clone();
        ending.cancelled().await;
    }

    pub(crate) fn read<T>(&self, read: impl FnOnce(&Machine) -> T) -> T {
        read(&self.0.locked().machine)
    }

    pub(crate) fn update<T>(&self, event: impl FnOnce(&mut Machine) -> T) -> T {
        let mut shared = self.0.locked();
        shared.task.wake_by_ref();
        shared.machine.handle(now(), event)
    }

    /// Waits for a condition. Works only within the `saver` of [`Self::spawn`], which is polled after every change.
    pub(crate) async fn wait_until(&self, condition: impl Fn(&Machine) -> bool) {
        poll_fn(|_| if self.read(&condition) { Poll::Ready(()) } else { Poll::Pending }).await;
    }

    /// Shows the machine what a server that may hang is doing, until the process stops. Runs beside the saver.
    pub(crate) async fn watch_silence(self: Arc<Self>, read_activity: ReadActivity) {
        loop {
            self.wait_until(|machine| machine.is_in_doubt() || machine.life.is_ending()).await;
            if self.read(|machine| machine.life.is_ending()) {
                return;
            }
            let is_over = |machine: &Machine| !machine.is_in_doubt() || machine.life.is_ending();
            let read_activity = read_activity.clone();
            if timeout(SILENCE_POLL, self.wait_until(is_over)).await.is_err()
                && let Ok(activity) = tokio::task::spawn_blocking(move || read_activity()).await
            {
                self.update(|machine| machine.examine(activity));
            }
        }
    }

    /// Shows the machine each change of the server's helpers, until the process stops.
    pub(crate) async fn watch_helpers(self: Arc<Self>) {
        let mut changes = self.read(|machine| machine.policy.has_helpers.subscribe());
        let ending = self.0.locked().ending.clone();
        while let Some(Ok(())) = ending.run_until_cancelled(changes.changed()).await {
            self.update(Machine::update_reports);
        }
    }

    /// Serves until the process has ended. Once `saver` has returned, the process stops without a last save.
    pub(crate) fn spawn(self: Arc<Self>, server: Channel, saver: BoxFuture<'static, ()>) {
        ringway_runtime::spawn(async move {
            let mut driver = Driver {
                to_server: PollSender::new(server.to),
                from_server: server.from,
                timer: Box::pin(sleep_until(Instant::now())),
                blocked_since: None,
            };
            let _ending = self.0.locked().ending.clone().drop_guard();
            self.update(|_| ()); // arms the first timers
            let mut life = pin!(async {
                saver.await;
                self.wait_until(|machine| machine.life.is_ending()).await;
                self.update(|machine| machine.life.is_input_closed = true);
                self.wait_until(|machine| machine.life.has_ended || !machine.has_sessions()).await;
                self.update(Machine::end_sessions);
                self.wait_until(|machine| machine.to_sessions.is_empty()).await;
            });
            poll_fn(|cx| {
                driver.poll(cx, &mut self.0.locked());
                life.as_mut().poll(cx)
            })
            .await;
        });
    }
}

struct Driver {
    to_server: PollSender<ServerBoundMessage>,
    from_server: mpsc::Receiver<Message>,
    timer: Pin<Box<Sleep>>,
    /// Since when the oldest message for a session has been waiting for that session to read.
    blocked_since: Option<Instant>,
}

impl Driver {
    /// Moves messages until all channels are pending. The runtime's budget bounds the loop.
    fn poll(&mut self, cx: &mut Context<'_>, shared: &mut Shared) {
        shared.task.clone_from(cx.waker());
        if let Some(changes) = &shared.hooks.lease_changes {
            shared.machine.gate.lease_changes = changes();
        }
        loop {
            self.write_server(cx, &mut shared.machine);
            let has_detached = self.write_sessions(cx, shared);
            let has_read = self.read_server(cx, &mut shared.machine) | read_sessions(cx, shared);
            if !has_detached && !has_read && !self.poll_timer(cx, &mut shared.machine) {
                break;
            }
        }
        if let Some(notify) = shared.hooks.on_ending.take_if(|_| shared.machine.life.is_ending()) {
            notify();
        }
        if shared.machine.life.is_ending() {
            shared.ending.cancel();
        }
    }

    fn write_server(&mut self, cx: &mut Context<'_>, machine: &mut Machine) {
        while !machine.to_server.is_empty()
            && let Poll::Ready(reserved) = self.to_server.poll_reserve(cx)
        {
            if let (Some(message), Ok(())) = (machine.to_server.pop_front(), reserved) {
                let _ = self.to_server.send_item(message.into());
            }
        }
        if machine.life.is_input_closed {
            self.to_server.abort_send();
            self.to_server.close();
        }
    }

    /// Returns whether a session was detached, because it has left or keeps the others waiting.
    fn write_sessions(&mut self, cx: &mut Context<'_>, Shared { machine, ports, .. }: &mut Shared) -> bool {
        while let Some((session, output)) = machine.to_sessions.pop_front() {
            let blocked_since = self.blocked_since.take();
            let message = match output {
                Output::Message(message) => message,
                Output::End(ending) => {
                    _ = ports.remove(&session).map(|port| port.ending.send(ending));
                    continue;
                }
            };
            let Some(port) = ports.get_mut(&session) else { continue };
            let reserved = port.output.poll_reserve(cx);
            if let Poll::Ready(Ok(())) = reserved {
                let _ = port.output.send_item(message);
                continue;
            }

            let since = blocked_since.unwrap_or_else(Instant::now);
            let is_alone = machine.policy.scope == Scope::Session;
            if reserved.is_pending() && (is_alone || !machine.timers.has_passed(since, SEND_TIMEOUT)) {
                self.blocked_since = Some(since);
                machine.to_sessions.push_front((session, Output::Message(message)));
                return false;
            }
            ports.remove(&session);
            machine.handle(now(), |machine| machine.detach(session));
            return true;
        }
        false
    }

    fn read_server(&mut self, cx: &mut Context<'_>, machine: &mut Machine) -> bool {
        if machine.life.has_ended || !machine.to_sessions.is_empty() {
            return false;
        }
        let Poll::Ready(message) = self.from_server.poll_recv(cx) else { return false };
        machine.handle(now(), |machine| match message {
            Some(message) => machine.handle_server_message(message),
            None => machine.handle_exit(),
        });
        true
    }

    /// Returns whether a timer has expired.
    fn poll_timer(&mut self, cx: &mut Context<'_>, machine: &mut Machine) -> bool {
        let Some(deadline) = machine.timers.next_deadline() else { return false };
        if self.timer.deadline() != deadline {
            self.timer.as_mut().reset(deadline);
        }
        self.timer.as_mut().poll(cx).is_ready() && machine.handle(now(), |_| true)
    }
}

/// Reads at most one message from each session, and returns whether there was any.
fn read_sessions(cx: &mut Context<'_>, Shared { machine, ports, .. }: &mut Shared) -> bool {
    let outbox_max = if machine.policy.scope == Scope::Session { 1 } else { OUTBOX_MAX };
    let mut has_read = false;
    for (&session, port) in ports {
        // Held results can outlast their process. Without a stub, only the session's owner can pass new calls on.
        if machine.life.has_ended && !machine.has_stubs() {
            port.input = None;
        }
        let Some(input) = &mut port.input else { continue };
        let has_room = machine.to_server.len() < outbox_max && machine.to_sessions.len() < OUTBOX_MAX;
        match if has_room { input.poll_recv(cx) } else { port.departure.as_mut().poll(cx).map(|()| None) } {
            Poll::Ready(Some(ServerBoundMessage { message, .. })) => {
                machine.handle(now(), |machine| machine.handle_client_message(session, message));
            }
            Poll::Ready(None) => {
                port.input = None;
                machine.handle(now(), |machine| machine.detach(session));
            }
            Poll::Pending => continue,
        }
        has_read = true;
    }
    has_read
}

fn now() -> (Instant, SystemTime) {
    (Instant::now(), SystemTime::now())
}
