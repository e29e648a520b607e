//! Multiplexes a caller's sessions onto one server, which sees a single client.
//!
//! Each session's requests are renumbered. A closing hub holds new requests, waits for the running ones, and then
//! sends an empty frame, which means that the session's pending requests have not run. A hub in use closes only while
//! its server has no open work, and reopens if a running call creates some.
//!
//! If the sessions belong to different callers, [`shared`] decides which messages pass, and to which session.

mod run;
mod shared;

use super::profile::Profile;
use bytes::Bytes;
use proto::id::Principal;
use ringway_mcp::multiplexer::{Multiplexer, NumberedCall, ServerRequest};
use ringway_mcp::work_ledger::{WorkLedger, numeric_id};
use ringway_mcp::{self as mcp, Id, NOT_SERVED};
use ringway_state::FrameLink;
use serde_json::json;
use shared::{ClientSettings, Isolation};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// A session that does not read for this long is dropped, so that it can't block the others.
const SESSION_SEND_TIMEOUT: Duration = Duration::from_secs(10);

/// Timeout for a server's request that blocks other sessions, since a client may vanish without ending its session.
const SERVER_REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

type SessionNumber = u64;

pub(super) struct NewSession {
    pub(super) link: FrameLink,
    pub(super) caller: Principal,
}

struct HubSession {
    link: FrameLink,
    caller: Principal,
    /// Recorded only by a shared hub.
    settings: ClientSettings,
    subscriptions: BTreeSet<String>,
}

struct HubCall {
    session: SessionNumber,
    is_streaming: bool,
    is_tool: bool,
}

/// A server's request that awaits a client's response.
struct PendingServerRequest {
    session: SessionNumber,
    since: Instant,
    /// Recorded only by a shared hub.
    progress_token: Option<Id>,
}

#[derive(Default)]
enum HandshakeState {
    #[default]
    NotSent,
    /// The id of the in-flight `initialize`, and the other sessions that wait for its response.
    Sent(u64, Vec<NumberedCall<HubCall>>),
    Done(Bytes),
}

#[derive(Default)]
pub(super) struct Hub {
    profile: Profile,
    is_serial: bool,
    /// Whether the hub serves all callers of a route. Otherwise `isolation` stays empty.
    is_shared: bool,
    isolation: Isolation,
    sessions: BTreeMap<SessionNumber, HubSession>,
    last_session: SessionNumber,
    calls: Multiplexer<HubCall, PendingServerRequest>,
    handshake: HandshakeState,
    is_initialized: bool,
    is_closing: bool,
    /// The requests that arrived while closing.
    held: Vec<(SessionNumber, Id, Bytes)>,
    work: WorkLedger,
    /// Cancelled when another node should take the server over, or a reload needs a new process.
    pub(super) draining: CancellationToken,
    /// Cancelled if the server is stopped during a task, which may leave files half written.
    pub(super) interrupted: CancellationToken,
    /// Messages queued for the server.
    outbox: VecDeque<Bytes>,
}

impl Hub {
    pub(super) fn new(profile: Profile, is_serial: bool) -> Self {
        Self { profile, is_serial, ..Self::default() }
    }

    fn add(&mut self, NewSession { link, caller }: NewSession) {
        self.last_session += 1;
        let session =
            HubSession { link, caller, settings: ClientSettings::default(), subscriptions: BTreeSet::new() };
        self.sessions.insert(self.last_session, session);
    }

    fn running_calls(&self) -> impl DoubleEndedIterator<Item = &HubCall> {
        self.calls.running().map(|call| &call.context)
    }

    /// Returns whether stopping the server would lose work that a client still wants.
    fn has_open_work(&self) -> bool {
        let open = self.work.open(tokio::time::Instant::now());
        open.questions > 0 || (open.tasks > 0 && (!self.is_shared || self.isolation.has_active_task()))
    }

