//! Gives many small, idle states new holders, with one message per node for each step of a batch.
//!
//! The steps are those of a [save](super::replication): fill the new holders, claim the state and release the dropped
//! holders, store the new version, and confirm it. No survey is needed, because this node is current, it is the last
//! writer or at most one holder has ended, and every living holder must have the same version. A state for which a step
//! fails is left to the caller, which opens it in the usual way.

use super::batch;
use super::comparison::needs_pointers;
use super::decide::placement;
use super::decide::survey::{OwnershipClaim, is_read_quorum};
use super::network::StatePeer;
use super::states::States;
use super::transfer::{self, BatchItem, Step};
use bytes::Bytes;
use proto::id::NodeRef;
use proto::wire::{StateHead, StateId, StateVersion};
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::task::JoinSet;

/// The number of states per batch. Requests for these states wait until the batch has ended.
pub(super) const BATCH_LEN: usize = 64;
/// A node gets no further batches after it has left this many unanswered.
const UNANSWERED_MAX: u32 = 2;

/// The change of one state's holders. Both lists of nodes begin with this node.
struct Move {
    id: StateId,
    before: Arc<StateHead>,
    after: Arc<StateHead>,
    from: Vec<NodeRef>,
    to: Vec<NodeRef>,
    chunks: Vec<Bytes>,
}

impl Move {
    fn item(&self, step: Step) -> BatchItem {
        BatchItem { id: self.id, version: self.before.version, step, chunks: Vec::new() }
    }

    fn fill_step(&self, node: NodeRef) -> Option<BatchItem> {
        let step = Step::Fill { head: self.before.clone(), chunks: self.chunks.len() };
        let is_new = self.to.contains(&node) && !self.from.contains(&node);
        is_new.then(|| BatchItem { chunks: self.chunks.clone(), ..self.item(step) })
    }

    fn claim_step(&self, node: NodeRef) -> Option<BatchItem> {
        let claim = OwnershipClaim::of_holder(self.after.version.term, self.after.holders[0].clone());
        let is_released = !self.to.contains(&node);
        self.from[1..].contains(&node).then(|| self.item(Step::Claim { claim, is_released }))
    }

    fn store_step(&self, node: NodeRef) -> Option<BatchItem> {
        let is_holder = self.to.contains(&node);
        is_holder.then(|| self.item(Step::Store { head: self.after.clone(), holder_nodes: self.to.clone() }))
    }

    fn confirm_step(&self, node: NodeRef) -> Option<BatchItem> {
        let is_standby = self.to[1..].contains(&node);
        is_standby.then(|| BatchItem { version: self.after.version, ..self.item(Step::Confirm) })
    }

    fn announce_step(&self, node: NodeRef) -> Option<BatchItem> {
        let has_copy = self.from.contains(&node) || self.to.contains(&node);
        (needs_pointers(&self.after) && !has_copy).then(|| self.item(Step::Announce(self.after.clone())))
    }
}

pub(super) struct Relocation<'a> {
    states: &'a States,
    /// The receivers of the current batch. For a move, these are all live nodes, with this node first.
    nodes: Vec<StatePeer>,
    /// How many batches in a row each node has left unanswered.
    unanswered: BTreeMap<NodeRef, u32>,
}

impl<'a> Relocation<'a> {
    pub(super) fn new(states: &'a States) -> Self {
        Self { states, nodes: Vec::new(), unanswered: BTreeMap::new() }
    }

    fn is_silent(&self, node: NodeRef) -> bool {
        self.unanswered.get(&node) >= Some(&UNANSWERED_MAX)
    }

    /// Relocates up to [`BATCH_LEN`] states, and returns those that have their new holders.
    pub(super) async fn run_batch(&mut self, ids: impl Iterator<Item = StateId>) -> Vec<StateId> {
        let states = self.states;
        let holder = states.holder();
        self.nodes = states.client.live_nodes();
        let tenure = holder.serving_tenure();

        let planned = ids.filter_map(|id| Some((id, self.plan_move(id)?))).collect();
        let reading = batch::run_on_copies(holder, planned, |_, copy, plan: Move| {
            Some(Move { chunks: transfer::read_version(copy, plan.before.root?).ok()?, ..plan })
        });
        let mut moves: Vec<_> = reading.await.into_iter().flatten().flatten().collect();
        self.run_step(&mut moves, Move::fill_step).await;

        let mut reservations = Vec::new();
        moves.retain(|plan| {
            let Some(reservation) = states.try_reserve(plan.id) else { return false };
            reservations.push(reservation);
            self.plan_move(plan.id)
                .is_some_and(|replanned| replanned.before == plan.before && replanned.from == plan.from)
        });
        for step in [Move::claim_step, Move::store_step, Move::confirm_step] {
            if moves.is_empty() || holder.serving_tenure() != tenure {
                return Vec::new();
            }
            self.run_step(&mut moves, step).await;
        }
        drop(reservations);

        let moved = moves.iter().map(|plan| plan.id).collect();
        self.run_step(&mut moves, Move::announce_step).await;
        moved
    }

