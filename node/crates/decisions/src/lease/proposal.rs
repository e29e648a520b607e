//! The proposer role of Paxos for verdicts, and the conditions for starting a proposal.

use super::roster::Roster;
use super::{
    BEAT_INTERVAL, Lease, LeasePeer, LeaseRule, Ms, RANK_STEP_PROOF, RANK_STEP_SILENCE, SILENCE_TIMEOUT,
};
use crate::witness;
use crate::witness::Quorum;
use proto::id::NodeRef;
use proto::wire::{Ballot, LeaseMessageBody, Phase, Verdict, VetoReason, WitnessSet};
use std::collections::BTreeSet;

/// Bounds of the retransmission backoff. It starts short, since peers learn of a death milliseconds apart, and grows,
/// since some of them may be dead too.
const RETRY_MIN: Ms = 20;
const RETRY_MAX: Ms = 1_000;
/// A proposal that is undecided after this long restarts with a higher ballot.
const PROPOSAL_TIMEOUT: Ms = 2_000;
/// Backoff after losing to a higher ballot: 30 to 190 ms, varying by node and round.
const BACK_OFF: Ms = 30;
const BACK_OFF_SPREAD: Ms = 160;

/// How long a verdict on a dead process is pursued while no request waits for its sessions.
const UNNEEDED_VERDICT_TIMEOUT: Ms = 20_000;

#[derive(Clone, Debug, Hash)]
pub(super) struct Proposal {
    /// The voters: the latest known witness set of the node, if any is known.
    set: Option<WitnessSet>,
    ballot: Ballot,
    stage: Stage,
    began: Ms,
    retry_at: Ms,
    /// The current retransmission interval.
    retry_interval: Ms,
}

#[derive(Clone, Debug, Hash)]
enum Stage {
    Preparing {
        promised: BTreeSet<NodeRef>,
        highest: Option<(Ballot, Vec<NodeRef>)>,
    },
    Accepting {
        heirs: Vec<NodeRef>,
        accepted: BTreeSet<NodeRef>,
    },
    /// Another proposer has a higher ballot.
    BackingOff {
        until: Ms,
    },
}

/// The fields common to `Prepare` and `Accept` requests.
#[derive(Clone, Copy, Debug)]
pub(super) struct VoteRequest<'a> {
    pub(super) from: NodeRef,
    pub(super) over: NodeRef,
    pub(super) ballot: Ballot,
    /// The version of the witness set that the proposer uses.
    pub(super) ver: u32,
    /// Witnesses excluded from the vote because they are dead.
    pub(super) without: &'a [NodeRef],
}

impl Proposal {
    pub(super) fn voters(&self) -> Vec<NodeRef> {
        self.set.as_ref().map(WitnessSet::voters).unwrap_or_default()
    }

    /// Returns whether the nodes in `voted` suffice to decide the verdict on `over`.
    pub(super) fn is_decided(&self, over: NodeRef, voted: &BTreeSet<NodeRef>, roster: &Roster) -> bool {
        let mut others = roster.live_nodes().into_iter().filter(|node| *node != over || over == roster.me);
        match &self.set {
            Some(set) => set.is_decided(|node| voted.contains(&node), |node| roster.is_gone(node), others),
            // If this node does not know the witnesses, its list of live nodes may be incomplete too.
            None => roster.can_decide_without_witnesses(over) && others.all(|node| voted.contains(&node)),
        }
    }

    /// Retransmits immediately, because new evidence may change the voters' responses.
    pub(super) fn retry_now(&mut self, now: Ms) {
        self.retry_at = now;
        self.retry_interval = RETRY_MIN;
    }
}

impl Lease {
    pub(super) fn start_due_proposals(&mut self, now: Ms) {
        let is_due = |(node, peer): &(&NodeRef, &LeasePeer)| {
            self.proposal_time(**node, peer, now).is_some_and(|due| now >= due)
                && !self.proposals.contains_key(node)
        };
        let due: Vec<_> = self.roster.peers.iter().filter(is_due).map(|(node, _)| *node).collect();
        for node in due {
            self.propose(node, now);
        }
    }

