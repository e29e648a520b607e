//! One bridged session: the connection to its server, and the streams that its client reads. The state lock is never
//! held across an await.

mod merged;

use super::reader::{StreamKind, session_events};
use super::respond::{RejectReason, reject};
use super::results::{ResultKeeper, ResultSink};
use super::stream::{CallStream, NextEvent, ReaderId, ResponseFormat, StreamNo};
use super::streams::{AddCallError, ListenOutcome, Streams};
use crate::pipe::{ClientRequestInfo, Pipe, PipeState, ServerBoundMessage};
use crate::timers::{ACCEPT_TIMEOUT, NOTIFY_TIMEOUT};
use bytes::Bytes;
use proto::id::Nonce;
use proto::wire::{StateContent, StateId};
use ringway_http::body::{full, with_guard};
use ringway_http::headers::Headers;
use ringway_http::response::Response;
use ringway_mcp::call_signal::CallSignal;
use ringway_mcp::channel::{CallGate, ReadOnlyFlag};
use ringway_mcp::memory::MemoryLink;
use ringway_mcp::open_work::{OpenWork, WorkTracker};
use ringway_mcp::withdrawal::Withdrawals;
use ringway_mcp::{self as mcp, INTERNAL_ERROR, Id, Kind, Message, Method, NotificationTarget};
use ringway_merge::Ledger;
use ringway_runtime::MutexExt;
use ringway_upstream::request::ClientSession;
use std::collections::BTreeMap;
use std::future::{pending, poll_fn};
use std::sync::{Arc, Mutex, OnceLock};
use std::task::{Context, Poll, Waker};
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

#[derive(Debug, Default)]
pub(super) struct BridgedSession {
    state: Mutex<BridgedSessionState>,
    /// The MCP revision from the server's `initialize` response.
    version: OnceLock<Box<str>>,
    needs_client_info: bool,
    /// Whether the pipe may lead to the host of a stdio server.
    takes_signals: bool,
    pub(super) has_stub: bool,
    gate: Option<CallGate>,
    /// The calls that wait at the gate.
    held: Withdrawals<Id>,
    pub(super) has_only_read: Option<ReadOnlyFlag>,
    pub(super) memory: Option<Arc<MemoryLink>>,
    /// The id and kind of the server's durable state.
    pub(super) durable_state: OnceLock<(StateId, StateContent)>,
    pub(super) ledger: OnceLock<Arc<Ledger>>,
    keeper: OnceLock<ResultKeeper>,
    ended: CancellationToken,
    /// Notified when reading from the server can resume, the next deadline has moved earlier, or a signal is due.
    changed: Notify,
}

#[derive(Debug, Default)]
struct BridgedSessionState {
    /// `None` once the session has ended.
    to_server: Option<mpsc::Sender<ServerBoundMessage>>,
    streams: Streams,
    wakers: BTreeMap<ReaderId, Waker>,
    work: WorkTracker,
    /// Whether the client's session had another server before this one.
    is_replacement: bool,
}

/// Why a message, or part of a batch, did not reach the server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BridgeSendError {
    /// The session has ended. `may_have_run` if some messages were already sent.
    Ended {
        may_have_run: bool,
    },
    /// The server is not reading its input.
    Busy,
    CallRejected(AddCallError),
    /// The client has cancelled the call while it was held back.
    Withdrawn,
}

/// A client's registration as the reader of a stream, released on drop.
#[derive(Debug)]
pub(super) struct StreamReaderHandle {
    session: Arc<BridgedSession>,
    pub(super) stream: StreamNo,
    reader: ReaderId,
}

/// A call or batch that was sent to the server.
#[derive(Debug)]
pub(super) struct SentCall {
    pub(super) reader: StreamReaderHandle,
    /// The stream's priming event, if any.
    pub(super) priming_event: Option<Bytes>,
    auth_challenge: Option<oneshot::Receiver<Response>>,
}

/// Keeps a stream open while calls are being added to it.
struct AddingCallsGuard<'a> {
    session: &'a BridgedSession,
    stream: StreamNo,
}

impl BridgedSession {
    /// Creates a session and the future that drives it until the server or the session ends. `tag` makes its event ids
    /// differ from other sessions'.
    pub(super) fn start(tag: u32, pipe: Pipe) -> (Arc<Self>, impl Future<Output = ()> + Send + 'static) {
        let streams = Streams::new(tag, Instant::now());
        let state = BridgedSessionState { to_server: Some(pipe.to), streams, ..Default::default() };
        let Pipe { needs_client_info, has_stub, gate, has_only_read, memory, .. } = pipe;
        let session = Arc::new(Self {
            state: Mutex::new(state),
            needs_client_info,
            takes_signals: memory.is_some() || matches!(pipe.state, PipeState::Merged(_)),
            has_stub,
            gate,
            has_only_read,
            memory,
            ..Self::default()
        });
        (session.clone(), session.read_loop(pipe.from, pipe.state))
    }

