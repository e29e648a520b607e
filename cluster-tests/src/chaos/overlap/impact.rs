//! The faults that `chaos impact` injects alone, and the table of what users notice.

use std::collections::BTreeMap;
use std::time::Duration;

use super::config::Scope;
use super::history::{Action, Call, History, Outcome, Phase, StateId};
use super::schedule::Victims::{All, AllBut, One};
use super::schedule::{CUT_TIME, Cut, SLOW_SYNC, Step};

pub(super) const TABLE_HEAD: &str =
    "| fault | users' servers | slowest call | failed calls | restarted servers |\n|---|---|---|---|---|";

/// A fault's name, and its step for the index of the faulty node.
pub(super) type Fault = (&'static str, fn(usize) -> Step);

pub(super) const FAULTS: [Fault; 10] = [
    ("drain", Step::Drain),
    ("crash", Step::Kill),
    ("pause of 5 s", |node| Step::Pause(One(node), seconds(5))),
    ("hang of 20 s", |node| Step::Pause(One(node), seconds(20))),
    ("all nodes paused for 12 s", |_| Step::Pause(All, seconds(12))),
    ("64 busy threads for 10 s", |_| Step::BusyCpu { threads: 64, time: seconds(10) }),
    ("syncs of 0.8 s for 20 s", |node| Step::SlowDisk {
        victims: One(node),
        delay: SLOW_SYNC,
        time: seconds(20),
    }),
    ("all disks stalled for 15 s", |_| Step::SlowDisk {
        victims: All,
        delay: seconds(15),
        time: seconds(15),
    }),
    ("a node sends but doesn't receive for 30 s", |node| Step::Cut(node, Cut::Deaf, CUT_TIME)),
    ("a sidecar is dead for 20 s", |node| Step::KillSidecar(node, seconds(20))),
];

/// Losses of hosts in front of a shared HTTP server: the name, the number of nodes, and the index of the survivor. Of
/// two nodes, only one has a quorum alone.
pub(super) const HOST_LOSSES: [(&str, usize, usize); 3] = [
    ("the first of two hosts is silent for 20 s", 2, 1),
    ("the second of two hosts is silent for 20 s", 2, 0),
    ("two of three hosts are silent for 20 s", 3, 2),
];

pub(super) fn host_loss(survivor: usize) -> Step {
    Step::Pause(AllBut(survivor), seconds(20))
}

/// Returns whether a fault at a node concerns that node's servers of this scope.
pub(super) fn strikes(fault: &Step, scope: Scope) -> bool {
    scope == Scope::Sidecar || !matches!(fault, Step::KillSidecar(..))
}

/// Surrounds a fault with some undisturbed calls.
pub(super) fn steps(fault: Step) -> Vec<Step> {
    vec![Step::Wait(seconds(2)), fault, Step::Wait(seconds(4))]
}

/// The nodes share this machine's cores, so a busy CPU strikes all of them.
pub(super) fn strikes_all_nodes(fault: &Step) -> bool {
    matches!(fault, Step::Pause(All, _) | Step::SlowDisk { victims: All, .. } | Step::BusyCpu { .. })
}

/// Returns the node of each state's server before the fault.
pub(super) fn hosts(history: &History) -> BTreeMap<&StateId, &str> {
    let results = history.results().filter(|(call, _)| call.phase == Phase::Setup);
    results.map(|(call, snapshot)| (&call.state, snapshot.process.node.as_str())).collect()
}

/// Returns the table's rows for a fault at the node `faulty`, or at all nodes.
pub(super) fn rows(history: &History, fault: &str, faulty: Option<&str>) -> String {
    let Some(faulty) = faulty else { return format!("| {fault} | all | {} |", cells(history, |_| true)) };
    format!(
        "| {fault} | at the faulty node | {} |\n| | elsewhere | {} |",
        cells(history, |node| node == faulty),
        cells(history, |node| node != faulty && !node.is_empty()) // the remote server has no node
    )
}

fn cells(history: &History, includes_node: impl Fn(&str) -> bool) -> String {
    let mut servers = hosts(history);
    servers.retain(|_, node| includes_node(node));
    let is_measured = |call: &&Call| {
        call.phase == Phase::Faults
            && servers.contains_key(&call.state)
            && !matches!(call.action, Action::Spin { .. })
    };
    let calls = Vec::from_iter(history.calls.iter().filter(is_measured));

    let slowest = calls.iter().map(|call| call.span.length()).max().unwrap_or_default().as_secs_f64();
    // The column of restarted servers accounts for the refusals.
    let has_failed = |call: &Call| !call.has_succeeded() && !matches!(call.outcome, Outcome::Refused);
    let failed = calls.iter().filter(|call| has_failed(call)).count();
    let restarts = history.restarts();
    let restarted =
        servers.keys().filter(|state| restarts.iter().any(|restart| restart.state == **state)).count();
    format!("{slowest:.2} s | {failed} of {} | {restarted} of {}", calls.len(), servers.len())
}

fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}
