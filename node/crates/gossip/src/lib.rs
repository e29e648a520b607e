//! Spreads the cluster's membership.
//!
//! chitchat stores each node's address and phase, and reconciles them over the peer connections. [`rounds`] decides when,
//! and spreads the heartbeats. The lifecycle crate's `membership` module passes the results to the cluster.

mod accounts;
mod carrier;
mod digest;
mod exchanges;
mod fingerprints;
pub mod forgotten;
mod limit;
mod liveness;
pub mod nodes;
mod reach;
mod retired;
mod rooms;
mod rounds;
mod seeds;
#[cfg(any(test, feature = "test-util"))]
pub mod simulation;
mod store;
mod summary;
mod table;
#[cfg(test)]
mod tests;
mod timers;

pub use carrier::{Carrier, GossipChannel, GossipSender};
pub use fingerprints::Fingerprints;
pub use nodes::client_address;
pub use reach::NodeReachability;
pub use retired::{RETIRED_LEN_MAX, Retirements};
pub use rooms::Rooms;
pub use seeds::{SeedResolution, SeedResolver};

use carrier::GossipTransport;
use chitchat::{ChitchatId, NodeState};
use liveness::Liveness;
use nodes::Census;
use proto::id::{ClusterName, Incarnation, NodeName, NodeRef};
use proto::wire::{NodeInfo, Phase};
use ringway_runtime::MutexExt;
use rounds::{RoundState, Rounds};
use std::collections::HashSet;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use store::{Derived, Store};
use summary::Summary;
use table::NodeTable;
use tokio::sync::{Notify, watch};
use tokio::task::JoinHandle;

/// A handle to this node's gossip.
pub struct Gossip {
    rounds: Arc<Rounds>,
    census: watch::Receiver<Census>,
    polled: PolledValues,
    tasks: Vec<JoinHandle<()>>,
}

/// The values that an idle node reads too.
#[derive(Default)]
struct PolledValues {
    rooms: Derived<Arc<Rooms>>,
    account_changes: Derived<Vec<u64>>,
    reachability: Derived<Vec<NodeReachability>>,
    parked: Derived<Vec<NodeRef>>,
    empty: Derived<Vec<NodeRef>>,
    forgotten: Derived<Vec<NodeRef>>,
    retired: Derived<Retirements>,
    fingerprints: Derived<Arc<[(NodeRef, Fingerprints)]>>,
}

impl Gossip {
    /// Starts gossip. Other nodes, including 0.1.0, don't treat this node as a peer until it is
    /// [announced](Self::announce).
    pub async fn start(
        me: &NodeInfo,
        cluster: &ClusterName,
        seeds: SeedResolver,
        channel: GossipChannel,
    ) -> anyhow::Result<Self> {
        let id = ChitchatId::new(me.name.as_str(), me.node.inc.0, me.peer);
        let state = RoundState { table: NodeTable::new(id.clone()), exchanges: Default::default() };
        let state = Arc::new(Mutex::new(state));
        let sender = channel.sender.clone();
        let store = Store::start(id, cluster.clone(), &GossipTransport::new(channel, state.clone())).await?;
        let ended = store.handle.termination_watcher();
        let rounds = Arc::new(Rounds { store, state, sender, announced: Notify::new() });

        let (publish, census) = watch::channel(vec![(me.clone(), 0)]);
        let running = rounds.clone();
        let watching = ringway_runtime::spawn(async move {
            tokio::select! {
                () = running.run(publish) => {}
                // Ending this task closes the census channel, so that subscribers don't keep using stale nodes.
                ended = ended => {
                    let error = ended.err().map_or_else(|| "no reason given".to_owned(), |error| error.to_string());
                    tracing::error!(error, "gossip has failed; shutting down");
                }
            }
        });

        let seeding = ringway_runtime::spawn(seeds::contact_missing_seeds(
            rounds.clone(),
            seeds,
            me.peer,
            census.clone(),
        ));
        Ok(Self { rounds, census, polled: PolledValues::default(), tasks: vec![watching, seeding] })
    }

