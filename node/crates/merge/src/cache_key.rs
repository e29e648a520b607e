//! Decides which sessions may share a member's cached lists.
//!
//! Whatever a session learns of a member is stored under its caller. Only the [prefetch](crate::prefetch), which has no
//! caller, stores lists that reach several callers.

use crate::context::Context;
use crate::gateway::Client;
use crate::list_cache::ListCacheKey;
use crate::probes::Probe;
use crate::timers::{AGE_MAX, FACT_AGE_MAX, STDIO_AGE_MAX};
use hyper::Method;
use hyper::header::AUTHORIZATION;
use proto::id::{Principal, RouteId};
use ringway_config::{Personal, Route, SharedSettings};
use ringway_http::headers::Headers;
use ringway_mcp::value_at;
use std::sync::Arc;

/// Stands in for the caller of a prefetch.
pub(crate) const PREFETCHER: Principal = Principal(*b"ringway prepares");

/// Hashes a sequence of parts, such that their boundaries count.
#[derive(Default)]
pub(crate) struct KeyHasher(blake3::Hasher);

impl ListCacheKey {
    /// Returns the key under which this session finds a member's cached lists, or `None` if the member's
    /// route is unknown, or its lists change with the caller's account.
    pub(crate) fn for_session(context: &Context, member: &str, headers: &Arc<Headers>) -> Option<Self> {
        if context.client.account(member).is_some() {
            return None;
        }
        let params = value_at(context.initialize.get()?, &["params"])?;
        Self::for_caller(&context.client, member, params, headers)
    }

    /// Returns the cache key for a member's prefetched lists, or `None` if the member can't be listed without a caller.
    pub(crate) fn for_prepared_lists(client: &Client, member: &str, probe: Probe) -> Option<Self> {
        client.gateway.route(RouteId::from_path(member)).filter(|route| can_prepare(route))?;
        let client = Client { principal: PREFETCHER, address: None, ..client.clone() };
        Self::for_caller(
            &client,
            member,
            value_at(&probe.initialize(), &["params"])?,
            &Arc::new(Headers::new()),
        )
    }

    /// Returns the keys of a member's session mode: for all callers, and for this caller.
    pub(crate) fn for_session_mode(client: &Client, member: &str) -> Option<[Self; 2]> {
        let mut hasher = KeyHasher::with_settings(client, &client.gateway.route(RouteId::from_path(member))?);
        let digests = [hasher.add("").finish(), hasher.add(client.principal.0).finish()];
        Some(digests.map(|digest| Self { digest, age_max: FACT_AGE_MAX, program: None }))
    }

    /// Hashes the member's settings, the `params` of `initialize`, and all that the member can learn about the caller.
    pub(crate) fn for_caller(
        client: &Client,
        member: &str,
        params: &str,
        headers: &Arc<Headers>,
    ) -> Option<Self> {
        let route = client.gateway.route(RouteId::from_path(member))?;
        let mut hasher = KeyHasher::with_settings(client, &route);
        // All nodes must derive the same key, so the label never changes.
        hasher.add("by caller").add(params).add_identity(client, &route, headers);
        let age_max = if route.command().is_some() { STDIO_AGE_MAX } else { AGE_MAX };
        Some(Self { digest: hasher.finish(), age_max, program: client.gateway.fingerprint(&route) })
    }
}

impl KeyHasher {
    fn with_settings(client: &Client, route: &Arc<Route>) -> Self {
        let mut hasher = Self::default();
        let SharedSettings { routes, rules } = SharedSettings::new(std::slice::from_ref(route));
        for settings in [&client.route.path, &routes, &rules, &ringway_text::join_list(&route.upstreams)] {
            hasher.add(settings);
        }
        hasher
    }

    /// Adds the caller. Omits the token and address if the server can't see them, since both change between visits.
    pub(crate) fn add_identity(
        &mut self,
        client: &Client,
        route: &Route,
        headers: &Arc<Headers>,
    ) -> &mut Self {
        match route.personal() {
            Personal::ByRequest => self.add_caller(client, &route.path, headers),
            Personal::No | Personal::ByHome | Personal::ByCaller => {
                for (name, value) in route.command().iter().flat_map(|command| command.caller_env(headers)) {
                    self.add(name).add(value);
                }
                self.add(client.principal.0)
            }
        }
    }

    pub(crate) fn add(&mut self, part: impl AsRef<[u8]>) -> &mut Self {
        self.0.update(&part.as_ref().len().to_le_bytes()).update(part.as_ref());
        self
    }

    /// Adds each value that a member's route or server can learn about the caller.
    pub(crate) fn add_caller(&mut self, client: &Client, member: &str, headers: &Arc<Headers>) -> &mut Self {
        self.add(client.principal.0)
            .add(client.address.map(|address| address.to_string()).unwrap_or_default());
        let passed = client.request(Method::POST, member, None, headers).headers;
        // A token's scopes and claims count even if the member does not get the token.
        let tokens = headers.iter().filter(|(name, _)| name.as_str() == AUTHORIZATION.as_str());
        let mut fields: Vec<_> = passed.iter().chain(tokens).collect();
        fields.retain(|(name, _)| !matches!(name.as_str(), "traceparent" | "tracestate" | "via"));
        fields.sort_by_key(|&(name, _)| name.as_str());
        fields
            .into_iter()
            .fold(self, |hasher, (name, value)| hasher.add(name.as_bytes()).add(value.as_bytes()))
    }

    pub(crate) fn finish(&self) -> blake3::Hash {
        self.0.finalize()
    }
}

/// Returns whether a member with this route can be listed without a caller.
pub fn can_prepare(route: &Route) -> bool {
    let needs_identity = route.auth.is_some() && route.tools.is_some();
    route.personal() <= Personal::ByHome && !route.keeps_state() && !needs_identity
}
