//! The connection to one caller's server. Requests are renumbered, since the caller's clients may use the same ids.

use crate::connection::{Connection, Routed};
use crate::pipe::{Pipe, PipeState, ServerBoundMessage};
use crate::timers::NOTIFY_TIMEOUT;
use proto::wire::{Reason, Refusal, RequestKind, StateContent};
use ringway_config::Route;
use ringway_http::headers::Headers;
use ringway_mcp::call_signal::CallSignal;
use ringway_mcp::channel::{ReadOnlyFlag, Usage};
use ringway_mcp::memory::MemoryLink;
use ringway_mcp::modern::{self, MirroredParams, OriginalIds};
use ringway_mcp::open_work::{OpenWork, WorkTracker, numeric_id};
use ringway_mcp::{Json, Message, Method};
use ringway_runtime::MutexExt;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

/// Limit on one caller's in-flight requests: twice that of an HTTP+SSE client.
const CALLS_MAX: usize = 256;
/// Limits on the unread messages of one request, excluding its response (256 MiB over all requests). A client that
/// exceeds them is disconnected, so that it can't block the others.
const UNREAD_MAX: usize = 256;
const UNREAD_LEN_MAX: usize = 1024 * 1024;

#[derive(Debug)]
pub(super) struct CallerServer {
    state: Mutex<CallerServerState>,
    ended: CancellationToken,
    /// Whether the pipe leads to a hub, which holds the process.
    pub(super) is_hub: bool,
    has_stub: bool,
    has_only_read: Option<ReadOnlyFlag>,
    pub(super) memory: Arc<MemoryLink>,
}

#[derive(Debug)]
struct CallerServerState {
    connection: Connection<InFlightCall>,
    last_number: u64,
    mirrored: MirroredParams,
    last_used: Instant,
    /// Whether a call may have changed the server's memory.
    is_changed: bool,
    work: WorkTracker,
}

/// A request that awaits its response.
#[derive(Debug)]
struct InFlightCall {
    kind: RequestKind,
    original_ids: OriginalIds,
    wants_logs: bool,
    to: mpsc::Sender<CallMessage>,
    /// The number of bytes that the client has not read yet.
    unread: Arc<AtomicUsize>,
}

/// A server's message for one request, with the client's original ids. Counts as unread until dropped.
#[derive(Debug)]
pub(super) struct CallMessage {
    pub(super) message: Message,
    unread: Arc<AtomicUsize>,
}

impl Drop for CallMessage {
    fn drop(&mut self) {
        self.unread.fetch_sub(self.message.len(), Ordering::Relaxed);
    }
}

/// Receives the messages for an in-flight request. Dropping it early cancels the request, since clients cancel by
/// disconnecting (2026-07-28, Streamable HTTP, "Cancellation").
#[derive(Debug)]
pub(super) struct CallHandle {
    server: Arc<CallerServer>,
    number: u64,
    /// See [`ringway_mcp::open_work::ForeignWork`].
    pub(super) names_foreign_work: bool,
    /// Closed after the response, or when the request fails.
    pub(super) from: mpsc::Receiver<CallMessage>,
    timeout: Option<AbortOnDropHandle<()>>,
}

impl CallHandle {
    /// Has the host end the call at `deadline`. Without a session, the entry node can't name the call.
    pub(super) fn set_deadline(&mut self, deadline: Instant) {
        let (server, number) = (self.server.clone(), self.number);
        let task = ringway_runtime::spawn(async move {
            tokio::time::sleep_until(deadline).await;
            if let Ok(permit) = server.reserve().await {
                permit.send(CallSignal::TimedOut.to_message(number).into());
            }
        });
        self.timeout = Some(AbortOnDropHandle::new(task));
    }
}

