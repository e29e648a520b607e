//! Serves clients over HTTP/1.1 and HTTP/2 on one address. [`request`] reads and validates requests, [`response`]
//! shields clients from failures behind the node, [`connection`] limits and serves connections, and [`http_sse`] serves
//! HTTP+SSE (2024-11-05) clients. A plain HTTP route takes none of MCP's steps, but those of [`plain`].

mod accounts;
pub mod call_limits;
mod calls;
pub mod client_port;
mod connection;
pub mod drain_signal;
mod http_sse;
mod last_edit;
mod login;
mod members;
mod plain;
mod record;
pub mod request;
mod request_queue;
pub mod response;
mod sessionless;
mod state;
mod tool_lists;
mod tools;
pub use crate::front::state::{Front, FrontParts};
pub use calls::PendingCalls;
pub use connection::fast_path::take_request;
pub use connection::listener::{Listener, bind};
pub use connection::plain_clients::{PlainClients, PlainUse};
pub use connection::proxy_protocol::ProxySenders;
pub use members::MemberGateway;
pub use request::host::AllowedHosts;
use ringway_http::request::Request;

use crate::failures::{Failure, FailureReason};
use crate::routed_request::Affinity;
use crate::router::RouteError;
use crate::sessions::event_ids::opens_notification_stream;
pub use connection::table::ConnectionTable;
pub(crate) use connection::table::RequestGuard;
use proto::wire::{Reason, Refusal};
use record::RequestRecord;
use request::read::ParsedRequest;
use request::rejection::Rejection;
use response::errors::ErrorFormat;
use response::slow::{self, StreamStart};
use ringway_auth::login::LoginStep;
use ringway_config::{Endpoint, find_route};
use ringway_http::headers::name;
use ringway_http::response::Response;
use ringway_log::RequestContext;
use ringway_mcp::Calls;
use ringway_runtime::{out_of_line, pin_in_place};
use ringway_traces::trace_id;
use std::net::IpAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Instant;

impl Front {
    /// Handles one client request. Completes once the response head is ready.
    pub fn handle(
        self: Arc<Self>,
        from: IpAddr,
        guard: RequestGuard,
        mut request: Request,
    ) -> impl Future<Output = Response> {
        self.drain_signal.record_request();
        // Must come first, so that nothing reads spoofed proxy headers.
        self.auth.strip_proxy_headers(&mut request.headers, from);
        let client_ip = Some(self.auth.client_ip(&request.headers, from));
        let index = self.route_index(&request);
        if index.is_some_and(|index| !self.routes[index].speaks_mcp()) {
            plain::link_client(&request, &guard);
        } else {
            self.auth.strip_untrusted_prefix(&mut request.headers, from);
        }
        let context = RequestContext::new(client_ip);
        let context = context.with_request(index.map(|index| &self.routes[index]), &request.headers);
        let stream_guard = index.is_some().then(|| guard.clone());
        let handling = pin_in_place(|| self.handle_in_context(index, from, client_ip, guard, request));
        context.scope(slow::respond_or_begin_stream(handling, stream_guard))
    }

    async fn handle_in_context(
        self: Arc<Self>,
        index: Option<usize>,
        from: IpAddr,
        client_ip: Option<IpAddr>,
        guard: RequestGuard,
        mut request: Request,
    ) -> Response {
        let started = Instant::now();
        let route = index.map(|index| &self.routes[index]);
        let plain_route = route.filter(|route| !route.speaks_mcp());
        let is_former = index.is_some_and(|index| self.routes.is_former(index));
        let method = request.method.clone();
        let span = self.traces.start_request_span(&mut request.headers, &method);
        let trace = tracing::enabled!(tracing::Level::DEBUG).then(|| trace_id(&request.headers));
        let document = self.serve_metadata(&request, &guard);
        let login = self.match_login(&request);
        let page = route
            .is_none_or(|route| !route.speaks_mcp() || route.covers_below)
            .then(|| self.match_accounts(&request))
            .flatten();
        let checks_origin = match &login {
            _ if page.is_some() => false, // as for the consent form
            // The consent form accepts only its own origin, whatever `allowed_origins` says.
            Some(login) => login.step != LoginStep::Consent,
            None if document.is_some() => true,
            None => {
                plain_route.map_or(route.is_some(), |route| plain::checks_origin(route, &request, &guard))
            }
        };
        let is_foreign =
            checks_origin && !request::origin::is_allowed(&request, &self.allowed_origins, guard.is_tls());
        let origin = request.headers.get_owned(name::ORIGIN).filter(|_| checks_origin && !is_foreign);
        let mut record = RequestRecord {
            failures: &self.failures,
            route_index: index,
            client_ip,
            started,
            method,
            version: request.version,
            origin,
            span,
            trace,
            rpc_method: None,
            plain_target: plain_route.and_then(|_| request.uri.path_and_query().cloned()),
            is_refused_user: false,
            is_awaited: true,
            is_background: page.is_some(),
            calls: None,
        };

        let reject = |rejection| (ErrorFormat::of(route).rejection(rejection), "bad_request");
        let (response, outcome) = match (route, document, login, page) {
            _ if !self.hosts.allows_request(&request, from, guard.is_tls()) => {
                tracing::info!("request rejected: Host is not in allowed_hosts");
                record.is_refused_user = self.recognize_user(route.map(AsRef::as_ref), &request);
                reject(Rejection::ForeignHost)
            }
            _ if is_foreign => {
                record.is_refused_user = self.recognize_user(route.map(AsRef::as_ref), &request);
                reject(Rejection::ForeignOrigin)
            }
            (_, Some(document), ..) => document,
            (.., Some(page)) => out_of_line(|| self.handle_accounts(page, request, &guard)).await,
            (_, _, Some(login), _) => out_of_line(|| self.handle_login(login, request, &guard)).await,
            (None, None, None, None) => {
                let path = escape_for_log(request.uri.path());
                // Only the log lists the paths: a path may be all that protects a route.
                let routes =
                    ringway_text::join_list(self.routes.configured().iter().map(|route| &route.path));
                tracing::info!(method = %record.method, path, routes, "no route has this path");
                // Scanners and the search for a login's metadata also try unknown paths.
                record.is_background = !request::users::is_mcp_client(&request);
                record.is_refused_user = self.recognize_user(None, &request);
                let (mut response, outcome) = reject(Rejection::NoRoute);
                response
                    .extensions_mut()
                    .insert(Failure::new(FailureReason::NoRoute, format!("No route has the path {path}")));
                (response, outcome)
            }
            (Some(route), None, None, None) if plain_route.is_some() => {
                out_of_line(|| self.serve_plain(route, from, request, &guard, &mut record)).await
            }
            (Some(route), None, None, None) => {
                match self.read_request(route, from, request, &guard, &mut record).await {
                    Err(refused) => {
                        let outcome = self.record_rejection(&refused);
                        (response::errors::rejection(refused), outcome)
                    }
                    // A removed route serves only its existing sessions. This also rejects an `initialize` that carries
                    // a session id.
                    Ok(parsed) if is_former && !matches!(parsed.request.affinity, Affinity::Session(_)) => {
                        reject(Rejection::NoRoute)
                    }
                    Ok(parsed) => {
                        if !self.wait_for_turn().await {
                            self.reject_queued_request(&parsed)
                        } else {
                            let mut stream_start = None;
                            let mut credential = None;
                            if slow::may_become_stream(&parsed) {
                                stream_start = Some(StreamStart::new(&parsed, &record));
                            } else {
                                credential = self.stream_credential(&parsed);
                            }
                            let offer = Some(guard.stream_offer());
                            let responding = pin!(self.respond(parsed, credential, offer, &mut record));
                            slow::offer_stream_if_slow(responding, stream_start, &self, &guard).await
                        }
                    }
                }
            }
        };
        self.finish(response, outcome, &mut record)
    }

