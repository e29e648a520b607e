//! The client for HTTP upstreams. [`dial`] opens connections with the configured [`credentials`]. Over HTTP/1.1,
//! [`fast_path`] sends small buffered requests and [`streaming`] the rest; [`http_2`] sends all if the route or the
//! server chooses HTTP/2. [`keep_alive`] decides how long idle connections are reused, and
//! [`logins`] keeps those that belong to one client. [`plain`] has the rules of plain HTTP routes.

pub(super) mod credentials;
pub(super) mod dial;
mod dynamic_headers;
mod fast_path;
mod forwarding;
pub mod framing;
pub(super) mod headers_command;
mod http_2;
mod keep_alive;
mod logins;
mod plain;
mod pool;
mod redirects;
mod streaming;
#[cfg(test)]
mod tests;
mod upgrade;

use super::reachability::{Reachability, is_local_resource_error};
use super::request::{UpstreamRequest, strip_hop_by_hop};
use crate::account::FailedAttempt;
use crate::remote::{RemoteNode, RemoteRequest};
use bytes::Bytes;
use credentials::Credentials;
use dial::{Dialer, ResolvedAddress, UpstreamSocket};
use fast_path::BufferedRequest;
use http_2::Negotiated;
use http_body_util::BodyExt;
use hyper::HeaderMap;
use hyper::body::{Body, Frame};
use hyper::header::{self, HeaderValue};
use hyper::{Method, StatusCode};
use logins::{Logins, PrivateSlot};
use plain::{ASTERISK, Relay};
use pool::{Pool, SendFailure};
use proto::id::UpstreamTag;
use proto::wire::{Reason, Refusal};
use redirects::RedirectCache;
use ringway_config::{HttpServer, HttpVersion, UpstreamUrl, redacted};
use ringway_decisions::link::Address;
use ringway_http::body;
use ringway_http::body::{BodyError, BodyStream, IntoBodyStream};
use ringway_http::client_link::has_connection_login;
use ringway_http::headers::{FORWARDED_PROTO, Headers, name};
use ringway_http::payload::RequestBody;
use ringway_http::proxy;
use ringway_http::response::Response;
use ringway_http::upgrade::is_upgrade_request;
use ringway_os::clock;
use ringway_runtime::{MutexExt, out_of_line};
use std::ops::ControlFlow;
use std::sync::{Arc, Mutex};
use std::task::Poll;
use std::time::Instant;
use streaming::{Connections, PooledBody, Sender};
use tokio::io::{AsyncRead, AsyncWrite};

/// The HTTP client for one replica, with its connection pools.
#[derive(Debug)]
pub struct HttpClient {
    pub url: UpstreamUrl,
    host: HeaderValue,
    dialer: Arc<Dialer>,
    credentials: Arc<Credentials>,
    /// Whether requests can skip [`dynamic_headers`] and [`forwarding`].
    is_simple: bool,
    /// The client to use while a proxy forbids tunnels. Its own pools keep the proxy's password out of tunnels.
    forwarder: Option<Box<Self>>,
    tunnel_forbidden_at: Mutex<Option<Instant>>,
    fast_pool: Arc<Pool<UpstreamSocket>>,
    hyper_pool: Arc<Pool<Sender>>,
    logins: Logins,
    http_2: Arc<http_2::H2Client>,
    redirects: RedirectCache,
    reachability: Arc<Reachability>,
    /// The node that sends MCP requests in this client's place, and the replica's tag.
    pub(super) remote: Option<(Arc<dyn RemoteNode>, UpstreamTag)>,
}

impl HttpClient {
    pub(crate) fn settings(&self) -> &ringway_config::ServerSettings {
        &self.credentials.settings
    }

    pub(super) fn new(
        upstream: &HttpServer,
        credentials: Arc<Credentials>,
        resolved: Option<&ResolvedAddress>,
        reachability: Arc<Reachability>,
    ) -> Self {
        let dialer = Dialer::new(upstream, credentials.clone(), resolved, reachability.clone());
        let srv_host = resolved.and_then(|resolved| HeaderValue::from_str(resolved.host.as_ref()?).ok());
        let build = |dialer: Arc<Dialer>, forwarder: Option<Box<Self>>| Self {
            url: upstream.url.clone(),
            host: srv_host.clone().unwrap_or_else(|| upstream.url.host().clone()),
            fast_pool: Arc::new(Pool::new(dialer.clone())),
            hyper_pool: Arc::new(Pool::new(dialer.clone())),
            logins: Logins::default(),
            http_2: Arc::new(http_2::H2Client::new(dialer.clone())),
            is_simple: credentials.has_static_headers() && forwarder.is_none(),
            forwarder,
            tunnel_forbidden_at: Mutex::default(),
            dialer,
            credentials: credentials.clone(),
            redirects: RedirectCache::default(),
            reachability: reachability.clone(),
            remote: None,
        };
        let forwarder = dialer.without_tunnel(upstream).map(|dialer| build(dialer.into(), None).into());
        build(dialer.into(), forwarder)
    }

