//! Takes replicas out of service: they get no new sessions, and those that they have move to others.

use super::routes::Backends;
use std::{collections::BTreeSet, net::SocketAddr, sync::Arc};

/// What an operator has retired: all replicas of an upstream of the configuration, or the one at an address.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Retired {
    /// As operators see it.
    pub(crate) url: Arc<str>,
    pub(crate) address: Option<SocketAddr>,
}

impl Backends {
    /// Sets everything that is retired in the whole cluster; what was and is no longer in the list is in service again.
    pub(crate) fn set_retired(&self, retired: &BTreeSet<Retired>) {
        for backend in self.all() {
            backend.replicas.retire(|replica| {
                let url = replica.upstream.shown();
                retired.iter().any(|one| {
                    one.url == url && one.address.is_none_or(|address| replica.address == Some(address))
                })
            });
        }
    }
}
