//! The refusal that tells a model of a replaced server, before the model acts on what it believes the server has.
//!
//! Agents show their model only a result's content, so the refusal is a tool's error. Its mark in `_meta` is for programs.
//! Whoever knows of the replacement refuses: the host of a stdio server, the owner of any other session, or a merger.

use crate::edit::{self, Document};
use crate::errors::respond_to_all;
use crate::{Calls, Message, Method, value_at};
use bytes::Bytes;
use proto::wire::{MemoryLoss, MemoryUse, Reason, StateFailure};
use ringway_http::budget::BUDGET;
use ringway_runtime::MutexExt;
use serde_json::{Value, json};
use std::sync::Mutex;
use tokio::time::Instant;

pub use crate::timers::REFUSAL_HOLD;

/// The mark of a loss that follows from the route's settings.
pub const STATE_LOST: &str = "ringway/stateLost";
/// The mark of a restart with saved files. Only the server knows whether that has lost something.
pub const RESTARTED: &str = "ringway/restarted";

/// What a client's new server lacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Loss {
    /// All that the former server kept for the client.
    Everything,
    /// What the save tool has left out.
    Unexported,
    /// What the route says that the server keeps only in memory.
    Unsaved,
    /// Only work in progress, which no folder holds.
    OpenWork,
    /// Confirmed changes of the saved state.
    RecentChanges,
    /// The saved state, which an operator has replaced.
    SavedState,
}

impl Loss {
    /// Returns what a client that has `used` one process must be told before it calls the `current` one.
    pub fn between(used: MemoryUse, current: MemoryUse) -> Option<Self> {
        if !used.is_replaced_by(current) {
            return None;
        }
        match used.loss {
            Some(loss) => Some(loss.into()),
            None => current.has_saved_state().then_some(Self::OpenWork),
        }
    }

    /// Builds the tool results with which `calls` are refused. `is_modern` is whether they are of MCP 2026-07-28.
    pub fn refusal(self, calls: &Calls, is_modern: bool) -> Bytes {
        respond_to_all(calls, "result", &self.tool_result(is_modern))
    }

    /// Builds the response that refuses `request`. That is an error if the request does not expect a tool's result.
    pub fn refuse(self, request: &Message, is_modern: bool) -> Message {
        if request.method() == Method::CallTool && request.raw(&["params", "task"]).is_none() {
            return Message::result(request.id(), self.tool_result(is_modern));
        }
        Message::not_served(request.id(), &self.text(), Reason::StateUnavailable(StateFailure::Other), false)
    }

    /// Adds the mark to the result of a call that has run. Returns `None` if `response` has no place for a mark.
    pub fn mark(self, response: &Message) -> Option<Message> {
        let (key, value) = self.meta();
        let text = add_to_meta(response, key, &value)?;
        Some(response.with_text(BUDGET.count_replay_copy(text.into())))
    }

    fn tool_result(self, is_modern: bool) -> Value {
        let (key, value) = self.meta();
        let content = json!([{ "type": "text", "text": self.text() }]);
        let mut result = json!({ "content": content, "isError": true, "_meta": { key: value } });
        if is_modern {
            result["resultType"] = "complete".into();
        }
        result
    }

    fn meta(self) -> (&'static str, Value) {
        if self == Self::OpenWork {
            (RESTARTED, json!({ "withSavedState": true }))
        } else {
            (STATE_LOST, true.into())
        }
    }

    fn text(self) -> String {
        let event = match self {
            Self::Everything => {
                "The server was restarted or replaced, and what it kept in memory from your earlier calls is lost"
            }
            Self::Unexported => "The server was restarted, with only the state that its save tool exported",
            Self::Unsaved => {
                "The server was restarted with its saved state, but without what it kept only in memory"
            }
            Self::OpenWork => {
                "The server was restarted with its saved files. If it had an open transaction or a running job, that \
                 has ended"
            }
            Self::RecentChanges => {
                "The server has restarted from its saved state, and recent changes may be missing although they were \
                 confirmed"
            }
            Self::SavedState => {
                "An operator has replaced the server's saved state, so its data may differ from earlier results"
            }
        };
        format!("This call was not run. {event}. Check what is there, then call again.")
    }
}

impl From<MemoryLoss> for Loss {
    fn from(loss: MemoryLoss) -> Self {
        match loss {
            MemoryLoss::Everything => Self::Everything,
            MemoryLoss::Unexported => Self::Unexported,
            MemoryLoss::Unsaved => Self::Unsaved,
        }
    }
}