    pub(super) fn version(&self) -> Option<&str> {
        self.version.get().map(|version| &**version)
    }

    /// `accepts_priming` is whether the client has offered a revision with priming events.
    pub(super) fn set_version(&self, version: String, accepts_priming: bool) {
        self.state.locked().streams.set_version(&version, accepts_priming);
        self.version.get_or_init(|| version.into());
    }

    /// Passes results on to `sink` from now on.
    pub(super) fn keep_results(&self, client: ClientSession, sink: &Arc<dyn ResultSink>) {
        if self.keeper.get().is_none() {
            self.keeper.get_or_init(|| ResultKeeper { client, sink: sink.clone() });
            self.state.locked().streams.keeps_results = true;
        }
    }

    pub(super) fn has_ended(&self) -> bool {
        self.ended.is_cancelled()
    }

    pub(super) fn open_work(&self) -> OpenWork {
        self.state.locked().work.open(Instant::now())
    }

    pub(super) fn is_running(&self, client: Nonce, stream: CallStream) -> bool {
        self.keeper.get().is_some_and(|keeper| keeper.client.session == client)
            && self.state.locked().streams.is_running(stream)
    }

    pub(super) fn has_resumable_call(&self) -> bool {
        self.state.locked().streams.has_resumable_call()
    }

    pub(super) fn fail_server_requests(&self) {
        self.update(|state, _| state.streams.fail_server_requests());
    }

    pub(super) fn mark_replacement(&self) {
        self.state.locked().is_replacement = true;
    }

    /// Ends the server and all streams.
    pub(super) fn end(&self) {
        self.update(|state, _| {
            state.to_server = None;
            state.streams.close_all();
        });
        self.ended.cancel();
    }

    /// Sends requests and the rest of their batch. All responses arrive on one stream.
    pub(super) async fn call(
        self: &Arc<Self>,
        messages: &[Message],
        headers: &Arc<Headers>,
        format: ResponseFormat,
    ) -> Result<SentCall, BridgeSendError> {
        // A new session loses nothing with its process, so the stub takes its handshake to the next one.
        if let Some(gate) = self.gate.as_ref().filter(|_| self.version().is_some()) {
            Box::pin(self.pass_gate(gate, messages)).await?;
        }

        let (handle, priming_event) = self.update(|state, now| {
            let (stream, reader) = state.streams.open_stream(format, now);
            let priming_event =
                state.streams.priming_event(stream).filter(|_| format == ResponseFormat::Events);
            (StreamReaderHandle { session: self.clone(), stream, reader }, priming_event)
        });

        let _adding_calls = AddingCallsGuard { session: self, stream: handle.stream };
        let (mut auth_failure, auth_challenge) = self.needs_client_info.then(oneshot::channel).unzip();
        for (index, message) in messages.iter().enumerate() {
            match self.send(message, headers, auth_failure.take(), Some(handle.stream)).await {
                Err(BridgeSendError::Ended { .. }) => {
                    return Err(BridgeSendError::Ended { may_have_run: index > 0 });
                }
                result => result?,
            }
        }
        Ok(SentCall { reader: handle, priming_event, auth_challenge })
    }

    async fn pass_gate(&self, gate: &CallGate, messages: &[Message]) -> Result<(), BridgeSendError> {
        let mut passing = std::pin::pin!(self.ended.run_until_cancelled(gate.pass()));
        let at_once = poll_fn(|cx| Poll::Ready(passing.as_mut().poll(cx))).await;
        let sole_message = messages.first().filter(|_| messages.len() == 1);
        let passed = match (at_once, sole_message) {
            (Poll::Ready(passed), _) => passed,
            (Poll::Pending, Some(call)) => {
                let hold = self.held.hold(Id::from_raw(call.id()));
                hold.unless_cancelled(passing).await.ok_or(BridgeSendError::Withdrawn)?
            }
            (Poll::Pending, None) => passing.await,
        };
        passed.ok_or(BridgeSendError::Ended { may_have_run: false })
    }

    /// Sends notifications, and responses to the server's requests.
    pub(super) async fn notify(
        &self,
        messages: &[Message],
        headers: &Arc<Headers>,
    ) -> Result<(), BridgeSendError> {
        let sending = async {
            for message in messages {
                if let Kind::Notification(NotificationTarget::Cancelled(id)) = message.kind() {
                    self.held.hold(id.clone()).cancel();
                }
                self.send(message, headers, None, None).await?;
            }
            Ok(())
        };
        timeout(NOTIFY_TIMEOUT, sending).await.unwrap_or(Err(BridgeSendError::Busy))
    }