    pub async fn announce(&self, me: &NodeInfo) {
        self.update(|state| nodes::announce(state, me)).await;
        self.rounds.announced.notify_one();
    }

    /// Handles a control datagram. Returns `false` if the datagram is not gossip's.
    pub fn receive_datagram(&self, datagram: &[u8]) -> bool {
        Summary::decode(datagram).inspect(|summary| self.rounds.receive(summary)).is_some()
    }

    /// Returns whether no heartbeat of the node has arrived for 2 s, by any path. The node need not count as dead yet.
    pub fn is_silent(&self, node: NodeRef) -> bool {
        let state = self.rounds.state.locked();
        state.table.announced_heartbeats().any(|(known, heartbeat)| known == node && heartbeat.is_silent())
    }

    /// Returns the nodes that are [silent](Self::is_silent).
    pub fn silent_nodes(&self) -> Vec<NodeRef> {
        let state = self.rounds.state.locked();
        let silent = state.table.announced_heartbeats().filter(|(_, heartbeat)| heartbeat.is_silent());
        silent.map(|(node, _)| node).collect()
    }

    /// Returns the nodes that are known to be alive, and are not [silent](Self::is_silent).
    pub fn heard_nodes(&self) -> HashSet<NodeRef> {
        let state = self.rounds.state.locked();
        let alive = state.table.announced_heartbeats().filter(|(_, it)| it.liveness() == Liveness::Alive);
        alive.filter(|(_, heartbeat)| !heartbeat.is_silent()).map(|(node, _)| node).collect()
    }

    /// Returns the addresses of all other known nodes, including dead and unannounced ones.
    pub async fn peer_addresses(&self) -> Vec<SocketAddr> {
        self.rounds.store.read(|chitchat, _| nodes::peer_addresses(chitchat)).await
    }

    /// Returns the addresses of the other nodes that have neither left nor been lost, including unannounced ones.
    pub fn present_addresses(&self) -> Vec<SocketAddr> {
        self.rounds.state.locked().table.present_addresses().collect()
    }

    /// Contacts `peer` once, like a seed. Whichever node answers there joins this node's cluster.
    pub fn contact(&self, peer: SocketAddr) {
        self.rounds.exchange(peer, Carrier::Connection);
    }

    /// Sets the incarnations that are known to have ended. Their addresses are no longer trusted.
    pub fn mark_gone(&self, is_gone: impl Fn(NodeRef) -> bool) {
        self.rounds.state.locked().table.mark_gone(is_gone);
    }

    /// Returns the nodes that have left after a drain, and whose heartbeats have ended since.
    pub fn exited_nodes(&self) -> Vec<NodeRef> {
        self.rounds.state.locked().table.exited_nodes()
    }

    /// Returns all other known processes with this name or its tag, each with its heartbeat counter. The counter
    /// increases for as long as any node receives gossip from the process.
    pub async fn nodes_named(&self, name: &NodeName) -> Vec<(NodeInfo, u64)> {
        let Rounds { store, state, .. } = &*self.rounds;
        store
            .read(|chitchat, cluster| nodes::nodes_named(chitchat, cluster, &state.locked().table, name))
            .await
    }

    pub fn census(&self) -> watch::Receiver<Census> {
        self.census.clone()
    }

    pub async fn announce_phase(&self, phase: Phase) {
        self.update(|state| nodes::announce_phase(state, phase)).await;
        if phase == Phase::Dead {
            self.rounds.announced.notify_one(); // the process ends before peers can ask
        }
    }

    pub async fn announce_incarnation(&self, inc: Incarnation) {
        let has_changed = self.update(|state| nodes::announce_incarnation(state, inc)).await;
        if has_changed {
            self.rounds.announced.notify_one();
        }
    }

    pub async fn announce_takeover_after(&self, silence: Option<Duration>) {
        self.update(|state| nodes::announce_takeover_after(state, silence)).await;
    }

    pub async fn announce_sessions(&self, sessions: u32) {
        self.update(|state| nodes::announce_sessions(state, sessions)).await;
    }

    pub async fn announce_room(&self, room: &str) {
        self.update(|state| rooms::announce(state, room)).await;
    }

