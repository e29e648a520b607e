//! Records what clients observe, in any feasible order, and decides whether the run passes. Pure: times are relative to
//! the run's start.
//!
//! `book` checks one session, `impact` tracks one fault's effects and the failures that it excuses, and `tally` counts
//! the calls. `work` has the rule for long work in a drain. `observations` has the shared types.

mod book;
mod impact;
mod observations;
mod tally;
#[cfg(test)]
mod tests;
mod work;

use std::collections::BTreeMap;

use super::options::Upstreams;
use crate::chaos::fault_kinds;
use book::SessionHistory;
pub(super) use impact::{
    ClientStats, DETECTION_TIME, FaultImpact, RecoveryGoal, SILENT_OWNER_LIMIT, TAKEOVER_LIMIT,
};
pub(super) use observations::{
    Call, CallKind, Finding, FollowUp, Outcome, Ownership, RunTime, SessionNo, ViolationKind,
};
use ringway_chaos::schedule::{Fault, FaultKind};
pub(super) use tally::{CallTally, Failure};
pub(super) use work::{Drain, Work};

/// All observations of a run.
#[derive(Debug)]
pub(super) struct Ledger {
    upstreams: Upstreams,
    /// The number of nodes in the cluster.
    nodes: usize,
    books: Vec<SessionHistory>,
    /// The session that each upstream session belongs to.
    names: BTreeMap<String, SessionNo>,
    impacts: Vec<FaultImpact>,
    drains: Vec<Drain>,
    tally: CallTally,
    findings: Vec<Finding>,
    /// When each entry node has last answered with error -31001.
    refused_at: BTreeMap<String, RunTime>,
}

impl Ledger {
    pub(super) fn new(upstreams: Upstreams, nodes: usize) -> Ledger {
        Ledger {
            refused_at: BTreeMap::new(),
            upstreams,
            nodes,
            books: Vec::new(),
            names: BTreeMap::new(),
            impacts: Vec::new(),
            drains: Vec::new(),
            tally: CallTally::default(),
            findings: Vec::new(),
        }
    }

    /// Registers a new session and returns its number.
    pub(super) fn add_session(&mut self) -> SessionNo {
        self.books.push(SessionHistory::default());
        self.books.len() - 1
    }

    /// Records a completed call, and returns whether its session's owner must be looked up.
    pub(super) fn record_call(&mut self, call: &Call) -> FollowUp {
        for impact in &mut self.impacts {
            impact.record_call(call);
        }
        if matches!(call.outcome, Outcome::NotServed { .. }) {
            self.refused_at.insert(call.entry.clone(), call.done);
        }
        if call.outcome == Outcome::Refused {
            self.tally.told += 1;
            let needless = self.books[call.session].check_refusal(self.upstreams);
            self.record_violation(call.session, call.done, needless);
            return FollowUp::Nothing;
        }
        if !call.outcome.is_success() {
            self.record_failure(call);
            return FollowUp::Nothing;
        }
        self.tally.ok += 1;
        for impact in &mut self.impacts {
            impact.record_success(call);
        }
        let stalled = self.impacts.iter().find(|impact| impact.has_stalled(call));
        let stalled =
            stalled.map(|impact| (ViolationKind::Unserved, format!("a call waited out {}", impact.fault)));
        self.record_violation(call.session, call.done, stalled);
        let mut is_unplaced = false;
        if let Some(owner) = &call.owner {
            is_unplaced = call.epoch.is_none() && self.books[call.session].owner() != Some(owner);
            self.record_owner(&Ownership {
                session: call.session,
                owner: owner.clone(),
                epoch: call.epoch,
                sent: call.sent,
                done: call.done,
                has_served: true,
            });
        }
        let book = &mut self.books[call.session];
        let wrong = match &call.outcome {
            Outcome::Counted(number) => book.check_number(self.upstreams, *number),
            Outcome::Named(name) => match self.names.get(name) {
                Some(other) if *other != call.session => {
                    Some((ViolationKind::OtherSession, format!("{name} is session {other}'s")))
                }
                Some(_) | None => {
                    self.names.insert(name.clone(), call.session);
                    book.check_name(self.upstreams, name)
                }
            },
            Outcome::Read
            | Outcome::Refused
            | Outcome::NotServed { .. }
            | Outcome::NotFound
            | Outcome::BadGateway
            | Outcome::Broken
            | Outcome::TimedOut
            | Outcome::Unexpected(_) => None,
        };
        let to_explain = book.is_unexplained();
        self.record_violation(call.session, call.done, wrong);
        if is_unplaced || to_explain { FollowUp::LookUp } else { FollowUp::Nothing }
    }