impl CallerServer {
    /// Starts the task that reads from the server, until the server exits or is idle for `idle_timeout`.
    pub(super) fn spawn(pipe: Pipe, route: &Route) -> Arc<Self> {
        let state = CallerServerState {
            connection: Connection::new(Some(pipe.to)),
            last_number: 0,
            mirrored: MirroredParams::default(),
            last_used: Instant::now(),
            is_changed: false,
            work: WorkTracker::default(),
        };
        let server = Arc::new(Self {
            state: Mutex::new(state),
            ended: CancellationToken::new(),
            has_stub: pipe.has_stub,
            is_hub: matches!(pipe.state, PipeState::Durable(_, StateContent::RecordOnly)),
            has_only_read: pipe.has_only_read,
            memory: pipe.memory.unwrap_or_default(),
        });
        ringway_runtime::spawn(server.clone().read_loop(pipe.from, route.idle_timeout));
        server
    }

    pub(super) fn has_ended(&self) -> bool {
        self.ended.is_cancelled()
    }

    /// Returns whether ending the server frees a process.
    pub(super) fn holds_process(&self) -> bool {
        !self.has_stub && !self.has_ended()
    }

    pub(super) fn usage(&self) -> Usage {
        Usage::of(self.state.locked().is_changed, self.has_only_read.as_ref())
    }

    /// Returns the idle time, or `None` while a request is in flight or work is open.
    pub(super) fn idle_for(&self) -> Option<Duration> {
        let state = self.state.locked();
        state.is_idle().then(|| state.last_used.elapsed())
    }

    pub(super) fn open_work(&self) -> OpenWork {
        let state = self.state.locked();
        let calls = state.connection.calls.values().filter(|call| call.kind != RequestKind::Listens).count();
        OpenWork { calls, ..state.work.open(Instant::now()) }
    }

    /// Stops the server if it is idle, and returns whether it was. A request that arrives meanwhile has not run.
    pub(super) fn end_if_idle(&self) -> bool {
        let mut state = self.state.locked();
        let is_idle = state.is_idle();
        if is_idle {
            self.close(&mut state);
        }
        is_idle
    }

    /// Stops the server and fails its pending requests.
    pub(super) fn end(&self) {
        self.close(&mut self.state.locked());
    }

    fn close(&self, state: &mut CallerServerState) {
        state.connection = Connection::new(None);
        state.work = WorkTracker::default();
        self.ended.cancel();
    }

    pub(super) fn header_mismatch(&self, headers: &Headers, body: &[u8]) -> Option<String> {
        modern::header_mismatch(headers, Json::valid(body), &self.state.locked().mirrored)
    }

    pub(super) async fn call(self: &Arc<Self>, body: &Message) -> Result<CallHandle, Refusal> {
        let kind = body.method().request_kind();
        let wants_logs = body
            .raw(&["params", "_meta", "io.modelcontextprotocol/logLevel"])
            .is_some_and(|level| level != "null");
        let permit = self.reserve().await?;
        let mut state = self.state.locked();
        if state.connection.to.is_none() {
            // The server ended while this call waited for capacity.
            return Err(Refusal::not_run(Reason::UpstreamUnreachable));
        }

        if state.connection.calls.len() >= CALLS_MAX {
            return Err(Refusal::not_run(Reason::Overloaded));
        }

        let (to, from) = mpsc::channel(UNREAD_MAX);
        state.last_number += 1;
        let number = state.last_number;
        let (request, original_ids) =
            body.renumber(number).ok_or(Refusal::not_run(Reason::UpstreamInvalid))?;
        let call = InFlightCall { kind, original_ids, wants_logs, to, unread: Arc::default() };
        state.connection.calls.insert(number, call);

        let names_foreign_work = state.work.on_request(|| numeric_id(number), body, Instant::now());
        state.is_changed |= kind == RequestKind::NotRepeatable;
        state.last_used = Instant::now();
        drop(state);

        permit.send(request.into());
        Ok(CallHandle { server: self.clone(), number, names_foreign_work, from, timeout: None })
    }

    /// Sends a client's notification. Cancellations are dropped: their ids were renumbered, and clients cancel by
    /// disconnecting.
    pub(super) async fn notify(&self, body: &Message) -> Result<(), Refusal> {
        if body.method() == Method::Cancelled {
            return Ok(());
        }
        let permit = tokio::time::timeout(NOTIFY_TIMEOUT, self.reserve()).await;
        let permit = permit.map_err(|_| Refusal::not_run(Reason::Overloaded))??;
        permit.send(body.clone().into());
        Ok(())
    }

