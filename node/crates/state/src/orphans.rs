//! Finds the states that no caller can reach under a configuration.

use crate::SHARED_CALLER;
use proto::id::Principal;
use proto::wire::StateLabel;
use ringway_config::{AffinityKey, Auth, Route};
use std::collections::BTreeMap;
use std::sync::Arc;

const OR_EXPORT: &str = "or save each state by its id with `ringway state export`";

/// Checks states against the configured routes.
#[derive(Debug)]
pub struct OrphanCheck<'a> {
    routes: &'a [Arc<Route>],
    is_principal_of: PrincipalTest,
    /// The principals that are known to stand for an affinity key, each with whether it includes the caller.
    is_per_caller: BTreeMap<Principal, bool>,
}

/// Returns whether a route's `auth` gives a caller of this name this principal.
pub type PrincipalTest = fn(&Auth, &str, Principal) -> bool;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum OrphanCause {
    RouteGone,
    /// Like [`Self::RouteGone`], for a session's state, which can't be moved.
    SessionRouteGone,
    /// The state is named after the path of a route that has a `state_name`.
    NameChanged,
    ScopeChanged,
    AuthChanged,
    /// The state belongs to a caller and the route selects by a key, or the reverse.
    AffinityChanged,
    /// The state belongs to a key alone, and the route has `affinity_per_caller`.
    KeysSeparated,
    /// The state belongs to one caller's key, and the route lacks `affinity_per_caller`.
    KeysJoined,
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
            Self::AffinityChanged => "has another `affinity` now",
            Self::KeysSeparated => "has `affinity_per_caller` on now",
            Self::KeysJoined => "has `affinity_per_caller` off now",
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
            Self::AffinityChanged => format!("undo that change, {OR_EXPORT}"),
            Self::KeysSeparated => format!(
                "set `affinity_per_caller = false`, so that callers with the same key share a state, {OR_EXPORT}"
            ),
            Self::KeysJoined => {
                format!("set `affinity_per_caller = true`, with the former `auth`, {OR_EXPORT}")
            }
        }
    }
}

impl<'a> OrphanCheck<'a> {
    /// Takes the labels of all known states. A label from 0.8.0 or earlier does not say how its principal was derived,
    /// but the label of the state that has taken its place does.
    pub fn new<'l>(
        routes: &'a [Arc<Route>],
        is_principal_of: PrincipalTest,
        labels: impl IntoIterator<Item = &'l StateLabel>,
    ) -> Self {
        let mut is_per_caller = BTreeMap::new();
        for label in labels {
            let Some((caller, derivation)) = label.caller.zip(label.key_derivation) else { continue };
            is_per_caller.insert(caller, derivation.is_per_caller);
            if let Some(counterpart) = derivation.counterpart {
                is_per_caller.insert(counterpart, !derivation.is_per_caller);
            }
        }
        Self { routes, is_principal_of, is_per_caller }
    }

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
        let recorded = label.key_derivation.map(|derivation| derivation.is_per_caller);
        let is_per_caller = recorded.or_else(|| self.is_per_caller.get(&caller).copied());
        // With a saved home, a state that a key has selected belongs to an earlier setting.
        if route.has_states_of_callers() {
            // Without `auth`, a caller's principal may equal that of a key.
            route.auth.as_ref()?;
            if is_per_caller.is_some() {
                return Some(OrphanCause::ScopeChanged);
            }
            return (!self.is_of_named_caller(route, label)?).then_some(OrphanCause::AuthChanged);
        }

        // Clients without sessions have a state per affinity key on other routes too.
        let Some(key) = route.key.as_ref().filter(|_| !route.has_shared_state()) else {
            return Some(OrphanCause::ScopeChanged);
        };
        if *key == AffinityKey::Principal {
            return is_per_caller.map(|_| OrphanCause::AffinityChanged);
        }
        let separates_callers = route.auth.is_some() && route.command()?.has_affinity_per_caller;
        match (is_per_caller, separates_callers) {
            (Some(false), true) => Some(OrphanCause::KeysSeparated),
            (Some(true), false) => Some(OrphanCause::KeysJoined),
            (Some(false), false) | (Some(true), true) => None,
            (None, _) => self.is_of_named_caller(route, label)?.then_some(OrphanCause::AffinityChanged),
        }
    }

    /// Returns whether the route's `auth` gives the label's name the label's principal. `None` if that is unknown.
    fn is_of_named_caller(&self, route: &Route, label: &StateLabel) -> Option<bool> {
        Some((self.is_principal_of)(route.auth.as_ref()?, label.whole_caller_name()?, label.caller?))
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

#[cfg(test)]
mod tests;
