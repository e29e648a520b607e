//! Provides Streamable HTTP (2025-03-26 to 2025-11-25) for MCP servers that exchange single JSON-RPC messages: stdio
//! child processes and HTTP+SSE servers.
//!
//! A [`session`] talks to one server. [`streams`] routes its messages and buffers each [`stream`], [`reader`] turns
//! them into bodies, and [`respond`] builds the bridge's own responses. [`starts`] keeps server starts alive after
//! their client leaves. [`callers`] serves 2026-07-28, which has no sessions.

mod callers;
mod post;
mod reader;
mod respond;
mod results;
mod session;
mod starts;
pub(super) mod stream;
mod streams;

pub use callers::CallerServers;
pub use results::{CallResult, ResultSink};

use super::pipe::{OpenPipeError, Pipe};
use hyper::header::{self, HeaderValue};
use hyper::{Method, StatusCode};
use post::{AcceptMatch, ParsedPost, match_accept_header, parse_post};
use proto::id::{Nonce, Principal, RouteId};
use proto::wire::{Reason, Refusal, StateContent, StateId};
use reader::{StreamKind, session_events};
use respond::{RejectReason, reject};
use ringway_http::body::full;
use ringway_http::headers::{Headers, LAST_EVENT_ID, PROTOCOL_VERSION, SESSION_ID};
use ringway_http::payload::RequestBody;
use ringway_http::response::Response;
use ringway_mcp::channel::ReadOnlyFlag;
use ringway_mcp::memory::MemoryLink;
use ringway_mcp::open_work::OpenWork;
use ringway_mcp::{self as mcp, Calls};
use ringway_merge::Ledger;
use ringway_runtime::MutexExt;
use ringway_upstream::request::{ClientSession, UpstreamRequest};
use session::{BridgeSendError, BridgedSession, SentCall};
use starts::{DetachedStarts, StartKey, StartResult};
use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use stream::{CallStream, ResponseFormat};
use streams::AddCallError;
use tokio::sync::oneshot;

/// Length of a session id: 128 random bits, so that it can't be guessed.
const ID_LEN: usize = 16;

/// This node's bridged sessions, by id.
#[derive(Debug, Default)]
pub struct Bridges {
    sessions: Arc<BridgedSessions>,
    starts: DetachedStarts,
    results: Option<Arc<dyn ResultSink>>,
}

/// How to start a session's server.
pub struct StartOptions<F> {
    /// Awaited if the request opens a session.
    pub open: F,
    /// Timeout for the server's first response.
    pub timeout: Duration,
    /// Whether the start continues if its client disconnects. False for a server that has seen the client's request.
    pub outlives_client: bool,
    /// Delays `timeout` until the sender is dropped, for a process that must wait for its turn.
    pub spawned: Option<oneshot::Receiver<()>>,
}

impl<F> StartOptions<F> {
    pub fn new(open: F, timeout: Duration) -> Self {
        Self { open, timeout, outlives_client: false, spawned: None }
    }
}

#[derive(Debug, Default)]
struct BridgedSessions(Mutex<HashMap<Box<str>, Arc<BridgedSession>>>);

/// Rejects a sessionless request on behalf of a server that needs sessions.
pub fn reject_sessionless(body: &RequestBody) -> Response {
    let message = match body {
        RequestBody::Buffered(body) => mcp::peek(body, false).ok(),
        RequestBody::Streaming(_) => None,
    };
    let is_discover = message.as_ref().is_some_and(|message| message.method == mcp::Method::Discover);
    let reason = if is_discover { RejectReason::UnknownMethod } else { RejectReason::NeedsSession };
    reject(reason, &message.map(|message| message.calls).unwrap_or_default())
}

impl Bridges {
    pub fn new(results: Arc<dyn ResultSink>) -> Self {
        Self { results: Some(results), ..Self::default() }
    }

    /// Handles a request as a Streamable HTTP server would. 404 means that the session does not exist.
    pub fn exchange(
        &self,
        start: StartOptions<impl Future<Output = Result<Pipe, OpenPipeError>> + Send + 'static>,
        request: UpstreamRequest<'_>,
    ) -> impl Future<Output = Result<Response, Refusal>> {
        self.exchange_with_prefix("", start, request)
    }

    /// Handles a request that names its session, and so starts no server.
    pub fn exchange_in_session(
        &self,
        request: UpstreamRequest<'_>,
    ) -> impl Future<Output = Result<Response, Refusal>> {
        self.exchange(StartOptions::new(std::future::pending(), Duration::ZERO), request)
    }