    /// Returns the connected session of each running call, oldest call first.
    fn calling_sessions(&self) -> impl DoubleEndedIterator<Item = SessionNumber> {
        self.running_calls().map(|call| call.session).filter(|session| self.sessions.contains_key(session))
    }

    /// Returns the server's oldest request, if it blocks another session's call or the hub's shutdown.
    fn blocking_server_request(&self) -> Option<&PendingServerRequest> {
        let request = self.calls.oldest_unanswered()?;
        if self.is_shared && !self.is_closing {
            let mut requests = self.calls.unanswered().map(|(_, request)| request);
            return requests.find(|request| self.isolation.is_blocking_others(request.session));
        }
        let is_queued = |call: &HubCall| self.is_serial && call.is_tool && call.session != request.session;
        (self.is_closing || self.running_calls().any(is_queued)).then_some(request)
    }

    fn fail_blocking_server_requests(&mut self) {
        let session = self.blocking_server_request().map(|request| request.session);
        self.fail_server_requests(|request| {
            Some(request.session) == session && request.since.elapsed() >= SERVER_REQUEST_TIMEOUT
        });
    }

    fn fail_server_requests(&mut self, is_selected: impl Fn(&PendingServerRequest) -> bool) {
        for request in self.calls.take_unanswered(is_selected) {
            self.reject(request, NOT_SERVED, "The client did not respond");
        }
    }

    fn reject(&mut self, request: ServerRequest, code: i64, text: &str) {
        self.work.on_answer(request.id());
        self.outbox.push_back(request.reject(code, text));
    }

    async fn handle_request(&mut self, session: SessionNumber, method: &str, message: &Bytes) {
        let context = HubCall {
            session,
            is_streaming: mcp::is_streaming_method(method),
            is_tool: method == "tools/call",
        };
        let Some((call, mut request)) = self.calls.renumber(message, context) else { return };

        match (method, &mut self.handshake) {
            ("initialize", HandshakeState::NotSent) => {
                self.handshake = HandshakeState::Sent(call.number, Vec::new());
                request = self.profile.rewrite_initialize(request);
            }
            ("initialize", HandshakeState::Sent(_, waiting)) => return waiting.push(call),
            ("initialize", HandshakeState::Done(response)) => {
                let response = restore_call_ids(response, &call);
                return self.send_to_session(session, response).await;
            }
            ("resources/subscribe", _) => {
                self.sessions
                    .entry(session)
                    .and_modify(|session| session.subscriptions.extend(mcp::resource_uri(message)));
            }
            ("resources/unsubscribe", _) => {
                let uri = mcp::resource_uri(message).unwrap_or_default();
                self.sessions.entry(session).and_modify(|session| _ = session.subscriptions.remove(&uri));
                if self.sessions.values().any(|other| other.subscriptions.contains(&uri)) {
                    return self
                        .send_to_session(session, mcp::result_body(&call.original_ids.id, &json!({})))
                        .await;
                }
            }
            _ => {}
        }

        if self.is_shared {
            self.track_call(call.number, session, method, message);
        }
        self.work.on_request(|| numeric_id(call.number), message, tokio::time::Instant::now());
        self.calls.start(call);
        self.outbox.push_back(request);
    }

    /// Handles the cancellation with which a server without a session ends a call.
    async fn end_call_for_server(&mut self, number: u64) {
        let Some(call) = self.calls.remove(number) else { return };
        self.work.on_cancel(&numeric_id(number), tokio::time::Instant::now());
        self.send_to_session(call.context.session, call.cancellation_for_client()).await;
    }

    /// Passes a server's request to the session that most likely caused it, since the request names no call.
    async fn forward_server_request(&mut self, request: ServerRequest, message: &Bytes) {
        let serial_caller =
            self.running_calls().find(|call| self.is_serial && call.is_tool).map(|call| call.session);
        let latest_caller = self.calling_sessions().next_back();
        let newest_session = self.sessions.keys().next_back().copied();
        let Some(session) = serial_caller.or(latest_caller).or(newest_session) else {
            return self.reject(request, NOT_SERVED, "The client has disconnected");
        };

        self.calls.await_answer(
            request,
            PendingServerRequest { session, since: Instant::now(), progress_token: None },
        );
        self.send_to_session(session, message.clone()).await;
    }

