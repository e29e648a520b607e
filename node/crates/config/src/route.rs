//! A configured route, and the paths that it serves.

use super::{
    AffinityKey, Auth, CallerValues, ChildCommand, Jwt, MergedMember, NeedsQuorum, Protocol, RequiredClaims,
    ToolRule, Upstream,
};
use proto::id::RouteId;
use proto::protocol::OnLoss;
use std::sync::Arc;
use std::time::Duration;

/// The default endpoints of a server's own authorization server (MCP 2025-03-26, "Authorization").
pub const LOGIN_PATHS: [&str; 4] = ["/authorize", "/token", "/register", "/revoke"];

/// A path and the upstreams that serve it.
#[derive(Clone, Debug)]
pub struct Route {
    pub id: RouteId,
    pub path: String,
    /// Whether this MCP route was written as `PATH/*`, and so has endpoints at all paths below `path` too.
    pub covers_below: bool,
    pub account_texts: crate::AccountTexts,
    pub protocol: Protocol,
    /// The affinity key of requests without a session; without one, any node serves them.
    pub key: Option<AffinityKey>,
    /// Whether Ringway gives clients a cookie that names their replica.
    pub sets_replica_cookie: bool,
    pub upstreams: Vec<Upstream>,
    /// The members of a merged route, in order; empty for other routes.
    pub members: Vec<MergedMember>,
    /// Whether a subscription listens to all replicas instead of one.
    pub listens_to_all: bool,
    pub on_loss: OnLoss,
    pub needs_quorum: NeedsQuorum,
    pub idle_timeout: Duration,
    /// Time after which a call fails, and is cancelled at its server.
    pub call_timeout: Option<Duration>,
    /// How long a merged route waits for a member's start and first list, unless the default applies.
    pub list_timeout: Option<Duration>,
    /// Whether a merged route offers 2026-07-28. By default its members decide.
    pub sessionless: Option<bool>,
    /// Session limit on this node.
    pub sessions_max: usize,
    /// Session limit per client on this node.
    pub sessions_per_client_max: usize,
    /// Size limit of a buffered message.
    pub body_len_max: usize,
    /// Size limit of a request's body on a plain HTTP route, which streams it.
    pub upload_len_max: Option<usize>,
    /// Whether to trust tools' read-only and idempotent annotations.
    pub trust_annotations: bool,
    /// Whether the server keeps nothing in memory between calls, so that any replica or process can serve any call.
    pub is_stateless: bool,
    /// How callers are authenticated, if they are.
    pub auth: Option<Arc<Auth>>,
    /// Whether the operator has written `auth = "none"`.
    pub is_public: bool,
    /// The claims that a caller needs for this route, in addition to those that `auth` requires.
    pub required_claims: RequiredClaims,
    /// Whether the login proxy asks users to approve each client.
    pub asks_consent: bool,
    /// Whether a stream ends once its request would be refused.
    pub rechecks_streams: bool,
    /// The request values that the route's settings refer to. On a merged route, includes those of the members.
    pub caller_values: CallerValues,
    /// Rules for which tools callers may use; `None` allows all.
    pub tools: Option<Vec<ToolRule>>,
    /// Whether the operator has written `state_name`, and so has said whose states these are.
    pub has_written_state_name: bool,
    /// Whether the audit trail includes call arguments.
    pub audits_arguments: bool,
}

/// One of the paths of an MCP route.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Endpoint {
    /// Streamable HTTP, at the route's path.
    Mcp,
    /// HTTP+SSE (2024-11-05), at `PATH/sse`: the stream of all messages to a client.
    Sse,
    /// HTTP+SSE, at `PATH/messages`: receives the client's messages.
    Messages,
}

impl Route {
    #[inline]
    pub fn speaks_mcp(&self) -> bool {
        self.protocol == Protocol::Mcp
    }

    /// Returns whether a key or Ringway's cookie ties a client's requests to a replica.
    pub fn has_affinity(&self) -> bool {
        self.key.is_some() || self.sets_replica_cookie
    }

    /// Returns the route's `max_body_bytes`, if it has a limit.
    pub fn request_len_max(&self) -> Option<usize> {
        match self.protocol {
            Protocol::Mcp => Some(self.body_len_max),
            Protocol::Http => self.upload_len_max,
        }
    }

