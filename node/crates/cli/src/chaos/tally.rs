//! Records what the sessions observe, and attributes it to faults.

use super::host_locks::HostLock;
use crate::timers::NOTICE_TIME;
use ringway_chaos::schedule::{Fault, FaultKind};
use ringway_client::Error;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::Instant;

/// The time from one fault to the next. The first period has no fault.
#[derive(Default)]
pub(super) struct Period {
    pub(super) fault: Option<Fault>,
    /// The sessions that the fault's nodes served, and all visitors, since they use every node.
    pub(super) hit: Vec<usize>,
    pub(super) calls: usize,
    /// Calls that failed because a node was killed or frozen while they ran.
    pub(super) interrupted: usize,
    /// Calls that Ringway refused, to tell the session that its server was replaced.
    pub(super) told: usize,
    /// All other failed calls.
    pub(super) failed: usize,
    /// The first of these failures on each route.
    pub(super) errors: BTreeMap<String, String>,
    /// The routes whose first failure was a rate limit.
    pub(super) rate_limited: BTreeSet<String>,
    pub(super) has_timeouts: bool,
    pub(super) lost_state: BTreeSet<usize>,
    /// The sessions in `lost_state` whose calls ran on without a refusal.
    pub(super) silent_resets: BTreeSet<usize>,
    /// The routes on which a client without a session was told. All such clients are one caller, which is told once.
    told_routes: BTreeSet<String>,
    pub(super) lost_sessions: BTreeSet<usize>,
    /// The web visitors that have lost their session or replica, with the first evidence of that.
    pub(super) lost_visitors: BTreeMap<usize, String>,
    /// The longest time from a request to its session's next result.
    pub(super) longest_wait: Duration,
    pub(super) longest_drain: Duration,
    pub(super) has_recovered: bool,
    /// When a node was killed or frozen.
    pub(super) struck: Option<Instant>,
}

impl Period {
    /// Returns whether a call may have been sent to the fault's node. A later call must wait for the next node.
    fn may_interrupt(&self, began: Instant) -> bool {
        self.struck.is_some_and(|struck| began < struck + NOTICE_TIME)
            && self.has_fault_kind(FaultKind::is_abrupt)
    }

    pub(super) fn has_fault_kind(&self, test: impl FnOnce(FaultKind) -> bool) -> bool {
        self.fault.as_ref().is_some_and(|fault| test(fault.kind))
    }
}

#[derive(Default)]
pub(super) struct SessionRecord {
    pub(super) path: String,
    pub(super) is_visitor: bool,
    pub(super) owner: Option<String>,
    /// The start and the outcome of the last round of calls that no fault has interrupted.
    pub(super) last_round: Option<(Instant, Outcome)>,
    failing_since: Option<Instant>,
    /// Whether a fault has hit the session, which has not moved since.
    is_hit: bool,
    /// The node that the session has left without a known fault. A drain can move sessions before it is noticed.
    left: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Served,
    Interrupted,
    Failed,
    SessionLost,
}

#[derive(Default)]
pub(super) struct Tally {
    pub(super) host_locks: BTreeSet<HostLock>,
    earlier: Vec<Period>,
    pub(super) current: Period,
    pub(super) sessions: Vec<SessionRecord>,
    /// How the first read that showed a loss differed from its expectation.
    pub(super) first_loss: Option<String>,
    /// Failures other than those of a session's calls.
    pub(super) errors: Vec<String>,
    /// Set for a cluster whose faults are noticed only after their effects. Observations wait here, oldest first.
    pub(super) held: Option<Vec<Observation>>,
    /// The nodes that earlier faults still keep away.
    pub(super) absent: BTreeSet<String>,
}

pub(super) struct Observation {
    pub(super) session: usize,
    pub(super) began: Instant,
    pub(super) ended: Instant,
    pub(super) seen: Seen,
}

pub(super) enum Seen {
    Result { owner: Option<String> },
    Error { entry: String, error: Error },
    Refusal { has_session: bool },
    Loss { mismatch: String, is_told: bool },
    VisitorLost { evidence: String },
}

impl Tally {
    pub(super) fn periods(&self) -> impl Iterator<Item = &Period> {
        self.earlier.iter().chain([&self.current])
    }