    /// Returns the sessions with running calls, or all sessions if no call runs.
    fn log_receivers(&self) -> BTreeSet<SessionNumber> {
        if self.calls.is_idle() {
            self.sessions.keys().copied().collect()
        } else {
            self.calling_sessions().collect()
        }
    }

    /// Returns the subscribers for a resource's update, and all sessions for any other notification.
    fn notification_receivers(&self, message: &[u8]) -> BTreeSet<SessionNumber> {
        let is_update = mcp::value_at(message, &["method"]) == Some(r#""notifications/resources/updated""#);
        if is_update { self.subscribers(message) } else { self.sessions.keys().copied().collect() }
    }

    /// Returns the sessions whose subscriptions cover the resource that `update` names.
    fn subscribers(&self, update: &[u8]) -> BTreeSet<SessionNumber> {
        let uri = mcp::resource_uri(update).unwrap_or_default();
        let is_subscribed = |session: &HubSession| {
            session.subscriptions.iter().any(|subscribed| mcp::subscription_covers(subscribed, &uri))
        };
        self.sessions
            .iter()
            .filter(|(_, session)| is_subscribed(session))
            .map(|(number, _)| *number)
            .collect()
    }

    async fn handle_response(
        &mut self,
        number: u64,
        is_error: bool,
        call: Option<NumberedCall<HubCall>>,
        response: &Bytes,
    ) {
        let mut calls = Vec::from_iter(call);
        if let HandshakeState::Sent(sent, waiting) = &mut self.handshake
            && *sent == number
        {
            calls.append(waiting);
            self.handshake =
                if is_error { HandshakeState::NotSent } else { HandshakeState::Done(response.clone()) };
        }

        for call in calls {
            self.send_to_session(call.context.session, restore_call_ids(response, &call)).await;
            self.calls.keep_finished(call);
        }
    }

    async fn send_to_session(&mut self, session: SessionNumber, message: Bytes) {
        if let Some(HubSession { link, .. }) = self.sessions.get(&session)
            && link.to.send_timeout(message, SESSION_SEND_TIMEOUT).await.is_err()
        {
            self.remove(session);
        }
    }

    fn remove(&mut self, session: SessionNumber) {
        self.sessions.remove(&session);
        self.fail_server_requests(|request| request.session == session);
        self.cancel(|call| call.context.session == session);
    }

    fn cancel(&mut self, is_selected: impl Fn(&NumberedCall<HubCall>) -> bool) {
        let mut numbers: Vec<_> =
            self.calls.running().filter(|call| is_selected(call)).map(|call| call.number).collect();
        // Other sessions may be waiting for the response to this session's `initialize`.
        numbers.retain(|number| !matches!(self.handshake, HandshakeState::Sent(sent, _) if sent == *number));
        numbers.retain(|number| !self.defer_cancellation(*number));
        for &number in &numbers {
            self.work.on_cancel(&numeric_id(number), tokio::time::Instant::now());
            self.outbox.extend(self.calls.cancel(number));
        }
        if !numbers.is_empty() && self.running_calls().all(|call| call.is_streaming) {
            self.work.on_last_call_cancelled(tokio::time::Instant::now());
        }
    }
}

/// Tells a session that its pending requests have not run, and can be sent to the next server.
fn release(link: FrameLink) {
    ringway_runtime::spawn(async move { link.send(Bytes::new()).await });
}

fn restore_call_ids(message: &Bytes, call: &NumberedCall<HubCall>) -> Bytes {
    call.restore_ids(message).concat().into()
}

#[cfg(test)]
mod tests;