    /// Returns the latest room of all processes that announce one, including dead ones.
    pub async fn rooms(&self) -> Arc<Rooms> {
        self.rounds.store.derive(&self.polled.rooms, rooms::collect_all).await
    }

    pub async fn announce_account_change(&self, change: u64) {
        self.update(|state| accounts::announce(state, change)).await;
    }

    /// Returns the latest change of each process that has made one, including dead processes.
    pub async fn account_changes(&self) -> Vec<u64> {
        self.rounds
            .store
            .derive(&self.polled.account_changes, |chitchat, _| accounts::collect_all(chitchat))
            .await
    }

    /// Announces this node's client addresses. Call this before [`announce`](Self::announce).
    pub async fn announce_client_addresses(&self, addresses: &[SocketAddr]) {
        self.update(|state| reach::announce_addresses(state, addresses)).await;
    }

    pub async fn announce_parked(&self, is_parked: bool) {
        self.update(|state| reach::announce_parked(state, is_parked)).await;
    }

    /// Returns the nodes that have left after a drain.
    pub async fn departed(&self) -> Vec<NodeRef> {
        self.rounds.store.read(nodes::departed).await
    }

    /// Returns each node's readiness and client addresses.
    pub async fn reachability(&self) -> Vec<NodeReachability> {
        self.rounds.store.derive(&self.polled.reachability, reach::collect_all).await
    }

    /// Returns the processes that have announced that they are parked.
    pub async fn parked_nodes(&self) -> Vec<NodeRef> {
        self.flagged_nodes(&self.polled.parked, reach::PARKED).await
    }

    /// Announces whether this node holds no saved state.
    pub async fn announce_empty(&self, is_empty: bool) {
        self.update(|state| state.set(reach::EMPTY, is_empty)).await;
    }

    pub async fn empty_nodes(&self) -> Vec<NodeRef> {
        self.flagged_nodes(&self.polled.empty, reach::EMPTY).await
    }

    /// Announces the nodes that operators have declared permanently gone through this node.
    pub async fn announce_forgotten(&self, nodes: &[NodeRef]) {
        self.update(|state| forgotten::announce(state, nodes)).await;
    }

    /// Returns the nodes that operators have declared permanently gone through any node.
    pub async fn forgotten(&self) -> Vec<NodeRef> {
        self.rounds.store.derive(&self.polled.forgotten, |chitchat, _| forgotten::collect_all(chitchat)).await
    }

    /// Announces all upstream retirements and restorations known to this node.
    pub async fn announce_retired(&self, known: &Retirements) {
        self.update(|state| retired::announce(state, known)).await;
    }

    /// Returns the merged upstream retirements announced by all nodes.
    pub async fn retired(&self, now_ms: u64) -> Retirements {
        self.rounds
            .store
            .derive(&self.polled.retired, |chitchat, _| retired::collect_all(chitchat, now_ms))
            .await
    }

    pub async fn announce_fingerprints(&self, own: &Fingerprints) {
        self.update(|state| fingerprints::announce(state, own)).await;
    }

    /// Returns the configuration fingerprints of all processes that announce any, including dead ones.
    pub async fn fingerprints(&self) -> Arc<[(NodeRef, Fingerprints)]> {
        self.rounds.store.derive(&self.polled.fingerprints, fingerprints::collect_all).await
    }

    pub fn stop(&self) {
        for task in &self.tasks {
            task.abort();
        }
        self.rounds.store.handle.abort();
    }

    async fn flagged_nodes(&self, cache: &Derived<Vec<NodeRef>>, flag: &str) -> Vec<NodeRef> {
        self.rounds
            .store
            .derive(cache, |chitchat, cluster| reach::collect_flagged(chitchat, cluster, flag))
            .await
    }

    async fn update<T>(&self, change: impl Fn(&mut NodeState) -> T) -> T {
        self.rounds.store.handle.with_chitchat(|chitchat| change(chitchat.self_node_state())).await
    }
}

impl Drop for Gossip {
    fn drop(&mut self) {
        self.stop();
    }
}
