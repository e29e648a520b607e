//! Retains recent log lines about sessions and failed requests for operators: all lines at `info` or above and those of
//! the target `ringway::session`, regardless of the log filter.

use super::logging::json_line;
use super::request_context::{self, Parties};
use proto::id::{Nonce, Principal, Tag};
use proto::wire::{History, HistoryLine, LISTED_LEN_MAX};
use ringway_runtime::MutexExt;
use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::time::{SystemTime, UNIX_EPOCH};
use tracing::{Event, Level, Metadata, Subscriber};
use tracing_subscriber::layer::{Context, Layer};

/// Target of lines that go only into a session's history, unless debug logging is on.
pub const SESSION: &str = "ringway::session";
/// Target of the lines about failed requests, which are retained without a session too.
pub const FAILURE: &str = "ringway::failure";

/// Total size of the retained lines: about 10,000. The oldest are dropped first.
const HISTORY_LEN_MAX: usize = 4 * 1024 * 1024;

/// A static, since a process has one log.
static HISTORY: Mutex<HistoryBuffer> = Mutex::new(HistoryBuffer { lines: VecDeque::new(), len: 0 });

#[derive(Debug)]
struct HistoryBuffer {
    lines: VecDeque<(Subject, HistoryLine)>,
    len: usize,
}

/// What a line is about.
#[derive(Debug, Default)]
struct Subject {
    session: Option<Nonce>,
    failure: Option<LoggedFailure>,
}

/// What the history knows of a failed request besides its line.
#[derive(Clone, Debug)]
pub struct LoggedFailure {
    pub kind: FailureKind,
    /// The node that the request was forwarded to.
    pub peer: Option<Tag>,
    /// The number of later failures of this kind that have no line.
    pub repeats: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FailureKind {
    pub caller: Option<Principal>,
    pub route: Option<String>,
    pub reason: String,
    pub tool: Option<String>,
    pub upstream: Option<Arc<str>>,
}

impl HistoryBuffer {
    fn add(&mut self, subject: Subject, line: HistoryLine) {
        self.len += line.json.len();
        self.lines.push_back((subject, line));
        while self.len > HISTORY_LEN_MAX {
            let Some((_, oldest)) = self.lines.pop_front() else { break };
            self.len -= oldest.json.len();
        }
    }

    /// Counts the failure with the latest equal one, or else with the latest of its caller, route and reason.
    fn count_repeat(&mut self, kind: &FailureKind) {
        let failures = self.lines.iter_mut().rev().filter_map(|(subject, _)| subject.failure.as_mut());
        let mut similar = failures.filter(|logged| {
            let other = &logged.kind;
            (other.caller, &other.route, &other.reason) == (kind.caller, &kind.route, &kind.reason)
        });
        let Some(latest) = similar.next() else { return };
        let equal = if latest.kind == *kind { None } else { similar.find(|logged| logged.kind == *kind) };
        equal.unwrap_or(latest).repeats += 1;
    }

