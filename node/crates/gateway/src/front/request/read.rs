//! Reads and validates a client's HTTP request. [`guards`](super::guards) takes over once an MCP request has been read.

use super::authorize::AuthFailure;
use super::body::{discard, read_body};
use super::guards::Incoming;
use super::origin;
use super::rejection::Rejection;
use crate::callers::authenticator::AuthenticatedCaller;
use crate::front::calls::{CallTracker, RequestAudit};
use crate::front::connection::early_reject::EarlyReject;
use crate::front::connection::table::RequestGuard;
use crate::front::record::RequestRecord;
use crate::front::state::Front;
use crate::routed_request::{self, RoutedRequest};
use crate::timers::DISCARDING_TIME_MAX;
use hyper::header::HeaderValue;
use hyper::{Method, Uri, Version};
use proto::wire::Reason;
use ringway_auth::caller::CallerIdentity;
use ringway_config::{AccountHolder, Endpoint, Route};
use ringway_http::budget::BudgetPriority;
use ringway_http::forwarded;
use ringway_http::headers::{Headers, SESSION_ID, name};
use ringway_http::request::{HEAD_LEN_MAX, Request};
use ringway_mcp as mcp;
use ringway_mcp::Calls;
use ringway_runtime::out_of_line;
use ringway_upstream::request::strip_hop_by_hop;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

/// Keeps unauthenticated callers from flooding the audit trail with batches.
const REJECTED_CALLS_MAX: usize = 10;

/// Limit on path and query. MCP targets are short; this leaves enough for the URLs of plain HTTP routes.
const TARGET_LEN_MAX: usize = 16 * 1024;
/// A session id has room for this, the longest upstream URL and its cookies.
const PATH_BELOW_LEN_MAX: usize = 512;

pub(in crate::front) struct ParsedRequest {
    pub(in crate::front) request: RoutedRequest,
    /// The calls that await a response.
    pub(in crate::front) calls: Calls,
    pub(in crate::front) lists_tools: bool,
    /// Whether the request is `initialize` or `server/discover`.
    pub(in crate::front) is_handshake: bool,
    pub(in crate::front) without_session: SessionlessPolicy,
    /// The caller's identity, if the route authenticates callers.
    pub(in crate::front) identity: Option<Arc<CallerIdentity>>,
    /// The `Authorization` header, if it has been removed because it holds an API key.
    pub(in crate::front) api_key: Option<HeaderValue>,
}

/// How to interpret an upstream's rejection of a request without a session id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::front) enum SessionlessPolicy {
    /// Forward the rejection unchanged.
    Forward,
    /// `server/discover`: an upstream that rejects it supports only sessions.
    Discover,
    /// The client's revision has sessions, and only the upstream knows whether it needs one.
    Unknown,
}

fn target_len(uri: &Uri) -> usize {
    uri.path_and_query().map_or(0, |target| target.as_str().len())
}

fn check_len(request: &Request) -> Result<(), Rejection> {
    let target = target_len(&request.uri);
    if target > TARGET_LEN_MAX {
        return Err(Rejection::LongTarget);
    }
    check_head_len(&request.headers, target)
}

fn check_head_len(headers: &Headers, target_len: usize) -> Result<(), Rejection> {
    if headers.is_longer_than(HEAD_LEN_MAX - target_len) { Err(Rejection::LongHead) } else { Ok(()) }
}

fn check_method(request: &Request, allowed_methods: &'static str) -> Result<(), Rejection> {
    // Nearly all requests are a POST.
    let is_allowed_post = request.method == Method::POST && allowed_methods != STREAM_METHODS;
    if is_allowed_post
        || allowed_methods.split(',').any(|method| request.method.as_str() == method.trim_ascii_start())
    {
        return Ok(());
    }
    let is_preflight = request.method == Method::OPTIONS;
    match origin::preflight(&request.headers, allowed_methods).filter(|_| is_preflight) {
        Some(response) => Err(Rejection::Preflight(response)),
        None => Err(Rejection::Method(allowed_methods)),
    }
}

/// Requires exactly one `Host` in HTTP/1.1, so that all recipients agree on it (RFC 9112, 3.2).
fn check_host(request: &Request) -> Result<(), Rejection> {
    let mut hosts = request.headers.get_all(name::HOST);
    let is_one = hosts.next().is_some() && hosts.next().is_none();
    if request.version == Version::HTTP_11 && !is_one { Err(Rejection::BadHostCount) } else { Ok(()) }
}

