//! Spreads the cluster's membership.
//!
//! chitchat stores each node's address and phase, and reconciles them over the peer connections. [`rounds`] decides when,
//! and spreads the heartbeats. The lifecycle crate's `membership` module passes the resulting census to the cluster.
//! All other values pass through the [`Board`].

mod board;
mod carrier;
mod digest;
mod exchanges;
mod limit;
mod liveness;
pub mod nodes;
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

pub use board::{Absences, Board, PeerValues, Values};
pub use carrier::{Carrier, GossipChannel, GossipSender};
pub use nodes::client_address;
pub use seeds::{SeedResolution, SeedResolver};

use carrier::GossipTransport;
use chitchat::{Chitchat, ChitchatId, NodeState};
use nodes::Census;
use proto::id::{ClusterName, Incarnation, NodeName, NodeRef};
use proto::wire::{NodeInfo, Phase};
use ringway_runtime::MutexExt;
use rounds::{RoundState, Rounds};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use store::Store;
use summary::Summary;
use table::NodeTable;
use tokio::sync::{Notify, watch};
use tokio::task::JoinHandle;

/// A handle to this node's gossip.
pub struct Gossip {
    rounds: Arc<Rounds>,
    census: watch::Receiver<Census>,
    tasks: Vec<JoinHandle<()>>,
}

impl Gossip {
    /// Starts gossip. Other nodes don't treat this node as a peer until it is
    /// [announced](Self::announce).
    pub async fn start(
        me: &NodeInfo,
        cluster: &ClusterName,
        seeds: SeedResolver,
        channel: GossipChannel,
        board: Arc<Board>,
    ) -> anyhow::Result<Self> {
        let id = ChitchatId::new(me.name.as_str(), me.node.inc.0, me.peer);
        let state = RoundState { table: NodeTable::new(id.clone()), exchanges: Default::default() };
        let state = Arc::new(Mutex::new(state));
        let sender = channel.sender.clone();
        let store = Store::start(id, cluster.clone(), &GossipTransport::new(channel, state.clone())).await?;
        let ended = store.handle.termination_watcher();
        let rounds = Arc::new(Rounds { store, state, sender, board, announced: Notify::new() });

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
        Ok(Self { rounds, census, tasks: vec![watching, seeding] })
    }

    pub async fn announce(&self, me: &NodeInfo) {
        // A peer that finds this node must find its values too.
        let values = self.rounds.board.own_values();
        self.update(|state| nodes::announce_values(state, &values)).await;
        self.update(|state| nodes::announce(state, me)).await;
        self.rounds.announced.notify_one();
    }

    /// Handles a control datagram. Returns `false` if the datagram is not gossip's.
    pub fn receive_datagram(&self, datagram: &[u8]) -> bool {
        Summary::decode(datagram).inspect(|summary| self.rounds.receive(summary)).is_some()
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

    /// Returns whether an outdated node may be running. Unlike the [`Board`], this includes the states that have arrived
    /// since the last round.
    pub async fn has_outdated_node(&self) -> bool {
        let Rounds { store, state, .. } = &*self.rounds;
        let read = |chitchat: &Chitchat, cluster: &ClusterName| {
            let table = &mut state.locked().table;
            table.read_states(chitchat, cluster);
            !table.outdated_nodes().is_empty()
        };
        store.read(read).await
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

    pub fn stop(&self) {
        for task in &self.tasks {
            task.abort();
        }
        self.rounds.store.handle.abort();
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
