//! Support for upstreams with their own OAuth. A replica may store clients and tokens in memory, so every node sends
//! logins to the first reachable replica, and retries a token there if another replica rejects it.

use super::choice::Backend;
use super::proxy::Proxy;
use super::routes::Backends;
use crate::routed_request::RoutedRequest;
use hyper::{Uri, header};
use proto::wire::{Reason, Refusal};
use ringway_config::{Auth, Route, Upstream, redacted};
use ringway_http::body::full;
use ringway_http::forwarded;
use ringway_http::headers::Headers;
use ringway_http::response::Response;
use ringway_mcp as mcp;
use ringway_os::clock;
use ringway_upstream::Replica;
use std::sync::Arc;

/// Returns whether `target` is a login path, which on an MCP route is any path except its endpoints.
pub(crate) fn is_login_path(route: &Route, target: &str) -> bool {
    route.speaks_mcp()
        && target != route.path
        && route.endpoint(target.split('?').next().unwrap_or_default()).is_none()
}

impl Backend {
    /// Returns the replicas that may have issued a token that `rejected_by` rejected with 401, in retry order.
    pub(super) fn token_issuers(
        &self,
        route: &Route,
        request: &Headers,
        rejected_by: &Arc<Replica>,
    ) -> Vec<Arc<Replica>> {
        let has_token = request.get(header::AUTHORIZATION).is_some_and(|value| is_bearer(value.as_bytes()));
        if route.auth.is_some() || !has_token {
            return Vec::new();
        }
        let earlier =
            self.rotated_from(0).into_iter().take_while(|replica| !Arc::ptr_eq(replica, rejected_by));
        let now = clock::now();
        let is_down = |replica: &Replica| replica.is_down(now) && replica.is_excluded(now);
        earlier.filter(|replica| matches!(replica.upstream, Upstream::Http(_)) && !is_down(replica)).collect()
    }
}

impl Proxy {
    /// Forwards one request of an OAuth flow to the first reachable replica.
    pub(super) async fn forward_login(
        &self,
        request: &RoutedRequest,
        backend: &Backend,
    ) -> Result<(Arc<Replica>, Response), Refusal> {
        let (replica, response) = self.send_with_failover(request, backend.rotated_from(0)).await?;
        if !request.target.starts_with("/.well-known/oauth-protected-resource")
            || mcp::is_event_stream(response.headers())
        {
            return Ok((replica, response));
        }
        let (head, body) = response.into_parts();
        let json =
            mcp::collect_response(body).await.map_err(|_| Refusal::maybe_run(Reason::UpstreamBroke))?;
        if let Some(Ok(resource)) = mcp::value_at(&json, &["resource"]).map(serde_json::from_str::<String>) {
            check_metadata_url(&replica, &request.headers, &resource);
        }
        Ok((replica, Response::from_parts(head, full(json))))
    }

    /// Retries a request that got 401 at the replica that serves logins.
    pub(super) async fn retry_at_issuer(
        &self,
        request: &RoutedRequest,
        backend: &Backend,
        rejected_by: Arc<Replica>,
        response: Response,
    ) -> Result<(Arc<Replica>, Response), Refusal> {
        check_challenge(&rejected_by, &request.headers, response.headers());
        let issuers = backend.token_issuers(&request.route, &request.headers, &rejected_by);
        match self.send_with_failover(request, issuers).await {
            Err(Refusal::Undelivered { may_have_run: false, .. }) => Ok((rejected_by, response)),
            result => result,
        }
    }
}

impl Backends {
    /// Records a fault if a server has answered `initialize` with a login challenge that no client can satisfy.
    pub(super) fn check_need_for_account(
        &self,
        route: &Route,
        replica: &Replica,
        request: &Headers,
        response: &Headers,
    ) {
        let Some(settings) = replica.upstream.server().map(|server| &server.settings) else { return };
        let may_send_token = settings.requires_authorization
            || settings.account.is_some()
            || settings.headers_command.is_some()
            || settings
                .headers
                .iter()
                .any(|(name, value)| name == header::AUTHORIZATION || value.is_per_request())
            || (settings.passes_authorization && request.contains_key(header::AUTHORIZATION));
        let asks_for_login =
            response.get_all(header::WWW_AUTHENTICATE).any(|value| is_bearer(value.as_bytes()));
        if may_send_token || !asks_for_login {
            return;
        }

        // Otherwise the challenge begins the client's own login.
        let withholds_token = !settings.passes_authorization
            || matches!(route.auth.as_deref(), Some(Auth::ApiKeys(_, None)))
            || self.served_routes().is_member(route);
        if withholds_token {
            replica.diagnose(
                "it asks for a login, but gets no user's token",
                "set `account = \"oauth\"` on the route, or `account = \"token\"` if users paste a token; both need auth. \
                 Or send one token for all users with the route's headers",
            );
            replica.set_faulty(true);
        }
    }
}

/// Returns whether a credential or a challenge has the scheme `Bearer`.
fn is_bearer(value: &[u8]) -> bool {
    value.split(|byte| *byte == b' ').next().is_some_and(|scheme| scheme.eq_ignore_ascii_case(b"bearer"))
}

/// Warns if a `WWW-Authenticate` challenge points to another host's metadata.
pub(super) fn check_challenge(replica: &Replica, request: &Headers, response: &Headers) {
    let mut challenges = response.get_all(header::WWW_AUTHENTICATE);
    let url = challenges
        .find_map(|value| value.to_str().ok()?.split_once("resource_metadata=\"")?.1.split('"').next());
    if let Some(url) = url {
        check_metadata_url(replica, request, url);
    }
}

/// Warns if `url` has another host than the client called: clients reject such metadata (RFC 9728, 3.3). That check
/// confines a token to its audience, so Ringway does not rewrite the URL.
fn check_metadata_url(replica: &Replica, request: &Headers, url: &str) {
    let host = |url: &str| {
        let uri: Uri = url.parse().ok()?;
        Some((uri.host()?.to_ascii_lowercase(), uri.port_u16().filter(|port| ![80, 443].contains(port))))
    };
    if forwarded::client_host(request)
        .and_then(host)
        .zip(host(url))
        .is_some_and(|(called, named)| called != named)
    {
        replica.diagnose(
            &format!("its OAuth metadata name another host than the client called: {}", redacted(url)),
            "set the server's public URL to Ringway's, or send a token with the route's `headers`",
        );
    }
}
