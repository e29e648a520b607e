//! `GET /v1/sessions/ID`: a session's state and all nodes' log lines about it.

use super::Admin;
use super::lookup::{self, LookupQuery};
use proto::id::{NodeName, Nonce};
use proto::wire::HistoryLine;
use serde_json::{Map, Value};

pub(super) async fn session_history(admin: &Admin, text: &str) -> Value {
    let mut found = lookup::look_up(admin, &LookupQuery::Session(text.to_owned())).await;
    let (lines, unreachable) = match Nonce::from_session_id(text) {
        Some(nonce) => admin.queries.query_history(nonce).await,
        None => Default::default(),
    };
    found["events"] = lines.iter().map(|(node, line)| history_event_json(node, line)).collect();
    found["unreachable"] = unreachable.iter().map(|name| Value::from(name.as_str())).collect();
    found
}

/// Converts a node's log line to the format of cluster events.
fn history_event_json(node: &NodeName, HistoryLine { at_ms, json }: &HistoryLine) -> Value {
    let line = serde_json::from_str::<Map<String, Value>>(json).unwrap_or_default();
    let mut event = Map::new();
    event.insert("at".to_owned(), (*at_ms).into());
    event.insert("node".to_owned(), node.as_str().into());
    let own = ["ts", "session"]; // `at` has the time, and all lines are about one session
    event.extend(line.into_iter().filter(|(key, _)| !own.contains(&key.as_str())));
    event.into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn converts_log_line_to_event() {
        let line =
            r#"{"ts":"2026-12-22T02:13:00.007Z","level":"info","msg":"x","session":"rw1.y","why":"z"}"#;
        let event =
            history_event_json(&"a".parse().expect("a name"), &HistoryLine { at_ms: 7, json: line.into() });
        assert_eq!(event, json!({"at": 7, "node": "a", "level": "info", "msg": "x", "why": "z"}));
    }
}
