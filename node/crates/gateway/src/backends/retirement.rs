//! Takes replicas out of service: they get no new sessions, and their sessions move to other replicas.

use super::routes::Backends;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;

/// A retired upstream: all of its replicas, or only the one at `address`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RetiredUpstream {
    /// The URL as displayed to operators.
    pub url: Arc<str>,
    pub address: Option<SocketAddr>,
}

impl Backends {
    /// Replaces the cluster-wide set of retired upstreams. Replicas not in `retired` return to service.
    pub fn set_retired(&self, retired: &BTreeSet<RetiredUpstream>) {
        for backend in self.all() {
            backend.replicas.retire(|replica| {
                let url = replica.upstream.display_name();
                retired.iter().any(|entry| {
                    entry.url == url && entry.address.is_none_or(|address| replica.address == Some(address))
                })
            });
        }
    }
}