    /// Returns the entry nodes that have failed a call since `since`, and since this was last called.
    pub(super) fn take_refusing_nodes(&mut self, since: RunTime) -> Vec<String> {
        std::mem::take(&mut self.refused_at)
            .into_iter()
            .filter(|(_, at)| *at >= since)
            .map(|(node, _)| node)
            .collect()
    }

    /// Records a piece of an agent's work that has succeeded or failed.
    pub(super) fn record_work(&mut self, work: Work) {
        let Some(why) = &work.failure else {
            self.tally.ok += 1;
            *self.tally.work.entry(work.kind).or_default() += 1;
            return;
        };
        let reason = format!("agent's {}: {why}", work.kind);
        if self.impacts.iter().any(|impact| impact.may_break(work.sent, work.done))
            || self.drains.iter().any(|drain| drain.excuses(&work, self.upstreams))
        {
            *self.tally.excused.entry(reason).or_default() += 1;
            return;
        }
        let fault = self.impacts.iter().rfind(|impact| impact.at <= work.done);
        self.tally.failures.push(Failure {
            sent: work.sent,
            took: work.done.saturating_sub(work.sent),
            session: work.agent,
            entry: work.entry,
            owner: None,
            fault: fault.map(|impact| impact.fault.to_string()),
            reason,
        });
    }

    /// Records that an agent's call was refused because its server was replaced.
    pub(super) fn record_agents_refusal(&mut self) {
        self.tally.told += 1;
    }

    pub(super) fn record_drain(&mut self, drain: Drain) {
        self.drains.push(drain);
    }

    /// Records a node's report of a session's owner.
    pub(super) fn record_owner(&mut self, report: &Ownership) {
        let book = &mut self.books[report.session];
        let before = book.owner().cloned();
        let wrong = book.check_owner(report);
        if before.is_some()
            && book.owner() != before.as_ref()
            && let Some(impact) = self.impacts.last_mut()
        {
            impact.record_owner_change(report.session);
        }
        self.record_violation(report.session, report.done, wrong);
    }

    pub(super) fn record_fault_start(&mut self, fault: Fault, at: RunTime) {
        let taken = |book: &SessionHistory| {
            !fault_kinds::keeps_owners(fault.kind)
                && book.owner().is_some_and(|owner| fault.nodes.contains(owner))
        };
        let sessions = self.in_use().filter(|(_, book)| taken(book)).map(|(no, _)| no).collect();
        self.books.iter_mut().for_each(|book| book.must_keep_state = fault.kind.is_glitch());
        let mut impact = FaultImpact::new(fault, at, sessions, self.nodes);
        if impact.fault.kind == FaultKind::ZoneLoss {
            impact.unserved = self.in_use().map(|(no, _)| (no, at + TAKEOVER_LIMIT)).collect();
        }
        self.impacts.push(impact);
    }

    /// Records that a server process is about to be killed. Each of its sessions may restart once.
    pub(super) fn expect_server_kill(&mut self, pid: libc::pid_t) {
        let prefix = format!("{pid}:");
        self.books.iter_mut().for_each(|book| book.expect_server_kill(&prefix));
    }

    /// Records that the current fault did not go as planned.
    pub(super) fn record_fault_error(&mut self, why: String) {
        if let Some(impact) = self.impacts.last_mut() {
            impact.error = Some(why);
        }
    }

    /// Records that the current fault was reverted.
    pub(super) fn record_healing(&mut self, at: RunTime) {
        let sessions = self.in_use().map(|(no, _)| no).collect();
        if let Some(impact) = self.impacts.last_mut() {
            impact.healed(at, sessions);
            let what = format!("no write within {TAKEOVER_LIMIT:?} of {}", impact.fault);
            let finding =
                |&session| Finding { kind: ViolationKind::Unserved, session, at, what: what.clone() };
            self.findings.extend(impact.unserved.keys().map(finding));
        }
    }

    /// Records that recovery from the current fault has completed or timed out.
    pub(super) fn record_recovery(&mut self, at: RunTime) {
        if let Some(impact) = self.impacts.last_mut() {
            impact.ended = Some(at);
        }
    }

    /// Records that a client has reopened its stream.
    pub(super) fn record_stream_reopen(&mut self) {
        if let Some(impact) = self.impacts.last_mut().filter(|impact| impact.ended.is_none()) {
            impact.noticed.streams += 1;
        }
    }

