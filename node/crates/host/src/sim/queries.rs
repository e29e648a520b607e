//! Carries a host's queries over the simulated links.

use proto::id::{DEVELOPMENT_SECRET, RouteId, SealKeys};
use proto::wire::{NodeInfo, Phase, StateStream};
use ringway_cluster::Cluster;
use ringway_cluster::queries::{Channel, Nodes, Transport};
use ringway_runtime::{BoxFuture, boxed};
use ringway_state::{StatePeer, States};
use std::sync::Arc;

#[derive(Debug)]
struct LinkTransport(Arc<States>);

impl Transport for LinkTransport {
    fn exchange<'a>(
        &'a self,
        to: &'a NodeInfo,
        channel: Channel,
        query: Vec<u8>,
    ) -> BoxFuture<'a, Option<Vec<u8>>> {
        assert_eq!(channel, Channel::Link);
        boxed(async move {
            let mut link = self.0.network().connect(to.node, StateStream::Server(RouteId::from_path("")));
            link.send(query).await.ok()?;
            link.from.recv().await.map(Vec::from)
        })
    }
}

/// Returns a handle whose view has only the node itself, until [`follow_network`] runs.
pub(crate) fn nodes_of(states: &Arc<States>) -> Nodes {
    let cluster =
        Cluster::new(&node_info(states.network().me()), SealKeys::new(&[DEVELOPMENT_SECRET], "ringway"));
    Nodes::new(Arc::new(cluster), Arc::new(LinkTransport(states.clone())))
}

/// Never returns.
pub(super) async fn follow_network(cluster: &Cluster, states: &States) {
    let network = states.network();
    loop {
        let changed = network.changed();
        let nodes = network.others().into_iter().chain([network.me()]);
        cluster.update_view(nodes.map(|peer| (node_info(peer), 0)).collect());
        changed.await;
    }
}

fn node_info(peer: StatePeer) -> NodeInfo {
    let phase = if peer.is_active { Phase::Active } else { Phase::Draining };
    NodeInfo {
        version: env!("CARGO_PKG_VERSION").to_owned(),
        ..NodeInfo::at(peer.name, peer.node, phase, peer.address)
    }
}
