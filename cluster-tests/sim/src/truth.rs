//! The ground truth about all sessions and processes, as recorded for the checker.

use super::process::{Drain, SessionPresence};
use super::requests::{Pid, SessionKind, Uid};
use proto::id::{NodeRef, Nonce};
use proto::wire::EraId;
use ringway_decisions::lease::Ms;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    pub invariant: &'static str,
    pub text: String,
}

/// The ground truth about one session.
#[derive(Clone, Debug)]
pub(super) struct SessionTruth {
    pub(super) kind: SessionKind,
    pub(super) opener: NodeRef,
    /// Set once the client has the session's id; `true` if a standby had a copy by then.
    pub(super) opened: Option<bool>,
    pub(super) ended: bool,
    pub(super) is_end_acked: bool,
    pub(super) served_by: BTreeMap<u32, NodeRef>,
    pub(super) served_in: u32,
    pub(super) counter: u64,
    /// How many processes had exited when the client got the id.
    pub(super) ends_before: usize,
    /// The client's settings, in order.
    pub(super) settings: Vec<Arc<str>>,
    /// The nodes that handed the session over without a verdict, each with the epoch.
    pub(super) handovers: Vec<(NodeRef, u32)>,
    /// A handover was forgotten but its copies may remain, so later owners continue from its epoch.
    pub(super) is_ahead: bool,
}

impl SessionTruth {
    /// Forgets handovers that no live node knows of, so that their epochs may be reused.
    pub(super) fn forget_handovers(&mut self, is_known: impl Fn(NodeRef) -> bool) {
        let lost =
            self.handovers.iter().filter(|(sender, _)| !is_known(*sender)).map(|(_, epoch)| *epoch).min();
        let Some(lost) = lost else { return };
        self.handovers.retain(|(sender, epoch)| is_known(*sender) && *epoch < lost);
        self.served_by.retain(|epoch, _| *epoch < lost);
        self.served_in = self.served_by.keys().next_back().copied().unwrap_or(0);
        self.is_ahead = true;
    }

    /// Returns the 1-based index of `setting` among the client's settings, or 0.
    pub(super) fn setting_index(&self, setting: Option<&Arc<str>>) -> usize {
        self.settings.iter().rposition(|other| Some(other) == setting).map_or(0, |index| index + 1)
    }

    /// Returns whether no node may serve the session any more. After two process exits an orphaned copy may be revived,
    /// which is outside the guarantees.
    pub(super) fn has_ended_for_all(&self, ends: usize) -> bool {
        self.is_end_acked && ends <= self.ends_before + 1
    }
}

#[derive(Debug, Default)]
pub(super) struct Checker {
    pub(super) violation: Option<Violation>,
    /// Whether a node has been ready while it listed all nodes as active.
    pub(super) has_formed: bool,
    /// The hosts that have ever held a lease.
    pub(super) joined: BTreeSet<usize>,
    /// The era in which a node has last held a lease.
    pub(super) era: EraId,
    pub(super) verdicts: BTreeMap<NodeRef, Vec<NodeRef>>,
    /// How often each incarnation had rebuilt its lease when it got its verdict, even one that is forgotten.
    pub(super) rebuilds_at_verdict: BTreeMap<NodeRef, u64>,
    /// The number of processes that have crashed or left.
    pub(super) ends: usize,
    pub(super) sessions: BTreeMap<Nonce, SessionTruth>,
    /// How often each call has run at the backend.
    pub(super) runs: BTreeMap<Uid, u32>,
    /// Calls that were reported to clients as not run.
    pub(super) unrun: BTreeSet<Uid>,
    /// When each exited process last ran.
    pub(super) ended_at: BTreeMap<NodeRef, Ms>,
    /// Since when each process has been without a lease.
    pub(super) parked: BTreeMap<Pid, Ms>,
    /// The version of each process's copy of a session, and since when it has had it.
    pub(super) copies: BTreeMap<(Pid, Nonce), ((u32, u32), Ms)>,
    /// The index of the latest setting that each process has had in a copy.
    pub(super) settings: BTreeMap<(Pid, Nonce), usize>,
    /// The drains that reached their deadline.
    pub(super) overdue_drains: Vec<Drain>,
    /// When each draining process last had work.
    pub(super) busy_at: BTreeMap<Pid, Ms>,
}

impl Checker {
    pub(super) fn has_child(&self, nonce: Nonce) -> bool {
        self.sessions.get(&nonce).is_some_and(|truth| truth.kind.has_child())
    }

    pub(super) fn record_open(&mut self, nonce: Nonce, kind: SessionKind, opener: NodeRef) {
        let truth = SessionTruth {
            kind,
            opener,
            opened: None,
            ended: false,
            is_end_acked: false,
            served_by: BTreeMap::new(),
            served_in: 0,
            counter: 0,
            ends_before: 0,
            settings: Vec::new(),
            handovers: Vec::new(),
            is_ahead: false,
        };
        self.sessions.insert(nonce, truth);
    }

    pub(super) fn record_open_response(&mut self, nonce: Nonce, copied: bool) {
        if let Some(truth) = self.sessions.get_mut(&nonce) {
            truth.opened = Some(copied);
            truth.ends_before = self.ends;
        }
    }

    pub(super) fn record_end(&mut self, nonce: Nonce) {
        if let Some(truth) = self.sessions.get_mut(&nonce) {
            truth.ended = true;
        }
    }

