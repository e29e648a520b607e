//! Serves sessionless requests (2026-07-28) from message-based MCP servers, with one server per caller.
//! [`server`] routes the messages, and [`reader`] builds the response body.

mod reader;
mod server;

use super::post::parse_post;
use super::respond::{self, RejectReason, reject};
use super::stream::ResponseFormat;
use crate::pipe::Pipe;
use hyper::{Method, StatusCode};
use proto::id::{Principal, RouteId};
use proto::wire::{Reason, Refusal};
use ringway_config::{EVICTABLE_AFTER, Route};
use ringway_http::payload::RequestBody;
use ringway_http::response::Response;
use ringway_mcp::work_ledger::{ForeignWork, OpenWork};
use ringway_mcp::{self as mcp, Calls, Json, modern};
use ringway_runtime::MutexExt;
use ringway_upstream::request::UpstreamRequest;
use server::{CallHandle, CallerServer};
use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::sync::OnceCell;

/// How long the response head is delayed for the server's first message. An error within this time gets its own HTTP
/// status.
const FIRST_MESSAGE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to cache that a route's server needs sessions, instead of starting one to probe again. It expires since the
/// server may be replaced.
const NEEDS_SESSION_TTL: Duration = Duration::from_secs(600);
/// From this many callers on, idle relays are closed. They hold no process, so no permit limits them.
const RELAYS_MAX: usize = 1_000;

/// The lazily started server of each route and caller.
type ServersByCaller = HashMap<(RouteId, Principal), Arc<OnceCell<Arc<CallerServer>>>>;

/// The per-caller servers on this node.
#[derive(Debug, Default)]
pub struct CallerServers {
    servers: Mutex<ServersByCaller>,
    needs_sessions: Mutex<HashMap<RouteId, Instant>>,
}

impl CallerServers {
    /// Handles a request as a Streamable HTTP server would. Awaits `open` if the caller has no server yet.
    pub async fn exchange(
        &self,
        open: impl Future<Output = Result<Pipe, Refusal>>,
        request: UpstreamRequest<'_>,
    ) -> Result<Response, Refusal> {
        let UpstreamRequest { route, method, headers, body, caller, .. } = request;
        let (RequestBody::Buffered(body), Some(caller)) = (body, caller) else {
            return Err(Refusal::not_run(Reason::UpstreamInvalid));
        };
        if method != Method::POST {
            return Ok(reject(RejectReason::Method, &Calls::None));
        }

        let (post, format) = match parse_post(&headers, body) {
            Ok(parsed) => parsed,
            Err(reason) => return Ok(reject(reason, &Calls::None)),
        };
        if post.is_batch {
            return Err(Refusal::not_run(Reason::UpstreamInvalid)); // this revision has no batches
        }

        // A shared server can answer `server/discover` without an extra process, and must keep running for the session
        // that may follow.
        let is_probe = post.method == mcp::Method::Discover && !route.has_shared_state();
        if is_probe && self.needs_sessions(route.id) {
            return Ok(reject(RejectReason::UnknownMethod, &post.calls));
        }

        let server = self.get_or_start(route, caller, open).await?;
        if let Some(mismatch) = server.header_mismatch(&headers, body) {
            return Ok(reject(RejectReason::HeaderMismatch(mismatch), &post.calls));
        }

        let Calls::One(_) = &post.calls else {
            server.notify(body).await?;
            return Ok(respond::accepted_response());
        };
        let call = server.call(body, post.kind).await?;
        let names_foreign_work = call.names_foreign_work;
        let mut response = build_response(call, format, modern::has_required_meta(Json::valid(body))).await?;
        if names_foreign_work {
            response.extensions_mut().insert(ForeignWork);
        }

        if is_probe && response.status() == StatusCode::NOT_FOUND {
            self.needs_sessions.locked().insert(route.id, Instant::now());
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

    /// Returns the idle time and the caller of the route's idlest process that loses nothing by stopping.
    pub fn idlest(&self, route: RouteId) -> Option<(Duration, Principal)> {
        let servers = self.servers.locked();
        let idle = servers.iter().filter_map(|((id, caller), server)| {
            let server = server.get().filter(|server| *id == route && server.is_evictable())?;
            Some((server.idle_for()?, *caller))
        });
        idle.filter(|(time, _)| *time >= EVICTABLE_AFTER).max_by_key(|(time, _)| *time)
    }

    pub fn end(&self, route: RouteId, caller: Principal) {
        let ended = self.servers.locked().remove(&(route, caller));
        if let Some(server) = ended.as_ref().and_then(|server| server.get()) {
            server.end();
        }
    }

    fn needs_sessions(&self, route: RouteId) -> bool {
        let known = self.needs_sessions.locked();
        known.get(&route).is_some_and(|since| since.elapsed() < NEEDS_SESSION_TTL)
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

            if servers.len() >= RELAYS_MAX {
                let relays =
                    servers.values().filter_map(|server| server.get()).filter(|server| server.is_relay);
                relays
                    .filter(|relay| relay.idle_for() >= Some(EVICTABLE_AFTER))
                    .for_each(|relay| relay.end());
            }
            // Also remove entries whose server failed to start.
            servers.retain(|_, server| match server.get() {
                Some(started) => !started.has_ended(),
                None => Arc::strong_count(server) > 1,
            });
            servers.entry((route.id, caller)).or_default().clone()
        };

        let started = server.get_or_try_init(async || {
            let pipe = open.await?;
            Ok(CallerServer::spawn(pipe, route))
        });
        let started: Result<_, Refusal> = started.await;
        started.cloned()
    }
}

/// Builds the HTTP response to a request, in a format that depends on the server's first message.
async fn build_response(
    mut call: CallHandle,
    format: ResponseFormat,
    has_required_meta: bool,
) -> Result<Response, Refusal> {
    let first = match tokio::time::timeout(FIRST_MESSAGE_TIMEOUT, call.next()).await {
        Ok(Some(first)) => Some(first),
        Ok(None) => return Err(Refusal::maybe_run(Reason::UpstreamBroke)),
        Err(_) => None,
    };
    let error = first.as_ref().filter(|message| message.is_error);
    let status =
        error.map_or(StatusCode::OK, |message| error_status(&message.chunks.concat(), has_required_meta));
    if let Some(error) = error.filter(|_| format == ResponseFormat::Json || status != StatusCode::OK) {
        return Ok(respond::json_with_status(status, error.chunks.concat()));
    }

    match format {
        ResponseFormat::Events => Ok(respond::event_stream(reader::event_stream(call, first))),
        ResponseFormat::Json => {
            let mut last = first;
            while last.as_ref().is_none_or(|message| !message.is_response) {
                last = Some(call.next().await.ok_or(Refusal::maybe_run(Reason::UpstreamBroke))?);
            }
            Ok(respond::json_with_status(
                StatusCode::OK,
                last.map(|message| message.chunks.concat()).unwrap_or_default(),
            ))
        }
    }
}

/// Maps a JSON-RPC error to an HTTP status (2026-07-28, Streamable HTTP, and the SDKs' servers). "Invalid params" is a
/// method-level error (200) unless the request lacks required `_meta` fields.
fn error_status(error: &[u8], has_required_meta: bool) -> StatusCode {
    match mcp::error_code(error) {
        Some(-32602) if has_required_meta => StatusCode::OK,
        Some(-32700 | -32600 | -32602 | -32022..=-32020) => StatusCode::BAD_REQUEST,
        Some(-32601) => StatusCode::NOT_FOUND,
        Some(_) | None => StatusCode::OK,
    }
}
