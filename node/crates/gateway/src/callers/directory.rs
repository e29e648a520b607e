//! Finds callers' names at any node, for operators and for the labels of saved states.

use crate::callers::stream_credential::LatestAuth;
use proto::id::Principal;
use proto::wire::{CallerName, CallerNamesListed, GetCallerNames};
use ringway_auth::caller_names::CallerNames;
use ringway_cluster::queries::{Nodes, Responder, Wait};
use ringway_cluster::timers::OPTIONAL_QUERY_TIMEOUT;
use ringway_runtime::{BoxFuture, boxed};
use ringway_state::names::NameSource;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;

#[derive(Debug)]
pub struct CallerDirectory {
    /// The names that this node knows.
    pub names: Arc<CallerNames>,
    pub nodes: Nodes,
    pub auth: LatestAuth,
}

impl CallerDirectory {
    /// Returns whether any route has a `caller_claim`.
    pub fn has_aliases(&self) -> bool {
        self.auth.routes().iter().any(|route| route.jwt().is_some_and(|jwt| jwt.caller_claim.is_some()))
    }

    /// Returns the names of those callers that some node knows. Only the entry nodes of a caller's requests see its token.
    pub async fn query_names(&self, callers: &[Principal]) -> HashMap<Principal, CallerName> {
        let mut names: HashMap<_, _> = self.names.find(callers).into_iter().collect();
        // Any node may have seen a newer alias.
        let has_aliases = self.has_aliases();
        let is_missing = |caller: &Principal| has_aliases || !names.contains_key(caller);
        let missing: HashSet<_> = callers.iter().copied().filter(is_missing).collect();
        let deadline = tokio::time::Instant::now() + OPTIONAL_QUERY_TIMEOUT;
        for chunk in Vec::from_iter(missing).chunks(GetCallerNames::CALLERS_MAX) {
            let query = GetCallerNames { callers: chunk.to_vec() };
            let wait = Wait::AtMost(deadline - tokio::time::Instant::now());
            let (nodes, _silent) = self.nodes.ask_peers(&query, wait).await.into_parts();
            for (caller, known) in nodes.into_iter().flat_map(|(_, listed)| listed.into_callers()) {
                self.names.remember(caller, &known.name, known.alias.as_ref());
            }
            names.extend(self.names.find(chunk));
        }
        names
    }
}

impl Responder<GetCallerNames> for CallerDirectory {
    async fn respond(&self, query: GetCallerNames) -> Option<CallerNamesListed> {
        Some(CallerNamesListed::new(self.names.find(&query.callers)))
    }
}

impl NameSource for CallerDirectory {
    fn has_aliases(&self) -> bool {
        Self::has_aliases(self)
    }

    fn name_of(&self, caller: Principal) -> BoxFuture<'_, Option<CallerName>> {
        boxed(async move { self.query_names(&[caller]).await.remove(&caller) })
    }
}
