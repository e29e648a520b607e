//! The lease protocol, which decides which nodes may own sessions, as a state machine for one node.
//!
//! A node may serve while a quorum of its witnesses has acknowledged a beat sent less than a lease ago. When
//! it is proven dead, or silent for longer than a lease, its witnesses agree on a verdict that ends its incarnation and
//! names its heirs. A witness that accepts the proposal fences the node: it never acknowledges its beats again. So once
//! a verdict is decided, the node has no lease and can't regain one.
//!
//! In a small cluster, a lease also needs a [`majority`] of the cluster's [seats](seating). Such a majority begins
//! a new [`era`] if too few witnesses are left.
//!
//! Inputs are [`Lease::handle_message`] and [`Lease::tick`], and outputs are [`Effect`]s. The network may lose, delay,
//! duplicate and reorder messages.

mod acceptor;
mod admission;
mod era;
pub mod idle;
mod inputs;
mod length;
mod majority;
mod outrank;
mod owner;
mod proposal;
mod removal;
mod renewal;
mod roster;
mod rules;
mod seat_table;
mod seating;
mod silence;
mod status;
mod unanswered;
mod witnessing;

pub use proto::protocol::{BEAT_INTERVAL, LEASE, Ms, SILENCE_TIMEOUT};
pub use rules::{LeaseRule, LeaseRules};

use super::seeds::{MissingSeeds, SeedRoster};
use super::succession::Succession;
use length::Ack;
use majority::Majority;
use owner::OwnLease;
use proposal::{Proposal, VoteRequest};
use proto::id::{Incarnation, NodeRef, Tag, Zone};
use proto::wire::{Era, EraId, LeaseMessage, LeaseMessageBody, Seating, Verdict};
use roster::{LeasePeer, Roster, TimeSpan, next_incarnation};
use seating::Claim;
use silence::SilenceDetector;
use std::collections::BTreeMap;

/// Silence after which a node counts as unresponsive. Five consecutive beats are lost 1 % of the time at 40 % loss.
const UNRESPONSIVE_AFTER: Ms = 5 * BEAT_INTERVAL;
/// How long a node keeps being probed after a request waited for it or was sent to it.
const PROBE_DURATION: Ms = 3_000;
/// Once no request asks for it, a node that answers gets probes only as often as keeps it responsive.
const QUIET_PROBE_GAP: Ms = UNRESPONSIVE_AFTER - 3 * BEAT_INTERVAL / 2;
/// How much later each successive witness proposes a verdict, so that proposals rarely compete. The first witness
/// proposes immediately.
const RANK_STEP_PROOF: Ms = 40;
const RANK_STEP_SILENCE: Ms = 350;

/// An output of the lease state machine, for the caller to execute.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Effect {
    Send {
        to: NodeRef,
        body: LeaseMessageBody,
        seating: Option<Seating>,
    },
    /// An incarnation has ended, possibly this node's own. Emitted once per verdict.
    IncarnationEnded(Verdict),
    /// The process is dead: its address refuses connections, and it does not acknowledge beats.
    Gone(NodeRef),
    /// This node continues as a new incarnation. It keeps its sessions if it is its own heir.
    Reborn {
        was: NodeRef,
        heir: bool,
    },
}

/// The desired witnesses, cached with the candidates that they were chosen from.
#[derive(Clone, Debug, Hash)]
struct WitnessChoice {
    chooser: NodeRef,
    candidates: Vec<NodeRef>,
    witnesses: Vec<NodeRef>,
}

impl WitnessChoice {
    fn alone(me: NodeRef) -> Self {
        Self { chooser: me, candidates: Vec::new(), witnesses: vec![me] }
    }
}

/// One node's lease state machine.
#[derive(Clone, Debug, Hash)]
pub struct Lease {
    rules: LeaseRules,
    roster: Roster,
    silence: SilenceDetector,
    zones: BTreeMap<Tag, Zone>,
    own: OwnLease,
    desired: WitnessChoice,
    majority: Majority,
    claim: Claim,
    missing_seeds: MissingSeeds,
    seeds: SeedRoster,
    /// Whether the lease needs a majority of the seats.
    counts_seats: bool,
    /// Whether this node's seat votes; see [`Seating::votes`].
    votes: bool,
    /// Whether this node held its lease at the last review of the seats.
    is_serving: bool,
    era: Era,
    era_id: EraId,
    proposals: BTreeMap<NodeRef, Proposal>,
    /// The number of this node's last ballot; never reused.
    ballots: u32,
    /// Nodes that are being probed, because requests are waiting for them or going to them.
    probed: BTreeMap<NodeRef, TimeSpan>,
    /// Whether this node is draining or drained, in which case it can't become an heir.
    is_leaving: bool,
    /// Whether gossip shows this node as draining.
    is_announced: bool,
    effects: Vec<Effect>,
}