    /// Returns the latest lines about a session, as many as fit into one message.
    fn for_session(&self, nonce: Nonce) -> History {
        let mut len = 0;
        let session_lines = self
            .lines
            .iter()
            .rev()
            .filter(|(subject, _)| subject.session == Some(nonce))
            .map(|(_, line)| line);
        let fitting = session_lines.take_while(|line| {
            len += line.json.len() + 16;
            len <= LISTED_LEN_MAX
        });
        let mut lines: Vec<_> = fitting.cloned().collect();
        lines.reverse();
        History { lines }
    }
}

/// Returns this node's log lines about a session.
pub fn session_history(nonce: Nonce) -> History {
    HISTORY.locked().for_session(nonce)
}

/// Returns this node's lines about failed requests, newest first.
pub fn failure_history() -> Vec<(LoggedFailure, HistoryLine)> {
    let history = HISTORY.locked();
    let lines = history.lines.iter().rev();
    lines.filter_map(|(subject, line)| Some((subject.failure.clone()?, line.clone()))).collect()
}

/// Counts a failure that gets no line of its own.
pub fn count_unlogged_failure(kind: &FailureKind) {
    HISTORY.locked().count_repeat(kind);
}

/// Returns whether a line may belong to a session's history.
pub(super) fn is_history_line(line: &Metadata<'_>) -> bool {
    crate::targets::is_ringway(line.target()) && (*line.level() <= Level::INFO || line.target() == SESSION)
}

pub(super) struct HistoryLayer(pub(super) Arc<request_context::FindName>);

impl<S: Subscriber> Layer<S> for HistoryLayer {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let has_session_field = event.metadata().fields().field("session").is_some();
        let (context, is_failure) = (request_context::current(), event.metadata().target() == FAILURE);
        if !is_failure
            && !has_session_field
            && context.as_ref().is_none_or(|context| context.session().is_none())
        {
            return;
        }
        let now = SystemTime::now();
        let (fields, json) = json_line(event, now, &*self.0);
        let session = fields.get("session").and_then(|session| session.as_str());
        let session = session.and_then(Nonce::from_session_id);
        if session.is_none() && !is_failure {
            return;
        }
        let failure = is_failure.then(|| {
            let Parties { caller, peer, upstream, .. } = context.map(|it| it.parties()).unwrap_or_default();
            let text = |name| Some(fields.get(name)?.as_str()?.to_owned());
            let reason = text("reason").unwrap_or_default();
            let kind = FailureKind { caller, route: text("route"), reason, tool: text("tool"), upstream };
            LoggedFailure { kind, peer, repeats: 0 }
        });
        let subject = Subject { session, failure };
        let at_ms = now.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis();
        let at_ms = u64::try_from(at_ms).unwrap_or(u64::MAX);
        HISTORY.locked().add(subject, HistoryLine { at_ms, json: json.into() });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(json: &str) -> HistoryLine {
        HistoryLine { at_ms: 1, json: json.into() }
    }

    fn about(session: Nonce) -> Subject {
        Subject { session: Some(session), ..Subject::default() }
    }

    #[test]
    fn repeat_counts_with_the_most_similar_line() {
        let kind = |reason: &str, tool: &str| FailureKind {
            caller: None,
            route: None,
            reason: reason.into(),
            tool: Some(tool.into()),
            upstream: None,
        };
        let mut history = HistoryBuffer { lines: VecDeque::new(), len: 0 };
        for kind in [kind("slow", "a"), kind("slow", "a"), kind("slow", "b"), kind("broken", "a")] {
            let failure = Some(LoggedFailure { kind, peer: None, repeats: 0 });
            history.add(Subject { session: None, failure }, line(""));
        }
        for kind in [kind("slow", "a"), kind("slow", "a"), kind("slow", "c"), kind("denied", "a")] {
            history.count_repeat(&kind);
        }
        let repeats = history.lines.iter().flat_map(|(subject, _)| &subject.failure).map(|it| it.repeats);
        assert_eq!(Vec::from_iter(repeats), [0, 2, 1, 0]);
    }

    #[test]
    fn history_is_per_session_and_bounded() {
        let mut history = HistoryBuffer { lines: VecDeque::new(), len: 0 };
        let [one, other] = [1, 2].map(|byte| Nonce([byte; 12]));
        history.add(about(one), line("first"));
        history.add(about(other), line("x"));
        history.add(about(one), line("second"));
        assert_eq!(history.for_session(one).lines, [line("first"), line("second")]);
        let long = "x".repeat(1_000);
        for _ in 0..HISTORY_LEN_MAX / 1_000 + 2 {
            history.add(about(other), line(&long));
        }
        assert!(history.for_session(one).lines.is_empty() && history.len <= HISTORY_LEN_MAX);
        let count = history.for_session(other).lines.len();
        assert!((50..=LISTED_LEN_MAX / 1_000).contains(&count), "{count}");
    }
}
