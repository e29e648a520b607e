//! Serves the requests of plain HTTP routes (docs/plain-http.md). These share authentication, the router and the last
//! response stages with MCP routes, and none of MCP's rules for bodies, errors and streams.
//!
//! Such a route changes nothing but hop-by-hop and forwarding headers.

mod read;
mod upload;

use super::connection::CloseUnanswered;
use super::connection::long_lived::LongLived;
use super::record::RequestRecord;
use super::request::rejection::Rejection;
use super::request::request_origin;
use super::response::errors::ErrorFormat;
use super::response::stages::end_with_credential;
use super::{Front, RequestGuard};
use crate::routed_request::RoutedRequest;
use crate::router::RouteError;
use hyper::body::Body;
use hyper::{Method, StatusCode, Version};
use proto::wire::{Reason, Refusal};
use read::PlainRequest;
use ringway_config::{Route, find_route};
use ringway_decisions::routing::Hop;
use ringway_http::body::{until, with_len};
use ringway_http::client_link::{ClientLink, InterimQueue, has_connection_login};
use ringway_http::headers::{name, parse_length};
use ringway_http::request::Request;
use ringway_http::response::Response;
use ringway_mcp::{Calls, is_event_stream};
use ringway_metrics::ANSWERED;
use std::net::IpAddr;
use std::pin::pin;
use std::sync::Arc;
use upload::Upload;

/// Returns the index of the route for `OPTIONS *`: the plain route at `/`.
pub(super) fn whole_server_route(routes: &[Arc<Route>], request: &Request) -> Option<usize> {
    if request.method != Method::OPTIONS || request.uri.path() != "*" {
        return None;
    }
    find_route(routes, "/", |index| !routes[index].speaks_mcp())
}

/// Ties a request to its connection. This must precede the first await, since the connection may see a half-close then.
pub(super) fn link_client(request: &Request, guard: &RequestGuard) {
    if has_connection_login(&request.headers) {
        guard.mark_login();
    }
    let is_http_1 = request.version != Version::HTTP_2;
    guard.set_link(ClientLink {
        login: guard.login(),
        is_first_request: is_http_1 && guard.is_first_on_connection(),
        may_half_close: is_http_1,
        // HTTP/1.0 has no interim responses (RFC 9110, 15.2).
        interims: (request.version != Version::HTTP_10).then(InterimQueue::default),
        ..ClientLink::default()
    });
}

/// Returns whether Ringway applies `allowed_origins` and CORS. A service has its own policy, but `auth` keeps the
/// preflights of other sites from reaching it.
pub(super) fn checks_origin(route: &Route, request: &Request, guard: &RequestGuard) -> bool {
    route.auth.is_some() && !is_from_own_page(request, guard)
}

fn is_from_own_page(request: &Request, guard: &RequestGuard) -> bool {
    let called = request_origin(request, guard);
    request.headers.get_all(name::ORIGIN).all(|origin| {
        let Some((scheme, host)) = origin.to_str().ok().and_then(|origin| origin.split_once("://")) else {
            return false;
        };
        // A proxy may have ended TLS without saying so.
        (scheme == called.scheme || scheme == "https")
            && called.host.is_some_and(|own| own.eq_ignore_ascii_case(host))
    })
}

impl Front {
    /// Returns the response, and its outcome label for the metrics.
    pub(super) async fn serve_plain(
        &self,
        route: &Arc<Route>,
        from: IpAddr,
        request: Request,
        guard: &RequestGuard,
        record: &mut RequestRecord<'_>,
    ) -> (Response, &'static str) {
        let format = ErrorFormat::of(Some(route));
        let reject = |rejection| {
            let outcome = self.record_rejection(&rejection);
            (format.rejection(rejection), outcome)
        };
        let PlainRequest { request, upload, upgrade_client, api_key } =
            match self.read_plain_request(route, from, request, guard, record).await {
                Ok(read) => read,
                Err(rejection) => return reject(rejection),
            };

        let may_be_endless = request.method == Method::GET || upgrade_client.is_some();
        let credential =
            if may_be_endless { self.watch_credential(&request, api_key.as_ref()) } else { None };
        let response = match self.route_plain(&request, upload.as_deref()).await {
            Ok(response) => response,
            Err(failure) => {
                if let Some(len_max) = upload.and_then(|upload| upload.exceeded_limit()) {
                    return reject(Rejection::TooLarge { len_max });
                }
                let (mut response, outcome) = format.failure(&failure, &Calls::None, &self.metrics);
                if is_left_to_client(&failure, record.version) {
                    response.extensions_mut().insert(CloseUnanswered);
                    record.is_background = true; // if the server is broken, the repeated request shows that
                }
                return (response, outcome);
            }
        };

        let response = match upgrade_client {
            Some(client) if response.status() == StatusCode::SWITCHING_PROTOCOLS => {
                self.complete_upgrade(response, client, credential)
            }
            Some(_) | None if request.method == Method::GET && is_event_stream(response.headers()) => {
                end_with_credential(self.end_with_drain(response), credential)
            }
            Some(_) | None => restore_len(response, &request.method),
        };
        (response, ANSWERED)
    }

    async fn route_plain(
        &self,
        request: &RoutedRequest,
        upload: Option<&Upload>,
    ) -> Result<Response, RouteError> {
        if !self.wait_for_turn().await {
            return Err(RouteError::Refused(Refusal::not_run(Reason::OwnerUnreachable)));
        }
        // Pinned in place, because `select!` would move this large future.
        let routed = pin!(self.router.run(request, Hop::Entry));
        let reason = tokio::select! {
            biased;
            result = routed => return result,
            () = upload::wait_for_timeout(request.route.call_timeout, upload) => Reason::CallTimeout,
            // Respond before the drain closes the connection.
            () = self.drain_signal.aborted() => Reason::OwnerBroke,
        };
        Err(RouteError::Refused(Refusal::maybe_run(reason)))
    }

    /// Lets a drain end an event stream, which may be endless.
    fn end_with_drain(&self, response: Response) -> Response {
        let (mut head, body) = response.into_parts();
        if head.status == StatusCode::OK && !head.headers.contains_key(name::CONTENT_LENGTH) {
            head.extensions.insert(LongLived);
        }
        let drain_signal = self.drain_signal.clone();
        let turn = self.drain_signal.next_turn();
        Response::from_parts(head, until(body, async move { drain_signal.wait_turn(turn).await }, None))
    }
}

/// Returns whether the client should see what it would see without a proxy: a reused connection that closes without a
/// response. Only the client knows whether it may repeat the request (RFC 9112, 9.3.1).
fn is_left_to_client(failure: &RouteError, version: Version) -> bool {
    let is_idle_close = *failure == RouteError::Refused(Refusal::maybe_run(Reason::IdleClosed));
    is_idle_close && version != Version::HTTP_2
}

/// Gives a body that streams from another node its declared length again, so that the client gets `Content-Length`.
fn restore_len(response: Response, method: &Method) -> Response {
    let has_content = method != Method::HEAD && response.status() != StatusCode::NOT_MODIFIED;
    if !has_content || response.body().size_hint().exact().is_some() {
        return response;
    }
    match response.headers().get(name::CONTENT_LENGTH).and_then(|len| parse_length(len.as_bytes())) {
        Some(len) => response.map(|body| with_len(body, len)),
        None => response,
    }
}
