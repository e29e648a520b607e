//! Finds callers' names at any node, for operators and for the labels of saved states.

use crate::stream_credential::LatestAuth;
use crate::timers::OPTIONAL_QUERY_TIMEOUT;
use proto::id::Principal;
use proto::wire::{CallerName, CallerNamesListed, GetCallerNames};
use ringway_auth::caller_names::CallerNames;
use ringway_cluster::queries::AllNodes;
use ringway_peer::Peers;
use ringway_runtime::{BoxFuture, boxed};
use ringway_state::names::NameSource;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;

#[derive(Debug)]
pub struct CallerDirectory {
    /// The names that this node knows.
    pub names: Arc<CallerNames>,
    pub nodes: AllNodes,
    pub auth: LatestAuth,
}

impl CallerDirectory {
    pub(crate) fn local_names(&self, GetCallerNames { callers }: GetCallerNames) -> CallerNamesListed {
        CallerNamesListed::new(self.names.find(&callers))
    }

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
            let fetch = |peers: Arc<Peers>, node, address| {
                let query = GetCallerNames { callers: chunk.to_vec() };
                async move {
                    tokio::time::timeout_at(deadline, peers.fetch_caller_names(node, address, &query))
                        .await
                        .ok()?
                }
            };
            let (nodes, _) = self.nodes.ask_peers(fetch).await;
            for (caller, known) in nodes.into_iter().flat_map(|(_, listed)| listed.into_callers()) {
                self.names.remember(caller, &known.name, known.alias.as_ref());
            }
            names.extend(self.names.find(chunk));
        }
        names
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
