//! Refuses the nodes whose release is [too old](proto::wire::NodeInfo::is_outdated) for this node's cluster.
//!
//! Most such nodes pass the handshake, so gossip tells them apart, and leaves them out of the census. An outdated node is
//! thus in no view, ring or witness set, and holds no state. Its heartbeats are ignored and its requests are rejected, so
//! it gets no lease from this node.
//!
//! A node does not join while an outdated one runs, not even through other peers. Those peers count the outdated node, so
//! the views would differ, and this node would take that node's sessions for lost. It also stays unannounced, and so has
//! no effect on the running cluster.

use super::name_check::NameCheck;
use crate::timers::{JOINING_SEED_POLL, SEED_POLL};
use proto::wire::Phase;
use ringway_cluster::Cluster;
use ringway_cluster::version::OutdatedNode;
use ringway_os::{Condition, ConditionKind};
use ringway_peer::{PeerProbeResult, Peers, QuicProbeResult};
use ringway_runtime::periodic;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

/// Waits until this node may be announced: its name is free, and no outdated node keeps it from joining.
///
/// # Errors
/// As for [`NameCheck::claim`].
pub(super) async fn claim_name(name_check: &Arc<NameCheck>) -> anyhow::Result<()> {
    let NameCheck { gossip, runner, .. } = &**name_check;
    let must_wait = async || runner.cluster.phase() == Phase::Joining && gossip.has_outdated_node().await;
    loop {
        name_check.claim().await?;
        if !must_wait().await {
            return Ok(());
        }
        while must_wait().await {
            periodic::sleep(JOINING_SEED_POLL).await;
        }
    }
}

/// Keeps a [`Condition`] for each outdated node. Never returns.
pub async fn report(cluster: Arc<Cluster>, peers: Arc<Peers>) {
    tokio::join!(report_announced(&cluster), report_diallers(&peers));
}

async fn report_announced(cluster: &Cluster) {
    let mut nodes = cluster.board().watch_outdated();
    let mut conditions = BTreeMap::new();
    loop {
        let outdated = Vec::from_iter(nodes.borrow_and_update().iter().map(OutdatedNode::announced));
        conditions.retain(|node, _| outdated.contains(node));
        for node in outdated {
            conditions.entry(node).or_insert_with_key(begin_condition);
        }
        if nodes.changed().await.is_err() {
            return;
        }
    }
}

/// Reports the nodes that fail in the handshake, and so never reach gossip. One at a time suffices to name the remedy.
async fn report_diallers(peers: &Peers) {
    let mut diallers = peers.watch_other_wire_version();
    while diallers.changed().await.is_ok() {
        let Some(address) = *diallers.borrow_and_update() else { continue };
        let mut condition = None;
        while has_other_wire_version(peers, address).await {
            condition.get_or_insert_with(|| begin_condition(&OutdatedNode::at(address)));
            periodic::sleep(SEED_POLL).await;
        }
        drop(condition);
        // Limits the probes that strangers can cause.
        periodic::sleep(SEED_POLL).await;
    }
}

/// A failed handshake is not authenticated. The probe over TCP shows that the sender has the cluster's secret.
async fn has_other_wire_version(peers: &Peers, address: SocketAddr) -> bool {
    matches!(peers.probe(address).await, PeerProbeResult::Node(_))
        && peers.probe_quic(address).await == QuicProbeResult::OtherWireVersion
}

fn begin_condition(node: &OutdatedNode) -> Condition {
    Condition::begin(ConditionKind::Other, "version", &node.cause, OutdatedNode::remedy())
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;
    use proto::id::{ClusterSecret, Incarnation, NodeRef, SealKeys, Tag};
    use proto::wire::NodeInfo;
    use std::pin::pin;

    fn node(name: &str, inc: u64) -> NodeInfo {
        let name = name.parse().expect("a plain name");
        let node = NodeRef { tag: Tag::from_name("ringway", &name), inc: Incarnation(inc) };
        NodeInfo::at(name, node, Phase::Active, ([127, 0, 0, 1], 7400).into())
    }

    fn cluster_beside(outdated: NodeInfo) -> Cluster {
        let cluster =
            Cluster::new(&node("me", 1), SealKeys::new(&[ClusterSecret::from_entropy([1; 32])], "ringway"));
        cluster.board().set_outdated(vec![NodeInfo { version: "0.7.0".into(), ..outdated }]);
        cluster
    }

    fn problems() -> Vec<String> {
        let conditions = Condition::current().into_iter().filter(|it| it.subject() == "version");
        conditions.map(|it| format!("{}; {}", it.cause(), it.remedy())).collect()
    }

    #[tokio::test]
    async fn condition_lasts_while_the_node_runs() {
        let cluster = cluster_beside(node("b", 1));
        let mut reporting = pin!(report_announced(&cluster));
        assert_eq!(reporting.as_mut().now_or_never(), None);
        let expected = "node b at 127.0.0.1:7400 runs Ringway 0.7.0, which can't be in one cluster with this \
                        version; upgrade that node to 0.8.0 first";
        assert_eq!(problems(), [expected]);

        cluster.board().set_outdated(Vec::new());
        assert_eq!(reporting.as_mut().now_or_never(), None);
        assert!(problems().is_empty());
    }

    #[test]
    fn refusal_spares_the_upgraded_process() {
        let cluster = cluster_beside(node("b", 5));
        for (name, inc, is_refused) in [("b", 4, true), ("b", 5, true), ("b", 6, false), ("c", 5, false)] {
            assert_eq!(cluster.is_outdated(node(name, inc).node), is_refused, "{name} {inc}");
        }
    }
}
