//! Authenticates the callers of each route by the method that the route configures.

use super::blocks::BlockedCallers;
use arc_swap::ArcSwap;
use hyper::header::{HeaderName, HeaderValue};
use ipnet::IpNet;
use proto::id::{Fingerprint, Principal, RouteId, SealKeys};
use proto::wire::Caller;
use ringway_auth::api_keys::ApiKeys;
use ringway_auth::caller::{CallerIdentity, Denied};
use ringway_auth::caller_names::CallerNames;
use ringway_auth::header::CallerHeader;
use ringway_auth::jwt::TokenVerifier;
use ringway_auth::login::LoginSeal;
use ringway_auth::metadata::TokenError;
use ringway_auth::{api_keys, bearer, metadata, signatures};
use ringway_config as config;
use ringway_config::{Route, Upstream, find_route};
use ringway_http::forwarded::{self, FORWARDED_PREFIX, PROXY_HEADERS};
use ringway_http::headers::{FieldName, Headers};
use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::{Arc, Once};
use tokio::sync::SetOnce;
use tokio::task::JoinSet;

/// Authenticates the callers of all routes.
#[derive(Debug)]
pub struct Authenticator {
    routes: HashMap<RouteId, AuthMethod>,
    /// One method per distinct setting, so that routes with equal settings share the issuer's keys.
    methods: Vec<(Arc<config::Auth>, AuthMethod)>,
    /// Headers in which trusted proxies name the caller; removed from all other requests.
    caller_headers: Vec<HeaderName>,
    /// Whether any route has an OAuth client for MCP clients that can't register. Precomputed, because every request
    /// checks it.
    has_shared_clients: bool,
    trusted_proxies: Vec<IpNet>,
    /// Any client can cause this warning, so a node logs it once. Later configurations share it.
    prefix_warning: Arc<Once>,
    pub context: AuthContext,
}

/// What all of a node's authenticators share.
#[derive(Clone, Debug)]
pub struct AuthContext {
    pub names: Arc<CallerNames>,
    pub blocked: BlockedCallers,
    /// Set once `blocked` can be trusted.
    pub blocks_caught_up: Arc<SetOnce<()>>,
    pub seal_keys: Arc<ArcSwap<SealKeys>>,
    /// Where issuers' keys are saved; `None` if `state_dir` is unusable.
    pub state_dir: Option<PathBuf>,
}

/// The caller of a request, with its identity if the route authenticates callers.
#[derive(Clone, Debug)]
pub struct AuthenticatedCaller {
    pub(crate) caller: Caller,
    pub(crate) identity: Option<Arc<CallerIdentity>>,
}

/// How the callers of a route authenticate.
#[derive(Clone, Debug)]
enum AuthMethod {
    Token(Arc<TokenVerifier>),
    Header(CallerHeader),
    /// API keys, and also tokens if an issuer is configured.
    ApiKey(Arc<ApiKeys>, Option<Arc<TokenVerifier>>),
}

fn find_mcp_route(routes: &[Arc<Route>], path: &str) -> Option<usize> {
    find_route(routes, path, |index| routes[index].speaks_mcp())
}

impl Authenticator {
    /// Creates an authenticator without routes.
    pub fn new(context: AuthContext) -> Self {
        Self {
            routes: HashMap::new(),
            methods: Vec::new(),
            caller_headers: Vec::new(),
            has_shared_clients: false,
            trusted_proxies: Vec::new(),
            prefix_warning: Arc::new(Once::new()),
            context,
        }
    }

    #[cfg(any(test, feature = "test-util"))]
    pub fn for_test() -> Self {
        let keys = SealKeys::new(&[proto::id::DEVELOPMENT_SECRET], "ringway");
        Self::new(AuthContext {
            names: Arc::default(),
            blocked: tokio::sync::watch::channel(Arc::default()).1,
            blocks_caught_up: Arc::new(SetOnce::from(())),
            seal_keys: ArcSwap::from_pointee(keys).into(),
            state_dir: None,
        })
    }