    /// Shows a merger the token of a GET, which may have lost access to a member. The notification has no other effect.
    pub(super) async fn present_token(&self, headers: &Arc<Headers>) {
        if self.ledger.get().is_some() && headers.contains_key(hyper::header::AUTHORIZATION) {
            let _ = self.send(&Message::notification(Method::Initialized, "{}"), headers, None, None).await;
        }
    }

    /// Sends one message to the server, atomically.
    async fn send(
        &self,
        message: &Message,
        headers: &Arc<Headers>,
        auth_failure: Option<oneshot::Sender<Response>>,
        stream: Option<StreamNo>,
    ) -> Result<(), BridgeSendError> {
        let origin =
            self.needs_client_info.then(|| ClientRequestInfo { headers: headers.clone(), auth_failure });
        let permit = self.reserve().await.ok_or(BridgeSendError::Ended { may_have_run: false })?;
        self.update(|state, now| {
            if state.to_server.is_none() {
                return Err(BridgeSendError::Ended { may_have_run: false });
            }
            match (message.kind(), stream) {
                (Kind::Request { id, token }, Some(stream)) => {
                    let added = state.streams.add_call(stream, id, token.clone());
                    added.map_err(BridgeSendError::CallRejected)?;
                    state.work.on_request(|| Id::from_raw(id), message, now);
                    if message.method() == Method::CallTool {
                        state.streams.move_waiting_requests(stream, now);
                    }
                }
                // Drop a response to an unknown request, except in a merged session: there, a member may have sent the
                // request through the previous owner.
                (Kind::Response { id, .. }, _)
                    if !state.streams.complete_server_request(id) && self.ledger.get().is_none() =>
                {
                    tracing::debug!(%id, "dropped a response to a request that the server has not sent");
                    return Ok(());
                }
                (Kind::Notification(NotificationTarget::Cancelled(id)), _) => {
                    match CallSignal::read(message) {
                        None => state.cancel(id, now),
                        Some((CallSignal::TimedOut, id)) => state.cancel(&Id::from_raw(&id), now),
                        Some((CallSignal::ClientLeft | CallSignal::ClientReturned, _)) => {}
                    }
                }
                (Kind::Response { id }, _) => state.work.on_answer(Id::from_raw(id)),
                (Kind::Request { .. } | Kind::Notification(_), _) => {}
            }
            permit.send(ServerBoundMessage { message: message.clone(), origin });
            Ok(())
        })
    }

    /// Waits for capacity to send one message to the server.
    async fn reserve(&self) -> Option<mpsc::OwnedPermit<ServerBoundMessage>> {
        let to = self.state.locked().to_server.clone()?;
        tokio::select! {
            biased;
            permit = to.reserve_owned() => permit.ok(),
            () = self.ended.cancelled() => None,
        }
    }

    /// Attaches a client to the stream of its last event, or else to the standalone stream.
    pub(super) fn listen(self: &Arc<Self>, last_event: Option<&[u8]>) -> Response {
        self.update(|state, now| match state.streams.listen(last_event, now) {
            ListenOutcome::Stream(stream, reader) => {
                let priming_event = state.streams.priming_event(stream).filter(|_| last_event.is_none());
                let reader = StreamReaderHandle { session: self.clone(), stream, reader };
                let events = session_events(StreamKind::Listener, reader, priming_event);
                match self.ledger.get() {
                    Some(ledger) => events.map(|body| with_guard(body, ledger.attendance.attend())),
                    None => events,
                }
            }
            // All clients treat 405 as the end, whereas they retry an empty stream forever.
            ListenOutcome::Over => reject(RejectReason::Method, &mcp::Calls::None),
            ListenOutcome::Lost(events) => mcp::event_stream_response(full(events)),
        })
    }

    /// Dispatches the server's messages until the server or the session ends.
    async fn read_loop(self: Arc<Self>, mut from: mpsc::Receiver<Message>, mut pipe_state: PipeState) {
        loop {
            let (is_full, due, has_signals) = self.update(|state, now| {
                state.streams.handle_timeouts(now);
                (state.streams.is_full(), state.streams.deadline(), self.has_signals(state))
            });
            let due = async {
                match due {
                    Some(due) => tokio::time::sleep_until(due).await,
                    None => pending().await,
                }
            };

            tokio::select! {
                message = from.recv(), if !is_full => match message {
                    Some(message) => {
                        if !matches!(pipe_state, PipeState::None) && mcp::negotiated_revision(&message).is_some() {
                            self.attach_state(std::mem::replace(&mut pipe_state, PipeState::None), &message);
                        }
                        self.handle_message(&message);
                    }
                    None => break,
                },
                Some(permit) = self.reserve(), if has_signals => {
                    // Under the lock, so that the signal can't reach a later call with the same id.
                    let mut state = self.state.locked();
                    if let Some(signal) = state.streams.take_signal() {
                        permit.send(signal.into());
                    }
                }
                () = due => {}
                () = self.changed.notified() => {}
                () = self.ended.cancelled() => return,
            }
        }
        self.end();
    }

