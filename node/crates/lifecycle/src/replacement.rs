//! Decides when a process leaves for a later process of the same node (`replace_in_turns`).
//!
//! A platform may start new processes for all nodes at once. Each old process keeps serving until all other nodes are
//! ready, which turns the replacement into a rolling restart. A node announces its claim before it queries the others, so
//! at least one of two claimants sees the other, and withdraws.

use crate::timers::{SUCCESSOR_POLL, TURN_POLL, UNREADY_PEER_WAIT};
use proto::id::Tag;
use proto::wire::Phase;
use ringway_cluster::Cluster;
use ringway_peer::{ConnectResult, PeerEndpoint, Peers, TurnStage};
use ringway_runtime::periodic;
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::task::JoinSet;
use tokio::time::Instant;

/// Reports this node's readiness to other nodes, until a successor waits and this node has the turn.
pub async fn wait_for_turn(cluster: &Cluster, endpoint: &Arc<PeerEndpoint>, is_ready: impl Fn() -> bool) {
    let turns = &endpoint.turns;
    let mut others = OtherNodes::default();
    loop {
        turns.set_stage(if is_ready() { TurnStage::Ready } else { TurnStage::Unready });
        // Each node pauses for a different time, so that two claimants don't collide again.
        periodic::sleep(TURN_POLL * rank(cluster)).await;

        if !turns.is_asked_to_leave() {
            others = OtherNodes::default();
        } else if others.allow_leaving(cluster, endpoint).await {
            turns.set_stage(TurnStage::Leaving);
            if others.allow_leaving(cluster, endpoint).await && turns.is_asked_to_leave() {
                return tracing::info!("leaving, so that a new process of this node can join");
            }
        }
    }
}

/// Waits until no successor is connected to this process, and none answers at the node's address.
pub async fn wait_for_successor_loss(endpoint: &PeerEndpoint, peers: &Peers) {
    let own = endpoint.greeting();
    while endpoint.turns.is_asked_to_leave()
        || matches!(peers.identify(own.advertise).await, ConnectResult::Greeted(node, ()) if node != own.node)
    {
        periodic::sleep(SUCCESSOR_POLL).await;
    }
}

/// Returns this node's position among all nodes, starting at 1.
fn rank(cluster: &Cluster) -> u32 {
    let tag = cluster.me().tag;
    let earlier = cluster.topology().view.nodes().iter().filter(|info| info.node.tag < tag).count();
    u32::try_from(earlier + 1).unwrap_or(1)
}

#[derive(Default)]
struct OtherNodes {
    unready_since: BTreeMap<Tag, Instant>,
}

impl OtherNodes {
    /// Queries each node over a new connection, which shows the process that the proxy gives to clients.
    async fn allow_leaving(&mut self, cluster: &Cluster, endpoint: &Arc<PeerEndpoint>) -> bool {
        let mut queries = JoinSet::new();
        for info in cluster.topology().view.nodes().iter().filter(|info| info.node.tag != cluster.me().tag) {
            let (endpoint, info) = (endpoint.clone(), info.clone());
            queries.spawn(async move {
                let stage = endpoint.query_stage(info.peer).await.unwrap_or(TurnStage::Unready);
                (info, stage)
            });
        }

        let mut is_allowed = true;
        for (info, stage) in queries.join_all().await {
            is_allowed &= self.record(info.node.tag, info.phase, stage, Instant::now());
        }
        is_allowed
    }

    /// Records another node's state. Returns whether that state lets this node leave.
    fn record(&mut self, node: Tag, phase: Phase, stage: TurnStage, now: Instant) -> bool {
        let is_serving = phase == Phase::Active && stage == TurnStage::Ready;
        if is_serving || phase == Phase::Draining {
            self.unready_since.remove(&node);
            return is_serving;
        }
        match stage {
            TurnStage::Leaving | TurnStage::Released => false,
            TurnStage::Ready | TurnStage::Unready => {
                let since = *self.unready_since.entry(node).or_insert(now);
                now - since >= UNREADY_PEER_WAIT
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_wait_for_an_unready_node_is_limited() {
        let mut others = OtherNodes::default();
        let began = Instant::now();
        for (waits, phase, stage, may_leave) in [
            (0, Phase::Active, TurnStage::Ready, true),
            (0, Phase::Active, TurnStage::Unready, false),
            (1, Phase::Active, TurnStage::Unready, true),
            (2, Phase::Active, TurnStage::Leaving, false),
            // The proxy has switched during a long drain.
            (3, Phase::Draining, TurnStage::Unready, false),
            (4, Phase::Draining, TurnStage::Unready, false),
            // The new process has not joined this cluster.
            (5, Phase::Dead, TurnStage::Ready, false),
            (6, Phase::Dead, TurnStage::Unready, true),
        ] {
            let now = began + UNREADY_PEER_WAIT * waits;
            assert_eq!(others.record(Tag(1), phase, stage, now), may_leave, "{waits}: {phase:?}, {stage:?}");
        }
    }
}
