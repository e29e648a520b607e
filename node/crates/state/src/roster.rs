//! Persists the membership that a restarted cluster can't learn from gossip.

use super::copy::CopyStatus;
use super::error::Result;
use super::states::States;
use super::transfer::StoreRequest;
use crate::decide::standing::Place;
use crate::network::Network;
use crate::timers::TICK;
use proto::id::NodeName;
use ringway_runtime::MutexExt;
use ringway_runtime::periodic;
use std::collections::BTreeSet;
use std::net::SocketAddr;

/// The cluster that this node was in before its restart.
#[derive(Debug)]
pub struct FormerCluster {
    /// The peers that this node has not seen leave, with their last addresses.
    pub peers: Vec<(NodeName, SocketAddr)>,
    /// Whether this node has the same address and seeds as it had then.
    pub is_place_unchanged: bool,
}

impl States {
    pub fn former_cluster(&self) -> FormerCluster {
        let roster = &self.store().former_roster;
        let is_place_unchanged = roster.place == Some(own_place(self.network()));
        FormerCluster { peers: roster.addresses.clone(), is_place_unchanged }
    }
}

/// Keeps the stored roster up to date until the node stops.
pub(super) async fn run(states: &States) {
    while !states.stopping.is_cancelled() {
        let _ = persist(states).await;
        periodic::sleep(TICK).await;
    }
}

/// Tells all peers which incarnations ended before the restart. The peers must agree on such an end before the
/// incarnation's sessions get an heir.
pub(super) fn broadcast_ended(states: &States) {
    let ended = states.store().former_roster.ended.clone();
    let client = states.client.clone();
    if !ended.is_empty() {
        ringway_runtime::spawn(async move {
            client.call_all(client.network().others(), &StoreRequest::Ended(ended)).await
        });
    }
}

pub(super) async fn persist(states: &States) -> Result<()> {
    let network = states.network();
    let store = states.store().clone();
    let me = network.me();
    let ended_before = states.holder().ended_nodes.locked().clone();
    for node in &ended_before {
        network.report_ended(*node);
    }

    let has_departed_peers = states.holder().standing().has_departed_peers();
    if has_departed_peers && !states.holder().copies().any(|copy| copy.read_status(CopyStatus::is_behind)) {
        states.holder().standing().record_pointers_stored();
    }

    let mut roster = states.holder().standing().to_roster();
    if !store.exists() || !network.is_leased() {
        return Ok(());
    }

    roster.place = Some(own_place(network));
    roster.peers.extend(network.others().into_iter().map(|peer| (peer.name, peer.node)));
    roster.peers.sort();
    roster.peers.dedup_by(|(name, _), (other_name, _)| name == other_name);

    let mut openers = BTreeSet::from([me.node]);
    states.holder().visit_statuses(|_, status| {
        openers.extend(
            status.stored.head.as_ref().and_then(|head| head.label.session).map(|(_, opener)| opener),
        );
    });
    let ended = openers.into_iter().filter(|opener| {
        opener.tag == me.node.tag || ended_before.contains(opener) || network.has_ended(*opener)
    });
    roster.ended = ended.collect();

    if store.has_roster(&roster) {
        return Ok(());
    }
    states.store().run(move || Ok(store.save_roster(roster)?)).await
}

fn own_place(network: &dyn Network) -> Place {
    Place { address: network.me().address, seeds: network.seed_names() }
}
