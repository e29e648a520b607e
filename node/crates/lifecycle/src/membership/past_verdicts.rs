//! Fetches the verdicts that the cluster reached before this node started. Without them, the node can't find the owners
//! of sessions that have moved.

use super::effects::EffectRunner;
use crate::timers::{JOIN_TURN, VERDICTS_TIMEOUT};
use proto::protocol::{VERDICTS_MAX, is_large_cluster};
use proto::wire::{FetchVerdicts, LeaseMessage, LeaseMessageBody, NodeInfo, Phase, Verdict, VerdictsFetched};
use ringway_cluster::Cluster;
use ringway_runtime::periodic;
use tokio::time::timeout;

/// Limit on the nodes that are asked, since each may take a request's timeout.
const SOURCES_MAX: usize = 3;

/// Waits until gossip has shown a node that can tell the verdicts, if there is any, and until this node may ask it.
pub(super) async fn wait_for_sources(cluster: &Cluster) {
    while sources(cluster).is_empty() && cluster.is_view_partial() {
        let _ = periodic::timeout(periodic::STEP, cluster.changed()).await;
    }

    while !is_my_turn(cluster) {
        periodic::sleep(JOIN_TURN).await;
    }
}

/// Activates a joining node, which becomes ready once it knows the verdicts of the nodes that it has found.
pub(super) async fn learn_and_activate(runner: &EffectRunner) {
    let cluster = &runner.cluster;
    cluster.apply_for_seat().await;
    let found = sources(cluster);
    if found.is_empty() {
        cluster.enter_active();
        // A running cluster may still find this node, if it is their seed.
        let mut topology_rx = cluster.watch_topology();
        while sources(cluster).is_empty() && topology_rx.changed().await.is_ok() {}
        cluster.apply_for_seat().await;
        fetch_from_any(runner, &sources(cluster)).await;
    } else if fetch_from_any(runner, &found).await {
        cluster.enter_active();
    } else {
        // Heartbeats carry the verdicts too, a few at a time, but only an active node sends them.
        cluster.set_learning_verdicts(true);
        cluster.enter_active();
        wait_for_sync(cluster, &found).await;
        cluster.set_learning_verdicts(false);
    }
}

/// Lets a crowd of new nodes at most double the cluster in each turn. The few active nodes would otherwise become
/// everyone's source and witnesses at once.
fn is_my_turn(cluster: &Cluster) -> bool {
    let view = &cluster.topology().view;
    let joining = view.nodes().iter().filter(|info| info.phase == Phase::Joining).count();
    let active = view.active().count();
    !is_large_cluster(joining) || active == 0 || fastrand::usize(..joining) < active
}

/// Returns the other nodes that have joined, the oldest first.
fn sources(cluster: &Cluster) -> Vec<NodeInfo> {
    let mut nodes = cluster.topology().view.nodes().to_vec();
    nodes.retain(|info| {
        info.node.tag != cluster.me().tag && matches!(info.phase, Phase::Active | Phase::Draining)
    });
    nodes.sort_by_key(|info| info.node.inc);
    if is_large_cluster(cluster.topology().view.nodes().len()) {
        // Nodes that start together must not all ask the same node.
        let half = nodes.len().div_ceil(2);
        fastrand::shuffle(&mut nodes[..half]);
    }
    nodes
}

/// Returns whether one of the `sources` has sent all its verdicts.
async fn fetch_from_any(runner: &EffectRunner, sources: &[NodeInfo]) -> bool {
    // The verdicts of an earlier era may be void, and only lease messages tell a node's era.
    let is_able = |info: &&NodeInfo| runner.cluster.shares_era(info.node);
    let able: Vec<_> = sources.iter().filter(is_able).collect();
    for info in able.into_iter().take(SOURCES_MAX) {
        let request =
            |request: FetchVerdicts| async move { runner.peers.call(info.node, info.peer, &request).await };
        if let Some(verdicts) = fetch_pages(request).await {
            if !verdicts.is_empty() {
                tracing::info!(from = %info.name, nodes = verdicts.len(), "fetched the heirs of ended nodes");
            }
            let body = LeaseMessageBody::Verdicts(verdicts);
            runner.handle_lease_message(&LeaseMessage::new(info.node, runner.cluster.me(), body));
            // The lease ignores a sender that has died meanwhile.
            if !runner.cluster.is_gone(info.node) {
                return true;
            }
        }
    }
    false
}