    /// Returns the authenticator for a configuration. It reuses the methods whose settings are unchanged, along with
    /// their cached keys.
    pub fn updated(&self, routes: &[Arc<Route>], trusted_proxies: Vec<IpNet>) -> anyhow::Result<Self> {
        signatures::install_provider();
        let mut by_route = HashMap::new();
        let mut methods: Vec<(Arc<config::Auth>, AuthMethod)> = Vec::new();
        for route in routes {
            let Some(auth) = &route.auth else { continue };
            let method = match methods.iter().find(|(setting, _)| setting == auth) {
                Some((_, method)) => method.clone(),
                None => {
                    let known = self
                        .methods
                        .iter()
                        .find(|(setting, _)| setting == auth)
                        .map(|(_, method)| method.clone());
                    let method = known.map_or_else(|| AuthMethod::new(auth), Ok)?;
                    methods.push((auth.clone(), method.clone()));
                    method
                }
            };
            by_route.insert(route.id, method);
        }

        let rules = routes.iter().flat_map(|route| &route.tools).flatten();
        let others =
            routes.iter().flat_map(|route| route.caller_values.claims().chain(route.required_claims.keys()));
        let claims: BTreeSet<_> = rules.flat_map(|rule| rule.claims.keys()).chain(others).cloned().collect();
        for tokens in methods.iter().filter_map(|(_, method)| method.token_verifier()) {
            tokens.track_claims(&claims);
        }

        let header = |method: &AuthMethod| match method {
            AuthMethod::Header(CallerHeader(name)) => Some(name.clone()),
            AuthMethod::Token(_) | AuthMethod::ApiKey(..) => None,
        };
        let caller_headers = by_route.values().filter_map(header).collect();
        let has_shared_client = |method: &AuthMethod| {
            method.token_verifier().is_some_and(|tokens| tokens.shared_client.is_some())
        };
        let has_shared_clients = by_route.values().any(has_shared_client);
        Ok(Self {
            routes: by_route,
            methods,
            caller_headers,
            has_shared_clients,
            trusted_proxies,
            prefix_warning: self.prefix_warning.clone(),
            context: self.context.clone(),
        })
    }

    /// Returns an authenticator for some of this one's routes.
    pub fn restricted_to(&self, routes: &[Arc<Route>]) -> anyhow::Result<Self> {
        self.updated(routes, self.trusted_proxies.clone())
    }

    /// Removes headers that only trusted proxies may set. Must be called before anything else reads the headers.
    pub(crate) fn strip_proxy_headers(&self, headers: &mut Headers, from: IpAddr) {
        let has_any = headers.contains_any(&PROXY_HEADERS)
            || self.caller_headers.iter().any(|name| headers.contains_key(name));
        if has_any && !self.is_trusted_proxy(from) {
            let names_caller = |name: &FieldName| self.caller_headers.iter().any(|own| name == own);
            headers.retain(|name| !PROXY_HEADERS.contains(name) && !names_caller(name));
        }
    }

    /// Removes an `X-Forwarded-Prefix` that does not come from a trusted proxy.
    #[inline]
    pub(crate) fn strip_untrusted_prefix(&self, headers: &mut Headers, from: IpAddr) {
        if headers.contains_key(FORWARDED_PREFIX) && !self.is_trusted_proxy(from) {
            headers.remove(FORWARDED_PREFIX);
            self.prefix_warning.call_once(|| {
                tracing::warn!(%from, "ignoring X-Forwarded-Prefix; if this address is your proxy, add it to trusted_proxies");
            });
        }
    }

    /// Returns the client's address, looking through trusted proxies.
    pub(crate) fn client_ip(&self, headers: &Headers, from: IpAddr) -> IpAddr {
        forwarded::client_address(headers, from, |address| self.is_trusted_proxy(address))
    }

