//! Sends requests to upstreams, and deletes upstream sessions.

use super::listing;
use super::logins::is_login_path;
use super::routes::Backends;
use super::upstream_session::UpstreamSession;
use crate::routed_request::RoutedRequest;
use crate::timers::DETACHED_REQUEST_TIMEOUT;
use bytes::Bytes;
use hyper::{Method, header};
use proto::wire::Refusal;
use ringway_config::{Route, redacted};
use ringway_http::headers::{Headers, PROTOCOL_VERSION};
use ringway_http::payload::RequestBody;
use ringway_http::response::Response;
use ringway_log::request_context;
use ringway_metrics::ErrorLabels;
use ringway_runtime::out_of_line;
use ringway_traces::{SpanKind, TRACEPARENT};
use ringway_upstream::Replica;
use ringway_upstream::request::{ClientSession, StartReason, UpstreamRequest};
use std::sync::Arc;
use std::time::Instant;

#[derive(Debug)]
pub(crate) struct SessionToDelete {
    pub(crate) route: Arc<Route>,
    pub(crate) path: String,
    pub(crate) upstream: UpstreamSession,
    /// The client's credentials and protocol version.
    pub(crate) headers: Headers,
}

impl Backends {
    /// Sends a request to a replica, recording metrics and, if the request is traced, a span.
    pub(super) async fn send_upstream(
        &self,
        replica: &Arc<Replica>,
        mut request: UpstreamRequest<'_>,
    ) -> Result<Response, Refusal> {
        let route = request.route;
        let target = request.target;
        request_context::set_upstream(replica.name().clone());
        let mut span = self.traces.child(request.headers.get_all(TRACEPARENT), SpanKind::Client, "upstream");
        if let Some(span) = &mut span {
            request.headers.insert(TRACEPARENT, span.to_header());
            if let (true, RequestBody::Buffered(body)) = (route.speaks_mcp(), request.body) {
                span.set_message(body, request.headers.get(PROTOCOL_VERSION));
            }
            span.set_attribute("ringway.upstream", replica.to_string());
        }

        let began = Instant::now();
        let mut result = self.upstreams.send(replica, request).await;
        if let Ok(response) = &result {
            if response.status().is_redirection() && route.speaks_mcp() && !is_login_path(route, target) {
                diagnose_redirect(replica, response);
            }
            let labels = || listing::replica_labels(route, replica);
            let seconds =
                replica.latency.get_or_init(|| self.metrics.upstream_seconds.get_or_create_owned(&labels()));
            seconds.observe(began.elapsed().as_secs_f64());
        }

        match (&mut result, span) {
            (Ok(response), Some(span)) => span.end_with(response),
            (Ok(_), None) => {}
            (Err(refusal), span) => {
                let reason = match refusal {
                    Refusal::Gone(why) => why.word(),
                    Refusal::Undelivered { reason, .. } => reason.word(),
                };
                let labels = ErrorLabels { route: route.path.clone(), reason };
                self.metrics.upstream_errors.get_or_create(&labels).inc();
                self.metrics.upstream_failures.get_or_create(&listing::replica_labels(route, replica)).inc();
                if let Some(mut span) = span {
                    span.fail(reason);
                }
            }
        }
        result
    }

    pub fn close_expired_connections(&self) {
        for backend in self.all() {
            for http in backend.replicas.all().iter().filter_map(|replica| replica.http()) {
                http.close_expired_connections();
            }
        }
    }

    /// Deletes upstream sessions in the background.
    pub(crate) fn spawn_deletes(self: &Arc<Self>, sessions: impl IntoIterator<Item = SessionToDelete>) {
        for to_delete in sessions {
            let backends = self.clone();
            ringway_runtime::spawn(async move { backends.delete_session(to_delete).await });
        }
    }

    /// Deletes an upstream session. If the upstream does not respond, its own idle timeout ends the session.
    pub(crate) async fn delete_session(&self, session: SessionToDelete) {
        let SessionToDelete { route, path, upstream, headers } = session;
        let Ok(_permit) = self.delete_permits.acquire().await else { return };
        let deleting = self.send_in_session(Method::DELETE, &route, &path, &upstream, &headers, Bytes::new());
        let _ = tokio::time::timeout(DETACHED_REQUEST_TIMEOUT, deleting).await;
    }

    /// Sends a request that Ringway originates in a session, reusing a client's `target` and `headers`.
    pub(crate) async fn send_in_session(
        &self,
        method: Method,
        route: &Route,
        target: &str,
        upstream: &UpstreamSession,
        headers: &Headers,
        body: Bytes,
    ) -> Result<Response, Refusal> {
        let mut headers = headers.clone_to_extend();
        upstream.apply_headers(&mut headers);
        let body = &RequestBody::Buffered(body);
        let request = UpstreamRequest {
            route,
            method,
            target,
            headers,
            body,
            is_valid_json: false,
            caller: None,
            key_derivation: None,
            state: None,
            merger: None,
            start: StartReason::Request,
            client_link: None,
            client: None,
        };
        self.send_upstream(upstream.replica(), request).await
    }

    /// Sends a client's request.
    pub async fn send(
        &self,
        request: &RoutedRequest,
        replica: &Arc<Replica>,
        headers: Headers,
    ) -> Result<Response, Refusal> {
        let outgoing = UpstreamRequest {
            route: &request.route,
            method: request.method.clone(),
            target: &request.target,
            headers,
            body: &request.body,
            is_valid_json: request.is_valid_json,
            caller: request.key_principal(),
            key_derivation: request.key_derivation(),
            state: None,
            merger: None,
            start: StartReason::Request,
            client_link: request.client_link.as_ref(),
            client: request
                .session()
                .map(|session| ClientSession { session, principal: request.caller.principal() }),
        };
        if Self::needs_grant(request, replica) {
            return out_of_line(|| self.send_under_grant(request, replica, outgoing)).await;
        }
        self.send_upstream(replica, outgoing).await
    }
}

/// Warns about a redirect from an MCP endpoint: a client that follows it bypasses Ringway or turns its POST into a GET.
fn diagnose_redirect(replica: &Replica, response: &Response) {
    let Some(Ok(location)) = response.headers().get(header::LOCATION).map(|value| value.to_str()) else {
        return;
    };
    replica.diagnose(
        &format!("it redirects with {} to {}", response.status().as_u16(), redacted(location)),
        "use the final URL as the route's upstream; if that is a login page, send a token with `headers`",
    );
}
