//! The effects of one fault: which sessions had to be taken over, how long that took, what clients noticed,
//! and which failed calls it excuses. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::super::schedule::{Fault, FaultKind, UpstreamFault};
use super::observations::{Asked, At, Call, Outcome, SessionNo};

/// What is being waited for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in super::super) enum Wait {
    /// That other nodes serve the sessions of the nodes that were hit.
    Takeover,
    /// That every session is served after the fault was reverted.
    Service,
}

/// A session of a node that was hit is served again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in super::super) struct Served {
    /// Since the fault.
    pub(in super::super) after: Duration,
    /// Whether a node served it that was not hit.
    pub(in super::super) by_other: bool,
}

/// What clients noticed from the fault until everything had recovered.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(in super::super) struct Noticed {
    /// All calls that were sent in that time.
    pub(in super::super) calls: u64,
    pub(in super::super) failed: u64,
    pub(in super::super) slowest: Duration,
    /// Streams that ended and were opened again.
    pub(in super::super) streams: u64,
}

/// A fault, and the sessions that it touched.
#[derive(Debug, Clone)]
pub(in super::super) struct Impact {
    pub(in super::super) fault: Fault,
    pub(in super::super) at: At,
    pub(in super::super) healed: Option<At>,
    pub(in super::super) ended: Option<At>,
    /// Why the fault did not happen as planned; its times are meaningless then.
    pub(in super::super) mishap: Option<String>,
    /// For each session of the nodes that were hit: when another node served it, or they themselves after the
    /// fault.
    pub(in super::super) takeovers: BTreeMap<SessionNo, Option<Served>>,
    /// For each session in use: the time from the end of the fault until it was served.
    pub(in super::super) after_healing: BTreeMap<SessionNo, Option<Duration>>,
    /// Sessions whose owner changed although the fault had not hit it.
    pub(in super::super) needless: BTreeSet<SessionNo>,
    pub(in super::super) noticed: Noticed,
    /// Whether the other nodes were hit as well: if a cluster splits into two halves, either may be the one
    /// that serves nothing.
    hits_all: bool,
}

impl Impact {
    pub(super) fn new(fault: Fault, at: At, sessions: Vec<SessionNo>, nodes: usize) -> Impact {
        Impact {
            hits_all: fault.kind.is_silent() && 2 * fault.nodes.len() >= nodes,
            fault,
            at,
            healed: None,
            ended: None,
            mishap: None,
            takeovers: sessions.into_iter().map(|no| (no, None)).collect(),
            after_healing: BTreeMap::new(),
            needless: BTreeSet::new(),
            noticed: Noticed::default(),
        }
    }

    pub(super) fn healed(&mut self, at: At, sessions: Vec<SessionNo>) {
        self.healed = Some(at);
        self.after_healing = sessions.into_iter().map(|no| (no, None)).collect();
    }

    /// A call was answered. That ends the wait for its session, unless a node that was hit may have answered:
    /// one that is cut off serves its own clients until its lease ends.
    pub(super) fn served(&mut self, call: &Call) {
        let is_back = self.healed.is_some_and(|healed| call.sent >= healed);
        let by_owner = call.owner.as_ref().is_some_and(|owner| self.takes(owner));
        if call.sent >= self.at
            && (is_back || !(by_owner || self.takes(&call.entry)))
            && let Some(open @ None) = self.takeovers.get_mut(&call.session)
        {
            *open = Some(Served { after: call.done.saturating_sub(self.at), by_other: !by_owner });
        }
        if let Some(healed) = self.healed
            && call.sent >= healed
            && let Some(open @ None) = self.after_healing.get_mut(&call.session)
        {
            *open = Some(call.done.saturating_sub(healed));
        }
    }

    /// A call has ended, answered or not.
    pub(super) fn noticed(&mut self, call: &Call) {
        if self.is_during(call) {
            self.noticed.calls += 1;
            self.noticed.failed += u64::from(!call.outcome.is_good());
            self.noticed.slowest = self.noticed.slowest.max(call.done.saturating_sub(call.sent));
        }
    }

    /// Whether the call was sent before everything had recovered.
    pub(super) fn is_during(&self, call: &Call) -> bool {
        call.done >= self.at && self.ended.is_none_or(|ended| call.sent <= ended)
    }

    /// The sessions that are still waited for.
    pub(super) fn waiting(&self, wait: Wait) -> Vec<SessionNo> {
        let all: Vec<SessionNo> = match wait {
            Wait::Takeover => self.takeovers.keys().copied().collect(),
            Wait::Service => self.after_healing.keys().copied().collect(),
        };
        all.into_iter().filter(|no| self.is_waiting(wait, *no)).collect()
    }

    pub(super) fn is_waiting(&self, wait: Wait, session: SessionNo) -> bool {
        match wait {
            Wait::Takeover => self.takeovers.get(&session).is_some_and(Option::is_none),
            Wait::Service => self.after_healing.get(&session).is_some_and(Option::is_none),
        }
    }

    /// The session's owner has changed.
    pub(super) fn moved(&mut self, session: SessionNo) {
        if self.ended.is_none() && self.fault.kind.leaves_owners() {
            self.needless.insert(session);
        }
    }

    /// Whether the call may fail (docs/failover.md#calls-in-progress). A drain excuses no failure, nor do
    /// lost packets and busy cores.
    pub(super) fn excuses(&self, call: &Call) -> bool {
        if let FaultKind::Upstream(fault) = self.fault.kind {
            let is_honest = matches!(call.outcome, Outcome::Honest { .. } | Outcome::BadGateway);
            return fault != UpstreamFault::ConfigReload && is_honest && self.is_during(call);
        }
        let is_hit = call.done >= self.at && self.healed.is_none_or(|healed| call.sent <= healed);
        self.fault.kind.is_abrupt() && is_hit && (self.was_entry(call) || self.was_in_progress(call))
    }

    /// A client itself has to handle the loss of the node that it is connected to. But no node may answer
    /// that a session is gone, or give an answer that docs/clients.md#errors does not allow.
    fn was_entry(&self, call: &Call) -> bool {
        let is_honest = match call.outcome {
            Outcome::Honest { .. } | Outcome::Broken | Outcome::TimedOut => true,
            Outcome::Counted(_)
            | Outcome::Named(_)
            | Outcome::Read
            | Outcome::NotFound
            | Outcome::BadGateway
            | Outcome::Strange(_) => false,
        };
        is_honest && (self.hits_all || self.takes(&call.entry))
    }

    /// A call that was sent to an owner that was hit may have run there, and must not be repeated unless it
    /// only reads. Its client has to be told that.
    fn was_in_progress(&self, call: &Call) -> bool {
        let was_before_takeover = match self.takeovers.get(&call.session) {
            Some(Some(served)) => call.sent <= self.at + served.after,
            Some(None) => true,
            None => false,
        };
        let is_told = matches!(call.outcome, Outcome::Honest { may_have_run: true, .. });
        was_before_takeover && is_told && call.asked != Asked::Read
    }

    fn takes(&self, node: &str) -> bool {
        self.fault.nodes.iter().any(|taken| taken == node)
    }
}