/// Returns whether a server could resolve a segment as `.` or `..` (RFC 3986, 5.2.4): plain or encoded, between any
/// kind of slashes, with or without parameters.
pub fn has_dot_segment(path: &str) -> bool {
    if !path.contains('%') && !path.contains("/.") && !path.contains("\\.") {
        return false;
    }
    let path = path.to_ascii_lowercase().replace("%2e", ".").replace("%2f", "/").replace("%5c", "/");
    let mut segments = path.split(['/', '\\']).map(|segment| segment.split(';').next());
    segments.any(|name| matches!(name, Some("." | "..")))
}

/// Returns the normalized path and query, as forwarded to nodes and upstreams.
fn normalized_target(route: &Route, uri: &Uri) -> String {
    let target = uri.path_and_query().map_or("/", |target| target.as_str());
    if target == route.path {
        return target.to_owned();
    }
    let requested_path = uri.path();
    let path = route.canonical_path(requested_path);
    [path, target.get(requested_path.len()..).unwrap_or_default()].concat()
}

/// Returns whether a request to an MCP route belongs to a session, or is a CORS preflight.
pub(in crate::front) fn belongs_to_session(route: &Route, request: &Request) -> bool {
    match route.endpoint(request.uri.path()) {
        Some(_) if request.method == Method::OPTIONS => true,
        Some(Endpoint::Mcp) => request.headers.contains_key(SESSION_ID),
        Some(Endpoint::Messages) => true,
        Some(Endpoint::Sse) | None => false,
    }
}

impl Front {
    /// Reads a request to an MCP route.
    pub(in crate::front) async fn read_request(
        &self,
        route: &Arc<Route>,
        from: IpAddr,
        mut request: Request,
        guard: &RequestGuard,
        record: &mut RequestRecord<'_>,
    ) -> Result<ParsedRequest, Rejection> {
        let endpoint = route.endpoint(request.uri.path());
        self.check_head(&request)?;
        if route.covers_below && has_dot_segment(request.uri.path()) {
            return Err(Rejection::DotSegment);
        }
        if route.covers_below && route.mcp_path(request.uri.path()).len() > PATH_BELOW_LEN_MAX {
            return Err(Rejection::LongPath);
        }
        check_method(&request, endpoint.map_or(LOGIN_METHODS, allowed_methods))?;

        let authentication = match self.authenticate(route, guard, &request).await {
            Ok(authenticated) => Ok(authenticated),
            Err(AuthFailure::KeysUnavailable) => Err(Reason::KeysUnknown),
            Err(AuthFailure::Rejected(rejection, identity)) => {
                out_of_line(|| self.record_refused_caller(route, from, identity, request, record)).await;
                return Err(rejection);
            }
        };
        let authenticated = authentication.as_ref().ok();
        let api_key = self.prepare_headers(route, from, &mut request, guard, authenticated, record)?;
        let identity = authenticated.and_then(|authenticated| authenticated.identity.clone());
        let caller = authentication.map(|authenticated| authenticated.caller);

        let Request { uri, version, mut headers, body, .. } = request;
        let target = normalized_target(route, &uri);
        headers.remove(name::HOST); // each upstream gets its own
        headers.remove(name::TRAILER);
        self.via.add(&mut headers, version);

        let time_max = || guard.limits().body_time_max;
        let body =
            match read_body(&headers, body, route.body_len_max, time_max, BudgetPriority::Request).await {
                // An HTTP+SSE client would ignore an error under status 200.
                Err(Rejection::BuffersFull(_)) if endpoint != Some(Endpoint::Mcp) => {
                    Err(Rejection::BuffersFull(Calls::None))
                }
                read => read,
            }?;

        headers.remove(name::EXPECT);
        headers.remove(name::CONTENT_LENGTH); // the sender of a buffered body writes its length
        self.mark_complete(guard)?;
        let incoming =
            Incoming { route, via: None, endpoint, target, headers, body, caller, identity, api_key };
        let counted_as =
            |headers: &Headers| routed_request::client_principal(headers, self.auth.client_ip(headers, from));
        self.admit(incoming, counted_as, record).await
    }

    /// Protects a request's connection from eviction. Rejects the request if the connection has lost its slot already.
    #[inline]
    pub(in crate::front) fn mark_complete(&self, guard: &RequestGuard) -> Result<(), Rejection> {
        if let Err(limit) = guard.mark_complete() {
            EarlyReject::Full(limit).record(&self.failures);
            return Err(Rejection::ConnectionLimit(limit));
        }
        Ok(())
    }

    /// Applies the checks that hold on every route.
    #[inline]
    pub(in crate::front) fn check_head(&self, request: &Request) -> Result<(), Rejection> {
        check_len(request)?;
        check_host(request)?;
        if self.via.is_loop(&request.headers) { Err(Rejection::Loop) } else { Ok(()) }
    }

