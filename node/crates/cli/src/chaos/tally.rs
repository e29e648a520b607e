//! Records what the sessions observe, and attributes it to faults.

use super::host_locks::HostLock;
use crate::api::State;
use proto::id::Nonce;
use ringway_chaos::schedule::{Fault, FaultKind};
use ringway_client::Error;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::Instant;

/// The time from one fault to the next. The first period has no fault.
#[derive(Default)]
pub(super) struct Period {
    pub(super) fault: Option<Fault>,
    /// The sessions that the fault's nodes served.
    pub(super) hit: Vec<usize>,
    pub(super) calls: usize,
    /// Calls that failed because a node was killed or frozen while they ran.
    pub(super) interrupted: usize,
    /// All other failed calls.
    pub(super) failed: usize,
    /// The first of these failures on each route.
    pub(super) errors: BTreeMap<String, String>,
    /// The routes whose first failure was a rate limit.
    pub(super) rate_limited: BTreeSet<String>,
    pub(super) has_timeouts: bool,
    pub(super) lost_state: BTreeSet<usize>,
    pub(super) lost_sessions: BTreeSet<usize>,
    /// The longest time from a request to its session's next result.
    pub(super) longest_wait: Duration,
    pub(super) longest_drain: Duration,
    pub(super) has_recovered: bool,
    /// When the fault was reverted.
    pub(super) healed: Option<Instant>,
}

impl Period {
    pub(super) fn has_fault_kind(&self, test: impl FnOnce(FaultKind) -> bool) -> bool {
        self.fault.as_ref().is_some_and(|fault| test(fault.kind))
    }
}

#[derive(Default)]
pub(super) struct SessionRecord {
    pub(super) path: String,
    pub(super) owner: Option<String>,
    identity: Identity,
    /// The nodes other than the owner that may have run the session's stdio server before the current fault.
    server_nodes: BTreeSet<String>,
    /// The start and the outcome of the last round of calls that no fault has interrupted.
    pub(super) last_round: Option<(Instant, Outcome)>,
    failing_since: Option<Instant>,
}

/// Identifies a session in the list of saved states.
#[derive(Default)]
pub(super) struct Identity {
    /// `None` for a sessionless client.
    pub(super) nonce: Option<Nonce>,
    pub(super) test_user: Option<String>,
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
}

impl Tally {
    pub(super) fn periods(&self) -> impl Iterator<Item = &Period> {
        self.earlier.iter().chain([&self.current])
    }

    /// Returns the new session's index.
    pub(super) fn add_session(&mut self, path: &str, owner: Option<&str>, identity: Identity) -> usize {
        self.sessions.push(SessionRecord {
            path: path.to_owned(),
            owner: owner.map(str::to_owned),
            identity,
            ..SessionRecord::default()
        });
        self.sessions.len() - 1
    }

    /// Returns the nodes that serve a route's sessions.
    pub(super) fn owners(&self, path: &str) -> Vec<String> {
        self.sessions
            .iter()
            .filter(|session| session.path == path)
            .filter_map(|session| session.owner.clone())
            .collect()
    }

