//! Spreads the cluster's membership.
//!
//! chitchat carries each node's address and phase over the peer connections. This crate makes no decisions: the
//! lifecycle crate's `membership` module passes the results to the cluster.

mod accounts;
mod carrier;
mod fingerprints;
pub mod forgotten;
mod limit;
mod liveness;
pub mod nodes;
mod reach;
mod retired;
mod rooms;
mod seeds;
mod silence;
mod timers;

use crate::nodes::Census;
use crate::timers::{DEAD_NODE_GRACE, GOSSIP_INTERVAL, HEARTBEAT_INTERVAL_MAX};
pub use carrier::GossipChannel;
pub use fingerprints::Fingerprints;
pub use nodes::client_address;
pub use reach::NodeReachability;
pub use retired::{RETIRED_LEN_MAX, Retirements};
pub use rooms::Rooms;
pub use seeds::{SeedResolution, SeedResolver};

use carrier::GossipTransport;
use chitchat::{
    ChitchatConfig, ChitchatHandle, ChitchatId, FailureDetectorConfig, NodeState, spawn_chitchat,
};
use proto::id::{ClusterName, Incarnation, NodeName, NodeRef};
use proto::wire::{NodeInfo, Phase};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, watch};
use tokio::task::JoinHandle;

/// chitchat's phi grows linearly with silence: at 50, a node is suspected after 4.5 to 6 s. With a lower threshold,
/// a stall of one second would be enough.
const PHI_THRESHOLD: f64 = 50.0;
const SAMPLING_WINDOW: usize = 200;

/// A handle to this node's gossip.
pub struct Gossip {
    handle: Arc<ChitchatHandle>,
    census: watch::Receiver<Census>,
    cluster: ClusterName,
    /// Notified when this node changes its announced state.
    announced: Arc<Notify>,
    tasks: Vec<JoinHandle<()>>,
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
        let config = ChitchatConfig {
            chitchat_id: ChitchatId::new(me.name.as_str(), me.node.inc.0, me.peer),
            cluster_id: format!("{cluster}/1"),
            gossip_interval: GOSSIP_INTERVAL,
            listen_addr: me.peer,
            seed_nodes: Vec::new(), // `seeds` contacts them, and resolves their names more often
            failure_detector_config: FailureDetectorConfig::new(
                PHI_THRESHOLD,
                SAMPLING_WINDOW,
                HEARTBEAT_INTERVAL_MAX,
                GOSSIP_INTERVAL,
                DEAD_NODE_GRACE,
            ),
            marked_for_deletion_grace_period: DEAD_NODE_GRACE,
            catchup_callback: None,
            extra_liveness_predicate: None,
        };
        let transport = GossipTransport::new(channel);
        let handle = spawn_chitchat(config, Vec::new(), &transport).await?;
        let handle = Arc::new(handle);

        let (publish, census) = watch::channel(vec![(me.clone(), 0)]);
        let announced = Arc::<Notify>::default();
        let chitchat = handle.chitchat();
        let ended = handle.termination_watcher();
        let watched = nodes::watch(chitchat, cluster.clone(), announced.clone(), publish);
        let watching = ringway_runtime::spawn(async move {
            tokio::select! {
                () = watched => {}
                // Ending this task closes the census channel, so that subscribers don't keep using stale nodes.
                ended = ended => {
                    let error = ended.err().map_or_else(|| "no reason given".to_owned(), |error| error.to_string());
                    tracing::error!(error, "gossip has failed; shutting down");
                }
            }
        });