    /// Waits for capacity to send one message to the server.
    async fn reserve(&self) -> Result<mpsc::OwnedPermit<ServerBoundMessage>, Refusal> {
        let unreachable = Refusal::not_run(Reason::UpstreamUnreachable);
        let to = self.state.locked().connection.to.clone().ok_or(unreachable)?;
        self.ended.run_until_cancelled(to.reserve_owned()).await.and_then(Result::ok).ok_or(unreachable)
    }

    async fn read_loop(self: Arc<Self>, mut from: mpsc::Receiver<Message>, idle_timeout: Duration) {
        loop {
            let idle_at = self.state.locked().idle_at(idle_timeout);
            tokio::select! {
                message = from.recv() => match message {
                    Some(message) => self.state.locked().handle_message(&message),
                    None => break,
                },
                () = tokio::time::sleep_until(idle_at) => {
                    if self.state.locked().idle_at(idle_timeout) <= Instant::now() {
                        break;
                    }
                }
                () = self.ended.cancelled() => break,
            }
        }
        self.end();
    }
}

impl CallerServerState {
    fn handle_message(&mut self, message: &Message) {
        let number = match self.connection.route(message) {
            Routed::Ended(number, call) if message.is_response() => {
                return self.finish(number, &call, message);
            }
            // The client's stream aborts without a response, so it resubscribes.
            Routed::Ended(number, _) => return self.record_cancelled(number),
            Routed::Notification(None) if message.method() == Method::Log => self.log_recipient(),
            Routed::Notification(number) => number,
            Routed::Handled => return,
        };
        let Some((&number, call)) = number.and_then(|number| self.connection.calls.get_key_value(&number))
        else {
            return tracing::debug!("dropped a server's message that matches no in-flight request");
        };

        self.work.on_report(message, Instant::now());
        let is_over_limit = call.unread.load(Ordering::Relaxed) + message.len() > UNREAD_LEN_MAX;
        if is_over_limit || !call.deliver(message) {
            self.cancel(number);
        }
    }

    fn finish(&mut self, number: u64, call: &InFlightCall, response: &Message) {
        self.last_used = Instant::now();
        self.work.on_response(|| numeric_id(number), response, self.last_used);
        call.deliver(response);
        if call.kind == RequestKind::ListsTools {
            self.mirrored.update(response);
        }
    }

    fn is_idle(&self) -> bool {
        self.connection.calls.is_empty() && self.work.open(Instant::now()).is_empty()
    }

    fn idle_at(&self, idle_timeout: Duration) -> Instant {
        let since = if self.connection.calls.is_empty() { self.last_used } else { Instant::now() };
        // tokio's timers are limited to about two years.
        since + idle_timeout.min(Duration::from_secs(24 * 3_600))
    }

    /// Cancels a call, if it is still running.
    fn cancel(&mut self, number: u64) {
        if self.connection.cancel(number).is_some() {
            self.record_cancelled(number);
        }
    }

    fn record_cancelled(&mut self, number: u64) {
        self.last_used = Instant::now();
        self.work.on_cancel(&numeric_id(number), Instant::now());
    }

    /// Returns the call that wants log messages, if there is exactly one. Otherwise a message can't be attributed, and
    /// might leak to the wrong client.
    fn log_recipient(&self) -> Option<u64> {
        let mut candidates = self.connection.calls.iter().filter(|(_, call)| call.wants_logs);
        candidates.next().filter(|_| candidates.next().is_none()).map(|(number, _)| *number)
    }
}

impl InFlightCall {
    /// Returns `false` if the client has stopped reading.
    fn deliver(&self, message: &Message) -> bool {
        let message = message.restore_ids(&self.original_ids);
        self.unread.fetch_add(message.len(), Ordering::Relaxed);
        self.to.try_send(CallMessage { message, unread: self.unread.clone() }).is_ok()
    }
}

impl Drop for CallHandle {
    fn drop(&mut self) {
        self.server.state.locked().cancel(self.number);
    }
}
