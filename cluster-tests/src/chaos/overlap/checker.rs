//! Judges a [`History`]. The checker knows no log, metric or admin response, and demands no speed.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::config::Scope;
use super::history::{Action, Call, Event, EventKind, History, Outcome, Phase, Restart, Span, StateId};
use super::schedule::Cut;
use crate::fixture::journal::{ServerProcess, Snapshot};

/// A pause or cut of this length may end in a verdict: `takeover_after` is 10 s, and counts from the last heartbeat.
const VERDICT_PAUSE: Duration = Duration::from_secs(9);
/// A node gives up a disk whose syncs take this long.
const DISK_HANG: Duration = Duration::from_secs(10);
/// For this long after a node is lost, its running peers may still send calls to it.
const NOTICE_TIME: Duration = Duration::from_secs(3);
/// Twice `takeover_after`. A call that waits this long during a cut, and until its end, has needed the link back.
const DETOUR_TIME_MAX: Duration = Duration::from_secs(20);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Violation {
    LostWrite,
    RanTwice,
    /// The client was told that the call had not run.
    RanDespiteRefusal,
    ForeignData,
    WrongAnswer,
    /// A call failed before the first fault, or after the last.
    NotServed,
    Unanswered,
    UnexplainedFailure,
    UnexplainedRestart,
    /// A client's call ran in a new process, and the client had got no refusal since its write in the former one.
    SilentRestart,
    /// A call was refused, although its server was not replaced.
    NeedlessRefusal,
    OutlastedCut,
}

/// The offending calls or servers of each violation.
pub(super) type Findings = BTreeMap<Violation, Vec<String>>;

pub(super) fn check(history: &History) -> Findings {
    let mut findings = Findings::new();
    let mut report = |violation, text| findings.entry(violation).or_default().push(text);
    for call in &history.calls {
        for violation in [check_outcome(history, call), check_runs(history, call)].into_iter().flatten() {
            report(violation, call.to_string());
        }
        if history.events.iter().any(|event| outlasts_cut(history, call, event)) {
            report(Violation::OutlastedCut, call.to_string());
        }
    }
    for (call, snapshot) in history.results() {
        if let Some(write) = find_lost_write(history, call, snapshot) {
            report(Violation::LostWrite, format!("{call} lacks {write}"));
        }
        if let Some(write) = find_unreported_write(history, call, snapshot) {
            report(Violation::SilentRestart, format!("{call} follows {write}"));
        }
        let is_own = |number: usize| history.calls.get(number).is_some_and(|write| write.state == call.state);
        if let Some(number) = snapshot.writes.iter().find(|number| !is_own(**number)) {
            report(Violation::ForeignData, format!("{call} shows call {number}"));
        }
    }
    for restart in history.restarts().iter().filter(|restart| !explains_restart(history, restart)) {
        report(Violation::UnexplainedRestart, restart.to_string());
    }
    findings
}

fn check_outcome(history: &History, call: &Call) -> Option<Violation> {
    match &call.outcome {
        Outcome::Opened => None,
        Outcome::Result(snapshot) => (snapshot.call != call.number).then_some(Violation::WrongAnswer),
        Outcome::Wrong(_) => Some(Violation::WrongAnswer),
        Outcome::Refused if follows_replacement(history, call) || is_use_in_doubt(history, call) => None,
        Outcome::Refused => Some(Violation::NeedlessRefusal),
        _ if call.phase != Phase::Faults => Some(Violation::NotServed),
        Outcome::Unanswered => Some(Violation::Unanswered),
        Outcome::Failed { .. } => {
            let is_explained = explains_failure(history, call)
                || met_killed_server(history, call)
                || met_power_cut(history, call)
                || history.events.iter().any(|loss| must_await(history, call, loss));
            (!is_explained).then_some(Violation::UnexplainedFailure)
        }
    }
}

fn check_runs(history: &History, call: &Call) -> Option<Violation> {
    let runs = history.journal.iter().filter(|number| **number == call.number).count();
    match (runs, &call.outcome) {
        (0, Outcome::Result(_)) => Some(Violation::WrongAnswer),
        _ if call.action == Action::Read => None,
        (2.., _) => Some(Violation::RanTwice),
        (1, Outcome::Refused | Outcome::Failed { may_have_run: false, .. }) => {
            Some(Violation::RanDespiteRefusal)
        }
        _ => None,
    }
}