impl Lease {
    pub fn new(me: NodeRef, now: Ms, rules: LeaseRules) -> Self {
        let mut lease = Self {
            rules,
            roster: Roster::new(me, now),
            silence: SilenceDetector::new(now, rules),
            zones: BTreeMap::new(),
            own: OwnLease::new(rules),
            desired: WitnessChoice::alone(me),
            majority: Majority::new(me.tag, now),
            claim: Claim::new(me.inc),
            missing_seeds: MissingSeeds::default(),
            seeds: SeedRoster::default(),
            counts_seats: false,
            votes: false,
            is_serving: false,
            era: Era::default(),
            era_id: EraId::default(),
            proposals: BTreeMap::new(),
            ballots: 0,
            probed: BTreeMap::new(),
            is_leaving: false,
            is_announced: false,
            effects: Vec::new(),
        };
        lease.review_seats(now);
        lease
    }

    /// Returns this node's current incarnation.
    pub fn me(&self) -> NodeRef {
        self.roster.me
    }

    pub fn succession(&self) -> &Succession {
        &self.roster.succession
    }

    /// Advances time. Call this about every 20 ms, or once per beat while [idle](idle::is_idle). Then
    /// execute the result of [`effects`](Self::effects).
    pub fn tick(&mut self, now: Ms) {
        if let Some(stall) = self.silence.on_tick(now) {
            for (node, peer) in &mut self.roster.peers {
                let since = peer.watched_since.max(peer.heard_at).max(self.own.last_acknowledged(*node));
                peer.watched_since = now.min(since + stall);
            }
        }
        self.probed.retain(|_, probe| now.saturating_sub(probe.last) < PROBE_DURATION);
        self.detect_deaths_from_refusals(now);
        if idle::is_beat_due(self, now) {
            self.maintain_seats(now);
            self.maintain_era(now);
        }
        self.maintain_own_lease(now);
        self.start_due_proposals(now);
        self.drive_proposals(now);
    }

    /// Handles a message from another node.
    pub fn handle_message(&mut self, message: &LeaseMessage, now: Ms) {
        let from = message.from;
        if message.to != self.me() || from == self.me() || !self.reconcile_era(message, now) {
            return;
        }
        if self.roster.is_gone(from) {
            // The message was in flight when the sender died, or the sender was forgotten too early and must learn its
            // verdict.
            if let (LeaseMessageBody::Beat { .. }, Some(verdict)) =
                (&message.body, self.roster.succession.verdict(from))
            {
                self.send(from, LeaseMessageBody::Verdicts(vec![verdict]));
            }
            return;
        }

        self.silence.on_message(now);
        // Track a reborn node at once: it still has its records, so it must not be treated as forgotten until gossip
        // lists it.
        if self.roster.latest.get(&from.tag).is_some_and(|latest| *latest < from.inc) {
            self.roster.peer(from, now);
        }

        self.observe_incarnation(from, now);
        self.receive_seating(message, now);
        if message.is_draining {
            self.roster.peers.entry(from).and_modify(|peer| peer.is_draining = true);
        }
        match &message.body {
            &LeaseMessageBody::Beat { sent, digest, takeover_after } => {
                self.on_beat(from, sent, digest, takeover_after, now)
            }
            LeaseMessageBody::Acked { sent, stored, digest, takeover_after } => {
                let sent = if self.rules.enforces(LeaseRule::LeaseFromSending) { *sent } else { now };
                let promised = takeover_after.unwrap_or(SILENCE_TIMEOUT);
                let was_repeated = self.own.unanswered.withholds_news(from);
                let ack = Ack { sent, promised, arrived: now };
                self.own.record_ack(from, ack, *stored);
                self.majority.record_vote(from.tag, ack);
                if was_repeated {
                    self.send_beat(from, now); // only a new beat renews the lease
                }
                for verdicts in self.roster.sync_verdicts(from, *digest) {
                    self.send(from, verdicts);
                }
            }
            LeaseMessageBody::Fenced => self.step_down(now),
            LeaseMessageBody::Declare { set } => self.store_witness_set(from, set, now),
            LeaseMessageBody::Stored { ver } => self.own.record_stored(from, *ver),
            &LeaseMessageBody::Prepare { over, ballot, ver, ref without } => {
                let response = self.on_prepare(VoteRequest { from, over, ballot, ver, without }, now);
                self.send(from, response);
            }
            &LeaseMessageBody::Accept { over, ballot, ver, ref without, ref heirs } => {
                let response = self.on_accept(VoteRequest { from, over, ballot, ver, without }, heirs, now);
                self.send(from, response);
            }
            LeaseMessageBody::Promised { over, ballot, accepted } => {
                self.on_promise(from, *over, *ballot, accepted, now)
            }
            LeaseMessageBody::Accepted { over, ballot } => self.on_accepted(from, *over, *ballot, now),
            LeaseMessageBody::No { over, ballot, why } => self.on_reject(*over, *ballot, why, now),
            LeaseMessageBody::Verdicts(verdicts) => {
                for verdict in verdicts {
                    self.yield_to_rival(verdict, now);
                    self.apply_verdict(verdict, now);
                }
            }
        }
    }

