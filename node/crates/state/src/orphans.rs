//! Finds the states that no caller can reach under a configuration.

use crate::SHARED_CALLER;
use proto::id::Principal;
use proto::wire::StateLabel;
use ringway_config::{Auth, Route};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Checks states against the configured routes.
#[derive(Clone, Copy, Debug)]
pub struct OrphanCheck<'a> {
    pub routes: &'a [Arc<Route>],
    /// Returns whether a route's `auth` gives a caller of this name this principal.
    pub is_principal_of: fn(&Auth, &str, Principal) -> bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum OrphanCause {
    RouteGone,
    /// Like [`Self::RouteGone`], for a session's state, which can't be moved.
    SessionRouteGone,
    /// The state is named after the path of a route that has a `state_name`.
    NameChanged,
    ScopeChanged,
    AuthChanged,
}

impl OrphanCause {
    /// Returns the cause with its remedy.
    pub fn explain(self, route: &str) -> String {
        format!("{}; {}", self.describe(route), self.remedy(route))
    }

    pub fn describe(self, route: &str) -> String {
        let change = match self {
            Self::RouteGone | Self::SessionRouteGone => "is gone or has no command",
            Self::NameChanged => "has another `state_name` now",
            Self::ScopeChanged => "has another `state` setting now",
            Self::AuthChanged => "has another issuer or auth method now",
        };
        format!("the route {route} {change}")
    }

    /// Says how callers get their states back. No remedy deletes data, which may be another [project's](crate::projects).
    pub fn remedy(self, route: &str) -> String {
        match self {
            Self::RouteGone => format!(
                "if it was renamed, set `state_name = {route:?}` on the new route, or move the states there with `ringway state move`"
            ),
            Self::SessionRouteGone => "its sessions continue only if the route returns".to_owned(),
            Self::NameChanged => format!("remove that setting, or run `ringway state move {route} {route}`"),
            Self::ScopeChanged => "undo that change, or see `ringway state move`".to_owned(),
            Self::AuthChanged => {
                format!("if callers keep their names, run `ringway state move {route} {route} --by-name`")
            }
        }
    }
}

impl OrphanCheck<'_> {
    pub fn cause(&self, label: &StateLabel) -> Option<OrphanCause> {
        let route =
            self.routes.iter().find(|route| route.is_named(&label.route) && route.command().is_some());
        if label.session.is_some() {
            // A session can't continue at another path.
            let is_gone = route.is_none_or(|route| route.path != label.route);
            return is_gone.then_some(OrphanCause::SessionRouteGone);
        }
        let Some(route) = route else { return Some(OrphanCause::RouteGone) };
        if route.state_name() != label.route {
            return Some(OrphanCause::NameChanged);
        }
        let caller = label.caller?;
        if caller == SHARED_CALLER {
            return (!route.has_shared_state()).then_some(OrphanCause::ScopeChanged);
        }
        if !route.has_caller_state() {
            // Clients without sessions have a state per affinity key on other routes too.
            return (route.key.is_none() || route.has_shared_state()).then_some(OrphanCause::ScopeChanged);
        }
        let is_same = (self.is_principal_of)(route.auth.as_ref()?, label.whole_caller_name()?, caller);
        (!is_same).then_some(OrphanCause::AuthChanged)
    }

    /// Returns one warning for each route and cause.
    pub fn warnings<'l>(&self, labels: impl IntoIterator<Item = &'l StateLabel>) -> Vec<String> {
        let mut counts = BTreeMap::<_, usize>::new();
        for label in labels {
            if let Some(cause) = self.cause(label) {
                *counts.entry((&label.route, cause)).or_default() += 1;
            }
        }
        let warnings = counts.into_iter().map(|((route, cause), count)| {
            let subject = if count == 1 { "state is" } else { "states are" };
            format!("{count} saved {subject} orphaned: {}", cause.explain(route))
        });
        warnings.collect()
    }
}