/// Time does not count while a node is paused or has a slow disk.
fn outlasts_cut(history: &History, call: &Call, cut: &Event) -> bool {
    let is_open_at_end = (call.span.start..call.span.end).contains(&cut.span.end);
    if !matches!(cut.kind, EventKind::Cut(_))
        || !is_open_at_end
        || (loses_node(cut) && call.entry == cut.node)
        || must_await(history, call, cut)
    {
        return false;
    }

    let mut waited = Duration::ZERO;
    let mut since = call.span.start.max(cut.span.start);
    for stall in
        history.events.iter().filter(|event| matches!(event.kind, EventKind::Pause | EventKind::SlowDisk(_)))
    {
        waited += stall.span.start.min(cut.span.end).saturating_sub(since);
        since = since.max(stall.span.end);
    }
    waited + cut.span.end.saturating_sub(since) >= DETOUR_TIME_MAX
}

/// A write is acknowledged once any result has shown it, even if its own call has failed.
fn find_lost_write<'a>(history: &'a History, call: &Call, snapshot: &Snapshot) -> Option<&'a Call> {
    let present = BTreeSet::from_iter(&snapshot.writes);
    history
        .results()
        .filter(|(earlier, _)| earlier.span.end < call.span.start && earlier.state == call.state)
        .filter(|(_, shown)| call.state.scope.is_saved() || shown.process == snapshot.process)
        .max_by_key(|(_, shown)| shown.writes.len())
        .and_then(|(_, shown)| shown.writes.iter().find(|number| !present.contains(number)))
        .and_then(|number| history.calls.get(*number))
}

/// Returns the client's last write, if another process ran it and the client has not been told of that.
///
/// Ringway can't tell a caller's clients without a session apart, so a refusal of any of the caller's clients counts.
fn find_unreported_write<'a>(history: &'a History, call: &Call, snapshot: &Snapshot) -> Option<&'a Call> {
    let is_own = |other: &Call| other.client == call.client && other.state == call.state;
    let (write, written) = history
        .results()
        .filter(|(write, _)| {
            is_own(write) && write.action == Action::Write && write.span.end < call.span.start
        })
        .max_by_key(|(_, written)| &written.process)?;
    if written.process >= snapshot.process || call.phase == Phase::Restored {
        return None;
    }

    // A call that a pause, a cut or a power cut has held up can be overtaken by a later call's refusal (docs/failover.md).
    let is_held_up = history.events.iter().any(|event| {
        matches!(event.kind, EventKind::Pause | EventKind::Cut(_) | EventKind::NoQuorum | EventKind::PowerCut)
            && event.span.overlaps(call.span)
    });
    let told_by = if is_held_up { call.span.end } else { call.span.start };
    // A refusal may have been lost with its connection.
    let may_have_told = |other: &Call| {
        (is_own(other) || (other.state == call.state && call.state.scope == Scope::Caller))
            && matches!(other.outcome, Outcome::Refused | Outcome::Failed { may_have_run: true, .. })
            && other.span.overlaps(Span { start: write.span.start, end: told_by })
    };
    (!history.calls.iter().any(may_have_told)).then_some(write)
}

/// Returns whether the state's server was replaced before a call ended. A new cluster has replaced all servers.
fn follows_replacement(history: &History, call: &Call) -> bool {
    let is_earlier =
        |restart: &Restart<'_>| *restart.state == call.state && restart.span.start <= call.span.end;
    call.phase == Phase::Restored || history.restarts().iter().any(is_earlier)
}

/// Returns whether a node has fallen silent before the client's first write. The node may have owned the session, and
/// have served that write without the knowledge of the others.
fn is_use_in_doubt(history: &History, call: &Call) -> bool {
    let has_written_before = |silence: &Event| {
        history.results().any(|(write, _)| {
            let is_own = write.client == call.client && write.state == call.state;
            is_own && write.action == Action::Write && write.span.end < silence.span.start
        })
    };
    let is_silence = |event: &&Event| {
        event.kind == EventKind::Unplug || (loses_node(event) && event.kind != EventKind::Kill)
    };
    let mut silences = history.events.iter().filter(is_silence);
    silences.any(|silence| silence.span.start < call.span.end && !has_written_before(silence))
}

/// A call may fail if it met the loss of a node before the others could know, or entered through that node.
fn explains_failure(history: &History, call: &Call) -> bool {
    history.events.iter().filter(|event| loses_node(event)).any(|loss| {
        call.span.overlaps(unnoticed_span(history, loss))
            || (call.entry == loss.node && call.span.overlaps(loss.span))
    })
}

/// A call may also fail if its own server was killed before the node could know.
fn met_killed_server(history: &History, call: &Call) -> bool {
    let mut kills = history.events.iter().filter(|event| kills_server_of(history, event, &call.state));
    kills.any(|kill| call.span.overlaps(unnoticed_span(history, kill)))
}