    /// Waits until this core has time for a request. Returns `false` if a drain aborts the request first.
    ///
    /// The request must have been read, so that its body counts against the memory budget and its connection can't be
    /// evicted.
    fn wait_for_turn(&self) -> impl Future<Output = bool> {
        self.queue.wait_for_turn(self.metrics.overloaded.get() > 0, &self.drain_signal)
    }

    fn reject_queued_request(&self, parsed: &ParsedRequest) -> (Response, &'static str) {
        if opens_notification_stream(&parsed.request) {
            return (response::notifications::reconnect_response(), "undelivered");
        }
        // An HTTP+SSE client would ignore an error under status 200.
        let calls = if parsed.request.endpoint() == Endpoint::Mcp { &parsed.calls } else { &Calls::None };
        let failure = RouteError::Refused(Refusal::not_run(Reason::OwnerUnreachable));
        response::errors::failure(&failure, calls, &self.metrics)
    }

    /// Returns the index of the request's route. A former route serves only its existing sessions.
    fn route_index(&self, request: &Request) -> Option<usize> {
        let path = request.uri.path();
        let may_serve = |index| {
            self.routes.is_former(index) && request::read::belongs_to_session(&self.routes[index], request)
        };
        find_route(self.routes.configured(), path, |_| true)
            .or_else(|| find_route(&self.routes, path, may_serve))
            .or_else(|| self.auth.upstream_login_route(&self.routes, path))
            .or_else(|| plain::whole_server_route(self.routes.configured(), request))
    }

    fn record_rejection(&self, rejection: &Rejection) -> &'static str {
        match rejection {
            Rejection::Gone(why, _) => {
                response::errors::record_gone(*why, &self.metrics);
                "gone"
            }
            Rejection::Preflight(_) => "preflight",
            Rejection::Denied(..)
            | Rejection::Forbidden { .. }
            | Rejection::Blocked
            | Rejection::InsufficientScope(_)
            | Rejection::Tool(_) => "denied",
            Rejection::Undelivered(..) | Rejection::ConnectionLimit(_) | Rejection::BuffersFull(_) => {
                "undelivered"
            }
            Rejection::NoRoute
            | Rejection::BadHostCount
            | Rejection::Loop
            | Rejection::DotSegment
            | Rejection::ForeignOrigin
            | Rejection::ForeignHost
            | Rejection::Method(_)
            | Rejection::TooLarge { .. }
            | Rejection::TooManyChunks { .. }
            | Rejection::IncompleteBody
            | Rejection::SlowBody(_)
            | Rejection::LongTarget
            | Rejection::LongPath
            | Rejection::LongHead
            | Rejection::NotRpc(_)
            | Rejection::Ambiguous(..)
            | Rejection::NoSession(_)
            | Rejection::NoSessionId(_) => "bad_request",
        }
    }
}

/// Longer paths are truncated in the log.
const LOGGED_LEN_MAX: usize = 200;

/// Truncates and escapes client text for the log, so that it can't control a terminal or break the line.
fn escape_for_log(text: &str) -> String {
    text.chars().take(LOGGED_LEN_MAX).flat_map(char::escape_debug).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn logged_path_is_escaped_and_truncated() {
        assert_eq!(escape_for_log("/team-b/ä"), "/team-b/ä");
        let hostile = "/\u{1b}[2J\u{9b}\u{7f}\r\u{202e}\u{2028}";
        let escaped = escape_for_log(hostile);
        assert!(escaped.bytes().all(|byte| byte.is_ascii_graphic()), "{escaped}");
        assert_eq!(escape_for_log(&"x".repeat(1_000)).len(), LOGGED_LEN_MAX);
    }
}
