//! The record of a run: its faults, and what clients and servers saw. Times count from the start of the run.

use std::collections::BTreeMap;
use std::fmt::{self, Display};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use super::config::Scope;
use super::schedule::Cut;
use crate::fixture::journal::{ServerProcess, Snapshot};

#[derive(Debug, Clone, Copy)]
pub(super) struct Span {
    pub(super) start: Duration,
    pub(super) end: Duration,
}

impl Span {
    pub(super) fn overlaps(self, other: Span) -> bool {
        self.start <= other.end && other.start <= self.end
    }

    pub(super) fn length(self) -> Duration {
        self.end - self.start
    }
}

/// Identifies the data of one server.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct StateId {
    pub(super) scope: Scope,
    pub(super) owner: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    Open,
    Write,
    Read,
    Spin { threads: u32, time: Duration },
}

#[derive(Debug, Clone)]
pub(super) enum Outcome {
    Opened,
    Result(Snapshot),
    /// The tool error that tells the client that its server was replaced.
    Refused,
    /// Error -31001, a failed save, or a broken connection.
    Failed {
        error: String,
        may_have_run: bool,
    },
    /// A response that no fault explains, such as a 404.
    Wrong(String),
    Unanswered,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Phase {
    #[default]
    Setup,
    Faults,
    /// All faults have ended.
    Healed,
    /// A new cluster serves from the backup.
    Restored,
}

#[derive(Debug, Clone)]
pub(super) struct Call {
    pub(super) number: usize,
    pub(super) client: String,
    pub(super) state: StateId,
    pub(super) action: Action,
    /// The node that the client connected to.
    pub(super) entry: String,
    pub(super) phase: Phase,
    pub(super) span: Span,
    pub(super) outcome: Outcome,
}

impl Call {
    pub(super) fn snapshot(&self) -> Option<&Snapshot> {
        if let Outcome::Result(snapshot) = &self.outcome { Some(snapshot) } else { None }
    }

    pub(super) fn has_succeeded(&self) -> bool {
        matches!(self.outcome, Outcome::Opened | Outcome::Result(_))
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum EventKind {
    Kill,
    /// The node's links go down just before its `Kill`, so that its peers notice only a silence.
    Unplug,
    Drain,
    Start,
    Pause,
    SlowDisk(Duration),
    BusyCpu,
    Reload,
    Cut(Cut),
    /// The stdio server with this pid is killed.
    KillServer(u32),
    KillSidecar,
    /// From a majority's loss of power until all its nodes are ready again. Each node's death is a `Kill`.
    PowerCut,
    /// The first part of a power cut, until a majority has served again.
    NoQuorum,
}

/// A step of a fault, as it really happened.
#[derive(Debug, Clone)]
pub(super) struct Event {
    pub(super) kind: EventKind,
    /// Empty if the event concerns all nodes.
    pub(super) node: String,
    pub(super) span: Span,
}

/// A change of the process that serves a state.
#[derive(Debug)]
pub(super) struct Restart<'a> {
    pub(super) state: &'a StateId,
    pub(super) old: &'a ServerProcess,
    pub(super) new: &'a ServerProcess,
    /// From the last request that the old process answered to the first result of the new one.
    pub(super) span: Span,
}

#[derive(Debug, Default)]
pub(super) struct History {
    pub(super) phase: Phase,
    /// In order of their start.
    pub(super) events: Vec<Event>,
    /// Indexed by their numbers.
    pub(super) calls: Vec<Call>,
    /// The number of each call that a server has run.
    pub(super) journal: Vec<usize>,
}

impl History {
    pub(super) fn results(&self) -> impl Iterator<Item = (&Call, &Snapshot)> {
        self.calls.iter().filter_map(|call| Some((call, call.snapshot()?)))
    }

    pub(super) fn restarts(&self) -> Vec<Restart<'_>> {
        let mut processes = BTreeMap::new();
        for (call, snapshot) in self.results().filter(|(call, _)| call.phase != Phase::Restored) {
            // A home has a process for each session.
            let session = (call.state.scope == Scope::Home).then_some(&call.client);
            let (first_result, last_request) = processes
                .entry((&call.state, session, &snapshot.process))
                .or_insert((Duration::MAX, Duration::ZERO));
            *first_result = call.span.end.min(*first_result);
            *last_request = call.span.start.max(*last_request);
        }

        let mut restarts = Vec::new();
        for (earlier, later) in processes.iter().zip(processes.iter().skip(1)) {
            let (&(state, session, old), &(_, start)) = earlier;
            let (&(later_state, later_session, new), &(end, _)) = later;
            if (state, session) == (later_state, later_session) {
                restarts.push(Restart { state, old, new, span: Span { start, end } });
            }
        }
        restarts
    }
}

/// The history and the clock that a run's tasks share.
#[derive(Debug)]
pub(super) struct Recording {
    started: Instant,
    history: Mutex<History>,
}

impl Recording {
    pub(super) fn start() -> Recording {
        Recording { started: Instant::now(), history: Mutex::default() }
    }

    pub(super) fn now(&self) -> Span {
        let now = self.started.elapsed();
        Span { start: now, end: now }
    }

    /// Returns the start of the run by the clock of the nodes' logs.
    pub(super) fn origin(&self) -> SystemTime {
        SystemTime::now() - self.started.elapsed()
    }

    pub(super) fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records an event that lasts until the returned value is dropped.
    pub(super) fn begin(&self, kind: EventKind, node: &str) -> OpenEvent<'_> {
        let events = &mut self.history().events;
        events.push(Event { kind, node: node.to_owned(), span: self.now() });
        OpenEvent { recording: self, index: events.len() - 1 }
    }
}

pub(super) struct OpenEvent<'a> {
    recording: &'a Recording,
    index: usize,
}

impl Drop for OpenEvent<'_> {
    fn drop(&mut self) {
        self.recording.history().events[self.index].span.end = self.recording.now().end;
    }
}

impl Display for Span {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:6.2} to {:6.2} s", self.start.as_secs_f64(), self.end.as_secs_f64())
    }
}

impl Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}  {:?} {}", self.span, self.kind, self.node)
    }
}

impl Display for Call {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Call { number, client, state, action, entry, span, .. } = self;
        write!(f, "{span}  call {number}, {action:?} {} by {client} through {entry}: ", state.scope)?;
        match &self.outcome {
            Outcome::Opened => write!(f, "opened"),
            Outcome::Result(Snapshot { process, .. }) => write!(f, "pid {} at {}", process.pid, process.node),
            Outcome::Failed { error, .. } | Outcome::Wrong(error) => write!(f, "{error}"),
            Outcome::Refused => write!(f, "refused"),
            Outcome::Unanswered => write!(f, "no answer"),
        }
    }
}

impl Display for Restart<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Restart { state: StateId { scope, owner }, old, new, span } = self;
        write!(f, "{span}  {scope} server of {owner}: ")?;
        write!(f, "pid {} at {} became pid {} at {}", old.pid, old.node, new.pid, new.node)
    }
}