fn kills_server_of(history: &History, event: &Event, state: &StateId) -> bool {
    let mut results = history.results().filter(|(call, _)| call.state == *state);
    results.any(|(_, snapshot)| kills(event, state, &snapshot.process))
}

/// After a majority's loss of power, a saved state may wait for all nodes, and a session for a quorum. The server that
/// all nodes share needs neither.
fn met_power_cut(history: &History, call: &Call) -> bool {
    let outage = match call.state.scope {
        Scope::Home | Scope::Session | Scope::Caller | Scope::Shared => EventKind::PowerCut,
        Scope::Unsaved | Scope::Sidecar => EventKind::NoQuorum,
        Scope::Remote => return false,
    };
    let mut outages = history.events.iter().filter(|event| event.kind == outage);
    outages.any(|event| event.span.overlaps(call.span))
}

/// A state that opens while only one node's disk works has no other holder. If that node is lost before the others have
/// their copies again, the state must wait for it.
fn must_await(history: &History, call: &Call, loss: &Event) -> bool {
    let hangs_at_loss = |stall: &&Event| {
        matches!(stall.kind, EventKind::SlowDisk(delay) if delay >= DISK_HANG)
            && (stall.span.start..stall.span.end + NOTICE_TIME).contains(&loss.span.start)
    };
    let hanging = Vec::from_iter(history.events.iter().filter(hangs_at_loss));
    let had_last_disk = hanging.len() >= 2 && hanging.iter().all(|stall| stall.node != loss.node);
    call.state.scope.is_saved() && loses_node(loss) && loss.span.overlaps(call.span) && had_last_disk
}

fn kills(event: &Event, state: &StateId, process: &ServerProcess) -> bool {
    event.kind == EventKind::KillServer(process.pid)
        || (event.kind == EventKind::KillSidecar
            && state.scope == Scope::Sidecar
            && event.node == process.node)
}

/// A paused peer notices nothing, so its time starts over when it resumes.
fn unnoticed_span(history: &History, loss: &Event) -> Span {
    let first = Span { start: loss.span.start, end: loss.span.start + NOTICE_TIME };
    let is_observer = |pause: &Event| !loses_node(pause) && (pause.node != loss.node || !loses_node(loss));
    let pauses = history.events.iter().filter(|event| event.kind == EventKind::Pause && is_observer(event));
    let ends = pauses.filter(|pause| pause.span.overlaps(first)).map(|pause| pause.span.end + NOTICE_TIME);
    Span { end: ends.max().unwrap_or(first.end), ..first }
}

fn explains_restart(history: &History, restart: &Restart<'_>) -> bool {
    let stops_servers = |event: &&Event| loses_node(event) || event.kind == EventKind::Drain;
    // A session's saved server also ends with the session's owner, which may be any other node.
    let depends_on =
        |node: &str| node == restart.old.node || matches!(restart.state.scope, Scope::Session | Scope::Home);
    let mut stops = history.events.iter().filter(stops_servers);
    // A server that dies during a write takes the other servers of its home back to the saved version.
    let is_kill = |event: &Event| {
        let ends_server = kills(event, restart.state, restart.old)
            || (restart.state.scope == Scope::Home && kills_server_of(history, event, restart.state));
        ends_server && event.span.overlaps(restart.span)
    };
    // A saved server ends when the returning nodes take its state over. Any other server outlasts its node's parking.
    let is_power_cut = |event: &Event| event.kind == EventKind::PowerCut && event.span.overlaps(restart.span);
    is_outdated(history, restart)
        || history.events.iter().any(is_kill)
        || (restart.state.scope.is_saved() && history.events.iter().any(is_power_cut))
        || stops.any(|stop| depends_on(&stop.node) && stop.span.overlaps(restart.span))
}

/// Each reload changes the shared server's settings. The next process may start at a node that has yet to reload, and
/// so have the old settings too.
fn is_outdated(history: &History, restart: &Restart<'_>) -> bool {
    let is_earlier_reload =
        |event: &&Event| event.kind == EventKind::Reload && event.span.start < restart.span.end;
    let version = history.events.iter().filter(is_earlier_reload).count();
    restart.state.scope == Scope::Shared && restart.old.settings != version.to_string()
}

fn loses_node(event: &Event) -> bool {
    let is_silence = matches!(event.kind, EventKind::Pause | EventKind::Cut(Cut::Deaf | Cut::Mute));
    event.kind == EventKind::Kill || (is_silence && event.span.length() >= VERDICT_PAUSE)
}
