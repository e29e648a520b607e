//! The connection to one caller's server. Requests are renumbered, since the caller's clients may use the same ids.

use crate::pipe::{Pipe, PipeState, ServerBoundMessage};
use bytes::Bytes;
use proto::wire::{Reason, Refusal, RequestKind, StateContent};
use ringway_config::Route;
use ringway_http::headers::Headers;
use ringway_mcp::modern::{self, MirroredParams};
use ringway_mcp::multiplexer::{Multiplexer, NumberedCall, Routed};
use ringway_mcp::work_ledger::{OpenWork, WorkLedger, numeric_id};
use ringway_mcp::{Json, METHOD_NOT_FOUND, Message, NotificationTarget, Rpc};
use ringway_runtime::MutexExt;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Limit on one caller's in-flight requests: twice that of an HTTP+SSE client.
const CALLS_MAX: usize = 256;
/// Limits on the unread messages of one request, excluding its response (256 MiB over all requests). A client that
/// exceeds them is disconnected, so that it can't block the others.
const UNREAD_MAX: usize = 256;
const UNREAD_LEN_MAX: usize = 1024 * 1024;
/// How long a notification may wait for the server to read its input.
const NOTIFY_TIMEOUT: Duration = Duration::from_secs(10);

/// A message as a list of chunks, which avoids a copy.
pub(super) type Chunks = Vec<Bytes>;

#[derive(Debug)]
pub(super) struct CallerServer {
    state: Mutex<CallerServerState>,
    ended: CancellationToken,
    /// Whether the pipe leads to a hub, which holds the process.
    pub(super) is_relay: bool,
    /// Whether the route has `sleep_after`, and so allows discarding the server's memory.
    may_sleep: bool,
}

#[derive(Debug)]
struct CallerServerState {
    /// `None` after shutdown. Dropping the sender stops the server.
    to_server: Option<mpsc::Sender<ServerBoundMessage>>,
    calls: Multiplexer<InFlightCall>,
    mirrored: MirroredParams,
    last_used: Instant,
    /// Whether a call may have changed the server's memory.
    is_changed: bool,
    work: WorkLedger,
}

/// A request that awaits its response.
#[derive(Debug)]
struct InFlightCall {
    kind: RequestKind,
    to: mpsc::Sender<CallMessage>,
    /// The number of bytes that the client has not read yet.
    unread: Arc<AtomicUsize>,
}

/// Counts a message's bytes as unread until dropped.
#[derive(Debug)]
struct UnreadGuard {
    total: Arc<AtomicUsize>,
    len: usize,
}

impl Drop for UnreadGuard {
    fn drop(&mut self) {
        self.total.fetch_sub(self.len, Ordering::Relaxed);
    }
}

/// A server's message for one request, with the client's original ids.
#[derive(Debug)]
pub(super) struct CallMessage {
    pub(super) chunks: Chunks,
    /// Whether this is the response, which is the last message.
    pub(super) is_response: bool,
    pub(super) is_error: bool,
    _unread: UnreadGuard,
}

/// Receives the messages for an in-flight request. Dropping it early cancels the request, since clients cancel by
/// disconnecting (2026-07-28, Streamable HTTP, "Cancellation").
#[derive(Debug)]
pub(super) struct CallHandle {
    server: Arc<CallerServer>,
    number: u64,
    /// See [`crate::ForeignWork`].
    pub(super) names_foreign_work: bool,
    from: mpsc::Receiver<CallMessage>,
}

impl CallerServer {
    /// Starts the task that reads from the server, until the server exits or is idle for `idle_timeout`.
    pub(super) fn spawn(pipe: Pipe, route: &Route) -> Arc<Self> {
        let state = CallerServerState {
            to_server: Some(pipe.to),
            calls: Multiplexer::default(),
            mirrored: MirroredParams::default(),
            last_used: Instant::now(),
            is_changed: false,
            work: WorkLedger::default(),
        };
        let server = Arc::new(Self {
            state: Mutex::new(state),
            ended: CancellationToken::new(),
            is_relay: matches!(pipe.state, PipeState::Durable(_, StateContent::RecordOnly)),
            may_sleep: route.sleep_after().is_some(),
        });
        ringway_runtime::spawn(server.clone().read_loop(pipe.from, route.idle_timeout));
        server
    }