    /// Replaces the headers of the client's hop with those for the upstream, as on every route. Returns `Authorization` if
    /// it has been removed because it holds an API key.
    #[inline]
    pub(in crate::front) fn prepare_headers(
        &self,
        route: &Route,
        from: IpAddr,
        request: &mut Request,
        guard: &RequestGuard,
        authenticated: Option<&AuthenticatedCaller>,
        record: &RequestRecord<'_>,
    ) -> Result<Option<HeaderValue>, Rejection> {
        if authenticated.is_some()
            && let Some(client) = proxied_client(route, from, record)
        {
            self.user_addresses.insert(client);
        }

        let Request { uri, headers, .. } = request;
        let api_key = self.auth.take_api_key(route, headers);
        strip_hop_by_hop(headers);
        forwarded::set_headers(headers, uri, guard.is_https(), from);

        let identity = authenticated.and_then(|authenticated| authenticated.identity.as_deref());
        // The seal only limits where a client may use a token. Servers that get the token need the issuer's.
        if let Some(value) = identity.and_then(|identity| identity.unsealed_authorization.as_ref()) {
            headers.insert(name::AUTHORIZATION, value);
        }
        if !route.caller_values.is_empty() {
            let known = authenticated.filter(|known| known.identity.is_some());
            let holder =
                known.map(|known| AccountHolder { caller: known.caller.principal(), tag: route.id.0.into() });
            route.caller_values.attach(headers, identity.map(|identity| identity as _), holder);
            check_head_len(headers, target_len(uri))?;
        }
        route.withhold_headers(headers);
        Ok(api_key)
    }

    /// Records whether a refused caller looks like a user, and what it has called.
    pub(in crate::front) async fn record_refused_caller(
        &self,
        route: &Arc<Route>,
        from: IpAddr,
        identity: Option<Arc<CallerIdentity>>,
        request: Request,
        record: &mut RequestRecord<'_>,
    ) {
        record.is_refused_user = self.recognize_user(Some(route), &request)
            || (route.jwt().is_none()
                && proxied_client(route, from, record)
                    .is_some_and(|client| self.has_lost_credentials(client, &request)));
        // A login begins with a request without credentials.
        record.is_background = route.jwt().is_some()
            && !record.is_refused_user
            && !request.headers.contains_key(name::AUTHORIZATION);
        record.calls = self.read_rejected_body(route, identity, request, record.started).await;
    }

    /// Consumes the body of a rejected caller, and returns its calls if there is an audit trail.
    async fn read_rejected_body(
        &self,
        route: &Arc<Route>,
        identity: Option<Arc<CallerIdentity>>,
        request: Request,
        started: Instant,
    ) -> Option<CallTracker> {
        let Request { headers, body, .. } = request;
        let Some(trail) = &self.audit else {
            discard(&headers, body).await;
            return None;
        };

        let body =
            read_body(&headers, body, route.body_len_max, || DISCARDING_TIME_MAX, BudgetPriority::Rejected)
                .await
                .ok()?;
        let mut calls = mcp::read_calls(&body, true).ok()?.1.calls;
        calls.truncate(REJECTED_CALLS_MAX);
        if calls.is_empty() {
            return None;
        }
        let audit = RequestAudit::new(trail, identity, &headers, &body, route, &calls);
        Some(CallTracker::new(self.call_sinks.clone(), Some(audit), route, calls, started).uncounted())
    }
}

/// Returns the address of a client that reaches a route with `auth` through a proxy.
fn proxied_client(route: &Route, from: IpAddr, record: &RequestRecord<'_>) -> Option<IpAddr> {
    record.client_ip.filter(|client| route.auth.is_some() && *client != from)
}

/// Methods allowed on an upstream's own login endpoints.
const LOGIN_METHODS: &str = "GET, HEAD, POST";
const STREAM_METHODS: &str = "GET";

fn allowed_methods(endpoint: Endpoint) -> &'static str {
    match endpoint {
        Endpoint::Mcp => "GET, POST, DELETE",
        Endpoint::Sse => STREAM_METHODS,
        Endpoint::Messages => "POST",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_dot_segments_in_any_encoding() {
        for path in [
            "/a/../b",
            "/a/..",
            "/a/./b",
            "/a/%2e%2E/b",
            "/a/.%2e/b",
            "/a/..%2fb",
            "/a%2F..%2fb",
            "/a/..%5cb",
            "/a\\..\\b",
            "/a/..;x=1/b",
        ] {
            assert!(has_dot_segment(path), "{path}");
        }
        for path in ["/", "/a.b/c..d", "/.well-known/x", "/a/...", "/a%2Fb", "/a%252e%252e/b", "/a/..b"] {
            assert!(!has_dot_segment(path), "{path}");
        }
    }
}
