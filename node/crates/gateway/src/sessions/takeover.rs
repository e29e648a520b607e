//! Ownership changes: inheriting, receiving, handing over and losing sessions.

use super::create::first_record;
use super::deps::SessionDeps;
use super::saving::StateSaver;
use super::table::{Copies, RemainingSessions, TakeoverStep};
use crate::backends::upstream_session::UpstreamSession;
use crate::routed_request::RoutedRequest;
use crate::timers::{BATCH_PAUSE, KEPT_CALL_POLL};
use proto::id::{NodeRef, Nonce, SessionId};
use proto::protocol::OnLoss;
use proto::wire::{
    EndOutcome, GoneReason, HandOverSession, Reason, Record, RecordUpdate, Refusal, StoreRecords,
};
use ringway_config::Route;
use ringway_decisions::records::SessionHolding;
use ringway_decisions::recovery::{RecordRecovery, RecoveryResult};
use ringway_decisions::ring::Position;
use ringway_decisions::succession::Succession;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;

/// Number of lost sessions closed between two yields.
const CLOSE_BATCH: usize = 256;

/// What becomes of the sessions that an incarnation still owns when it ends.
#[derive(Clone, Copy, Debug, Default)]
pub struct LeftoverSessionCounts {
    /// The number of sessions that continue at other nodes.
    pub inherited: usize,
    /// The number of sessions that can't continue.
    pub lost: usize,
}

/// Moves sessions into and out of the table when their owner changes.
#[derive(Debug)]
pub struct Takeover {
    deps: SessionDeps,
    saver: Arc<StateSaver>,
    /// Lets only one task at a time take over inherited sessions.
    catching_up: Semaphore,
}

impl Takeover {
    pub(super) fn new(deps: SessionDeps, saver: Arc<StateSaver>) -> Arc<Self> {
        Arc::new(Self { deps, saver, catching_up: Semaphore::new(1) })
    }

    /// Recovers a session that this node now owns, from another node's copy or from the id itself, and adds it to the
    /// table.
    pub async fn recover(&self, request: &RoutedRequest, id: &SessionId) -> Result<(), Refusal> {
        let cluster = &self.deps.cluster;
        if cluster.is_isolated() {
            return self.recover_from_id(&request.route, id);
        }
        let copies = self.fetch_copies(&request.route, id).await?;
        let owner = cluster.topology().succession.owner(id.birth.opener, Position::for_session(id.nonce));
        if owner.node != cluster.me() {
            return Ok(()); // the owner has changed meanwhile
        }

        let record = match copies.conclude(owner.epoch, cluster.has_complete_view()) {
            RecoveryResult::Record(mut record) => {
                record.assume_used(); // the last owner's copy has not reached this node, so others may lack its changes too
                *record
            }
            RecoveryResult::Ended(why) => {
                self.store_items(owner.node, owner.node, &[RecordUpdate::Ended { nonce: id.nonce, why }]);
                return Err(Refusal::Gone(why));
            }
            RecoveryResult::Nothing | RecoveryResult::Unsure if id.birth.has_upstream_session() => {
                // Whatever has taken this session's record may have taken others.
                self.deps.backends.record_forgotten_sessions(cluster.topology().changed_at.elapsed());
                first_record(&request.route, id, owner.epoch, &[])
            }
            RecoveryResult::Nothing => return Err(self.unrecoverable_session_refusal()),
            RecoveryResult::Unsure => return Err(Refusal::not_run(Reason::OwnerUnreachable)),
        };
        self.deps.insert_recovered(owner.node, &request.route, record);
        Ok(())
    }

    /// Collects the nodes' copies of a session's record: from memory, or else from disk.
    async fn fetch_copies(&self, route: &Route, id: &SessionId) -> Result<RecordRecovery, Refusal> {
        let mut copies = self.deps.replicator.fetch_copies(id.nonce).await;
        if route.command().is_some() && copies.clone().conclude(1, false) == RecoveryResult::Unsure {
            let stored = self.saver.find(id.nonce, route.keeps_state() || id.birth.exports_state()).await?;
            copies.add_response(stored.map(|record| RecordUpdate::Live(record.into())));
        }
        Ok(copies)
    }