    pub(super) fn has_ended(&self) -> bool {
        self.ended.is_cancelled()
    }

    /// Returns whether ending the server frees a process, and loses no state.
    pub(super) fn is_evictable(&self) -> bool {
        !self.is_relay && !self.has_ended() && (self.may_sleep || !self.state.locked().is_changed)
    }

    /// Returns the idle time, or `None` while a request is in flight or work is open.
    pub(super) fn idle_for(&self) -> Option<Duration> {
        let state = self.state.locked();
        (state.calls.is_idle() && state.work.open(Instant::now()).is_empty())
            .then(|| state.last_used.elapsed())
    }

    pub(super) fn open_work(&self) -> OpenWork {
        let state = self.state.locked();
        let calls = state.calls.running().filter(|call| call.context.kind != RequestKind::Listens).count();
        OpenWork { calls, ..state.work.open(Instant::now()) }
    }

    /// Stops the server and fails its pending requests.
    pub(super) fn end(&self) {
        let mut state = self.state.locked();
        state.to_server = None;
        state.calls = Multiplexer::default();
        state.work = WorkLedger::default();
        self.ended.cancel();
    }

    pub(super) fn header_mismatch(&self, headers: &Headers, body: &[u8]) -> Option<String> {
        modern::header_mismatch(headers, Json::valid(body), &self.state.locked().mirrored)
    }

    pub(super) async fn call(
        self: &Arc<Self>,
        body: &Bytes,
        kind: RequestKind,
    ) -> Result<CallHandle, Refusal> {
        let permit = self.reserve().await?;
        let mut state = self.state.locked();
        if state.to_server.is_none() {
            // The server ended while this call waited for capacity.
            return Err(Refusal::not_run(Reason::UpstreamUnreachable));
        }

        if state.calls.running().len() >= CALLS_MAX {
            return Err(Refusal::not_run(Reason::Overloaded));
        }

        let (to, from) = mpsc::channel(UNREAD_MAX);
        let context = InFlightCall { kind, to, unread: Arc::default() };
        let (call, request) =
            state.calls.renumber(body, context).ok_or(Refusal::not_run(Reason::UpstreamInvalid))?;
        let number = call.number;
        state.calls.start(call);

        let names_foreign_work = state.work.on_request(|| numeric_id(number), body, Instant::now());
        state.is_changed |= kind == RequestKind::NotRepeatable;
        state.last_used = Instant::now();
        drop(state);

        permit.send(Message::parse(request).map_err(|_| Refusal::not_run(Reason::UpstreamInvalid))?.into());
        Ok(CallHandle { server: self.clone(), number, names_foreign_work, from })
    }

    /// Sends a client's notification. Cancellations are dropped: their ids were renumbered, and clients cancel by
    /// disconnecting.
    pub(super) async fn notify(&self, body: &Bytes) -> Result<(), Refusal> {
        if let Ok(Rpc::Notification { target: NotificationTarget::Cancelled(_), .. }) =
            Rpc::read(Json::valid(body))
        {
            return Ok(());
        }
        let permit = tokio::time::timeout(NOTIFY_TIMEOUT, self.reserve()).await;
        let permit = permit.map_err(|_| Refusal::not_run(Reason::Overloaded))??;
        permit.send(
            Message::parse(body.clone()).map_err(|_| Refusal::not_run(Reason::UpstreamInvalid))?.into(),
        );
        Ok(())
    }