    /// Returns this MCP route's endpoint at `path`, ignoring a trailing slash.
    #[inline]
    pub fn endpoint(&self, path: &str) -> Option<Endpoint> {
        match path {
            _ if !self.speaks_mcp() => None,
            _ if path == self.path => Some(Endpoint::Mcp),
            _ => match without_slash(path).strip_prefix(self.path_without_slash())? {
                "" => Some(Endpoint::Mcp),
                "/sse" => Some(Endpoint::Sse),
                "/messages" => Some(Endpoint::Messages),
                below if self.covers_below => self.endpoint_below(below),
                _ => None,
            },
        }
    }

    fn endpoint_below(&self, below: &str) -> Option<Endpoint> {
        // These belong to the server's own login.
        let is_login =
            self.path == "/" && (below.starts_with("/.well-known/") || LOGIN_PATHS.contains(&below));
        if is_login {
            return None;
        }
        Some(match below.strip_prefix('/')?.rsplit('/').next() {
            Some("sse") => Endpoint::Sse,
            Some("messages") => Endpoint::Messages,
            _ => Endpoint::Mcp,
        })
    }

    /// Returns the path of the Streamable HTTP endpoint that a request's target belongs to.
    pub fn mcp_path<'a>(&'a self, target: &'a str) -> &'a str {
        if !self.covers_below {
            return &self.path;
        }
        let path = target.split_once('?').map_or(target, |(path, _)| path);
        let path = match self.endpoint(path) {
            Some(Endpoint::Sse | Endpoint::Messages) => {
                without_slash(path).rsplit_once('/').unwrap_or_default().0
            }
            Some(Endpoint::Mcp) | None => path,
        };
        if without_slash(path) == self.path_without_slash() { &self.path } else { path }
    }

    /// Normalizes the trailing slash of an MCP endpoint's path to the configured form, the only one that nodes and
    /// upstreams know. Paths of plain HTTP routes stay unchanged, since the slash may matter there.
    pub fn canonical_path<'a>(&'a self, path: &'a str) -> &'a str {
        match self.endpoint(path) {
            Some(Endpoint::Mcp) => self.mcp_path(path),
            Some(Endpoint::Sse | Endpoint::Messages) => without_slash(path),
            None => path,
        }
    }

    /// Returns whether `path` belongs to this route. MCP routes match their endpoints exactly; HTTP routes match a
    /// subtree.
    #[inline]
    pub fn serves(&self, path: &str) -> bool {
        match self.protocol {
            Protocol::Mcp => self.endpoint(path).is_some(),
            Protocol::Http => is_within(path, self.path_without_slash()),
        }
    }

    /// Returns whether `path` differs from one of this route's paths only by the trailing slash.
    #[inline]
    pub(super) fn differs_in_slash(&self, path: &str) -> bool {
        match self.endpoint(path) {
            Some(Endpoint::Sse | Endpoint::Messages) => path.ends_with('/'),
            Some(Endpoint::Mcp) | None => {
                path != self.path && without_slash(path) == self.path_without_slash()
            }
        }
    }

    /// Returns whether Ringway itself provides the sessions of all the route's servers. Otherwise only the server knows
    /// whether a request needs a session: it may use sessions for some clients only.
    pub fn is_bridged(&self) -> bool {
        self.upstreams.iter().all(Upstream::is_bridged)
    }

    #[inline]
    pub fn is_merged(&self) -> bool {
        matches!(*self.upstreams, [Upstream::Merged])
    }

    pub fn jwt(&self) -> Option<&Jwt> {
        self.auth.as_ref()?.jwt()
    }

    /// Returns whether callers present a token or an API key.
    pub fn has_credentials(&self) -> bool {
        matches!(self.auth.as_deref(), Some(Auth::Jwt(_) | Auth::ApiKeys(..)))
    }

    /// Returns the scopes that this route's tool rules name.
    pub fn rule_scopes(&self) -> impl Iterator<Item = &String> {
        self.tools.iter().flatten().flat_map(|rule| &rule.scopes)
    }