    /// Returns the new session's index.
    pub(super) fn add_session(&mut self, path: &str, owner: Option<&str>) -> usize {
        self.sessions.push(SessionRecord {
            path: path.to_owned(),
            owner: owner.map(str::to_owned),
            ..SessionRecord::default()
        });
        self.sessions.len() - 1
    }

    /// Like [`Self::add_session`], for a web route.
    pub(super) fn add_visitor(&mut self, path: &str) -> usize {
        let index = self.add_session(path, None);
        self.sessions[index].is_visitor = true;
        index
    }

    fn sessions_of(&self, path: &str) -> Vec<usize> {
        (0..self.sessions.len()).filter(|index| self.sessions[*index].path == path).collect()
    }

    /// Returns the nodes that serve a route's sessions.
    pub(super) fn owners(&self, path: &str) -> Vec<String> {
        self.sessions
            .iter()
            .filter(|session| session.path == path)
            .filter_map(|session| session.owner.clone())
            .collect()
    }

    pub(super) fn begin(&mut self, fault: &Fault) {
        let is_victim = |node: &String| fault.nodes.is_empty() || fault.nodes.contains(node);
        let mut hit = Vec::new();
        for (index, session) in self.sessions.iter_mut().enumerate() {
            if session.is_visitor || session.owner.as_ref().is_some_and(is_victim) {
                session.is_hit = true;
                hit.push(index);
            } else if session.left.as_ref().is_some_and(is_victim) {
                session.left = None;
                hit.push(index);
            }
        }
        let next = Period { fault: Some(fault.clone()), hit, ..Period::default() };
        self.earlier.push(std::mem::replace(&mut self.current, next));
    }

    /// Returns the outcome of a session's last round, if that began after `since` or has ended the session.
    pub(super) fn outcome_since(&self, session: usize, since: Instant) -> Option<Outcome> {
        let (began, outcome) = self.sessions[session].last_round?;
        (began >= since || outcome == Outcome::SessionLost).then_some(outcome)
    }

    pub(super) fn count_outcomes(&self, since: Instant, outcome: Option<Outcome>) -> usize {
        (0..self.sessions.len()).filter(|session| self.outcome_since(*session, since) == outcome).count()
    }

    pub(super) fn observe(&mut self, observation: Observation) -> Outcome {
        let Some(held) = &mut self.held else { return self.attribute(observation) };
        let outcome = match &observation.seen {
            Seen::Error { error: Error::Status { status: 404, .. }, .. } => Outcome::SessionLost,
            Seen::Error { .. } => Outcome::Failed,
            Seen::Result { .. } | Seen::Refusal { .. } | Seen::Loss { .. } | Seen::VisitorLost { .. } => {
                Outcome::Served
            }
        };
        held.push(observation);
        outcome
    }

    /// Attributes the observations before `time` to the current period. All faults until then must have begun.
    pub(super) fn release_until(&mut self, time: Instant) {
        let Some(held) = &mut self.held else { return };
        for observation in Vec::from_iter(held.extract_if(.., |observation| observation.ended <= time)) {
            self.attribute(observation);
        }
    }

    /// Records that all sessions are served again, even if several faults have overlapped.
    pub(super) fn mark_recovered(&mut self) {
        for period in self.earlier.iter_mut().chain([&mut self.current]) {
            period.has_recovered = period.lost_sessions.is_empty();
        }
    }

    fn attribute(&mut self, Observation { session, began, ended, seen }: Observation) -> Outcome {
        match seen {
            Seen::Result { owner } => self.record_result(session, began, ended, owner),
            Seen::Error { entry, error } => return self.record_error(session, began, &entry, &error),
            Seen::Refusal { has_session } => {
                // The session waits on for a result.
                self.sessions[session].failing_since.get_or_insert(began);
                let path = self.sessions[session].path.clone();
                let same_route = self.sessions_of(&path);
                let period = self.period_that_hit(session);
                period.calls += 1;
                period.told += 1;
                if !has_session {
                    // The refusal may have taken longer to arrive than another client's read.
                    period.silent_resets.retain(|other| !same_route.contains(other));
                    period.told_routes.insert(path);
                }
            }
            Seen::Loss { mismatch, is_told } => {
                let path = self.sessions[session].path.clone();
                let period = self.period_that_hit(session);
                period.lost_state.insert(session);
                if !is_told && !period.told_routes.contains(&path) {
                    period.silent_resets.insert(session);
                }
                self.first_loss.get_or_insert(mismatch);
            }
            Seen::VisitorLost { evidence } => {
                self.current.lost_visitors.entry(session).or_insert(evidence);
            }
        }
        Outcome::Served
    }

