//! Serves sessionless requests (2026-07-28) from message-based MCP servers, with one server per caller.
//! [`server`] routes the messages.

mod server;

use super::post::parse_post;
use super::reader::{self, COMMENT, StreamKind};
use super::respond::{RejectReason, reject};
use super::stream::{EVENT_END, ResponseFormat};
use crate::pipe::Pipe;
use crate::timers::{FIRST_MESSAGE_TIMEOUT, NEEDS_SESSION_TTL};
use bytes::Bytes;
use hyper::{Method, StatusCode};
use proto::id::{Principal, RouteId};
use proto::wire::{Reason, Refusal};
use ringway_config::{EVICTABLE_AFTER, Route};
use ringway_http::body::BodyError;
use ringway_http::payload::RequestBody;
use ringway_http::response::Response;
use ringway_mcp::call_signal::refuse_if_timed_out;
use ringway_mcp::channel::Usage;
use ringway_mcp::memory::MemoryLink;
use ringway_mcp::open_work::{ForeignWork, OpenWork};
use ringway_mcp::{self as mcp, Calls, modern};
use ringway_runtime::MutexExt;
use ringway_upstream::request::UpstreamRequest;
use server::{CallHandle, CallMessage, CallerServer};
use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::task::{Poll, ready};
use std::time::{Duration, Instant};
use tokio::sync::OnceCell;

/// Limit on the entries of that cache, at 48 bytes each.
const NEEDS_SESSION_MAX: usize = 10_000;
/// From this many callers on, idle stubs are closed. They hold no process, so no permit limits them.
const STUBS_MAX: usize = 1_000;

/// The lazily started server of each route and caller.
type ServersByCaller = HashMap<(RouteId, Principal), Arc<OnceCell<Arc<CallerServer>>>>;

/// The per-caller servers on this node.
#[derive(Debug, Default)]
pub struct CallerServers {
    servers: Mutex<ServersByCaller>,
    /// By caller, since a caller's request and environment can influence the server's response.
    needs_sessions: Mutex<HashMap<(RouteId, Principal), Instant>>,
}

impl CallerServers {
    /// Handles a request as a Streamable HTTP server would. Awaits `open` if the caller has no server yet.
    pub async fn exchange(
        &self,
        open: impl Future<Output = Result<Pipe, Refusal>>,
        request: UpstreamRequest<'_>,
    ) -> Result<Response, Refusal> {
        let UpstreamRequest { route, method, headers, body, is_valid_json, caller, .. } = request;
        let (RequestBody::Buffered(body), Some(caller)) = (body, caller) else {
            return Err(Refusal::not_run(Reason::UpstreamInvalid));
        };
        if method != Method::POST {
            return Ok(reject(RejectReason::Method, &Calls::None));
        }

        let (post, format) = match parse_post(&headers, body, is_valid_json) {
            Ok(parsed) => parsed,
            Err(reason) => return Ok(reject(reason, &Calls::None)),
        };
        if post.is_batch {
            return Err(Refusal::not_run(Reason::UpstreamInvalid)); // this revision has no batches
        }

        // A stdio server sees no headers. It would take these requests for an older revision's, and may then refuse
        // 2026-07-28 to all clients of its process.
        let message = &post.messages[0];
        if matches!(post.calls, Calls::One(_)) && !modern::has_required_meta(message) {
            return Ok(reject(RejectReason::MissingMeta, &post.calls));
        }
        if post.is_initialize() {
            return Ok(reject(RejectReason::UnknownMethod, &post.calls));
        }

        // A server with state must keep running for the session that may follow.
        let is_probe = message.method() == mcp::Method::Discover && !route.keeps_state();
        if is_probe && self.needs_sessions(route.id, caller) {
            return Ok(reject(RejectReason::UnknownMethod, &post.calls));
        }

        let deadline = call_deadline(route, message.method());
        let starting = std::pin::pin!(self.get_or_start(route, caller, open));
        let server = match deadline {
            Some(deadline) => tokio::time::timeout_at(deadline, starting)
                .await
                .unwrap_or(Err(Refusal::not_run(Reason::CallTimeout)))?,
            None => starting.await?,
        };
        if let Some(mismatch) = server.header_mismatch(&headers, body) {
            return Ok(reject(RejectReason::HeaderMismatch(mismatch), &post.calls));
        }

        let Calls::One(_) = &post.calls else {
            server.notify(message).await?;
            return Ok(mcp::empty_response(StatusCode::ACCEPTED));
        };
        if server.idle_for().is_some() {
            server.memory.note_first_call();
        }
        let mut call = server.call(message).await?;
        if let Some(deadline) = deadline {
            call.set_deadline(deadline);
        }
        let names_foreign_work = call.names_foreign_work;
        let is_private = message.method() != mcp::Method::CallTool && route.is_personal();
        let mut response = build_response(call, format, is_private).await?;
        if names_foreign_work {
            response.extensions_mut().insert(ForeignWork);
        }

        if is_probe && response.status() == StatusCode::NOT_FOUND {
            self.record_needs_sessions(route.id, caller);
            self.end(route.id, caller);
        }
        Ok(response)
    }