    /// Plans a move if the state is small, needs other holders, and has a current copy on this node.
    fn plan_move(&self, id: StateId) -> Option<Move> {
        let status = self.states.holder().copy(id).status();
        let before = status.settled_head().filter(|head| transfer::is_small(head))?;
        if status.current_in? != self.states.holder().serving_tenure()? {
            return None;
        }

        let nodes = self.nodes.iter().map(|peer| peer.node);
        let from: Vec<_> = nodes.filter(|node| status.holder_nodes.contains(node)).collect();
        let is_accounted_for = |node: &NodeRef| from.contains(node) || self.states.network().is_gone(*node);
        if from.first() != Some(&self.nodes[0].node) || !status.holder_nodes.iter().all(is_accounted_for) {
            return None;
        }

        if !is_read_quorum(from.len(), before) && !status.is_last_writer {
            return None;
        }

        let holders = placement::next_holders(id, before, &from, &self.nodes);
        let (holders, to): (Vec<_>, Vec<_>) =
            holders.iter().map(|peer| (peer.name.clone(), peer.node)).unzip();
        let drops_holder = before.holders.iter().any(|name| !holders.contains(name));
        let adds_holder = to.iter().any(|node| !from.contains(node));
        let is_reachable = from.iter().chain(&to).all(|node| !self.is_silent(*node));
        if to.len() < 2 || !(drops_holder || adds_holder) || !is_reachable {
            return None;
        }

        let version =
            StateVersion { term: self.states.next_term(before.version.term), seq: 1, ..before.version };
        let mut after =
            StateHead { version, holders, has_strays: before.has_strays || drops_holder, ..before.clone() };
        after.repaired_after = Some(before.last_use_term());
        let predates_start = crate::offsite::predates_start(self.states, before);
        after.is_unchecked |= predates_start && !crate::recovery::knows_backup(self.states);
        if from.len() < before.holders.len() {
            after.takeover_term = Some(version.term);
        } else if predates_start {
            after.record_resumption(before);
        }
        Some(Move { id, before: before.clone().into(), after: after.into(), from, to, chunks: Vec::new() })
    }

    /// Sends each live node its part of a step, and keeps the moves for which the step has succeeded everywhere.
    async fn run_step(&mut self, moves: &mut Vec<Move>, item_for: fn(&Move, NodeRef) -> Option<BatchItem>) {
        let outcomes =
            self.send(|peer| moves.iter().filter_map(|plan| item_for(plan, peer.node)).collect()).await;
        moves.retain(|plan| {
            outcomes.get(&plan.id).into_iter().flatten().all(|(_, has_succeeded)| *has_succeeded)
        });
    }

    /// Asks the other active nodes which of these versions they hold. See [`Step::Check`].
    pub(super) async fn check_versions(&mut self, versions: &[(StateId, StateVersion)]) -> Outcomes {
        self.nodes = self.states.network().others();
        let item = |&(id, version): &_| BatchItem { id, version, step: Step::Check, chunks: Vec::new() };
        self.send(|peer| versions.iter().filter(|_| peer.is_active).map(item).collect()).await
    }

    async fn send(&mut self, items_for: impl Fn(&StatePeer) -> Vec<BatchItem>) -> Outcomes {
        let mut requests = JoinSet::new();
        for peer in self.nodes.iter().cloned() {
            let items = items_for(&peer);
            if items.is_empty() {
                continue;
            }
            let (client, is_silent) = (self.states.client.clone(), self.is_silent(peer.node));
            requests.spawn(async move {
                let ids: Vec<_> = items.iter().map(|item| item.id).collect();
                (peer.node, ids, if is_silent { None } else { client.send_batch(&peer, items).await })
            });
        }

        let mut outcomes = Outcomes::new();
        for (node, ids, reply) in requests.join_all().await {
            let unanswered = self.unanswered.entry(node).or_default();
            *unanswered = if reply.is_some() { 0 } else { *unanswered + 1 };
            for (index, id) in ids.into_iter().enumerate() {
                let has_succeeded = reply.as_ref().is_some_and(|reply| reply[index]);
                outcomes.entry(id).or_default().push((node, has_succeeded));
            }
        }
        outcomes
    }
}

/// For each state, the nodes that were asked and whether their step has succeeded.
type Outcomes = BTreeMap<StateId, Vec<(NodeRef, bool)>>;
