//! Counts the requests forwarded to each other node, through handles that are looked up once per incarnation.

use super::labels::{ForwardLabels, PeerLabels};
use super::metrics::Metrics;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::histogram::Histogram;
use proto::id::NodeRef;
use proto::wire::NodeInfo;
use std::collections::BTreeMap;
use std::sync::{Arc, PoisonError, RwLock};

/// The outcome of forwarding a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ForwardStatus {
    Answered,
    Refused,
    NotHere,
    Unsent,
}

impl ForwardStatus {
    const ALL: [Self; 4] = [Self::Answered, Self::Refused, Self::NotHere, Self::Unsent];

    pub fn as_str(self) -> &'static str {
        match self {
            Self::Answered => "answered",
            Self::Refused => "refused",
            Self::NotHere => "not_here",
            Self::Unsent => "unsent",
        }
    }
}

/// The counters for one other node.
pub struct PeerCounters {
    forwards: [Counter; 4],
    seconds: Histogram,
}

impl PeerCounters {
    #[inline]
    pub fn count(&self, outcome: ForwardStatus, seconds: f64) {
        self.forwards[outcome as usize].inc();
        match outcome {
            ForwardStatus::Answered => self.seconds.observe(seconds),
            ForwardStatus::Refused | ForwardStatus::NotHere | ForwardStatus::Unsent => {}
        }
    }
}

/// Cached counters of the nodes that requests were forwarded to. Former nodes are removed, so that changing names
/// don't accumulate.
#[derive(Default, derive_more::Debug)]
#[debug("Peers(..)")]
pub(super) struct PeerMetrics(RwLock<BTreeMap<NodeRef, (String, Arc<PeerCounters>)>>);

impl Metrics {
    pub fn peer(&self, info: &NodeInfo) -> Arc<PeerCounters> {
        let known = self.peers.0.read().unwrap_or_else(PoisonError::into_inner);
        if let Some((_, peer)) = known.get(&info.node) {
            return peer.clone();
        }
        drop(known);
        let name = info.name.to_string();
        let forwards = ForwardStatus::ALL.map(|outcome| {
            let labels = ForwardLabels { peer: name.clone(), outcome: outcome.as_str() };
            self.forwards.get_or_create_owned(&labels)
        });
        let seconds = self.forward_seconds.get_or_create_owned(&PeerLabels { peer: name.clone() });
        let peer = Arc::new(PeerCounters { forwards, seconds });
        let mut known = self.peers.0.write().unwrap_or_else(PoisonError::into_inner);
        known.insert(info.node, (name, peer.clone()));
        peer
    }

    /// Returns the number of requests forwarded to a node with this outcome.
    pub fn forwarded(&self, to: &str, outcome: ForwardStatus) -> u64 {
        let labels = ForwardLabels { peer: to.to_owned(), outcome: outcome.as_str() };
        self.forwards.get(&labels).map_or(0, |counter| counter.get())
    }

    /// Removes the counters of all peers that are not in `nodes`.
    pub fn retain_peers(&self, nodes: &[NodeInfo]) {
        let mut known = self.peers.0.write().unwrap_or_else(PoisonError::into_inner);
        known.retain(|node, (name, _)| {
            let is_listed = nodes.iter().any(|info| info.node == *node);
            if !nodes.iter().any(|info| info.name.as_str() == name) {
                for outcome in ForwardStatus::ALL {
                    self.forwards.remove(&ForwardLabels { peer: name.clone(), outcome: outcome.as_str() });
                }
                self.forward_seconds.remove(&PeerLabels { peer: name.clone() });
            }
            is_listed
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::MetricsFormat;
    use proto::id::{Incarnation, Tag};
    use proto::wire::Phase;

    fn node_info(name: &str, inc: u64) -> NodeInfo {
        let name = name.parse().expect("a plain name");
        let node = NodeRef { tag: Tag::from_name("ringway", &name), inc: Incarnation(inc) };
        let address = std::net::SocketAddr::from(([127, 0, 0, 1], 1));
        NodeInfo::at(name, node, Phase::Active, address)
    }

    #[test]
    fn peer_counters_survive_restart_but_not_leaving() {
        let metrics = Metrics::new();
        let count = || {
            let text = metrics.render(MetricsFormat::Plain);
            let count_for =
                |name: &str| text.matches(&format!("peer=\"{name}\",outcome=\"answered\"}} 2")).count();
            (count_for("b"), count_for("c"), text.contains("peer=\"c\""))
        };
        for (name, inc) in [("b", 1), ("b", 2), ("c", 1), ("c", 1)] {
            metrics.peer(&node_info(name, inc)).count(ForwardStatus::Answered, 0.001);
            metrics.retain_peers(&[node_info("b", 2), node_info("c", 1)]);
        }
        assert_eq!(count(), (1, 1, true));
        metrics.retain_peers(&[node_info("b", 3)]);
        assert_eq!(count(), (1, 0, false));
    }
}