    pub(super) fn record_setting(&mut self, nonce: Nonce, setting: Arc<str>) {
        if let Some(truth) = self.sessions.get_mut(&nonce) {
            truth.settings.push(setting);
        }
    }

    /// Records that all standbys know of a session's end, unless a live process may hold a copy from an incarnation
    /// with a verdict, which is never notified.
    pub(super) fn record_end_acked(
        &mut self,
        nonce: Nonce,
        mut living: impl Iterator<Item = (NodeRef, bool)>,
    ) {
        if living.any(|(node, has_past)| has_past || self.verdicts.contains_key(&node)) {
            return;
        }
        if let Some(truth) = self.sessions.get_mut(&nonce) {
            truth.is_end_acked = true;
        }
    }

    /// Records that a standby was dismissed.
    pub(super) fn record_dismissal(&mut self, pid: Pid, nonce: Nonce) {
        self.copies.remove(&(pid, nonce));
        self.settings.remove(&(pid, nonce));
    }

    /// Forgets verdicts that were lost with every node that knew or accepted them. That is outside the guarantees, so
    /// ownership may be decided again.
    pub(super) fn forget_verdicts(&mut self, is_known: impl Fn(NodeRef) -> bool) {
        let before = self.verdicts.len();
        self.verdicts.retain(|over, _| is_known(*over));
        if self.verdicts.len() < before {
            for truth in self.sessions.values_mut() {
                truth.served_by.clear();
                truth.served_in = 0;
                truth.is_end_acked = false;
            }
        }
    }

    /// Records a handover that no verdict covers yet.
    pub(super) fn record_handover(&mut self, nonce: Nonce, sender: NodeRef, epoch: u32) {
        let is_new = |truth: &&mut SessionTruth| !truth.handovers.contains(&(sender, epoch));
        if let Some(truth) = self.sessions.get_mut(&nonce).filter(is_new) {
            truth.handovers.push((sender, epoch));
        }
    }

    /// Forgets handovers whose sender was lost with all nodes that knew its heirs, unless a node still owns the
    /// session. The others may then choose different heirs, which is outside the guarantees.
    pub(super) fn forget_handovers(
        &mut self,
        is_known: impl Fn(NodeRef) -> bool,
        held: impl Fn(Nonce) -> SessionPresence,
    ) {
        let given =
            self.sessions.iter_mut().filter(|(_, truth)| truth.is_ahead || !truth.handovers.is_empty());
        for (nonce, truth) in given {
            let held = held(*nonce);
            if held != SessionPresence::Owned {
                truth.forget_handovers(&is_known);
            }
            if truth.is_ahead && held == SessionPresence::Nowhere {
                // From the verdicts alone, epochs are counted as if there had been no handover.
                truth.served_by.clear();
                truth.served_in = 0;
                truth.is_ahead = false;
            }
        }
    }

    /// Records a process exit, dated when the process last ran.
    pub(super) fn record_exit(&mut self, pid: Pid, node: NodeRef, last_ran: Ms) {
        self.ends += 1;
        self.ended_at.insert(node, last_ran);
        self.parked.remove(&pid);
        self.copies.retain(|(holder, _), _| *holder != pid);
        self.settings.retain(|(holder, _), _| *holder != pid);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::id::{Incarnation, Tag};

    #[test]
    fn handover_is_forgotten_only_when_no_node_knows_it() {
        let (nonce, [sender, earlier]) =
            (Nonce([1; 12]), [1, 2].map(|tag| NodeRef { tag: Tag(tag), inc: Incarnation(1) }));
        let served = |is_known: bool, held: SessionPresence| {
            let mut checker = Checker::default();
            checker.record_open(nonce, SessionKind::Reinitialized, earlier);
            checker.record_handover(nonce, earlier, 2);
            checker.record_handover(nonce, sender, 3);
            let truth = checker.sessions.get_mut(&nonce).expect("it was born");
            truth.served_by = (1..=3).map(|epoch| (epoch, sender)).collect();
            truth.served_in = 3;
            checker.forget_handovers(|node| node == earlier || is_known, |_| held);
            let truth = &checker.sessions[&nonce];
            (truth.served_by.len(), truth.served_in)
        };
        for held in [SessionPresence::Nowhere, SessionPresence::Copied, SessionPresence::Owned] {
            assert_eq!(served(true, held), (3, 3), "a live node knows the heirs");
        }
        assert_eq!(served(false, SessionPresence::Owned), (3, 3), "the recipient is alive");
        assert_eq!(served(false, SessionPresence::Copied), (2, 2), "earlier epochs stay valid");
        assert_eq!(served(false, SessionPresence::Nowhere), (0, 0), "nobody knows of any epoch");
    }

    #[test]
    fn session_end_is_not_final_while_an_old_copy_exists() {
        let (nonce, opener) = (Nonce([1; 12]), NodeRef { tag: Tag(1), inc: Incarnation(1) });
        let standby = NodeRef { tag: Tag(2), inc: Incarnation(2) };
        for (has_past, known) in [(true, false), (false, true)] {
            let mut checker = Checker::default();
            checker.record_open(nonce, SessionKind::Reinitialized, opener);
            checker.record_end_acked(nonce, [(opener, false), (standby, has_past)].into_iter());
            assert_eq!(checker.sessions[&nonce].has_ended_for_all(0), known);
        }
    }
}
