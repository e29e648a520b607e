//! Compares what a route offers with the route's rules, and with the other members of a merged route.

use super::{Offer, Offers};
use crate::timers::FAILURE_WINDOW;
use proto::id::RouteId;
use ringway_auth::tool_access::{Access, decide_access, may_be_granted};
use ringway_config::{Route, ServedRoutes};
use std::collections::BTreeMap;

/// OpenAI's API, and so several clients, refuse more tools.
pub const TOOLS_MAX: usize = 128;

#[derive(Debug, PartialEq, Eq)]
pub enum OfferFlaw {
    ListsNone,
    /// Has the names that the server lists.
    AllowsNone(Vec<String>),
    /// Has the number of tools.
    TooMany(usize),
    /// Two members have tools of the same names.
    Clash {
        members: [String; 2],
        names: Vec<String>,
    },
}

impl Offers {
    pub fn flaws(&self, route: &Route, routes: &ServedRoutes) -> Vec<OfferFlaw> {
        let mut flaws = self.find_clashes(route, routes);
        let Some(offer) = self.get(route) else { return flaws };
        // Checks renew such an offer. Without them, the server may have been repaired since.
        if offer.at.elapsed() < FAILURE_WINDOW {
            flaws.extend(offer.find_lack(route));
        }
        let count = offer.names_for_everyone(route).count();
        if count > TOOLS_MAX && !routes.is_member(route) {
            flaws.push(OfferFlaw::TooMany(count));
        }
        flaws
    }

    /// Returns whether users get no tools, or get none from a server that may not need any.
    pub(crate) fn is_in_doubt(&self, route: &Route) -> bool {
        self.get(route).is_some_and(|offer| offer.needs_tools.is_none() || offer.find_lack(route).is_some())
    }

    fn find_clashes(&self, merged: &Route, routes: &ServedRoutes) -> Vec<OfferFlaw> {
        let mut owners = BTreeMap::new();
        let mut clashes = BTreeMap::<_, Vec<_>>::new();
        // Members with `require` may be meant for different users.
        for member in merged.members.iter().filter(|member| !member.requires_claims) {
            let Some(route) = routes.by_id(RouteId::from_path(&member.route)) else { continue };
            let Some(offer) = self.get(route) else { continue };
            for name in offer.names_for_everyone(route) {
                let name = format!("{}{name}", member.prefix);
                let owner = *owners.entry(name.clone()).or_insert(&member.route);
                if *owner != member.route
                    && merged.tools.as_ref().is_none_or(|rules| may_be_granted(rules, &name))
                {
                    clashes.entry([owner.clone(), member.route.clone()]).or_default().push(name);
                }
            }
        }
        clashes.into_iter().map(|(members, names)| OfferFlaw::Clash { members, names }).collect()
    }
}

impl Offer {
    fn find_lack(&self, route: &Route) -> Option<OfferFlaw> {
        if self.list.is_empty() {
            // A merged route's list is empty for its members' reasons.
            return (self.needs_tools == Some(true) && !route.is_merged()).then_some(OfferFlaw::ListsNone);
        }
        let rules = route.tools.as_ref()?;
        let means_to_allow = rules.iter().any(|rule| !rule.denies);
        let allows_any = self.list.has_more || self.list.names.iter().any(|name| may_be_granted(rules, name));
        (means_to_allow && !allows_any).then(|| OfferFlaw::AllowsNone(self.list.names.clone()))
    }

    fn names_for_everyone(&self, route: &Route) -> impl Iterator<Item = &String> {
        let is_granted = |rules, name| matches!(decide_access(rules, None, name), Access::Granted(_));
        self.list
            .names
            .iter()
            .filter(move |name| route.tools.as_deref().is_none_or(|rules| is_granted(rules, name)))
    }
}