    /// Sends a request, replacing the route's path with the upstream URL's.
    pub async fn send(&self, request: UpstreamRequest<'_>) -> Result<Response, Refusal> {
        if !request.route.speaks_mcp() {
            return self.send_plain(request).await;
        }
        let UpstreamRequest { route, method, target, headers, body, .. } = request;
        let target = self.url.target(&route.path, target);
        self.send_mcp(&target, method, headers, body).await
    }

    /// Sends an MCP request to `target` as given, following a redirect to the same server.
    pub async fn send_mcp(
        &self,
        target: &str,
        method: Method,
        mut headers: Headers,
        payload: &RequestBody,
    ) -> Result<Response, Refusal> {
        if let Some((node, replica)) = &self.remote {
            let request = RemoteRequest { replica: *replica, method, target, headers, body: payload };
            return out_of_line(|| self.send_through(&**node, request)).await;
        }

        // Responses are parsed in flight, and without this header any coding is allowed (RFC 9110, 12.5.3).
        headers.insert(name::ACCEPT_ENCODING, HeaderValue::from_static("identity"));
        let target = self.redirects.apply(target);
        headers.remove(name::HOST); // an MCP server always gets its own
        let response = self.exchange(&target, method.clone(), &mut headers, payload, None).await?;
        match response.status() {
            StatusCode::TEMPORARY_REDIRECT | StatusCode::PERMANENT_REDIRECT => {
                out_of_line(|| self.follow_redirect(response, &target, method, headers, payload)).await
            }
            _ => Ok(response),
        }
    }

    async fn send_through(
        &self,
        node: &dyn RemoteNode,
        request: RemoteRequest<'_>,
    ) -> Result<Response, Refusal> {
        let began = clock::now();
        let sent = node.send(request).await;
        if matches!(sent, Err(Refusal::Undelivered { reason: Reason::UpstreamUnreachable, .. })) {
            self.reachability.update(|address| address.record_failure(began, clock::now(), false));
        } else {
            self.reachability.update(Address::record_success);
        }
        sent
    }

    pub fn close_expired_connections(&self) {
        self.fast_pool.close_expired();
        self.hyper_pool.close_expired();
    }

    /// Opens a connection, and closes it again.
    pub(super) async fn test_connection(&self) -> std::io::Result<()> {
        self.dialer.connect(self.dialer.version()).await.map(drop)
    }

    /// Opens a connection outside the pools. A server expects nothing on it, unlike on one with HTTP/2.
    pub(super) async fn connect_idle(&self) -> std::io::Result<impl AsyncRead + AsyncWrite + Unpin + use<>> {
        self.dialer.connect(HttpVersion::Http1).await
    }

    pub(super) fn host_name(&self) -> &str {
        self.host.to_str().unwrap_or_default()
    }

    /// Sends a GET that Ringway originates, and returns only the status.
    pub(super) async fn get(&self, target: &str) -> Result<StatusCode, Refusal> {
        let empty_body = RequestBody::Buffered(Bytes::new());
        let result = self.exchange(target, Method::GET, &mut Headers::new(), &empty_body, None).await?;
        Ok(result.status())
    }

    /// Follows a redirect once, if it leads to the same server.
    async fn follow_redirect(
        &self,
        response: Response,
        from: &str,
        method: Method,
        mut headers: Headers,
        payload: &RequestBody,
    ) -> Result<Response, Refusal> {
        let refusal = Refusal::not_run(Reason::UpstreamStatus(response.status().as_u16()));
        let location = response.headers().get(header::LOCATION).and_then(|location| location.to_str().ok());
        let location = location.unwrap_or_default();
        let Some(to) = self.url.location_target(location) else {
            tracing::warn!(upstream = %self.url, location = redacted(location), "the upstream redirects to another server: set the route's upstream to the redirect's location");
            self.reachability.record_error(format!(
                "it redirects to {}; use that URL as the upstream",
                redacted(location)
            ));
            return Err(refusal);
        };

        let response = self.exchange(to, method, &mut headers, payload, None).await?;
        if response.status().is_redirection() {
            self.reachability.record_error("it redirects more than once");
            return Err(refusal);
        }
        self.redirects.record(from, to);
        Ok(response)
    }