    /// Returns the latest of the overlapping faults that has hit a session, or else the current period.
    fn period_that_hit(&mut self, session: usize) -> &mut Period {
        if self.current.hit.contains(&session) {
            return &mut self.current;
        }
        let mut overlapping = self.earlier.iter_mut().rev().filter(|period| !period.has_recovered);
        overlapping.find(|period| period.hit.contains(&session)).unwrap_or(&mut self.current)
    }

    fn record_result(&mut self, session: usize, began: Instant, ended: Instant, owner: Option<String>) {
        let session = &mut self.sessions[session];
        if owner.is_some() && owner != session.owner {
            session.left = if session.is_hit { None } else { session.owner.clone() };
            session.is_hit = false;
            session.owner = owner;
        }
        let wait = ended - session.failing_since.take().unwrap_or(began);
        self.current.calls += 1;
        self.current.longest_wait = self.current.longest_wait.max(wait);
    }

    /// Records the failure of a call that was sent to the node `entry`.
    pub(super) fn record_error(
        &mut self,
        index: usize,
        began: Instant,
        entry: &str,
        error: &Error,
    ) -> Outcome {
        let session = &mut self.sessions[index];
        session.failing_since.get_or_insert(began);

        let is_entry_lost = |period: &Period| {
            let mut victims = period.fault.iter().flat_map(|fault| &fault.nodes).chain(&self.absent);
            matches!(error, Error::Transport(_)) && victims.any(|node| node == entry)
        };
        // A web route's errors have no reason but their status.
        let is_node_lost = if session.is_visitor {
            matches!(error, Error::Status { status: 502 | 503, .. })
        } else {
            matches!(
                error.gateway_reason(),
                Some("owner_lost" | "owner_broke" | "answer_lost" | "server_lost")
            )
        };
        // Another fault may have been noticed before the call ended.
        let mut latest_first = std::iter::once(&mut self.current).chain(self.earlier.iter_mut().rev());
        let explains =
            |period: &Period| period.may_interrupt(began) && (is_node_lost || is_entry_lost(period));
        if let Some(period) = latest_first.find(|period| explains(period)) {
            period.calls += 1;
            period.interrupted += 1;
            return Outcome::Interrupted;
        }

        let period = &mut self.current;
        period.calls += 1;
        period.failed += 1;
        period.has_timeouts |= matches!(error, Error::Timeout(_));
        if matches!(error, Error::RateLimited(_)) && !period.errors.contains_key(&session.path) {
            period.rate_limited.insert(session.path.clone());
        }
        period.errors.entry(session.path.clone()).or_insert_with(|| error.to_string());
        if matches!(error, Error::Status { status: 404, .. }) {
            period.lost_sessions.insert(index);
            session.owner = None;
            return Outcome::SessionLost;
        }
        Outcome::Failed
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn held_loss_belongs_to_the_fault_that_is_noticed_next() {
        let mut tally = Tally { held: Some(Vec::new()), ..Tally::default() };
        let session = tally.add_session("/mcp", Some("a"));
        let now = Instant::now();
        for seen in
            [Seen::Result { owner: Some("b".into()) }, Seen::Loss { mismatch: String::new(), is_told: true }]
        {
            tally.observe(Observation { session, began: now, ended: now + NOTICE_TIME, seen });
        }
        tally.release_until(now);
        tally.begin(&Fault { kind: FaultKind::Kill, nodes: vec!["a".to_owned()] });
        tally.release_until(now + NOTICE_TIME);
        let periods = tally.periods().map(|period| (period.hit.len(), period.lost_state.len()));
        assert_eq!(Vec::from_iter(periods), [(0, 0), (1, 1)]);
    }

    #[test]
    fn fault_hits_a_session_that_has_left_before_the_fault_is_noticed() {
        let mut tally = Tally::default();
        let session = tally.add_session("/mcp", Some("a"));
        let now = Instant::now();
        for (owner, drained) in [("b", "a"), ("b", "a"), ("b", "b"), ("c", "b")] {
            tally.record_result(session, now, now, Some(owner.to_owned()));
            tally.begin(&Fault { kind: FaultKind::Drain, nodes: vec![drained.to_owned()] });
        }
        assert_eq!(Vec::from_iter(tally.periods().map(|period| period.hit.len())), [0, 1, 0, 1, 0]);
    }

    #[test]
    fn overlapping_faults_keep_their_own_interruptions_and_losses() {
        let mut tally = Tally { absent: ["a".to_owned()].into(), ..Tally::default() };
        let session = tally.add_session("/mcp", Some("a"));
        let now = Instant::now();
        tally.begin(&Fault { kind: FaultKind::Freeze, nodes: vec!["a".to_owned()] });
        tally.current.struck = Some(now);
        tally.begin(&Fault { kind: FaultKind::Drain, nodes: vec!["b".to_owned()] });

        let reset = Error::Transport(anyhow::anyhow!("reset"));
        assert_eq!(tally.record_error(session, now, "a", &reset), Outcome::Interrupted);
        assert_eq!(tally.record_error(session, now, "b", &reset), Outcome::Failed);
        assert_eq!(tally.record_error(session, now + NOTICE_TIME, "a", &reset), Outcome::Failed);
        tally.observe(Observation {
            session,
            began: now,
            ended: now,
            seen: Seen::Loss { mismatch: String::new(), is_told: true },
        });
        let periods =
            tally.periods().map(|period| (period.interrupted, period.failed, period.lost_state.len()));
        assert_eq!(Vec::from_iter(periods), [(0, 0, 0), (1, 0, 1), (0, 2, 0)]);
    }

    #[test]
    fn visit_is_interrupted_only_just_after_a_kill() {
        for (status, delay, expected) in [
            (503, Duration::ZERO, Outcome::Interrupted),
            (503, NOTICE_TIME, Outcome::Failed),
            (500, Duration::ZERO, Outcome::Failed),
        ] {
            let mut tally = Tally::default();
            let visitor = tally.add_visitor("/");
            tally.begin(&Fault { kind: FaultKind::Kill, nodes: vec!["a".to_owned()] });
            let struck = *tally.current.struck.insert(Instant::now());
            let error = Error::Status { status, message: String::new() };
            assert_eq!(tally.record_error(visitor, struck + delay, "b", &error), expected);
        }
    }

    #[test]
    fn failed_call_is_tolerated_only_if_a_kill_or_freeze_hit_it() {
        let gateway = |reason: &str| Error::Rpc(json!({ "code": -31001, "data": { "reason": reason } }));
        let reset = || Error::Transport(anyhow::anyhow!("reset"));
        for (kind, is_late, entry, error, expected) in [
            (FaultKind::Kill, false, "b", gateway("owner_lost"), Outcome::Interrupted),
            (FaultKind::Freeze, false, "a", reset(), Outcome::Interrupted),
            (FaultKind::Kill, false, "b", reset(), Outcome::Failed),
            (FaultKind::Kill, true, "b", gateway("owner_lost"), Outcome::Failed),
            (FaultKind::Kill, false, "b", gateway("upstream_broke"), Outcome::Failed),
            (FaultKind::Kill, false, "a", Error::Tool(String::new()), Outcome::Failed),
            (FaultKind::Freeze, false, "b", gateway("server_lost"), Outcome::Interrupted),
            (FaultKind::Freeze, true, "b", gateway("server_lost"), Outcome::Failed),
            (FaultKind::Freeze, false, "b", gateway("owner_unreachable"), Outcome::Failed),
            (FaultKind::Drain, false, "b", gateway("owner_lost"), Outcome::Failed),
            (
                FaultKind::Kill,
                false,
                "b",
                Error::Status { status: 404, message: String::new() },
                Outcome::SessionLost,
            ),
        ] {
            let mut tally = Tally::default();
            let session = tally.add_session("/mcp", Some("a"));
            tally.begin(&Fault { kind, nodes: vec!["a".to_owned()] });
            let struck = *tally.current.struck.insert(Instant::now());
            let began = if is_late { struck + NOTICE_TIME } else { struck };
            assert_eq!(tally.record_error(session, began, entry, &error), expected, "{kind:?}: {error:?}");
        }
    }
}