    pub fn open_work(&self) -> OpenWork {
        self.servers.locked().values().filter_map(|server| Some(server.get()?.open_work())).sum()
    }

    pub fn end_all(&self) {
        let ended = std::mem::take(&mut *self.servers.locked());
        for server in ended.values().filter_map(|server| server.get()) {
            server.end();
        }
    }

    /// Returns the route's idle process with the greatest `rank`, and its caller. `rank` gets a process's usage, what
    /// the host knows of it, and its idle time, and returns `None` if the process must stay.
    pub fn idlest<R: Ord>(
        &self,
        route: RouteId,
        rank: impl Fn(Usage, &MemoryLink, Duration) -> Option<R>,
    ) -> Option<(R, Principal)> {
        let servers = self.servers.locked();
        let idle = servers.iter().filter_map(|((id, caller), server)| {
            let server = server.get().filter(|server| *id == route && server.holds_process())?;
            Some((rank(server.usage(), &server.memory, server.idle_for()?)?, *caller))
        });
        idle.max()
    }

    /// Stops a caller's server, unless a request has arrived since [`Self::idlest`].
    pub fn end_if_idle(&self, route: RouteId, caller: Principal) {
        let mut servers = self.servers.locked();
        let server = servers.get(&(route, caller)).and_then(|server| server.get());
        if server.is_some_and(|server| server.end_if_idle()) {
            servers.remove(&(route, caller));
        }
    }

    /// Stops a caller's idle server.
    fn end(&self, route: RouteId, caller: Principal) {
        let ended = self.servers.locked().remove(&(route, caller));
        if let Some(server) = ended.as_ref().and_then(|server| server.get()) {
            server.end();
        }
    }

    fn record_needs_sessions(&self, route: RouteId, caller: Principal) {
        let mut known = self.needs_sessions.locked();
        if known.len() >= NEEDS_SESSION_MAX {
            known.clear();
        }
        known.insert((route, caller), Instant::now());
    }

    fn needs_sessions(&self, route: RouteId, caller: Principal) -> bool {
        let known = self.needs_sessions.locked();
        known.get(&(route, caller)).is_some_and(|since| since.elapsed() < NEEDS_SESSION_TTL)
    }

    /// Returns the caller's server, starting it if needed.
    async fn get_or_start(
        &self,
        route: &Route,
        caller: Principal,
        open: impl Future<Output = Result<Pipe, Refusal>>,
    ) -> Result<Arc<CallerServer>, Refusal> {
        let server = {
            let mut servers = self.servers.locked();
            let known = servers.get(&(route.id, caller)).and_then(|server| server.get());
            if let Some(running) = known.filter(|server| !server.has_ended()) {
                return Ok(running.clone());
            }

            if servers.len() >= STUBS_MAX {
                for server in servers.values().filter_map(|server| server.get()) {
                    if server.is_hub && server.idle_for() >= Some(EVICTABLE_AFTER) {
                        server.end();
                    }
                }
            }
            // Also remove entries whose server failed to start.
            servers.retain(|_, server| match server.get() {
                Some(server) => !server.has_ended(),
                None => Arc::strong_count(server) > 1,
            });
            servers.entry((route.id, caller)).or_default().clone()
        };

        let spawn = |pipe| CallerServer::spawn(pipe, route);
        server.get_or_try_init(async || open.await.map(spawn)).await.cloned()
    }
}