    /// Takes the pending effects, in the order in which they must be executed.
    pub fn effects(&mut self) -> Vec<Effect> {
        std::mem::take(&mut self.effects)
    }

    /// Records that this incarnation exists, and marks the earlier ones as dead.
    fn observe_incarnation(&mut self, from: NodeRef, now: Ms) {
        if self.roster.update_latest_incarnation(from) {
            let first = NodeRef { inc: Incarnation(0), ..from };
            let earlier: Vec<_> = self.roster.peers.range(first..from).map(|(node, _)| *node).collect();
            for node in earlier {
                self.mark_gone(node, now);
            }
        }
    }

    fn apply_verdict(&mut self, verdict: &Verdict, now: Ms) {
        if !self.roster.add_verdict(verdict) {
            return;
        }
        self.roster.update_latest_incarnation(verdict.over);
        let has_drained = self.roster.peers.get(&verdict.over).is_some_and(|peer| peer.is_draining);
        if has_drained || (verdict.over == self.me() && self.is_leaving) {
            // A drained node exits as its next incarnation.
            self.majority.table.end(next_incarnation(verdict.over));
            self.review_seats(now);
        }
        self.own.forget(verdict.over);
        self.proposals.remove(&verdict.over);
        self.probed.remove(&verdict.over);
        if let Some(LeasePeer { heard_at, refusals: Some(refusals), .. }) =
            self.roster.peers.remove(&verdict.over)
        {
            // Keep the refusals: as this node's witness, the peer counts towards quorums until it is known to be dead.
            self.roster.peer(verdict.over, heard_at).refusals = Some(refusals);
        }
        self.effects.push(Effect::IncarnationEnded(verdict.clone()));
        if verdict.over == self.me() {
            let next = next_incarnation(self.me());
            self.reincarnate(next, verdict.heirs == [next], now);
        }
    }

    /// Continues as a new incarnation, discarding this node's lease state and proposals.
    fn reincarnate(&mut self, next: NodeRef, heir: bool, now: Ms) {
        let was = self.me();
        self.roster.me = next;
        self.roster.latest.insert(self.me().tag, self.me().inc);
        self.own.reset();
        self.own.resigned = self.is_leaving;
        self.own.is_expelled = !heir && !self.is_leaving && self.rules.enforces(LeaseRule::RejoinAfterAnswer);
        self.proposals.clear();
        self.silence.on_rebirth(now);
        self.effects.push(Effect::Reborn { was, heir });
    }

    fn send(&mut self, to: NodeRef, body: LeaseMessageBody) {
        let seating = self.seating_for(to, &body);
        self.effects.push(Effect::Send { to, body, seating });
    }

    fn send_all(&mut self, messages: Vec<(NodeRef, LeaseMessageBody)>) {
        for (to, body) in messages {
            self.send(to, body);
        }
    }
}

#[cfg(test)]
mod tests;