    /// Records where the sessions' servers run, given each state with its route's path. A state of neither a session
    /// nor a test user serves its whole route: the state is shared, or all sessions use credentials from the flags.
    pub(super) fn locate_servers<'a>(&mut self, states: impl Iterator<Item = (&'a str, &'a State)> + Clone) {
        let test_users: BTreeSet<_> =
            self.sessions.iter().filter_map(|session| session.identity.test_user.clone()).collect();
        for session in &mut self.sessions {
            let is_used = |state: &State| match (&state.session, &state.caller_name) {
                (Some(short_id), _) => Nonce::from_session_id(short_id) == session.identity.nonce,
                (None, Some(name)) if test_users.contains(name) => {
                    state.caller_name == session.identity.test_user
                }
                (None, _) => true,
            };
            let used = states.clone().filter(|(path, state)| *path == session.path && is_used(state));
            let remote = used.filter(|(_, state)| state.owner != session.owner);
            session.server_nodes = remote.filter_map(|(_, state)| state.owner.clone()).collect();
        }
    }

    pub(super) fn begin(&mut self, fault: &Fault) {
        let is_hit = |owner: &String| fault.nodes.is_empty() || fault.nodes.contains(owner);
        let hit = (0..self.sessions.len())
            .filter(|index| self.sessions[*index].owner.as_ref().is_some_and(is_hit))
            .collect();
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

    pub(super) fn record_result(&mut self, session: usize, began: Instant, owner: Option<&str>) {
        let session = &mut self.sessions[session];
        if let Some(owner) = owner {
            session.owner = Some(owner.to_owned());
        }
        let wait = session.failing_since.take().unwrap_or(began).elapsed();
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
        let (session, period) = (&mut self.sessions[index], &mut self.current);
        session.failing_since.get_or_insert(began);
        period.calls += 1;

        let victims = || period.fault.iter().flat_map(|fault| &fault.nodes);
        let is_entry_lost = matches!(error, Error::Transport(_)) && victims().any(|node| node == entry);
        // A session loses its server only once, so a second such error is a failure.
        let is_server_lost = error.gateway_reason() == Some("upstream_broke")
            && victims().any(|node| session.server_nodes.remove(node));
        let is_owner_lost = matches!(
            error.gateway_reason(),
            Some("owner_lost" | "owner_broke" | "owner_unreachable" | "answer_lost")
        );
        let is_during_fault =
            period.has_fault_kind(FaultKind::is_abrupt) && period.healed.is_none_or(|healed| began < healed);
        if is_during_fault && (is_entry_lost || is_owner_lost || is_server_lost) {
            period.interrupted += 1;
            return Outcome::Interrupted;
        }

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
    fn loss_of_the_node_of_a_sessions_server_interrupts_one_call() {
        let broke = Error::Rpc(json!({ "code": -31001, "data": { "reason": "upstream_broke" } }));
        let [one, two] = ["rw1.EAAAAAAAAAAAAAAAAQ", "rw1.EAAAAAAAAAAAAAAAAg"];
        for (kind, path, (key, value), node, expected) in [
            (FaultKind::Freeze, "/mcp", ("session", one), "a", Outcome::Interrupted),
            (FaultKind::Kill, "/mcp", ("caller_name", "shared"), "a", Outcome::Interrupted),
            (FaultKind::Kill, "/mcp", ("caller_name", "user-1"), "a", Outcome::Interrupted),
            (FaultKind::Kill, "/mcp", ("caller_name", "user-2"), "a", Outcome::Failed),
            (FaultKind::Kill, "/mcp", ("session", two), "a", Outcome::Failed),
            (FaultKind::Kill, "/mcp", ("session", one), "c", Outcome::Failed),
            (FaultKind::Kill, "/other", ("caller_name", "shared"), "a", Outcome::Failed),
            (FaultKind::Drain, "/mcp", ("session", one), "a", Outcome::Failed),
        ] {
            let mut tally = Tally::default();
            let [session, _] = [(one, "user-1"), (two, "user-2")].map(|(id, user)| {
                let identity =
                    Identity { nonce: Nonce::from_session_id(id), test_user: Some(user.to_owned()) };
                tally.add_session("/mcp", Some("b"), identity)
            });
            let state = crate::api::decode::<State>(json!({ key: value, "owner": node })).expect("valid");
            tally.locate_servers([(path, &state)].into_iter());
            tally.begin(&Fault { kind, nodes: vec!["a".to_owned()] });
            let outcomes = [(); 2].map(|()| tally.record_error(session, Instant::now(), "b", &broke));
            assert_eq!(outcomes, [expected, Outcome::Failed], "{kind:?} {path} {value} {node}");
        }
    }

    #[test]
    fn failed_call_is_tolerated_only_during_kill_or_freeze() {
        let gateway = |reason: &str| Error::Rpc(json!({ "code": -31001, "data": { "reason": reason } }));
        let reset = || Error::Transport(anyhow::anyhow!("reset"));
        for (kind, is_healed, entry, error, expected) in [
            (FaultKind::Kill, false, "b", gateway("owner_lost"), Outcome::Interrupted),
            (FaultKind::Freeze, false, "a", reset(), Outcome::Interrupted),
            (FaultKind::Kill, false, "b", reset(), Outcome::Failed),
            (FaultKind::Kill, true, "b", gateway("owner_lost"), Outcome::Failed),
            (FaultKind::Kill, false, "b", gateway("upstream_broke"), Outcome::Failed),
            (FaultKind::Kill, false, "a", Error::Tool(String::new()), Outcome::Failed),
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
            let session = tally.add_session("/mcp", Some("a"), Identity::default());
            tally.begin(&Fault { kind, nodes: vec!["a".to_owned()] });
            tally.current.healed = is_healed.then(Instant::now);
            assert_eq!(
                tally.record_error(session, Instant::now(), entry, &error),
                expected,
                "{kind:?}: {error:?}"
            );
        }
    }
}