    /// Like [`Self::exchange`], but the id of a new session begins with `id_prefix`.
    pub async fn exchange_with_prefix(
        &self,
        id_prefix: &'static str,
        start: StartOptions<impl Future<Output = Result<Pipe, OpenPipeError>> + Send + 'static>,
        request: UpstreamRequest<'_>,
    ) -> Result<Response, Refusal> {
        let UpstreamRequest { route, method, headers, body, is_valid_json, caller, client, .. } = request;
        let headers = Arc::new(headers);
        match method {
            Method::POST => {
                let RequestBody::Buffered(body) = body else {
                    return Err(Refusal::not_run(Reason::UpstreamInvalid));
                };
                match parse_post(&headers, body, is_valid_json) {
                    Ok((post, _)) if post.is_initialize() && !headers.contains_key(SESSION_ID) => {
                        let client = (route.id, caller);
                        let initializing =
                            Box::pin(self.initialize(id_prefix, start, client, &headers, post));
                        initializing.await.inspect_err(|refusal| {
                            tracing::warn!(route = route.path, %refusal, "the server did not open a session");
                        })
                    }
                    Ok((post, format)) => self.post(&headers, post, format, client).await,
                    Err(reason) => Ok(reject(reason, &Calls::None)),
                }
            }
            Method::GET => Ok(Box::pin(self.get(&headers)).await),
            Method::DELETE => Ok(match self.find(&headers) {
                Ok((id, _)) => {
                    self.end(id);
                    mcp::empty_response(StatusCode::OK)
                }
                Err(reason) => reject(reason, &Calls::None),
            }),
            _ => Ok(reject(RejectReason::Method, &Calls::None)),
        }
    }

    /// Aborts the server starts that no client waits for, now and in the future.
    pub fn abort_starts(&self) {
        self.starts.abort_all();
    }

    pub fn has_abandoned_start(&self, route: RouteId) -> bool {
        self.starts.oldest(route).is_some()
    }

    /// Aborts the route's oldest server start that no client waits for.
    pub fn abort_abandoned_start(&self, route: RouteId) {
        if let Some(number) = self.starts.oldest(route) {
            self.starts.abort(number);
        }
    }

    /// Returns the id and kind of the durable state of a session's server.
    pub fn state(&self, session: &str) -> Option<(StateId, StateContent)> {
        self.sessions.get(session)?.durable_state.get().copied()
    }

    pub fn read_only_flag(&self, session: &str) -> Option<ReadOnlyFlag> {
        self.sessions.get(session)?.has_only_read.clone()
    }

    pub fn memory(&self, session: &str) -> Option<Arc<MemoryLink>> {
        self.sessions.get(session)?.memory.clone()
    }

    /// Returns whether the session's pipe [leads to a stub](Pipe::has_stub).
    pub fn has_stub(&self, session: &str) -> bool {
        self.sessions.get(session).is_some_and(|session| session.has_stub)
    }

    /// Returns the ledger of member sessions, if the session belongs to a merged route.
    pub fn ledger(&self, session: &str) -> Option<Arc<Ledger>> {
        self.sessions.get(session)?.ledger.get().cloned()
    }

    pub fn has_open_work(&self, session: &str) -> bool {
        self.sessions.get(session).is_some_and(|session| !session.open_work().is_empty())
    }

    /// Returns whether the session's server runs a call whose client has an event id for it.
    pub fn has_resumable_call(&self, session: &str) -> bool {
        self.sessions.get(session).is_some_and(|session| session.has_resumable_call())
    }

    /// Returns whether a call of a client's session is still running here, although that session may have moved.
    pub fn is_running(&self, client: Nonce, stream: CallStream) -> bool {
        let sessions: Vec<_> = self.sessions.0.locked().values().cloned().collect();
        sessions.iter().any(|session| session.is_running(client, stream))
    }

    pub fn open_work(&self) -> OpenWork {
        let sessions: Vec<_> = self.sessions.0.locked().values().cloned().collect();
        sessions.iter().map(|session| session.open_work()).sum()
    }

    pub fn fail_server_requests(&self) {
        let sessions: Vec<_> = self.sessions.0.locked().values().cloned().collect();
        for session in sessions {
            session.fail_server_requests();
        }
    }

    pub fn mark_replacement(&self, session: &str) {
        if let Some(session) = self.sessions.get(session) {
            session.mark_replacement();
        }
    }

    /// Ends a session with its server and its streams, if it is still open.
    pub fn end(&self, session: &str) {
        self.sessions.end(session);
    }