    /// Waits for capacity to send one message to the server.
    async fn reserve(&self) -> Result<mpsc::OwnedPermit<ServerBoundMessage>, Refusal> {
        let unreachable = Refusal::not_run(Reason::UpstreamUnreachable);
        let to = self.state.locked().to_server.clone().ok_or(unreachable)?;
        tokio::select! {
            permit = to.reserve_owned() => permit.map_err(|_| unreachable),
            () = self.ended.cancelled() => Err(unreachable),
        }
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
    fn handle_message(&mut self, message: &Bytes) {
        let recipient = match self.calls.route(message) {
            Routed::Response { call: Some(call), is_error, .. } => {
                return self.finish(&call, message, is_error);
            }
            Routed::Notification(call) => Some(call),
            Routed::Log => log_recipient(&self.calls),
            Routed::Cancellation(number) => {
                // The client's stream aborts without a response, so it resubscribes.
                if self.calls.remove(number).is_some() {
                    self.record_cancelled(number);
                }
                return;
            }
            Routed::Request(request) => {
                // This revision has no requests from servers.
                return self.send_if_ready(request.reject(METHOD_NOT_FOUND, "Method not found"));
            }
            Routed::Response { call: None, .. } | Routed::Unaddressed | Routed::Stale => None,
        };

        let Some(call) = recipient else {
            return tracing::debug!("dropped a server's message that matches no in-flight request");
        };

        self.work.on_report(message, Instant::now());
        let notification = CallMessage::new(call, message);
        let is_over_limit = call.context.unread.load(Ordering::Relaxed) > UNREAD_LEN_MAX;
        if is_over_limit || call.context.to.try_send(notification).is_err() {
            let number = call.number;
            self.cancel(number);
        }
    }

    fn finish(&mut self, call: &NumberedCall<InFlightCall>, response: &Bytes, is_error: bool) {
        self.work.on_response(|| numeric_id(call.number), response, Instant::now());
        self.last_used = Instant::now();

        let message = CallMessage { is_response: true, is_error, ..CallMessage::new(call, response) };
        let _ = call.context.to.try_send(message); // fails if the client has stopped reading
        if call.context.kind == RequestKind::ListsTools {
            self.mirrored.update(response);
        }
    }

    fn idle_at(&self, idle_timeout: Duration) -> Instant {
        let since = if self.calls.is_idle() { self.last_used } else { Instant::now() };
        // tokio's timers are limited to about two years.
        since + idle_timeout.min(Duration::from_secs(24 * 3_600))
    }

    /// Cancels a call, if it is still running.
    fn cancel(&mut self, number: u64) {
        if let Some(cancellation) = self.calls.cancel(number) {
            self.record_cancelled(number);
            self.send_if_ready(cancellation);
        }
    }

    fn record_cancelled(&mut self, number: u64) {
        self.last_used = Instant::now();
        self.work.on_cancel(&numeric_id(number), Instant::now());
    }

    fn send_if_ready(&self, message: Bytes) {
        if let Some(to_server) = &self.to_server
            && let Ok(message) = Message::parse(message)
            && to_server.try_send(message.into()).is_err()
        {
            tracing::debug!("dropped a cancellation or error: the server is not reading its input");
        }
    }
}

/// Returns the call that wants log messages, if there is exactly one. Otherwise a message can't be attributed, and
/// might leak to the wrong client.
fn log_recipient(calls: &Multiplexer<InFlightCall>) -> Option<&NumberedCall<InFlightCall>> {
    let mut candidates = calls.running().filter(|call| call.original_ids.wants_logs);
    candidates.next().filter(|_| candidates.next().is_none())
}

impl CallMessage {
    fn new(call: &NumberedCall<InFlightCall>, message: &Bytes) -> Self {
        call.context.unread.fetch_add(message.len(), Ordering::Relaxed);
        let _unread = UnreadGuard { total: call.context.unread.clone(), len: message.len() };
        Self { chunks: call.restore_ids(message), is_response: false, is_error: false, _unread }
    }
}

impl CallHandle {
    /// Returns the next message, or `None` after the response or a failure.
    pub(super) async fn next(&mut self) -> Option<CallMessage> {
        self.from.recv().await
    }

    pub(super) fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<CallMessage>> {
        self.from.poll_recv(cx)
    }
}

impl Drop for CallHandle {
    fn drop(&mut self) {
        self.server.state.locked().cancel(self.number);
    }
}