    /// Authenticates the caller; `Anyone` on a route without `auth`. Does not apply `require`.
    pub async fn check(&self, route: &Route, headers: &Headers) -> Result<AuthenticatedCaller, Denied> {
        let known = match self.routes.get(&route.id) {
            None => return Ok(AuthenticatedCaller { caller: Caller::Anyone, identity: None }),
            Some(AuthMethod::Token(tokens)) => tokens.check(headers, self.login_seal(route)).await?,
            Some(AuthMethod::Header(header)) => header.check(headers)?,
            Some(AuthMethod::ApiKey(keys, tokens)) => match (keys.check(headers), tokens) {
                (Some(checked), _) => checked?,
                (None, Some(tokens)) => tokens.check(headers, self.login_seal(route)).await?,
                (None, None) => return Err(Denied::BadCredentials("An API key is required")),
            },
        };
        self.context.names.remember(known.principal, &known.identity.name, known.identity.alias());
        if !self.context.blocks_caught_up.initialized() {
            Box::pin(self.context.blocks_caught_up.wait()).await;
        }
        if self.is_blocked(known.principal) {
            return Err(Denied::Blocked(known.principal));
        }
        Ok(AuthenticatedCaller { caller: Caller::Known(known.principal), identity: Some(known.identity) })
    }

    /// Returns the identity of a caller that an entry node has authenticated, if its credentials are still valid. An API
    /// key never leaves the entry node, so its caller is found by `principal`.
    pub async fn identify(
        &self,
        route: &Route,
        headers: &Headers,
        principal: Principal,
    ) -> Option<Arc<CallerIdentity>> {
        if self.is_blocked(principal) {
            return None;
        }
        if let AuthMethod::ApiKey(keys, _) = self.routes.get(&route.id)?
            && let Some(known) = keys.find(principal)
        {
            return Some(known.identity);
        }
        self.check(route, headers)
            .await
            .ok()
            .filter(|known| known.caller == Caller::Known(principal))?
            .identity
    }

    fn is_blocked(&self, caller: Principal) -> bool {
        self.context.blocked.borrow().contains(&caller)
    }

    pub fn api_keys(&self, route: &Route) -> Option<&ApiKeys> {
        let AuthMethod::ApiKey(keys, _) = self.routes.get(&route.id)? else { return None };
        Some(keys)
    }

    /// Identifies the API keys and issuer keys that a route has loaded from files.
    pub fn key_fingerprints(&self, route: &Route) -> BTreeSet<Fingerprint> {
        let tokens = self.routes.get(&route.id).and_then(AuthMethod::token_verifier);
        let issuer_keys = tokens.into_iter().flat_map(|tokens| tokens.keys.file_fingerprints());
        issuer_keys.chain(self.api_keys(route).map(ApiKeys::fingerprint)).collect()
    }

    /// Remembers the names of all API keys, including those that no request has used since this node started.
    pub fn remember_key_names(&self) {
        for (_, method) in &self.methods {
            let AuthMethod::ApiKey(keys, _) = method else { continue };
            for caller in keys.snapshot().values() {
                self.context.names.remember(caller.principal, &caller.identity.name, None);
            }
        }
    }

    /// Removes and returns an `Authorization` header with an API key, which only this node may see.
    pub(crate) fn take_api_key(&self, route: &Route, headers: &mut Headers) -> Option<HeaderValue> {
        let Some(AuthMethod::ApiKey(..)) = self.routes.get(&route.id) else { return None };
        api_keys::strip_key(headers)
    }