        let seeding = ringway_runtime::spawn(seeds::contact_missing_seeds(
            handle.clone(),
            seeds,
            me.peer,
            census.clone(),
        ));
        let cluster = cluster.clone();
        Ok(Self { handle, census, cluster, announced, tasks: vec![watching, seeding] })
    }

    pub async fn announce(&self, me: &NodeInfo) {
        self.update(|state| nodes::announce(state, me)).await;
        self.announced.notify_one();

        // Peers need not wait for the next round to learn of this node.
        for other in self.peer_addresses().await {
            let _ = self.handle.gossip(other); // fails only when gossip has ended
        }
    }

    /// Returns the addresses of all other known nodes, including dead and unannounced ones.
    pub async fn peer_addresses(&self) -> Vec<SocketAddr> {
        self.handle.with_chitchat(|chitchat| nodes::peer_addresses(chitchat)).await
    }

    /// Returns all other known processes with this name or its tag, each with its heartbeat counter. The counter
    /// increases for as long as any node receives gossip from the process.
    pub async fn nodes_named(&self, name: &NodeName) -> Vec<(NodeInfo, u64)> {
        self.handle.with_chitchat(|chitchat| nodes::nodes_named(chitchat, &self.cluster, name)).await
    }

    pub fn census(&self) -> watch::Receiver<Census> {
        self.census.clone()
    }

    pub async fn announce_phase(&self, phase: Phase) {
        self.update(|state| nodes::announce_phase(state, phase)).await;
    }

    pub async fn announce_incarnation(&self, inc: Incarnation) {
        let has_changed = self.update(|state| nodes::announce_incarnation(state, inc)).await;
        if has_changed {
            self.announced.notify_one();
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
    pub async fn rooms(&self) -> Rooms {
        self.handle.with_chitchat(|chitchat| rooms::collect_all(chitchat, &self.cluster)).await
    }

    pub async fn announce_account_change(&self, change: u64) {
        self.update(|state| accounts::announce(state, change)).await;
    }

    /// Returns the latest change of each process that has made one, including dead processes.
    pub async fn account_changes(&self) -> Vec<u64> {
        self.handle.with_chitchat(|chitchat| accounts::collect_all(chitchat)).await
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
        self.handle.with_chitchat(|chitchat| nodes::departed(chitchat, &self.cluster)).await
    }

    /// Returns each node's liveness and client addresses.
    pub async fn reachability(&self) -> Vec<NodeReachability> {
        self.handle.with_chitchat(|chitchat| reach::collect_all(chitchat, &self.cluster)).await
    }

    /// Returns the processes that have announced that they are parked.
    pub async fn parked_nodes(&self) -> Vec<NodeRef> {
        self.handle.with_chitchat(|chitchat| reach::collect_parked(chitchat, &self.cluster)).await
    }

    /// Announces the nodes that operators have declared permanently gone through this node.
    pub async fn announce_forgotten(&self, nodes: &[NodeRef]) {
        self.update(|state| forgotten::announce(state, nodes)).await;
    }

    /// Returns the nodes that operators have declared permanently gone through any node.
    pub async fn forgotten(&self) -> Vec<NodeRef> {
        self.handle.with_chitchat(|chitchat| forgotten::collect_all(chitchat)).await
    }

    /// Announces all upstream retirements and restorations known to this node.
    pub async fn announce_retired(&self, known: &Retirements) {
        self.update(|state| retired::announce(state, known)).await;
    }

    /// Returns the merged upstream retirements announced by all nodes.
    pub async fn retired(&self, now_ms: u64) -> Retirements {
        self.handle.with_chitchat(|chitchat| retired::collect_all(chitchat, now_ms)).await
    }

    pub async fn announce_fingerprints(&self, own: &Fingerprints) {
        self.update(|state| fingerprints::announce(state, own)).await;
    }

    /// Returns the configuration fingerprints of all processes that announce any, including dead ones.
    pub async fn fingerprints(&self) -> Vec<(NodeRef, Fingerprints)> {
        self.handle.with_chitchat(|chitchat| fingerprints::collect_all(chitchat, &self.cluster)).await
    }

    pub fn stop(&self) {
        for task in &self.tasks {
            task.abort();
        }
        self.handle.abort();
    }

    async fn update<T>(&self, change: impl Fn(&mut NodeState) -> T) -> T {
        self.handle.with_chitchat(|chitchat| change(chitchat.self_node_state())).await
    }
}

impl Drop for Gossip {
    fn drop(&mut self) {
        self.stop();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use proto::id::Tag;
    use tokio::sync::mpsc;

    async fn gossip(
        seeds: Vec<String>,
        send: impl Fn(SocketAddr, Bytes) + Send + Sync + 'static,
    ) -> (Gossip, mpsc::Sender<(SocketAddr, Bytes)>) {
        let address = SocketAddr::from(([127, 0, 0, 1], 1));
        let node = NodeRef { tag: Tag(1), inc: Incarnation(1) };
        let me = NodeInfo::at("a".parse().expect("a name"), node, Phase::Active, address);
        let (sender, inbox) = mpsc::channel(1);
        let channel = GossipChannel { send: Box::new(send), inbox };
        let gossip = Gossip::start(&me, &ClusterName::default(), SeedResolver::start(seeds), channel).await;
        (gossip.expect("it starts"), sender)
    }

    /// Waits until the census channel closes, which shuts a node down.
    async fn wait_for_census_close(gossip: &Gossip) {
        let mut census = gossip.census();
        while census.changed().await.is_ok() {}
    }

    #[tokio::test]
    async fn census_closes_when_gossip_panics() {
        // The address is never used: all messages go to the closure.
        let seeds = vec!["127.0.0.1:2".to_owned()];
        let (gossip, _sender) = gossip(seeds, |_, _| panic!("as chitchat does with too many nodes")).await;
        wait_for_census_close(&gossip).await;
    }

    #[tokio::test]
    async fn census_closes_when_inbox_closes() {
        let (gossip, sender) = gossip(Vec::new(), |_, _| {}).await;
        drop(sender);
        wait_for_census_close(&gossip).await;
    }
}
