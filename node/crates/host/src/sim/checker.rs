//! The invariants, and the records that they are checked against. Each message has `caller` and `call` fields, which
//! the host does not read.

use super::node::Capacity;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Invariant {
    /// A node has no more processes than permits.
    Permits,
    /// A state has one process in the cluster, and with `serial_calls` one call or task at a time.
    OneWriter,
    /// Each request of a client or a server gets exactly one answer, unless it is cancelled.
    OneAnswer,
    /// A tool call runs at most once, and not at all if its error says so.
    OneRun,
    /// No caller sees, answers or cancels another's work.
    Isolation,
    /// Each process starts with all acknowledged writes of its state.
    Durability,
    /// After the faults every client can write, and after the clients every process ends.
    Liveness,
    /// A call that is sent well after a fault succeeds, also if the fault is a server that hangs.
    Recovery,
    /// A server that lacks CPU, or works on an awaited call, keeps running.
    SlowIsNotHung,
    /// A result has a mark exactly if its client's previous result came from another process. The mark claims a loss exactly
    /// if the route declares unsaved memory.
    TrueNotice,
    /// No start takes a node's servers beyond its budget.
    Budget,
    /// A server with unsaved state runs until its node or its session's owner leaves.
    KeepsUnsaved,
    /// A user's call is served or refused, unless a node has just died.
    NoFailure,
    /// No call is refused while some node has lasting room.
    UsesRoom,
    /// One start is offered to a bounded number of nodes.
    BoundedSearch,
    /// Two minutes after scaling, no node has over 1.25 times its share of the movable servers, rounded up.
    Balance,
    /// Nothing moves after that, and no server ever restarts again and again.
    Calm,
}

/// Why a process reads and sends nothing.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Stall {
    Blocked,
    Starved,
}

pub(super) struct LiveProcess {
    pub(super) node: char,
    pub(super) state: Option<String>,
    /// In MiB, like all memory here.
    pub(super) size: u64,
    pub(super) killed: CancellationToken,
}

/// What the cluster has done for a caller since the caller's latest answer.
#[derive(Debug, Default)]
pub(super) struct Effort {
    pub(super) starts: usize,
    pub(super) refusals: usize,
}

/// Calls, questions, tasks and processes have numbers that are unique in their world.
#[derive(Default)]
pub(super) struct Checker {
    /// The first violation, which ends the run.
    pub(super) violation: Option<(Invariant, String)>,
    pub(super) violated: CancellationToken,
    pub(super) events: Vec<String>,
    /// The kinds of message that have passed the host.
    pub(super) delivered: BTreeSet<String>,
    pub(super) processes: BTreeMap<u64, LiveProcess>,
    pub(super) stalls: BTreeMap<u64, Stall>,
    /// The calls and the servers' questions whose senders wait for an answer.
    pub(super) awaited: BTreeSet<u64>,
    /// The tool calls that have run, or must never run.
    spent: BTreeSet<u64>,
    /// The acknowledged writes of each state.
    pub(super) acknowledged: BTreeMap<String, Vec<u64>>,
    pub(super) efforts: BTreeMap<u8, Effort>,
    /// Each node's used memory just before each decrease.
    past_use: Vec<(char, Instant, u64)>,
}

impl Checker {
    pub(super) fn check(&mut self, invariant: Invariant, holds: bool, context: impl Display) {
        if !holds {
            self.violation.get_or_insert_with(|| (invariant, context.to_string()));
            self.violated.cancel();
        }
    }

    /// `notes` has a line for each write that the process finds in its folder.
    pub(super) fn check_start(&mut self, number: u64, process: LiveProcess, capacity: Capacity, notes: &str) {
        let context = format!("process {number} started");
        let is_alone =
            process.state.is_none() || self.processes.values().all(|other| other.state != process.state);
        self.check(Invariant::OneWriter, is_alone, &context);

        self.check(Invariant::Permits, self.processes_at(process.node).count() < capacity.permits, &context);
        self.check(Invariant::Budget, self.used(process.node) + process.size <= capacity.budget, &context);

        let writes = process.state.as_ref().and_then(|state| self.acknowledged.get(state));
        let mut lost = writes.cloned().unwrap_or_default();
        lost.retain(|call| !notes.lines().any(|line| line.parse() == Ok(*call)));
        self.check(Invariant::Durability, lost.is_empty(), format_args!("{context} without {lost:?}"));
        self.processes.insert(number, process);
    }

    pub(super) fn record_exit(&mut self, number: u64) {
        if let Some(LiveProcess { node, size, .. }) = self.processes.remove(&number) {
            self.record_use(node, self.used(node) + size);
        }
    }

    pub(super) fn record_use(&mut self, node: char, used: u64) {
        self.past_use.push((node, Instant::now(), used));
    }

    pub(super) fn processes_at(&self, node: char) -> impl Iterator<Item = &LiveProcess> {
        self.processes.values().filter(move |process| process.node == node)
    }

    pub(super) fn used(&self, node: char) -> u64 {
        self.processes_at(node).map(|process| process.size).sum()
    }

    pub(super) fn peak_use(&self, node: char, since: Instant) -> u64 {
        let recent = self.past_use.iter().filter(|(name, time, _)| *name == node && *time >= since);
        recent.map(|(.., used)| *used).fold(self.used(node), u64::max)
    }

    pub(super) fn check_first_run(&mut self, call: u64) {
        let is_first = self.spent.insert(call);
        self.check(Invariant::OneRun, is_first, format_args!("call {call}"));
    }

    pub(super) fn check_receiver(&mut self, caller: u8, message: &Value) {
        let tasks = message["result"]["tasks"].as_array().into_iter().flatten();
        let mut parts = tasks.chain([&message["params"], &message["result"]]);
        let is_own = parts.all(|part| part["caller"].is_null() || part["caller"] == caller);
        self.check(Invariant::Isolation, is_own, format_args!("caller {caller} got {message}"));
    }
}
