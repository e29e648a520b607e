//! The causes of a member's failure that are no outage: the caller has sent no key, the caller's own process does not
//! start, or the node is full.

use crate::list_cache::ListCacheKey;
use crate::member::{Member, SessionState};
use crate::reply::{Failure, FailureSource};
use proto::id::RouteId;
use proto::wire::Reason;
use ringway_http::headers::Headers;
use ringway_mcp::Method;
use ringway_runtime::MutexExt;
use std::sync::Arc;

#[derive(Default)]
pub(crate) struct Obstacles {
    /// The settings and caller's values of the latest attempt to open the member, if it failed and lacked a value.
    keyless_attempt: Option<ListCacheKey>,
    /// The methods whose latest request a full node has refused.
    overloads: Vec<(Method, Failure)>,
}

impl Member {
    pub(crate) fn record_obstacles(&self, method: Method, failure: Option<&Failure>, headers: &Arc<Headers>) {
        let mut obstacles = self.obstacles.locked();
        obstacles.overloads.retain(|(refused, _)| *refused != method);
        if let Some(failure) = failure.filter(|failure| failure.source == FailureSource::FullNode) {
            obstacles.overloads.push((method, failure.clone()));
        }
        if opens_member(method) {
            let keyless = failure.filter(|failure| self.is_due_to_missing_value(failure, headers));
            obstacles.keyless_attempt = keyless.and_then(|_| self.attempt_key(headers));
        }
    }

    /// Returns whether the member has failed without a value of the caller, and would start in the same way again.
    pub(crate) fn awaits_caller_value(&self) -> bool {
        let failed = self.obstacles.locked().keyless_attempt;
        failed.is_some() && failed == self.attempt_key(&self.context.latest_headers())
    }

    /// Returns whether the member's process has failed to start, and may do so only for this caller, as with a wrong key.
    /// Only a request of the client justifies another start.
    pub(crate) fn has_personal_failure(&self) -> bool {
        let route = self.context.client.gateway.route(RouteId::from_path(&self.path));
        route.is_some_and(|route| route.command().is_some() && route.is_personal())
            && matches!(&*self.state.borrow(), SessionState::Failed(failure) if failure.source == FailureSource::Server)
    }

    /// Returns the refusal, if a full node has kept the member from opening or from answering `method`.
    pub(crate) fn overload(&self, method: Method) -> Option<Failure> {
        let overloads = &self.obstacles.locked().overloads;
        let (_, failure) =
            overloads.iter().find(|(refused, _)| *refused == method || opens_member(*refused))?;
        Some(failure.clone())
    }

    fn attempt_key(&self, headers: &Arc<Headers>) -> Option<ListCacheKey> {
        ListCacheKey::for_caller(&self.context.client, &self.path, "", headers)
    }

    fn is_due_to_missing_value(&self, failure: &Failure, headers: &Headers) -> bool {
        let Some(route) = self.context.client.gateway.route(RouteId::from_path(&self.path)) else {
            return false;
        };
        let is_servers_refusal = if route.command().is_some() {
            failure.source == FailureSource::Server
        } else {
            matches!(failure.reason, Reason::UpstreamStatus(400..=403))
        };
        is_servers_refusal && route.lacks_caller_value(headers)
    }
}

fn opens_member(method: Method) -> bool {
    matches!(method, Method::Initialize | Method::Discover)
}