    /// Returns the `WWW-Authenticate` value for a denied caller (RFC 6750, 3; RFC 9728, 5.1).
    pub(crate) fn challenge(
        &self,
        route: &Route,
        origin: metadata::RequestOrigin<'_>,
        headers: &Headers,
        why: &'static str,
    ) -> HeaderValue {
        let method = self.routes.get(&route.id);
        match (method.and_then(AuthMethod::token_verifier), method) {
            (Some(tokens), _) => {
                let error = bearer::has_token(headers).then_some(TokenError::Invalid(why));
                metadata::build_challenge(tokens, &route.path, origin, error)
            }
            (None, Some(AuthMethod::ApiKey(..))) => HeaderValue::from_static("Bearer"),
            // The client can't fix this; the proxy in front must send the header.
            (None, _) => HeaderValue::from_static("Trusted-Proxy"),
        }
    }

    /// Returns the `WWW-Authenticate` value for a token that lacks a scope. Clients request exactly the listed scopes,
    /// so the list includes those of the current token.
    pub(crate) fn scope_challenge(
        &self,
        route: &Route,
        origin: metadata::RequestOrigin<'_>,
        identity: Option<&CallerIdentity>,
        needed: &[String],
    ) -> HeaderValue {
        let Some(tokens) = self.routes.get(&route.id).and_then(AuthMethod::token_verifier) else {
            return HeaderValue::from_static("Bearer error=\"insufficient_scope\"");
        };
        let scopes = tokens.scopes.step_up_scopes(identity, needed);
        metadata::build_challenge(tokens, &route.path, origin, Some(TokenError::InsufficientScope(&scopes)))
    }

    pub(crate) fn has_shared_clients(&self) -> bool {
        self.has_shared_clients
    }

    pub fn token_verifier(&self, route: &Route) -> Option<&TokenVerifier> {
        self.routes.get(&route.id)?.token_verifier().map(Arc::as_ref)
    }

    pub(crate) fn login_seal(&self, route: &Route) -> LoginSeal<'_> {
        LoginSeal { keys: &self.context.seal_keys, route: route.id }
    }

    /// Whether this is the path of a route's metadata document.
    pub(crate) fn is_metadata_path(path: &str) -> bool {
        metadata::resource_path(path).is_some()
    }

    /// Returns the metadata document at `path`, which tells clients where to get tokens for a route (RFC 9728).
    pub fn metadata(
        &self,
        routes: &[Arc<Route>],
        path: &str,
        origin: metadata::RequestOrigin<'_>,
    ) -> Option<serde_json::Value> {
        let resource_path = metadata::resource_path(path)?;
        let tokens = |route: &Arc<Route>| self.routes.get(&route.id)?.token_verifier();
        let mcp_route = find_mcp_route(routes, resource_path);
        let plain_route =
            || find_route(routes, resource_path, |_| true).filter(|index| routes[*index].auth.is_some());
        let route = match mcp_route.or_else(plain_route) {
            Some(index) => &routes[index],
            // A proxy in front may rewrite paths, so also look for a route whose audience has this path.
            None => routes.iter().find(|route| {
                tokens(route).is_some_and(|verifier| metadata::has_audience_path(verifier, resource_path))
            })?,
        };
        Some(metadata::metadata_document(tokens(route)?, &route.path, origin))
    }

    /// Returns the index of the route whose upstream serves this OAuth path. On a route without `auth`, the MCP server
    /// may authenticate callers itself, at the gateway's address. Paths that belong to no single route go to the first
    /// such server.
    pub(crate) fn upstream_login_route(&self, routes: &[Arc<Route>], path: &str) -> Option<usize> {
        let has_upstream_login = |route: &Arc<Route>| {
            let is_http = route.upstreams.iter().any(|upstream| matches!(upstream, Upstream::Http(_)));
            is_http && route.speaks_mcp() && !self.routes.contains_key(&route.id)
        };

        let resource_path = metadata::match_login_path(path)?;
        if let Some(issuer) = metadata::issuer_path(path).filter(|issuer| !issuer.is_empty()) {
            let is_below = |route: &Arc<Route>| metadata::strip_parent(&route.path, issuer).is_some();
            let servers =
                routes.iter().enumerate().filter(|(_, route)| has_upstream_login(route) && is_below(route));
            if let Some((index, _)) = servers.min_by_key(|(_, route)| route.path.len()) {
                return Some(index);
            }
        }

        match resource_path.and_then(|path| find_mcp_route(routes, path)) {
            Some(index) => has_upstream_login(&routes[index]).then_some(index),
            None if resource_path.is_none_or(|resource_path| resource_path == "/") => {
                routes.iter().position(has_upstream_login)
            }
            None => None,
        }
    }

    /// Returns whether `from` is a trusted proxy, whose headers about the client are honoured.
    fn is_trusted_proxy(&self, from: IpAddr) -> bool {
        let from = from.to_canonical(); // IPv4 on a dual-stack socket
        self.trusted_proxies.iter().any(|net| net.contains(&from))
    }

    /// Keeps issuer keys, API keys and client secrets up to date. Returns only if a task panics.
    pub async fn refresh(self: Arc<Self>) -> anyhow::Result<()> {
        let mut tasks = JoinSet::new();
        for (_, method) in &self.methods {
            if let Some(tokens) = method.token_verifier().cloned() {
                let state_dir = self.context.state_dir.clone();
                tasks.spawn(async move { tokens.keys.refresh(state_dir.as_deref()).await });
            }
            if let Some(secret) =
                method.token_verifier().and_then(|tokens| tokens.shared_client.as_ref()?.secret.clone())
            {
                tasks.spawn(async move { secret.watch().await });
            }
            if let AuthMethod::ApiKey(keys, _) = method {
                let keys = keys.clone();
                tasks.spawn(async move { keys.watch().await });
            }
        }

        while let Some(ended) = tasks.join_next().await {
            ended?;
        }
        std::future::pending().await
    }
}