    /// Returns whether a caller that `other` has authenticated is authenticated for this route too.
    pub fn accepts_callers_of(&self, other: &Self) -> bool {
        self.auth.is_none() || self.auth == other.auth
    }

    pub fn command(&self) -> Option<&Arc<ChildCommand>> {
        self.upstreams.iter().find_map(|upstream| match upstream {
            Upstream::Stdio(command) => Some(command),
            Upstream::Http(_) | Upstream::HttpSse(_) | Upstream::Merged => None,
        })
    }

    /// Returns whether callers without a session are bound to replicas.
    #[inline]
    pub fn binds_callers(&self) -> bool {
        self.speaks_mcp() && !self.is_stateless && matches!(self.upstreams.first(), Some(Upstream::Http(_)))
    }

    /// Returns the key that routes requests without a session. For authenticated callers of a stdio server it defaults
    /// to the principal: each gets a child if the server turns out to be sessionless.
    pub fn routing_key(&self) -> Option<&AffinityKey> {
        let is_by_caller = || self.auth.is_some() && self.command().is_some() && !self.keeps_state();
        self.key.as_ref().or_else(|| is_by_caller().then_some(&AffinityKey::Principal))
    }

    pub fn keeps_state(&self) -> bool {
        self.command().is_some_and(|command| command.state_content().is_some())
    }

    pub fn is_sandboxed(&self) -> bool {
        self.command().is_some_and(|command| command.is_sandboxed)
    }

    /// Returns whether each caller's home is a saved state, which the processes of the caller's sessions share.
    pub fn saves_homes(&self) -> bool {
        self.command().is_some_and(|command| command.state.saves_homes)
    }

    /// Returns whether each caller has a saved state: its server's, or its home.
    pub fn has_states_of_callers(&self) -> bool {
        self.has_caller_state() || self.saves_homes()
    }

    pub fn has_caller_state(&self) -> bool {
        self.command().is_some_and(|command| command.state.is_per_caller())
    }

    pub fn has_shared_state(&self) -> bool {
        self.command().is_some_and(|command| command.state.is_shared())
    }

    /// Returns the idle time after which a session's server is stopped until the next request.
    pub fn sleep_after(&self) -> Option<Duration> {
        self.command()?.sleep_after
    }

    /// Returns the path to which HTTP+SSE clients of `target` post their messages.
    pub fn messages_path(&self, target: &str) -> String {
        format!("{}/messages", without_slash(self.mcp_path(target)))
    }

    pub(super) fn path_without_slash(&self) -> &str {
        without_slash(&self.path)
    }
}

#[inline]
pub(super) fn is_within(path: &str, parent: &str) -> bool {
    path.strip_prefix(parent).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

fn without_slash(path: &str) -> &str {
    path.strip_suffix('/').unwrap_or(path)
}

pub(crate) const BODY_LEN_MAX_DEFAULT: usize = 4 * 1024 * 1024;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_util::route;

    #[test]
    fn paths_below_have_their_own_endpoints() {
        let route = Route { covers_below: true, ..route(Protocol::Mcp, None) };
        for (target, expected) in [
            ("/x/", "/x"),
            ("/x/sse", "/x"),
            ("/x/a/?q=/sse", "/x/a/"),
            ("/x/a/sse/", "/x/a"),
            ("/x/a/b/messages?id=1", "/x/a/b"),
        ] {
            assert_eq!(route.mcp_path(target), expected);
        }
        assert_eq!(route.endpoint("/xy"), None);
        assert_eq!(Route { path: "/".into(), ..route }.endpoint("/token"), None);
    }

    #[test]
    fn mcp_path_is_normalized_to_configured_form() {
        let route = |path: &str, protocol| Route { path: path.to_owned(), ..route(protocol, None) };
        assert_eq!(route("/mcp", Protocol::Mcp).canonical_path("/mcp/"), "/mcp");
        assert_eq!(route("/mcp/", Protocol::Mcp).canonical_path("/mcp"), "/mcp/");
        assert_eq!(route("/mcp/", Protocol::Mcp).canonical_path("/mcp/sse/"), "/mcp/sse");
        assert_eq!(route("/jobs", Protocol::Http).canonical_path("/jobs/"), "/jobs/");
    }
}