    /// Marks a session as unusable; `why` is the last response.
    pub(super) fn mark_lost(&mut self, session: SessionNo, why: String) {
        self.books[session].lost = Some(why);
    }

    /// Marks a session as usable again.
    pub(super) fn mark_regained(&mut self, session: SessionNo) {
        self.books[session].lost = None;
    }

    /// The sessions in use that have not recovered from the current fault.
    pub(super) fn waiting(&self, wait: RecoveryGoal) -> Vec<SessionNo> {
        let unserved = self.current_impact().map(|impact| impact.waiting(wait)).unwrap_or_default();
        unserved.into_iter().filter(|no| self.books[*no].lost.is_none()).collect()
    }

    /// Returns whether this session has yet to recover from the current fault.
    pub(super) fn is_waiting(&self, wait: RecoveryGoal, session: SessionNo) -> bool {
        let is_unserved = self.current_impact().is_some_and(|impact| impact.is_waiting(wait, session));
        is_unserved && self.books[session].lost.is_none()
    }

    /// Returns whether an unanswered call may be waiting for its session's silent owner (docs/failover.md#calls-in-progress).
    pub(super) fn may_await_owner(&self, session: SessionNo, kind: CallKind, sent: RunTime) -> bool {
        self.impacts.last().is_some_and(|impact| impact.may_hold(session, kind, sent))
    }

    pub(super) fn tally(&self) -> &CallTally {
        &self.tally
    }

    pub(super) fn impacts(&self) -> &[FaultImpact] {
        &self.impacts
    }

    /// The number of sessions that were ever opened.
    pub(super) fn sessions(&self) -> usize {
        self.books.len()
    }

    /// Lost sessions, each with the last response.
    pub(super) fn losses(&self) -> impl Iterator<Item = (SessionNo, &str)> {
        self.books.iter().enumerate().filter_map(|(no, book)| Some((no, book.lost.as_deref()?)))
    }

    /// Returns all violations, including upstream sessions that restarted without a later epoch.
    pub(super) fn findings(&self) -> Vec<Finding> {
        let fresh = self.books.iter().enumerate().filter_map(|(no, book)| {
            let (kind, what) = book.unexplained()?;
            Some(Finding { kind, session: no, at: RunTime::MAX, what })
        });
        self.findings.iter().cloned().chain(fresh).collect()
    }

    /// Returns the faults that did not go as planned, such as a node that did not leave in time or come back.
    pub(super) fn fault_errors(&self) -> impl Iterator<Item = &str> {
        self.impacts.iter().filter_map(|impact| impact.error.as_deref())
    }

    /// Returns whether the run passes: no violation, lost session, unexcused failure or fault error.
    pub(super) fn is_clean(&self) -> bool {
        self.findings().is_empty()
            && self.losses().next().is_none()
            && self.tally.failures.is_empty()
            && self.fault_errors().next().is_none()
    }

    fn record_failure(&mut self, call: &Call) {
        for impact in &mut self.impacts {
            impact.record_failure(call);
        }
        if call.kind == CallKind::Count && call.outcome.is_unknown() {
            self.books[call.session].record_unknown_outcome();
        }
        if call.kind != CallKind::Read && matches!(call.outcome, Outcome::Broken | Outcome::TimedOut) {
            self.books[call.session].record_missed_response();
        }
        if self.impacts.iter().any(|impact| impact.excuses(call)) {
            *self.tally.excused.entry(call.outcome.kind()).or_default() += 1;
            return;
        }
        let fault = self.impacts.iter().find(|impact| impact.is_during(call));
        self.tally.failures.push(Failure {
            sent: call.sent,
            took: call.done.saturating_sub(call.sent),
            session: call.session,
            entry: call.entry.clone(),
            owner: call.owner.as_ref().or_else(|| self.books[call.session].owner()).cloned(),
            fault: fault.map(|impact| impact.fault.to_string()),
            reason: call.outcome.kind(),
        });
    }

    fn record_violation(&mut self, session: SessionNo, at: RunTime, kind: Option<(ViolationKind, String)>) {
        self.findings.extend(kind.map(|(kind, what)| Finding { kind, session, at, what }));
    }

    fn in_use(&self) -> impl Iterator<Item = (SessionNo, &SessionHistory)> {
        self.books.iter().enumerate().filter(|(_, book)| book.lost.is_none())
    }

    fn current_impact(&self) -> Option<&FaultImpact> {
        self.impacts.last().filter(|impact| impact.ended.is_none())
    }
}