    /// Returns when this node should propose a verdict on `node`, or `None` if there is no reason to.
    pub(super) fn proposal_time(&self, node: NodeRef, peer: &LeasePeer, now: Ms) -> Option<Ms> {
        // A minority may consist of a node's witnesses, while the majority knows none and decides without them.
        if !self.roster.has_exited(node.tag) && !self.has_majority(now) {
            return None;
        }
        let probe = self.probed.get(&node);
        if let Some(since) = self.roster.gone.get(&node) {
            // As far as this node knows, a node without a witness set never owned a session. If a node died while
            // joining, no live node may know some of its witnesses, so their deaths can't be confirmed; hence the time
            // limit.
            let is_new = now.saturating_sub(*since) < UNNEEDED_VERDICT_TIMEOUT;
            let is_needed = (peer.set.is_some() && is_new)
                || (probe.is_some() && (peer.set.is_some() || self.roster.settled));
            return is_needed.then(|| since + self.roster.rank(node) * RANK_STEP_PROOF);
        }

        let phase = self.roster.listed.get(&node);
        let is_needed = probe.is_some() || phase == Some(&Phase::Dead) || peer.acceptor.is_fencing();
        let is_known = || peer.set.is_some() || phase.is_some() || self.roster.settled;
        // Give a node that was just probed time to respond.
        let probe_deadline = probe.map_or(0, |probe| probe.since + BEAT_INTERVAL);
        (is_needed && self.has_evidence_of_death(node, now) && is_known()).then(|| {
            // A proposer must have watched the whole silence. Voters need not, so that their stalls delay no takeover.
            let silent_at = if self.roster.is_gone(node) {
                self.last_contact(node) + SILENCE_TIMEOUT
            } else {
                self.last_contact(node).max(peer.watched_since)
                    + self.silence.takeover_after(node.tag, peer.promised)
            };
            probe_deadline.max(silent_at + self.roster.rank(node) * RANK_STEP_SILENCE)
        })
    }

    pub(super) fn propose(&mut self, over: NodeRef, now: Ms) {
        if self.roster.succession.has_verdict(over) {
            return;
        }
        let known = self.witnesses_of(over).cloned();
        let previous = self.proposals.remove(&over);
        let retry_interval = previous.as_ref().map_or(RETRY_MIN, |proposal| proposal.retry_interval);
        let previous = previous.and_then(|proposal| proposal.set);
        let set = [known, previous].into_iter().flatten().max_by_key(|set| set.ver);
        self.ballots += 1;
        let ballot = Ballot { n: self.ballots, by: self.me() };
        let stage = Stage::Preparing { promised: BTreeSet::new(), highest: None };
        self.proposals
            .insert(over, Proposal { set, ballot, stage, began: now, retry_at: now, retry_interval });
        self.request_votes(over, now);
    }

    pub(super) fn drive_proposals(&mut self, now: Ms) {
        for over in self.proposals.keys().copied().collect::<Vec<_>>() {
            let is_due = |peer| self.proposal_time(over, peer, now).is_some();
            if over != self.me() && !self.roster.peers.get(&over).is_some_and(is_due) {
                self.proposals.remove(&over); // the node responded again, or no request waits for it any more
                continue;
            }
            let Some(proposal) = self.proposals.get(&over) else { continue };
            let should_restart = match proposal.stage {
                Stage::BackingOff { until } => now >= until,
                Stage::Preparing { .. } | Stage::Accepting { .. } => {
                    now.saturating_sub(proposal.began) > PROPOSAL_TIMEOUT
                }
            };
            if should_restart {
                self.propose(over, now);
            } else if now >= proposal.retry_at {
                self.request_votes(over, now);
            }
        }
    }

    /// Sends the current request to all voters that have not responded, and handles it locally if this node is one.
    fn request_votes(&mut self, over: NodeRef, now: Ms) {
        let living = self.roster.live_nodes();
        let Some(proposal) = self.proposals.get(&over) else { return };
        let is_known_quorum =
            proposal.set.as_ref().is_some_and(|set| set.has_quorum(|node| !self.roster.is_gone(node)));
        let voters = proposal.voters();

        // If too few witnesses are alive, all live nodes vote, and must confirm that the missing witnesses are dead.
        let without: Vec<_> = if is_known_quorum {
            Vec::new()
        } else {
            voters.iter().copied().filter(|node| *node != over && self.roster.is_gone(*node)).collect()
        };
        let mut recipients: BTreeSet<_> = voters.into_iter().collect();
        if !is_known_quorum {
            recipients.extend(living);
        }

        let ballot = proposal.ballot;
        let ver = proposal.set.as_ref().map_or(0, |set| set.ver);
        let body = match &proposal.stage {
            Stage::BackingOff { .. } => return,
            Stage::Preparing { promised, .. } => {
                recipients.retain(|node| !promised.contains(node));
                LeaseMessageBody::Prepare { over, ballot, ver, without }
            }
            Stage::Accepting { heirs, accepted } => {
                recipients.retain(|node| !accepted.contains(node));
                LeaseMessageBody::Accept { over, ballot, ver, without, heirs: heirs.clone() }
            }
        };
        if let Some(proposal) = self.proposals.get_mut(&over) {
            proposal.retry_at = now + proposal.retry_interval;
            proposal.retry_interval = RETRY_MAX.min(proposal.retry_interval * 2);
        }

        let is_voter = recipients.remove(&self.me());
        recipients.remove(&over);
        for node in recipients {
            self.send(node, body.clone());
        }
        if is_voter {
            self.vote_locally(body, now);
        }
    }