fn call_deadline(route: &Route, method: mcp::Method) -> Option<tokio::time::Instant> {
    let limit = route.call_timeout?;
    let is_exempt = method == mcp::Method::Discover || method.is_streaming();
    (!is_exempt).then(|| tokio::time::Instant::now() + limit)
}

/// Builds the HTTP response to a request, in a format that depends on the server's first message.
async fn build_response(
    mut call: CallHandle,
    format: ResponseFormat,
    is_private: bool,
) -> Result<Response, Refusal> {
    let first = match tokio::time::timeout(FIRST_MESSAGE_TIMEOUT, call.from.recv()).await {
        Ok(Some(first)) => Some(first),
        Ok(None) => return Err(Refusal::maybe_run(Reason::UpstreamBroke)),
        Err(_) => None,
    };
    if let Some(error) = first.as_ref().map(|first| &first.message).filter(|message| message.is_error()) {
        refuse_if_timed_out(error)?;
        if let Some(status) = error_status(error) {
            return Ok(mcp::json_with_status(status, error.clone().into_bytes()));
        }
    }
    let refusal = first
        .as_ref()
        .filter(|first| first.message.is_error())
        .and_then(|first| mcp::host_reason(&first.message));
    if format == ResponseFormat::Events {
        return Ok(mcp::with_retry_after(call_events(call, first, is_private), refusal));
    }

    let mut next = first;
    loop {
        if let Some(last) = next.filter(|next| next.message.is_response()) {
            if last.message.is_error() {
                refuse_if_timed_out(&last.message)?;
            }
            let response = mcp::json_with_status(StatusCode::OK, with_cache_scope(&last.message, is_private));
            return Ok(mcp::with_retry_after(response, refusal));
        }
        next = Some(call.from.recv().await.ok_or(Refusal::maybe_run(Reason::UpstreamBroke))?);
    }
}

/// Sends a request's messages as events, up to its response.
fn call_events(call: CallHandle, mut next: Option<CallMessage>, is_private: bool) -> Response {
    let mut running = Some(call);
    // A message counts as unread until its chunks are sent.
    let mut sending = None;
    reader::event_stream(StreamKind::Call, next.is_none().then_some(COMMENT), move |cx, chunks| {
        drop(sending.take());
        let Some(call) = &mut running else { return Poll::Ready(Ok(())) };
        if next.is_none() {
            next = ready!(call.from.poll_recv(cx));
        }
        if next.as_ref().is_none_or(|next| next.message.is_response()) {
            running = None;
        }

        let message = &sending.insert(next.take().ok_or(BodyError::Upstream)?).message;
        chunks.extend(["event: message\ndata: ".into(), with_cache_scope(message, is_private), EVENT_END]);
        Poll::Ready(Ok(()))
    })
}

/// Keeps a personal server's result out of shared caches. The server does not know that each caller has another process.
fn with_cache_scope(message: &Bytes, is_private: bool) -> Bytes {
    const CACHE_SCOPE: &[&str] = &["result", "cacheScope"];
    if is_private && mcp::edit::string_at(message, CACHE_SCOPE).is_some_and(|scope| scope != "private") {
        return mcp::edit::replace_string(message.clone(), CACHE_SCOPE, |_| "private".into());
    }
    message.clone()
}

/// Maps a JSON-RPC error to an HTTP status (2026-07-28, Streamable HTTP, and the SDKs' servers).
fn error_status(error: &[u8]) -> Option<StatusCode> {
    match mcp::error_code(error)? {
        -32700 | -32600 | -32022..=-32020 => Some(StatusCode::BAD_REQUEST),
        -32601 => Some(StatusCode::NOT_FOUND),
        _ => None,
    }
}