async fn fetch_pages<F>(request: impl Fn(FetchVerdicts) -> F) -> Option<Vec<Verdict>>
where
    F: Future<Output = Option<VerdictsFetched>>,
{
    let mut all = Vec::<Verdict>::new();
    loop {
        let page = request(FetchVerdicts { after: all.last().map(|verdict| verdict.over) }).await?;
        let is_last = !page.has_more || page.verdicts.is_empty();
        all.extend(page.verdicts);
        if is_last || all.len() >= VERDICTS_MAX {
            return Some(all);
        }
    }
}

/// Waits until this node has the same verdicts as one of the `sources`, or no more arrive.
async fn wait_for_sync(cluster: &Cluster, sources: &[NodeInfo]) {
    let is_synced = || sources.iter().any(|info| cluster.has_synced_with(info.node));
    while !is_synced() {
        // In a large cluster, the sources need not be this node's witnesses.
        sources.iter().take(SOURCES_MAX).for_each(|info| cluster.request_probe(info.node));
        let known = cluster.topology().succession.len();
        let progress = cluster.wait_until(|| is_synced() || cluster.topology().succession.len() > known);
        if timeout(VERDICTS_TIMEOUT, progress).await.is_err() {
            return tracing::warn!(
                "no peer has sent the heirs of ended nodes; requests for moved sessions fail until one does"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::id::{ClusterSecret, Incarnation, NodeRef, SealKeys, Tag};
    use proto::wire::codec;
    use ringway_cluster::verdicts::{PAGE_LEN, page};
    use std::time::Duration;

    /// Returns a node with the longest encoding.
    fn node(number: usize) -> NodeRef {
        NodeRef { tag: Tag(u32::MAX - number as u32), inc: Incarnation(u64::MAX - 1) }
    }

    fn info(number: usize) -> NodeInfo {
        NodeInfo::at("a".parse().expect("a name"), node(number), Phase::Active, ([127, 0, 0, 1], 0).into())
    }

    fn cluster() -> Cluster {
        Cluster::new(&info(0), SealKeys::new(&[ClusterSecret::from_entropy([1; 32])], "ringway"))
    }

    fn receive(cluster: &Cluster, body: LeaseMessageBody) {
        cluster.handle_lease_message(&LeaseMessage::new(node(1), node(0), body));
    }

    fn verdicts(count: usize) -> LeaseMessageBody {
        let verdict = |number| Verdict { over: node(10 + number), heirs: (1..8).map(node).collect() };
        LeaseMessageBody::Verdicts((0..count).map(verdict).collect())
    }

    #[test]
    fn only_a_crowd_joins_in_turns() {
        fastrand::seed(1);
        for (active, joining, percent, is_forming) in [
            (1, 2, 100..=100, false),
            (60, 1, 100..=100, false),
            (0, 60, 100..=100, true),
            (6, 60, 7..=13, true),
        ] {
            let cluster = cluster();
            let nodes = (0..active + joining).map(|number| {
                let phase = if number < joining { Phase::Joining } else { Phase::Active };
                (NodeInfo { name: format!("n{number}").parse().expect("a name"), phase, ..info(number) }, 0)
            });
            cluster.update_view(nodes.collect());
            assert_eq!(cluster.is_forming(), is_forming);
            assert!(percent.contains(&((0..1_000).filter(|_| is_my_turn(&cluster)).count() / 10)));
        }
    }

    #[tokio::test]
    async fn fetches_all_verdicts_in_pages_that_fit_a_frame() {
        for count in [0, PAGE_LEN, PAGE_LEN + 1, VERDICTS_MAX] {
            let source = cluster();
            receive(&source, verdicts(count));
            let fetched = fetch_pages(|request| {
                let page = page(&source, request);
                std::future::ready(codec::encode_frame(&page).is_ok().then_some(page))
            });
            let fetched = fetched.await.expect("every page arrives");
            assert_eq!(fetched.len(), count);
            assert!(source.topology().succession.verdicts().eq(fetched));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn waits_for_peers_while_verdicts_arrive() {
        let (cluster, sources) = (cluster(), [info(1)]);
        let mut waiting = std::pin::pin!(wait_for_sync(&cluster, &sources));
        for count in 1..10 {
            receive(&cluster, verdicts(count));
            assert!(timeout(VERDICTS_TIMEOUT / 2, &mut waiting).await.is_err());
        }
        let digest = cluster.topology().succession.digest();
        receive(&cluster, LeaseMessageBody::Beat { sent: 1, digest, takeover_after: None });
        assert!(timeout(Duration::ZERO, waiting).await.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn silent_peer_does_not_block_readiness() {
        assert!(timeout(2 * VERDICTS_TIMEOUT, wait_for_sync(&cluster(), &[info(1)])).await.is_ok());
    }
}