    fn vote_locally(&mut self, body: LeaseMessageBody, now: Ms) {
        let me = self.me();
        let response = match body {
            LeaseMessageBody::Prepare { over, ballot, ver, without } => {
                self.on_prepare(VoteRequest { from: me, over, ballot, ver, without: &without }, now)
            }
            LeaseMessageBody::Accept { over, ballot, ver, without, heirs } => {
                self.on_accept(VoteRequest { from: me, over, ballot, ver, without: &without }, &heirs, now)
            }
            other @ (LeaseMessageBody::Beat { .. }
            | LeaseMessageBody::Acked { .. }
            | LeaseMessageBody::Fenced
            | LeaseMessageBody::Declare { .. }
            | LeaseMessageBody::Stored { .. }
            | LeaseMessageBody::Promised { .. }
            | LeaseMessageBody::Accepted { .. }
            | LeaseMessageBody::No { .. }
            | LeaseMessageBody::Verdicts(_)) => other,
        };
        match response {
            LeaseMessageBody::Promised { over, ballot, accepted } => {
                self.on_promise(me, over, ballot, &accepted, now)
            }
            LeaseMessageBody::Accepted { over, ballot } => self.on_accepted(me, over, ballot, now),
            LeaseMessageBody::No { over, ballot, why } => self.on_reject(over, ballot, &why, now),
            LeaseMessageBody::Beat { .. }
            | LeaseMessageBody::Acked { .. }
            | LeaseMessageBody::Fenced
            | LeaseMessageBody::Declare { .. }
            | LeaseMessageBody::Stored { .. }
            | LeaseMessageBody::Prepare { .. }
            | LeaseMessageBody::Accept { .. }
            | LeaseMessageBody::Verdicts(_) => {}
        }
    }

    // --- acceptor side ---

    pub(super) fn on_prepare(&mut self, request: VoteRequest<'_>, now: Ms) -> LeaseMessageBody {
        if let Some(refusal) = self.reject_invalid_vote_request(request, now) {
            return refusal;
        }
        let VoteRequest { from, over, ballot, .. } = request;
        let peer = self.roster.peer(over, now);
        if from != over || now < peer.judged_until {
            peer.judged_until = now + PROPOSAL_TIMEOUT;
        }
        match peer.acceptor.prepare(ballot) {
            Ok(accepted) => LeaseMessageBody::Promised { over, ballot, accepted },
            Err(promised) => LeaseMessageBody::No { over, ballot, why: VetoReason::Promised(promised) },
        }
    }

    pub(super) fn on_accept(
        &mut self,
        request: VoteRequest<'_>,
        heirs: &[NodeRef],
        now: Ms,
    ) -> LeaseMessageBody {
        if let Some(refusal) = self.reject_invalid_vote_request(request, now) {
            return refusal;
        }
        let VoteRequest { over, ballot, .. } = request;
        let keeps_promises = self.rules.enforces(LeaseRule::KeepPromises);
        match self.roster.peer(over, now).acceptor.accept(ballot, heirs, keeps_promises) {
            Ok(()) => LeaseMessageBody::Accepted { over, ballot },
            Err(promised) => LeaseMessageBody::No { over, ballot, why: VetoReason::Promised(promised) },
        }
    }