/// Gathers a client's parallel calls, so that their refusals leave together.
#[derive(Debug, Default)]
pub struct RefusalHold(Mutex<Option<Instant>>);

impl RefusalHold {
    /// Waits for the end of the running hold, or of a new one.
    pub async fn join(&self) {
        let now = Instant::now();
        let end = {
            let mut end = self.0.locked();
            end.take_if(|end| *end <= now);
            *end.get_or_insert(now + REFUSAL_HOLD)
        };
        tokio::time::sleep_until(end).await;
    }
}

/// Returns whether a response has the mark of a loss.
pub fn is_marked(response: &Message) -> bool {
    [STATE_LOST, RESTARTED].iter().any(|key| response.raw(&["result", "_meta", key]).is_some())
}

/// Builds a log message about something that the client lacks, although its calls run.
pub fn warning(data: &str) -> Message {
    let params =
        json!({ "level": "warning", "logger": "ringway", "data": data, "_meta": { STATE_LOST: true } });
    Message::notification(Method::Log, params)
}

fn add_to_meta(json: &[u8], key: &str, value: &Value) -> Option<Vec<u8>> {
    let (path, field): (&[&str], _) = match value_at(json, &["result", "_meta"]) {
        Some(meta) if value_at(meta.as_bytes(), &[key]).is_some() => {
            return Some(json.to_vec());
        }
        Some(_) => (&["result", "_meta"], format!(r#""{key}":{value}"#)),
        None => (&["result"], format!(r#""_meta":{{"{key}":{value}}}"#)),
    };
    let is_object = value_at(json, path)?.starts_with('{');
    is_object.then(|| edit::add_fields(Bytes::copy_from_slice(json), path, &field).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_lost_flag_merges_into_existing_meta() {
        for (json, expected) in [
            (r#"{"result":{ }}"#, Some(r#"{"result":{"_meta":{MARK} }}"#)),
            (r#"{"result": {"a":1.0}}"#, Some(r#"{"result": {"_meta":{MARK},"a":1.0}}"#)),
            (r#"{"result":{"_meta":{"a":1}}}"#, Some(r#"{"result":{"_meta":{MARK,"a":1}}}"#)),
            (r#"{"result":{"_meta":null}}"#, None),
            (r#"{"result":{"_meta":{"ringway/stateLost":true}}}"#, Some(r#"{"result":{"_meta":{MARK}}}"#)),
            (r#"{"error":{}}"#, None),
        ] {
            let expected =
                expected.map(|text| text.replace("MARK", r#""ringway/stateLost":true"#).into_bytes());
            assert_eq!(add_to_meta(json.as_bytes(), STATE_LOST, &true.into()), expected, "{json}");
        }
    }

    #[test]
    fn only_a_used_process_is_missed() {
        let process = |generation, loss| MemoryUse { generation, loss, ..MemoryUse::default() };
        let unsaved = Some(MemoryLoss::Everything);
        for (used, current, expected) in [
            (MemoryUse::default(), process(2, unsaved), None),
            (process(2, unsaved), process(2, unsaved), None),
            (process(1, unsaved), process(2, None), Some(Loss::Everything)),
            (process(1, None), process(2, None), Some(Loss::OpenWork)),
            // 0.8.0 has recorded this after the stop of an idle server.
            (process(1, None), process(2, unsaved), None),
        ] {
            assert_eq!(Loss::between(used, current), expected, "{used:?}, {current:?}");
        }
    }

    #[test]
    fn refusal_has_the_form_that_its_request_expects() {
        let call = Message::request(1, Method::CallTool, "{}");
        let refusal = Loss::OpenWork.refuse(&call, true);
        assert_eq!(refusal.get(&["result", "_meta", RESTARTED]), Some(json!({ "withSavedState": true })));
        assert_eq!(refusal.raw(&["result", "isError"]), Some("true"));
        assert_eq!(refusal.raw(&["result", "resultType"]), Some(r#""complete""#));
        assert_eq!(Loss::Everything.refuse(&call, false).raw(&["result", "resultType"]), None);

        let error = Loss::Everything.refuse(&Message::request(1, Method::CallTool, r#"{"task":{}}"#), false);
        assert_eq!(error.raw(&["error", "data", "mayHaveRun"]), Some("false"));
    }
}
