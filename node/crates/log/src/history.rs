//! Retains recent log lines about sessions and failed requests for operators: all lines at `info` or above and those of
//! the target `ringway::session`, regardless of the log filter.

use super::logging::json_line;
use super::request_context;
use proto::id::{Nonce, Principal};
use proto::wire::{History, HistoryLine, LISTED_LEN_MAX};
use ringway_runtime::MutexExt;
use std::collections::VecDeque;
use std::sync::Mutex;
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
#[derive(Clone, Copy, Debug, Default)]
struct Subject {
    session: Option<Nonce>,
    caller: Option<Principal>,
    is_failure: bool,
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

/// Returns this node's lines about failed requests, newest first, each with its caller.
pub fn failure_history() -> Vec<(Option<Principal>, HistoryLine)> {
    let history = HISTORY.locked();
    let failures = history.lines.iter().rev().filter(|(subject, _)| subject.is_failure);
    failures.map(|(subject, line)| (subject.caller, line.clone())).collect()
}

/// Returns whether a line may belong to a session's history.
pub(super) fn is_history_line(line: &Metadata<'_>) -> bool {
    crate::targets::is_ringway(line.target()) && (*line.level() <= Level::INFO || line.target() == SESSION)
}

pub(super) struct HistoryLayer(pub(super) std::sync::Arc<request_context::FindName>);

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
        let subject = Subject { session, caller: context.and_then(|context| context.caller()), is_failure };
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
