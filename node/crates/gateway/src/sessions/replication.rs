//! Sends records to other nodes: copies to standbys, and sessions to their next owners.

use super::copy_search::CopySearch;
use super::table::SessionTable;
use crate::timers::{RECORD_BATCH_WINDOW, RECORD_RESEND_POLL, STANDBY_WAIT};
use proto::id::{NodeRef, Nonce};
use proto::wire::{
    FetchRecord, GoneReason, HandOverSession, Phase, RecordFetched, RecordUpdate, RecordsStored,
    SessionAccepted, StoreRecords,
};
use ringway_cluster::Cluster;
use ringway_decisions::records::RecordMessage;
use ringway_decisions::recovery::RecordRecovery;
use ringway_peer::{ConnectResult, Peers};
use ringway_runtime::periodic;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

/// Limit on messages in flight. More than one, so that an unresponsive node does not delay the others.
const IN_FLIGHT_MAX: usize = 32;

/// Copies records to the nodes that would take over their sessions.
#[derive(Debug)]
pub struct Replicator {
    cluster: Arc<Cluster>,
    peers: Arc<Peers>,
    table: Arc<SessionTable>,
}

impl Replicator {
    pub(super) fn new(cluster: &Arc<Cluster>, peers: &Arc<Peers>, table: &Arc<SessionTable>) -> Arc<Self> {
        Arc::new(Self { cluster: cluster.clone(), peers: peers.clone(), table: table.clone() })
    }

    /// Sends copies as they become due. Never returns.
    pub async fn send_copies(self: Arc<Self>) -> anyhow::Result<()> {
        let permits = Arc::new(Semaphore::new(IN_FLIGHT_MAX));
        let mut has_more = false;
        loop {
            if has_more || periodic::timeout(RECORD_RESEND_POLL, self.table.changed()).await.is_ok() {
                tokio::time::sleep(RECORD_BATCH_WINDOW).await;
            }
            let messages = self.table.records(|records, now| records.take_messages(now));
            has_more = self.table.records(|records, now| records.is_due(now));
            for message in messages {
                let Ok(permit) = permits.clone().acquire_owned().await else { break };
                let replicator = self.clone();
                ringway_runtime::spawn(async move {
                    replicator.send_message(message).await;
                    drop(permit);
                });
            }
        }
    }

    async fn send_message(&self, message: RecordMessage) {
        let me = self.cluster.me();
        match message {
            RecordMessage::Keep { to, items } => {
                let Some(addr) = self.address(to) else { return };
                let request = StoreRecords { from: me, to, items };
                if self.peers.call::<RecordsStored>(to, addr, &request).await.is_some() {
                    self.table.records(|records, now| records.on_standby_ack(to, &request.items, now));
                }
            }
            RecordMessage::Give { to, record, expected } => {
                let Some(addr) = self.address(to) else { return };
                let nonce = record.nonce;
                let idle_ms = self.table.idle_ms_at_handover(nonce, to);
                let handover = HandOverSession { from: me, to, record, expected, idle_ms };
                if self.peers.call::<SessionAccepted>(to, addr, &handover).await.is_some() {
                    self.table.records(|records, _| records.on_handover_ack(to, nonce));
                }
            }
        }
    }

    /// Waits until a standby outside this node's zone, or else every standby, has confirmed the session's record, or
    /// until the timeout passes.
    pub(super) async fn replicate(&self, nonce: Nonce) {
        let Some(record) = self.table.record(nonce).filter(|record| record.ttl_s > 0) else { return };
        let deadline = Instant::now() + STANDBY_WAIT;
        let _ = timeout_at(deadline, self.wait_for_first_heirs(nonce)).await;
        let mut requests = self.send_to_standbys(nonce, &RecordUpdate::Live(record));
        let first =
            async { while !requests.join_next().await.is_none_or(|is_stored| is_stored.unwrap_or(false)) {} };
        if timeout_at(deadline, first).await.is_err() {
            tracing::debug!("no backup has confirmed the new session's record yet");
        }
        requests.detach_all(); // the other standby's copy is still being sent
    }

    /// Waits if this node's first peers are active, but not yet its heirs. The lease declares them at its next tick, and
    /// lapses until they respond.
    async fn wait_for_first_heirs(&self, nonce: Nonce) {
        let has_standby = || self.table.records(|records, _| !records.standbys(nonce).is_empty());
        let me = self.cluster.me();
        if !has_standby() && self.cluster.topology().view.active().any(|info| info.node.tag != me.tag) {
            self.cluster.wait_until(|| has_standby() && self.cluster.is_leased()).await;
        }
    }

    /// Waits until the standbys have confirmed a session's end, or the timeout passes.
    pub(super) async fn replicate_end(&self, nonce: Nonce, why: GoneReason) {
        let mut requests = self.send_to_standbys(nonce, &RecordUpdate::Ended { nonce, why });
        let all = async { while requests.join_next().await.is_some() {} };
        let _ = tokio::time::timeout(STANDBY_WAIT, all).await;
        requests.detach_all();
    }

    /// Each task returns whether the item is now stored outside this node's zone.
    fn send_to_standbys(&self, nonce: Nonce, item: &RecordUpdate) -> JoinSet<bool> {
        let standbys = self.table.records(|records, _| records.standbys(nonce));
        let mut requests = JoinSet::new();
        for to in standbys {
            let Some(addr) = self.address(to) else { continue };
            let request = StoreRecords { from: self.cluster.me(), to, items: vec![item.clone()] };
            let (peers, table) = (self.peers.clone(), self.table.clone());
            requests.spawn(async move {
                peers.call::<RecordsStored>(to, addr, &request).await.is_some()
                    && table.records(|records, now| {
                        records.on_standby_ack(to, &request.items, now);
                        !records.is_in_zone(to)
                    })
            });
        }
        requests
    }

    /// Queries all nodes for their copy of a session. Nodes declared dead are queried too, since their processes may
    /// continue as new incarnations.
    pub(super) async fn fetch_copies(&self, nonce: Nonce) -> RecordRecovery {
        let me = self.cluster.me();
        let topology = self.cluster.topology();
        let mut search = CopySearch::new(self.table.find_record(nonce));
        for info in topology.view.nodes() {
            let peers = self.peers.clone();
            let addr = info.peer;
            let current_incarnation = if self.cluster.is_gone(info.node) {
                self.cluster.later_incarnation(info.node) // gossip may not have announced it yet
            } else {
                Some(info.node)
            };
            let Some(to) = current_incarnation.filter(|node| *node != me) else { continue };
            let is_dead = info.phase == Phase::Dead;
            let request = async move {
                if is_dead && peers.identify(addr).await == ConnectResult::Refused {
                    return Some(RecordFetched { item: None });
                }
                peers.call(to, addr, &FetchRecord { nonce }).await
            };
            let is_reachable = !is_dead && !self.cluster.is_unavailable(to) && !self.cluster.lacks_quorum();
            search.ask(is_reachable, request);
        }

        let mut copies = search.finish().await;
        // A copy may have arrived meanwhile.
        copies.add_response(self.table.find_record(nonce));
        copies
    }

    fn address(&self, node: NodeRef) -> Option<SocketAddr> {
        self.cluster.topology().view.get(node).map(|info| info.peer)
    }
}