    /// Adds a session from its id alone. For isolated nodes, where others may serve it too.
    fn recover_from_id(&self, route: &Arc<Route>, id: &SessionId) -> Result<(), Refusal> {
        if !id.birth.has_upstream_session() {
            return Err(self.unrecoverable_session_refusal());
        }
        self.deps.insert_recovered(self.deps.cluster.me(), route, first_record(route, id, 1, &[]));
        Ok(())
    }

    /// Returns the route and upstream session with which this node can serve an inherited session.
    fn resolve(&self, record: &Record) -> Option<(Arc<Route>, Option<UpstreamSession>)> {
        let route = self.deps.backends.route(record.birth.route)?;
        let upstream = self.deps.backends.session_from_record(&route, record);
        Some((route, upstream))
    }

    fn unrecoverable_session_refusal(&self) -> Refusal {
        self.deps.metrics.count_takeover("reattach", "nothing_left");
        Refusal::Gone(GoneReason::LostUpstream)
    }

    /// Recovers a session so that it can be ended. Returns the outcome if there is nothing to end.
    pub(super) async fn recover_for_ending(&self, route: &Arc<Route>, id: SessionId) -> Option<EndOutcome> {
        let cluster = &self.deps.cluster;
        let Ok(copies) = self.fetch_copies(route, &id).await else { return Some(EndOutcome::Unsettled) };
        let owner = cluster.topology().succession.owner(id.birth.opener, Position::for_session(id.nonce));
        if owner.node != cluster.me() || !cluster.is_leased() {
            return Some(EndOutcome::Unsettled);
        }

        let record = match copies.conclude(owner.epoch, cluster.has_complete_view()) {
            RecoveryResult::Record(record) => *record,
            RecoveryResult::Ended(why) => {
                self.store_items(owner.node, owner.node, &[RecordUpdate::Ended { nonce: id.nonce, why }]);
                return Some(EndOutcome::Gone(why));
            }
            RecoveryResult::Nothing if !id.birth.has_upstream_session() => {
                return Some(EndOutcome::Gone(GoneReason::LostOwner));
            }
            RecoveryResult::Nothing => first_record(route, &id, owner.epoch, &[]),
            RecoveryResult::Unsure => return Some(EndOutcome::Unsettled),
        };
        self.deps.insert_recovered(owner.node, route, record);
        None
    }

    /// Returns whether a requested session is live here, was handed over, or has ended.
    pub(crate) fn holding(&self, nonce: Nonce) -> SessionHolding {
        self.deps.table.claim_holding(nonce, &|record| self.resolve(record))
    }

    /// Records that a node has ended. Inherited sessions with a local copy are served on demand from now on;
    /// [`Self::catch_up`] takes over the rest.
    pub fn inherit(&self, ended: NodeRef, succession: &Succession) {
        let cluster = &self.deps.cluster;
        let may_be_cut_off = cluster.is_silent(ended) && !cluster.is_gone(ended);
        let copies = if may_be_cut_off { Copies::MayBeStale } else { Copies::Current };
        self.deps.table.inherit(ended, copies, succession);
    }

    /// Takes over all sessions that verdicts assign to this node, pausing for other users of the table. Reports the
    /// count for each dead node.
    pub async fn catch_up(&self, mut taken_over: impl FnMut(NodeRef, usize)) {
        let _permit = self.catching_up.acquire().await;
        loop {
            match self.deps.table.catch_up(&|record| self.resolve(record)) {
                TakeoverStep::Done => break,
                TakeoverStep::TakenOver(from, count) => taken_over(from, count),
                TakeoverStep::More => {}
            }
            tokio::time::sleep(BATCH_PAUSE).await;
        }
    }

    /// Sets this node's standbys, which also get its sessions when it drains.
    pub fn set_heirs(&self, heirs: Vec<NodeRef>) {
        self.deps.table.set_heirs(heirs, self.deps.cluster.heirs_in_zone());
    }

    /// Stores records from another node. Returns whether they were addressed to this incarnation; only then is their
    /// retention promised.
    pub(crate) fn store_copies(&self, request: &StoreRecords) -> bool {
        self.store_items(request.from, request.to, &request.items);
        request.to == self.deps.cluster.me()
    }