    async fn exchange(
        &self,
        target: &str,
        method: Method,
        headers: &mut Headers,
        payload: &RequestBody,
        relay: Option<Relay<'_>>,
    ) -> Result<Response, Refusal> {
        // A proxy that enforces TLS by this header would redirect to the same URL.
        if self.url.is_tls() && headers.get(FORWARDED_PROTO).is_some_and(|scheme| scheme == "http") {
            headers.remove(FORWARDED_PROTO);
        }
        let mut account = None;
        if self.is_simple {
            self.credentials.apply_headers(headers);
        } else {
            account = self.add_ready_token(headers);
        }

        let mut failed = None;
        if self.is_simple || account.is_some() {
            let sent = self.transmit(target, method.clone(), headers, payload, relay).await;
            let Some((holder, token)) = account else { return sent };
            match FailedAttempt::check(token, sent) {
                ControlFlow::Break(sent) => return sent,
                ControlFlow::Continue(attempt) => failed = Some(Box::new(attempt)),
            }
            holder.write_to(headers);
        }
        out_of_line(|| {
            self.send_with_credentials(target, method, headers, payload, relay, failed.map(|it| *it))
        })
        .await
    }

    async fn transmit(
        &self,
        target: &str,
        method: Method,
        headers: &mut Headers,
        payload: &RequestBody,
        relay: Option<Relay<'_>>,
    ) -> Result<Response, Refusal> {
        // After the route's `headers`, whose `Host` may lack a value.
        headers.insert_if_absent(name::HOST, &self.host);
        let is_upgrade = is_upgrade_request(headers);
        let private = self.private_slot(headers, relay, is_upgrade);
        let needs_hyper = is_upgrade || private.is_some();

        if self.http_2.is_enabled() && !needs_hyper {
            match out_of_line(|| self.send_by_http_2(target, &method, headers, payload, relay)).await? {
                Negotiated::Http2(response) => return Ok(without_hop_by_hop(response, relay)),
                Negotiated::Http1(Some(stream)) => self.fast_pool.put_back(stream),
                Negotiated::Http1(None) => {}
            }
        }

        let response = match payload {
            RequestBody::Buffered(body) if body.len() <= fast_path::BODY_LEN_MAX && !needs_hyper => {
                headers.remove(name::CONTENT_LENGTH);
                let request = BufferedRequest { method: &method, target, headers, body };
                let is_valid = fast_path::is_valid_target(target) || target == ASTERISK;
                if !is_valid && self.dialer.forwarding_proxy().is_none() {
                    return Err(Refusal::not_run(Reason::UpstreamInvalid));
                }
                let result = fast_path::send(&self.fast_pool, request, relay).await;
                result.map_err(|failure| self.handle_failure(failure).0)?
            }
            RequestBody::Buffered(_) | RequestBody::Streaming(_) => {
                // Boxed like all rare paths, to keep every request's future small.
                let response =
                    out_of_line(|| self.send_by_hyper(target, method, headers, payload, private, relay))
                        .await?;
                if response.status() == StatusCode::SWITCHING_PROTOCOLS {
                    return Ok(response);
                }
                response
            }
        };
        Ok(without_hop_by_hop(response, relay))
    }

    /// Returns the place of the client's own connection, if the request must not share one.
    #[inline]
    fn private_slot(
        &self,
        headers: &Headers,
        relay: Option<Relay<'_>>,
        is_upgrade: bool,
    ) -> Option<Arc<PrivateSlot>> {
        let login = relay.and_then(|relay| relay.link.login.as_ref());
        if login.is_none() && !has_connection_login(headers) {
            return None;
        }
        // HTTP/2 has no logins for a whole connection, so HTTP/1.1 is used unless the route excludes it.
        let uses_http_1 = is_upgrade || self.dialer.version() != HttpVersion::Http2;
        uses_http_1.then(|| self.logins.slot(login))
    }

    async fn send_by_http_2(
        &self,
        target: &str,
        method: &Method,
        headers: &Headers,
        payload: &RequestBody,
        relay: Option<Relay<'_>>,
    ) -> Result<Negotiated<Response>, Refusal> {
        let link = relay.map(|relay| &**relay.link);
        let request = http_2::H2Request::new(method, self.dialer.scheme(), target, headers, payload, link);
        let request = request.ok_or(Refusal::not_run(Reason::UpstreamInvalid))?;
        self.http_2.send(&request).await.map_err(|failure| self.handle_failure(failure).0)
    }