impl AuthMethod {
    fn new(auth: &config::Auth) -> anyhow::Result<Self> {
        Ok(match auth {
            config::Auth::Jwt(jwt) => Self::Token(Arc::new(TokenVerifier::new(jwt)?)),
            config::Auth::Header(name) => Self::Header(CallerHeader(name.clone())),
            config::Auth::ApiKeys(file, jwt) => {
                let tokens = jwt.as_ref().map(TokenVerifier::new).transpose()?;
                Self::ApiKey(Arc::new(ApiKeys::read(file)?), tokens.map(Arc::new))
            }
        })
    }

    fn token_verifier(&self) -> Option<&Arc<TokenVerifier>> {
        match self {
            Self::Token(tokens) => Some(tokens),
            Self::ApiKey(_, tokens) => tokens.as_ref(),
            Self::Header(_) => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringway_config::{Flags, load};

    #[test]
    fn reload_reuses_keys_of_unchanged_issuer() {
        const KEYS: &str =
            r#"{"keys":[{"kty":"OKP","crv":"Ed25519","x":"11qYAYKxCrfVS_7TyWQHOg7hcvPapiMlrwIaaPcHURo"}]}"#;
        let folder = std::env::temp_dir().join(format!("ringway-auth-kept-{}", std::process::id()));
        std::fs::create_dir_all(&folder).expect("a folder");
        std::fs::write(folder.join("jwks.json"), KEYS).expect("written");
        let text = r#"
            auth = { jwt = { issuer = "i", audience = "a", jwks = "jwks.json" } }
            upstream = "http://127.0.0.1:1/mcp"
        "#;
        let routes =
            || load(Some((&folder.join("node.toml"), text)), Flags::default()).expect("valid").routes;
        let (previous, after) = (routes(), routes());
        let auth = Authenticator::for_test().updated(&previous, Vec::new()).expect("the keys are there");
        std::fs::remove_dir_all(&folder).expect("a removable folder");
        assert!(Authenticator::for_test().updated(&after, Vec::new()).is_err());
        assert!(auth.updated(&after, Vec::new()).is_ok());
    }
}