    fn has_signals(&self, state: &BridgedSessionState) -> bool {
        self.takes_signals && state.streams.may_have_signals()
    }

    /// Sets up durable state once the server has responded to `initialize`.
    fn attach_state(&self, pipe_state: PipeState, response: &[u8]) {
        match pipe_state {
            PipeState::IfOffered(save) if mcp::supports_session_state(response) => {
                let _ = self.durable_state.set((save(), StateContent::Text));
            }
            PipeState::Durable(id, content) => _ = self.durable_state.set((id, content)),
            PipeState::Merged(ledger) => _ = self.ledger.set(ledger),
            PipeState::IfOffered(_) | PipeState::None => {}
        }
    }

    fn handle_message(&self, message: &Message) {
        self.update(|state, now| {
            if let Some(checkpoint) = message.checkpoint() {
                return state.streams.handle_checkpoint(checkpoint, now);
            }
            let may_be_lost = state.work.on_server_message(message, now) && state.is_replacement;
            let lost = may_be_lost.then(|| mcp::work::lost_work_error(message)).flatten();
            state.streams.handle_message(lost.as_ref().unwrap_or(message), now);
        });
    }

    /// Updates the state under the lock, and applies the resulting effects.
    fn update<T>(&self, change: impl FnOnce(&mut BridgedSessionState, Instant) -> T) -> T {
        let mut state = self.state.locked();
        let was_full = state.streams.is_full();
        let had_signals = self.has_signals(&state);
        let due_before = state.streams.deadline();
        let changed = change(&mut state, Instant::now());
        let effects = state.streams.take_effects();
        let woken: Vec<_> = effects.wake.iter().filter_map(|reader| state.wakers.remove(reader)).collect();

        for id in effects.failed_requests {
            state.work.on_answer(Id::from_raw(&id));
            state.respond_to_server(Message::error(&id, INTERNAL_ERROR, "The client can't be reached", None));
        }
        for id in effects.pings {
            state.respond_to_server(Message::result(&id, "{}"));
        }

        let is_due_earlier =
            state.streams.deadline().is_some_and(|due| due_before.is_none_or(|before| due < before));
        let can_read_again = was_full && !state.streams.is_full();
        let has_new_signals = !had_signals && self.has_signals(&state);
        // Under the lock, so that a call is always either running or kept.
        for result in effects.results {
            self.keeper.wait().keep(result);
        }
        drop(state);
        if is_due_earlier || can_read_again || has_new_signals {
            self.changed.notify_one();
        }

        for waker in woken {
            waker.wake();
        }
        changed
    }
}

impl BridgedSessionState {
    fn cancel(&mut self, id: &Id, now: Instant) {
        self.streams.cancel(id.clone(), now);
        self.work.on_cancel(id, now);
        if self.streams.are_all_calls_cancelled() {
            self.work.on_last_call_cancelled(now);
        }
    }

    fn respond_to_server(&self, response: Message) {
        let sent = self.to_server.as_ref().map(|to| to.try_send(response.into()));
        if !matches!(sent, Some(Ok(()))) {
            tracing::debug!("can't answer the server's request: the server is not reading its input");
        }
    }
}

impl SentCall {
    /// Returns the server's response if it rejected the credentials, which ends the call.
    pub(super) async fn auth_challenge(&mut self) -> Option<Response> {
        let challenge = self.auth_challenge.take()?;
        if self.reader.session.ledger.get().is_some() {
            return self.reader.wait_for_refusal(challenge).await;
        }
        timeout(ACCEPT_TIMEOUT, challenge).await.ok()?.ok()
    }
}

impl StreamReaderHandle {
    pub(super) fn poll_next(&self, cx: &mut Context<'_>) -> Poll<NextEvent> {
        let next = self.session.update(|state, now| {
            let next = state.streams.take(self.stream, self.reader, now);
            if next == NextEvent::Nothing {
                state.wakers.insert(self.reader, cx.waker().clone());
            }
            next
        });
        if next == NextEvent::Nothing { Poll::Pending } else { Poll::Ready(next) }
    }

    /// Returns the error events that end a broken stream.
    pub(super) fn error_events(&self) -> Bytes {
        self.session.state.locked().streams.error_events(self.stream)
    }
}

impl Drop for StreamReaderHandle {
    fn drop(&mut self) {
        let waker = self.session.update(|state, _| {
            state.streams.detach(self.stream, self.reader);
            state.wakers.remove(&self.reader)
        });
        drop(waker);
    }
}

impl Drop for AddingCallsGuard<'_> {
    fn drop(&mut self) {
        self.session.update(|state, now| state.streams.finish_adding_calls(self.stream, now));
    }
}