    async fn send_by_hyper(
        &self,
        target: &str,
        method: Method,
        headers: &Headers,
        payload: &RequestBody,
        private: Option<Arc<PrivateSlot>>,
        relay: Option<Relay<'_>>,
    ) -> Result<Response, Refusal> {
        let uri = target.parse().map_err(|_| Refusal::not_run(Reason::UpstreamInvalid))?;
        let is_upgrade = is_upgrade_request(headers);
        let mut headers = HeaderMap::from(headers);

        // For an upgrade, the client's data follows the response; it is not the request's body.
        let body = if is_upgrade { Some(body::full(Bytes::new())) } else { payload.take() };
        // A body consumed by an earlier attempt can't be resent, and that attempt may have run.
        let mut body = body.ok_or(Refusal::maybe_run(Reason::UpstreamUnreachable))?;
        match body.size_hint().exact() {
            // hyper writes no length for an empty body, but some servers require one (411).
            Some(0) if framing::needs_length(&method, 0) => {
                headers.insert(header::CONTENT_LENGTH, HeaderValue::from_static("0"));
            }
            Some(_) => drop(headers.remove(header::CONTENT_LENGTH)), // hyper writes its own
            None if headers.contains_key(header::CONTENT_LENGTH) => {}
            // Without this header, hyper drops such a body of a GET or HEAD.
            None => {
                if matches!(method, Method::GET | Method::HEAD) {
                    body = wait_for_data(body).await;
                }
                if !body.is_end_stream() {
                    headers.insert(header::TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
                }
            }
        }

        let mut request = hyper::Request::new(body);
        *request.method_mut() = method;
        *request.uri_mut() = uri;
        *request.headers_mut() = headers;
        let connections =
            private.map_or_else(|| Connections::Shared(self.hyper_pool.clone()), Connections::Private);
        let result = streaming::send(&self.dialer, &connections, request, relay).await;
        let response = result.map_err(|failure| {
            let (refusal, unsent) = self.handle_failure(failure);
            if let Some(unsent) = unsent.filter(|_| !is_upgrade) {
                payload.put_back(unsent.into_body());
            }
            refusal
        })?;
        let response =
            response.map(|body: PooledBody| body.map_err(|_| BodyError::Upstream).into_body_stream());
        if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            // An unrequested 101 is invalid.
            let client_data = if is_upgrade { payload.take() } else { None };
            let client_data = client_data.ok_or(Refusal::maybe_run(Reason::UpstreamBroke))?;
            return Ok(upgrade::complete_upgrade(response, client_data));
        }
        Ok(response.into())
    }

    /// Records a failure and converts it to a refusal. Also returns the request if none of it was sent.
    fn handle_failure<R>(&self, failure: SendFailure<R>) -> (Refusal, Option<R>) {
        let url = &self.url;
        match failure {
            SendFailure::Unreachable(error, unsent)
                if self.forwarder.is_some() && proxy::is_tunnel_forbidden(&error) =>
            {
                *self.tunnel_forbidden_at.locked() = Some(Instant::now());
                (Refusal::not_run(Reason::UpstreamUnreachable), Some(unsent))
            }
            SendFailure::Unreachable(error, unsent) => {
                tracing::warn!(upstream = %url, %error, "upstream unreachable");
                self.reachability.record_error(error.to_string());
                let reason = if is_local_resource_error(&error) {
                    Reason::Overloaded
                } else {
                    Reason::UpstreamUnreachable
                };
                (Refusal::not_run(reason), Some(unsent))
            }
            // The server is alive and still has its sessions, so it must not count as unreachable.
            SendFailure::Refused(error) => {
                tracing::warn!(upstream = %url, %error, "upstream refused a request");
                self.reachability.record_error(format!("it refused a request: {error}"));
                (Refusal::not_run(Reason::Overloaded), None)
            }
            SendFailure::Broken(error) => {
                tracing::warn!(upstream = %url, %error, "upstream closed the connection before responding");
                self.reachability
                    .record_error(format!("it closed the connection before responding: {error}"));
                (Refusal::maybe_run(Reason::UpstreamBroke), None)
            }
            SendFailure::IdleClosed => {
                tracing::debug!(upstream = %url, "upstream closed an idle connection as a request arrived");
                (Refusal::maybe_run(Reason::IdleClosed), None)
            }
        }
    }
}

#[inline]
fn without_hop_by_hop(mut response: Response, relay: Option<Relay<'_>>) -> Response {
    strip_hop_by_hop(response.headers_mut());
    if relay.is_none() {
        response.headers_mut().remove(name::TRAILER);
    }
    response
}

/// Waits until `body` has data or has ended. An HTTP/2 client may end an empty body after its head, and some servers
/// reject a chunked GET.
async fn wait_for_data(mut body: BodyStream) -> BodyStream {
    while let Some(frame) = body.frame().await {
        match frame.map(Frame::into_data) {
            Ok(Ok(data)) if !data.is_empty() => return body::with_prefix(data, body),
            Ok(_) => {}
            Err(error) => return body::poll_body(move |_| Poll::Ready(Some(Err(error)))),
        }
    }
    body::full(Bytes::new())
}