    /// Returns a rejection if the request is unacceptable regardless of its ballot.
    fn reject_invalid_vote_request(&mut self, request: VoteRequest<'_>, now: Ms) -> Option<LeaseMessageBody> {
        let VoteRequest { from, over, ballot, ver, without } = request;
        if let Some(verdict) = self.roster.succession.verdict(over) {
            return Some(LeaseMessageBody::Verdicts(vec![verdict]));
        }
        // Reject a proposer whose own incarnation has ended, and send it that verdict, which it may not know yet.
        if let Some(verdict) = self.roster.succession.verdict(from) {
            return Some(LeaseMessageBody::Verdicts(vec![verdict]));
        }

        let set = self.witnesses_of(over);
        if let Some(newer) = set.filter(|set| set.ver > ver && self.rules.enforces(LeaseRule::LatestSet)) {
            return Some(LeaseMessageBody::No { over, ballot, why: VetoReason::Newer(newer.clone()) });
        }
        let set_is_known = set.is_some();
        self.roster.peer(over, now);
        let has_evidence = from == over
            || (self.has_evidence_of_death(over, now)
                && (ver > 0 || set_is_known || self.roster.can_decide_without_witnesses(over)));
        let may_vote = set_is_known || !self.roster.may_lack_verdicts(now);
        let agrees = has_evidence && may_vote && without.iter().all(|node| self.roster.is_gone(*node));
        (!agrees).then_some(LeaseMessageBody::No { over, ballot, why: VetoReason::NoEvidence })
    }

    // --- proposer side ---

    pub(super) fn on_promise(
        &mut self,
        from: NodeRef,
        over: NodeRef,
        ballot: Ballot,
        accepted: &Option<(Ballot, Vec<NodeRef>)>,
        now: Ms,
    ) {
        let Some(proposal) = self.proposals.get_mut(&over).filter(|proposal| proposal.ballot == ballot)
        else {
            return;
        };
        let Stage::Preparing { promised, highest } = &mut proposal.stage else { return };
        promised.insert(from);
        if let Some(accepted) = accepted
            && highest.as_ref().is_none_or(|(highest, _)| *highest < accepted.0)
        {
            *highest = Some(accepted.clone());
        }

        let (promised, highest) = (promised.clone(), highest.clone());
        if !proposal.is_decided(over, &promised, &self.roster) {
            return;
        }
        let adopted =
            highest.filter(|_| self.rules.enforces(LeaseRule::AdoptAcceptedProposal)).map(|(_, heirs)| heirs);
        let heirs =
            adopted.unwrap_or_else(|| self.roster.choose_heirs(over, proposal.set.as_ref(), self.is_leaving));
        proposal.stage = Stage::Accepting { heirs, accepted: BTreeSet::new() };
        self.request_votes(over, now);
    }

    pub(super) fn on_accepted(&mut self, from: NodeRef, over: NodeRef, ballot: Ballot, now: Ms) {
        let Some(proposal) = self.proposals.get_mut(&over).filter(|proposal| proposal.ballot == ballot)
        else {
            return;
        };
        let Stage::Accepting { heirs, accepted } = &mut proposal.stage else { return };
        accepted.insert(from);
        let (heirs, accepted) = (heirs.clone(), accepted.clone());
        if !proposal.is_decided(over, &accepted, &self.roster) {
            return;
        }
        let verdict = Verdict { over, heirs };
        let others = self.roster.listed.keys().copied().filter(|node| !self.roster.is_gone(*node));
        for node in others.chain([over].into_iter().filter(|over| *over != self.me())).collect::<Vec<_>>() {
            self.send(node, LeaseMessageBody::Verdicts(vec![verdict.clone()]));
        }
        self.apply_verdict(&verdict, now);
    }

    pub(super) fn on_reject(&mut self, over: NodeRef, ballot: Ballot, why: &VetoReason, now: Ms) {
        let me = self.me();
        let Some(proposal) = self.proposals.get_mut(&over).filter(|proposal| proposal.ballot == ballot)
        else {
            return;
        };
        match why {
            VetoReason::NoEvidence => {} // the voter may have evidence by the next retry
            VetoReason::Promised(promised) => {
                self.ballots = self.ballots.max(promised.n);
                let spread = witness::rank(over.tag, me) ^ u64::from(self.ballots).wrapping_mul(0x9e37_79b9);
                let until = now + BACK_OFF + spread % BACK_OFF_SPREAD;
                proposal.stage = Stage::BackingOff { until };
            }
            VetoReason::Newer(set) => {
                if proposal.set.as_ref().is_none_or(|known| known.ver < set.ver) {
                    proposal.set = Some(set.clone());
                    self.propose(over, now);
                }
            }
        }
    }
}