    async fn initialize(
        &self,
        id_prefix: &'static str,
        start: StartOptions<impl Future<Output = Result<Pipe, OpenPipeError>> + Send + 'static>,
        (route, caller): (RouteId, Option<Principal>),
        headers: &Arc<Headers>,
        post: ParsedPost,
    ) -> Result<Response, Refusal> {
        let StartOptions { open, timeout, outlives_client, spawned } = start;
        let initialize = post.messages[0].clone();
        let started = self.sessions.clone().open(id_prefix, open, post.messages, headers.clone());
        let timed_out = async move {
            if let Some(spawned) = spawned {
                let _ = spawned.await;
            }
            tokio::time::sleep(timeout).await;
        };
        let started = async move {
            tokio::select! {
                biased;
                started = started => started,
                () = timed_out => Err(Refusal::not_run(Reason::UpstreamUnreachable).into()),
            }
        };

        let credentials = headers.get_owned(header::AUTHORIZATION);
        let start_key = |initialize| StartKey { route, caller, credentials, initialize };
        let result = if outlives_client {
            self.starts.resume_or_start(&initialize, start_key, timeout, started).await
        } else {
            started.await
        };

        let (started, message) = match result {
            Ok(result) => result,
            Err(OpenPipeError::Response(response)) => return Ok(response),
            Err(OpenPipeError::Refused(refusal)) => return Err(refusal),
        };
        let (version, refusal) = (mcp::negotiated_revision(&message), mcp::host_reason(&message));
        // No other message precedes the `initialize` response, so it needs no stream.
        let mut response = if match_accept_header(headers, "application/json") == AcceptMatch::Refused {
            mcp::event_stream_response(full(mcp::format_event(&message)))
        } else {
            mcp::json_with_status(StatusCode::OK, message)
        };
        if let Some(version) = version {
            started.session.set_version(version, mcp::offers_priming_events(&initialize));
            let id = HeaderValue::from_str(&started.commit()).expect("hexadecimal digits");
            response.headers_mut().insert(SESSION_ID, id);
        }
        Ok(mcp::with_retry_after(response, refusal))
    }

    async fn post(
        &self,
        headers: &Arc<Headers>,
        post: ParsedPost,
        format: ResponseFormat,
        client: Option<ClientSession>,
    ) -> Result<Response, Refusal> {
        let ParsedPost { messages, is_batch, calls, .. } = &post;
        let session = match self.find(headers) {
            Ok(_) if post.is_initialize() => return Ok(reject(RejectReason::InitializedAlready, calls)),
            Ok((_, session)) => session,
            Err(reason) => return Ok(reject(reason, calls)),
        };
        if matches!(calls, Calls::None) {
            return match session.notify(messages, headers).await {
                Ok(()) => Ok(mcp::empty_response(StatusCode::ACCEPTED)),
                Err(error) => send_error_response(error, calls),
            };
        }

        if let (Some(client), Some(sink)) = (client, &self.results) {
            session.keep_results(client, sink);
        }
        let mut sent_call = match session.call(messages, headers, format).await {
            Ok(sent_call) => sent_call,
            Err(error) => return send_error_response(error, calls),
        };
        let challenge = sent_call.auth_challenge().await;
        let SentCall { reader, priming_event: first, .. } = sent_call;
        if let Some(challenge) = challenge {
            // Wait for the call to end, so that the client can retry with the same id.
            let _ = reader::all_responses(reader).await;
            return Ok(challenge);
        }

        match format {
            ResponseFormat::Events => Ok(session_events(StreamKind::Call, reader, first)),
            ResponseFormat::Json => {
                let to_refusal = |_| Refusal::maybe_run(Reason::UpstreamBroke);
                let responses = reader::all_responses(reader).await.map_err(to_refusal)?;
                if let [response] = &responses[..] {
                    mcp::call_signal::refuse_if_timed_out(response)?;
                }
                Ok(respond::messages_response(responses, *is_batch))
            }
        }
    }

    async fn get(&self, headers: &Arc<Headers>) -> Response {
        if match_accept_header(headers, "text/event-stream") == AcceptMatch::Refused {
            return reject(RejectReason::NotAcceptable, &Calls::None);
        }

        let session = match self.find(headers) {
            Ok((_, session)) => session,
            Err(reason) => return reject(reason, &Calls::None),
        };
        session.present_token(headers).await;
        if let Some(mut call) = session.continue_call(headers).await {
            let refusal = call.auth_challenge().await;
            return refusal.unwrap_or_else(|| session_events(StreamKind::Listener, call.reader, None));
        }
        session.listen(headers.get(LAST_EVENT_ID).map(|id| id.as_bytes()))
    }

