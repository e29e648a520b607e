//! Whether a member can serve requests without a session.

use super::envelope::PARAM_HEADER;
use crate::gateway::{Client, Gateway};
use crate::list_cache::{Entry, ListCacheKey};
use hyper::header::AUTHORIZATION;
use proto::id::RouteId;
use ringway_config::{AffinityKey, MergedMember, Upstream};
use ringway_http::headers::Headers;
use std::sync::Arc;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum SessionMode {
    Sessionless,
    NeedsSession,
}

/// A member's last known need for sessions, shared by all nodes. A personal server may refuse only one caller, so its
/// refusal counts only for that caller.
pub(super) struct CachedSessionMode {
    gateway: Arc<dyn Gateway>,
    /// `None` if the member's route is unknown.
    cache_key: Option<ListCacheKey>,
    /// The key of this caller's own result, if the server is personal.
    own_key: Option<ListCacheKey>,
    is_stdio: bool,
}

impl CachedSessionMode {
    pub(super) fn new(client: &Client, member: &str) -> Self {
        let (cache_key, own_key) = ListCacheKey::for_session_mode(client, member).map(<(_, _)>::from).unzip();
        let own_key = own_key.filter(|_| client.is_personal(member));
        Self { gateway: client.gateway.clone(), cache_key, own_key, is_stdio: client.is_stdio(member) }
    }

    pub(super) fn get(&self) -> Option<SessionMode> {
        let holds_for_caller =
            |mode: &SessionMode| self.own_key.is_none() || *mode == SessionMode::Sessionless;
        self.stored(self.own_key).or_else(|| self.stored(self.cache_key).filter(holds_for_caller))
    }

    pub(super) fn set(&self, mode: SessionMode) {
        for key in [self.cache_key, self.own_key].into_iter().flatten() {
            if self.stored(Some(key)) != Some(mode) {
                self.gateway.list_cache().update(key, |cached| cached.session_mode = Some(mode));
            }
        }
    }

    fn stored(&self, key: Option<ListCacheKey>) -> Option<SessionMode> {
        self.gateway.list_cache().get(key?)?.cached.borrow().session_mode
    }

    /// Returns whether the caller should ask the member again. Asking a stdio member starts a process.
    pub(super) fn claim_check(&self) -> bool {
        !self.is_stdio
            || self.get() == Some(SessionMode::Sessionless)
            || self.entry().is_none_or(|entry| entry.claim_check())
    }

    fn entry(&self) -> Option<Entry> {
        self.gateway.list_cache().get(self.own_key.or(self.cache_key)?)
    }
}

/// Returns the reason why the settings of a member's route require a session, or `None` if they don't.
pub(super) fn session_requirement(
    client: &Client,
    member: &MergedMember,
    headers: &Headers,
) -> Option<&'static str> {
    let route = client.gateway.route(RouteId::from_path(&member.route))?;
    let is_stdio = route.command().is_some();
    if route.upstreams.iter().any(|upstream| matches!(upstream, Upstream::HttpSse(_))) {
        return Some("its server speaks HTTP+SSE");
    }

    let outlives_sessions = route.has_caller_state() || route.has_shared_state();
    if route.keeps_state() && !outlives_sessions && client.route.sessionless != Some(true) {
        return Some("it keeps state for each session");
    }
    // The member must get its affinity key. Otherwise different callers would share one process, or one caller would
    // reach different replicas.
    let gets_key = match route.routing_key() {
        None if is_stdio => return Some("its route has neither `auth` nor `affinity`"),
        None => true,
        Some(AffinityKey::Principal) => {
            let is_anonymous = client.route.auth.is_none() && !headers.contains_key(AUTHORIZATION);
            !is_stdio || route.auth.is_some() || is_anonymous
        }
        Some(AffinityKey::Header(name)) => {
            member.passed_headers.contains(name)
                || name.as_str().starts_with(PARAM_HEADER)
                || matches!(name.as_str(), "mcp-name" | "mcp-method")
        }
        Some(AffinityKey::Cookie(_) | AffinityKey::Query(_) | AffinityKey::Address) => false,
    };
    (!gets_key).then_some("a merged route does not pass the key of its `affinity`")
}
