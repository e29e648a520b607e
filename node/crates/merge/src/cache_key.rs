//! Decides which sessions may share a member's cached lists.

use crate::context::Context;
use crate::gateway::Client;
use crate::list_cache::ListCacheKey;
use crate::probes::Probe;
use crate::timers::{AGE_MAX, FACT_AGE_MAX, STDIO_AGE_MAX};
use hyper::Method;
use hyper::header::AUTHORIZATION;
use proto::id::RouteId;
use ringway_config::{Route, SharedSettings, ToolRule};
use ringway_http::headers::Headers;
use ringway_mcp::value_at;
use std::sync::Arc;

/// Hashes a sequence of parts, such that their boundaries count.
#[derive(Default)]
pub(crate) struct KeyHasher(blake3::Hasher);

impl ListCacheKey {
    /// Returns the key under which this session finds a member's cached lists, or `None` if the member's
    /// route is unknown.
    pub(crate) fn for_session(context: &Context, member: &str, headers: &Arc<Headers>) -> Option<Self> {
        let client = &context.client;
        let route = client.gateway.route(RouteId::from_path(member))?;
        let caller_headers = may_know_caller(&route).then_some(headers);
        Some(Self::new(client, &route, value_at(context.initialize.get()?, &["params"])?, caller_headers))
    }

    /// Returns the cache key for a member's prefetched lists, or `None` if the member can't be listed without a caller.
    pub(crate) fn for_prepared_lists(client: &Client, member: &str, probe: Probe) -> Option<Self> {
        let route = client.gateway.route(RouteId::from_path(member))?;
        if !can_prepare(&route) {
            return None;
        }
        Some(Self::new(client, &route, value_at(&probe.initialize(), &["params"])?, None))
    }

    /// Returns the cache key for information about a member that is the same for all callers. No session uses this key.
    pub(crate) fn for_all_callers(client: &Client, member: &str) -> Option<Self> {
        let route = client.gateway.route(RouteId::from_path(member))?;
        Some(Self { age_max: FACT_AGE_MAX, ..Self::new(client, &route, "", None) })
    }

    /// Hashes the member's settings, the `params` of `initialize`, and the caller if `caller_headers` are given.
    fn new(client: &Client, route: &Arc<Route>, params: &str, caller_headers: Option<&Arc<Headers>>) -> Self {
        let mut hasher = KeyHasher::default();
        let SharedSettings { routes, rules } = SharedSettings::new(std::slice::from_ref(route));
        for settings in [&client.route.path, &routes, &rules, &ringway_text::join_list(&route.upstreams)] {
            hasher.add(settings);
        }
        hasher.add(params);
        if let Some(headers) = caller_headers {
            hasher.add_caller(client, &route.path, headers);
        }

        let age_max = if route.command().is_some() { STDIO_AGE_MAX } else { AGE_MAX };
        Self { digest: hasher.finish(), age_max }
    }
}

impl KeyHasher {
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
    !(may_know_caller(route)
        || !route.required_claims.is_empty()
        || route.keeps_state()
        || (route.auth.is_some() && route.tools.is_some()))
}

/// Returns whether a member's lists may depend on the caller. Only a stdio command that starts in the same way and
/// under the same rules for all callers is independent of the caller.
fn may_know_caller(route: &Route) -> bool {
    let Some(command) = route.command() else { return true };
    let mut references = command.env.values().flat_map(|value| value.split("${").skip(1));
    references.any(|reference| !reference.starts_with("env:") && !reference.starts_with("file:"))
        || command.state.is_per_caller()
        || route.key.is_some()
        || route.tools.iter().flatten().any(ToolRule::is_conditional)
}