    /// Looks up the request's session, and validates its MCP revision.
    fn find<'a>(&self, headers: &'a Headers) -> Result<(&'a str, Arc<BridgedSession>), RejectReason> {
        let id = headers.get(SESSION_ID).ok_or(RejectReason::NoSession)?;
        let id = id.to_str().map_err(|_| RejectReason::UnknownSession)?;
        let session = self.sessions.get(id).ok_or(RejectReason::UnknownSession)?;
        match headers.get(PROTOCOL_VERSION).map(|version| String::from_utf8_lossy(version.as_bytes())) {
            // The server may have negotiated another revision.
            Some(version)
                if mcp::Revision::from_name(&version).is_none() && session.version() != Some(&*version) =>
            {
                Err(RejectReason::Version(version.into_owned()))
            }
            Some(_) | None => Ok((id, session)),
        }
    }
}

impl BridgedSessions {
    fn get(&self, id: &str) -> Option<Arc<BridgedSession>> {
        self.0.locked().get(id).cloned()
    }

    /// Registers a new session, which ends on drop unless it is committed.
    fn start(self: &Arc<Self>, id_prefix: &str, pipe: Pipe) -> UncommittedSession {
        let id = ringway_os::random::<ID_LEN>().expect("the system's random source works");
        let tag = u32::from_be_bytes([id[0], id[1], id[2], id[3]]);
        let id: Box<str> = format!("{id_prefix}{:032x}", u128::from_be_bytes(id)).into();
        let (session, read_loop) = BridgedSession::start(tag, pipe);
        self.0.locked().insert(id.clone(), session.clone());

        let (sessions, key) = (self.clone(), id.clone());
        ringway_runtime::spawn(async move {
            read_loop.await;
            sessions.end(&key);
        });
        UncommittedSession { sessions: self.clone(), id: Some(id), session }
    }

    /// Starts a session, and waits for the server's response to its first message.
    async fn open(
        self: Arc<Self>,
        id_prefix: &'static str,
        open: impl Future<Output = Result<Pipe, OpenPipeError>>,
        messages: Vec<mcp::Message>,
        headers: Arc<Headers>,
    ) -> StartResult {
        let unreachable = Refusal::not_run(Reason::UpstreamUnreachable);
        let started = self.start(id_prefix, open.await?);
        let sent_call = started.session.call(&messages, &headers, ResponseFormat::Json).await;
        let mut sent_call = sent_call.map_err(|_| unreachable)?;
        if let Some(response) = sent_call.auth_challenge().await {
            return Err(OpenPipeError::Response(response));
        }
        let responses = reader::all_responses(sent_call.reader).await.map_err(|_| unreachable)?;
        let response = responses.into_iter().next().ok_or(unreachable)?;
        Ok((started, response))
    }

    fn end(&self, id: &str) {
        let ended = self.0.locked().remove(id);
        if let Some(session) = ended {
            session.end();
        }
    }
}

/// A session whose id the client has not received yet. It ends on drop.
#[derive(Debug)]
struct UncommittedSession {
    sessions: Arc<BridgedSessions>,
    id: Option<Box<str>>,
    session: Arc<BridgedSession>,
}

impl UncommittedSession {
    fn commit(mut self) -> Box<str> {
        self.id.take().unwrap_or_default()
    }
}

impl Drop for UncommittedSession {
    fn drop(&mut self) {
        if let Some(id) = self.id.take() {
            self.sessions.end(&id);
        }
    }
}

fn send_error_response(error: BridgeSendError, calls: &Calls) -> Result<Response, Refusal> {
    match error {
        BridgeSendError::Ended { may_have_run: false } => Ok(reject(RejectReason::UnknownSession, calls)),
        BridgeSendError::Ended { may_have_run: true } => Err(Refusal::maybe_run(Reason::UpstreamBroke)),
        BridgeSendError::Withdrawn => Ok(mcp::withdrawal::response(calls)),
        BridgeSendError::Busy | BridgeSendError::CallRejected(AddCallError::TooMany) => {
            Err(Refusal::not_run(Reason::Overloaded))
        }
        BridgeSendError::CallRejected(AddCallError::InProgress) => {
            Ok(reject(RejectReason::DuplicateId, calls))
        }
    }
}

#[cfg(test)]
mod tests;
