//! Runs the rounds of gossip. A node sends a [summary](crate::summary) to a few peers in each round, and chitchat
//! exchanges digests and states only where views differ.

use crate::board::{Board, Values};
use crate::carrier::{Carrier, GossipSender};
use crate::exchanges::{Exchanges, NODES_PER_ROUND};
use crate::limit;
use crate::nodes::{self, Census};
use crate::store::{Revision, Store};
use crate::summary::Summary;
use crate::table::NodeTable;
use crate::timers::GOSSIP_INTERVAL;
use chitchat::Chitchat;
use ringway_runtime::MutexExt;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use tokio::sync::{Notify, watch};
use tokio::time::{Interval, MissedTickBehavior};

/// The number of peers in each round.
const FANOUT: usize = 3;

pub(super) struct RoundState {
    pub(super) table: NodeTable,
    pub(super) exchanges: Exchanges,
}

pub(super) struct Rounds {
    pub(super) store: Store,
    pub(super) state: Arc<Mutex<RoundState>>,
    pub(super) sender: Arc<dyn GossipSender>,
    pub(super) board: Arc<Board>,
    /// Signals a change of this node's state that must not wait for the next round.
    pub(super) announced: Notify,
}

/// What the last look at chitchat has found.
#[derive(Default)]
struct LastRead {
    revision: Option<Revision>,
    own_version: u64,
    own_values: Arc<Values>,
    is_near_limit: bool,
}

impl Rounds {
    /// Publishes the census whenever it changes, and keeps the board up to date. Never returns.
    pub(super) async fn run(&self, census: watch::Sender<Census>) {
        let mut ticks = ringway_runtime::periodic::interval(GOSSIP_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        let mut last = LastRead::default();
        let mut is_round = true;
        loop {
            let own_version = last.own_version;
            let visit = |chitchat: &mut Chitchat| {
                self.write_own_values(chitchat, &mut last);
                self.read_states(chitchat, &mut last)
            };
            let mut has_changed = self.store.handle.with_chitchat(visit).await;
            if is_round {
                has_changed |= self.run_round();
            }
            self.board.set_absences(self.state.locked().table.absences());
            // Before the census, so that no node joins its peers without knowing of their outdated ones.
            self.board.set_outdated(self.state.locked().table.outdated_nodes());

            // In a larger cluster, the peers ask when they see the next summary.
            if last.own_version != own_version
                && (!is_round || self.state.locked().table.len() <= NODES_PER_ROUND)
            {
                self.exchange_with_some();
            }
            if has_changed {
                let current = self.state.locked().table.census();
                if *census.borrow() != current {
                    census.send_replace(current);
                }
            }
            is_round = self.wait_for_visit(&mut ticks, &mut last).await;
        }
    }

    /// Returns whether a round is due. Meanwhile hands new values to chitchat, so that a joining node finds them.
    async fn wait_for_visit(&self, ticks: &mut Interval, last: &mut LastRead) -> bool {
        loop {
            tokio::select! {
                _ = ticks.tick() => return true,
                () = self.announced.notified() => return false,
                () = self.board.own_changed.notified() => {
                    self.store.handle.with_chitchat(|chitchat| self.write_own_values(chitchat, last)).await;
                }
            }
        }
    }

    pub(super) fn receive(&self, summary: &Summary<'_>) {
        let mut state = self.state.locked();
        let nodes = state.table.len();
        if !state.table.read_summary(summary) && state.exchanges.begin_for_difference(summary.sender, nodes) {
            let _ = self.store.handle.gossip(summary.sender); // fails only when gossip has ended
        }
    }

    pub(super) fn exchange(&self, peer: SocketAddr, carrier: Carrier) {
        if self.state.locked().exchanges.begin(peer, carrier) {
            let _ = self.store.handle.gossip(peer);
        }
    }

    fn exchange_with_some(&self) {
        let peers = self.state.locked().table.pick_peers(FANOUT);
        for peer in peers {
            self.exchange(peer, Carrier::Datagrams);
        }
    }

    fn write_own_values(&self, chitchat: &mut Chitchat, last: &mut LastRead) {
        let values = self.board.own_values();
        if !Arc::ptr_eq(&values, &last.own_values) {
            nodes::announce_values(chitchat.self_node_state(), &values);
            last.own_values = values;
        }
    }

    /// Returns whether any state has changed.
    fn read_states(&self, chitchat: &mut Chitchat, last: &mut LastRead) -> bool {
        let table = &mut self.state.locked().table;
        let revision = Some(self.store.revision(chitchat));
        if revision == last.revision && table.len() == chitchat.node_states().len() {
            return false;
        }
        table.read_states(chitchat, &self.store.cluster);
        self.board.set_peer_values(table.peer_values());
        last.revision = revision;
        last.own_version = chitchat.self_node_state().max_version();
        last.is_near_limit = limit::check(chitchat, last.is_near_limit);
        true
    }

    /// Returns whether any node's liveness has changed.
    fn run_round(&self) -> bool {
        let mut state = self.state.locked();
        if let Some(peer) = state.exchanges.finish_round() {
            let _ = self.store.handle.gossip(peer);
        }
        let has_changed = state.table.finish_round();
        let unheard = state.table.pick_unheard_peer();
        if let Some(peer) = unheard
            && state.exchanges.begin_search(peer)
        {
            let _ = self.store.handle.gossip(peer);
        }

        let summaries = state.table.summaries();
        let silent = unheard.filter(|peer| state.table.has_present_node(*peer));
        for peer in state.table.pick_peers(FANOUT).into_iter().chain(silent) {
            summaries.iter().for_each(|summary| self.sender.send_datagram(peer, summary));
        }
        has_changed
    }
}
