//! A node that was alone gets its first standby.

use super::node::Node;
use super::server::Server;
use proto::id::{Incarnation, NodeRef, Tag};
use proto::protocol::OnLoss;
use proto::wire::{NodeInfo, Phase};
use std::net::SocketAddr;
use std::pin::pin;
use std::task::{Context, Waker};

const PEER: NodeRef = NodeRef { tag: Tag(2), inc: Incarnation(1) };

fn is_ready(future: impl Future) -> bool {
    pin!(future).poll(&mut Context::from_waker(Waker::noop())).is_ready()
}

#[tokio::test]
async fn record_waits_for_an_active_peer_to_become_an_heir() {
    let gateway = Server::default().gateway().await;
    let node = Node::member(OnLoss::Reinitialize, &gateway);
    let id = node.initialize().await;
    let deps = &node.sessions.deps;
    assert!(is_ready(deps.replicator.replicate(id.nonce)));

    tokio::time::pause();
    let info = |node: NodeRef, phase| {
        let name = format!("n{}", node.tag.0).parse().expect("a plain name");
        (NodeInfo::at(name, node, phase, SocketAddr::from(([127, 0, 0, 1], 0))), 0)
    };
    for phase in [Phase::Joining, Phase::Active, Phase::Draining, Phase::Dead] {
        deps.cluster.update_view(vec![info(deps.cluster.me(), Phase::Active), info(PEER, phase)]);
        assert_eq!(is_ready(deps.replicator.replicate(id.nonce)), phase != Phase::Active, "{phase:?}");
    }
}

#[tokio::test]
async fn new_heir_wakes_the_sender_of_copies() {
    let gateway = Server::default().gateway().await;
    let node = Node::member(OnLoss::Reinitialize, &gateway);
    node.initialize().await;
    let table = &node.sessions.deps.table;
    while is_ready(table.changed()) {
        table.records(|records, now| records.take_messages(now));
    }

    node.sessions.takeover.set_heirs(Vec::new());
    assert!(!is_ready(table.changed()));
    node.sessions.takeover.set_heirs(vec![PEER]);
    assert!(is_ready(table.changed()));
}