    /// Announces that a client has deleted its session, which this node does not own.
    pub(super) fn record_deletion(&self, nonce: Nonce) {
        let me = self.deps.cluster.me();
        self.store_items(me, me, &[RecordUpdate::Ended { nonce, why: GoneReason::Deleted }]);
    }

    /// Stores items, and ends sessions that were recovered here although their previous owner had ended them.
    fn store_items(&self, from: NodeRef, to: NodeRef, items: &[RecordUpdate]) {
        let ended: Vec<_> =
            items.iter().filter_map(|item| self.deps.table.store_item(from, to, item)).collect();
        self.deps.backends.spawn_deletes(ended.iter().filter_map(|live| live.delete_request()));
    }

    pub(crate) fn accept_handover(&self, handover: &HandOverSession) -> bool {
        let has_route = self.deps.backends.route(handover.record.birth.route).is_some();
        self.deps.table.records(|records, _| records.expect_verdicts(&handover.expected));
        self.deps
            .table
            .accept_handover(handover.to, &handover.record, handover.idle_ms, &|record| self.resolve(record));
        has_route && handover.to == self.deps.cluster.me()
    }

    pub fn find_record(&self, nonce: Nonce) -> Option<RecordUpdate> {
        self.deps.table.find_record(nonce)
    }

    /// Hands over the sessions that can move now, once their state is saved. Returns the remaining ones.
    pub fn hand_over(&self) -> RemainingSessions {
        let topology = self.deps.cluster.topology();
        self.deps.table.drain.set_handing_over(true);
        self.saver.stop_idle_servers();
        self.deps.table.hand_over(&topology.succession, self.deps.cluster.is_one_host())
    }

    /// Stops handovers while no node can take sessions, and returns the remaining ones.
    pub fn remaining(&self) -> RemainingSessions {
        self.deps.table.drain.set_handing_over(false);
        self.deps.table.remaining()
    }

    /// Sets whether new calls wait until their session is handed over. Messages that belong to a call in flight
    /// (cancellations, responses to the server's requests) never wait.
    pub fn hold_new_calls(&self, holds_new_calls: bool) {
        self.deps.table.drain.hold_new_calls(holds_new_calls);
    }

    /// Sets the time until the drain cuts off running calls, so that sessions start none that may take longer.
    pub fn set_cutoff_in(&self, time: Option<Duration>) {
        self.deps.table.drain.set_cutoff_in(time);
    }

    /// Counts the sessions that a drain has not handed over, at its end.
    pub fn count_leftover_sessions(&self) -> LeftoverSessionCounts {
        let has_heir = self.deps.cluster.topology().view.active().next().is_some();
        // Without an heir, a restarted cluster can still continue a session from its id or its saved state.
        let is_lost = |record: &&Arc<Record>| {
            record.ttl_s == 0 || !(has_heir || record.birth.has_upstream_session() || record.has_state())
        };
        self.deps.table.records(|records, _| {
            let lost = records.owned().filter(is_lost).count();
            let all = records.owned().count() + records.unacked_handovers();
            LeftoverSessionCounts { inherited: if has_heir { all - lost } else { 0 }, lost }
        })
    }

    /// Continues as a new incarnation, and closes the sessions that this node no longer owns.
    pub fn reincarnate(&self, is_own_heir: bool, succession: &Succession) -> LeftoverSessionCounts {
        let mut released = self.deps.table.reincarnate(self.deps.cluster.me(), is_own_heir, succession);
        let lost = released.iter().filter(|live| live.route().on_loss == OnLoss::Expire).count();
        let count = LeftoverSessionCounts { inherited: released.len() - lost, lost };
        ringway_runtime::spawn(async move {
            for batch in released.chunks(CLOSE_BATCH) {
                for live in batch {
                    live.close();
                }
                tokio::task::yield_now().await;
            }
            // A bridged server ends with its session, but may have results that clients will fetch.
            loop {
                released.retain(|live| live.calls() > 0 || live.awaits_resume());
                if released.is_empty() {
                    break;
                }
                tokio::time::sleep(KEPT_CALL_POLL).await;
            }
        });
        count
    }
}
