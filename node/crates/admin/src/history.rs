//! `GET /v1/sessions/ID`: a session's state and all nodes' log lines about it.

use super::Admin;
use super::lookup::{self, LookupQuery};
use super::state::names;
use proto::id::{NodeName, Nonce};
use proto::wire::HistoryLine;
use serde_json::{Map, Value, json};

pub(super) async fn session_history(admin: &Admin, text: &str) -> Value {
    let text = names::decode(text);
    let mut found = lookup::look_up(admin, &LookupQuery::Session(text.clone())).await;
    let (lines, unreachable) = match Nonce::from_session_id(lookup::find_id(&text)) {
        Some(nonce) => admin.queries.query_history(nonce).await,
        None => Default::default(),
    };
    let mut events = Vec::from_iter(lines.iter().map(|(node, line)| history_event_json(node, line)));
    events.extend(takeover_event(admin, &found));
    events.sort_by_key(|event| event["at"].as_u64());
    found["events"] = events.into();
    found["unreachable"] = unreachable.iter().map(|name| Value::from(name.as_str())).collect();
    found
}

/// Returns the takeover that has brought a session to its owner. The log has one line for all sessions of a takeover.
fn takeover_event(admin: &Admin, found: &Value) -> Option<Value> {
    let from = found["taken_over_from"].as_str()?;
    let mut events = admin.events.since(0).into_iter().rev();
    let event =
        events.find(|it| it.kind == "takeover" && found["owner"] == *it.node && it.fields["from"] == from)?;
    Some(
        json!({ "at": event.at_ms, "node": event.node, "level": "info", "msg": "took the session over", "from": from }),
    )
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

    #[test]
    fn converts_log_line_to_event() {
        let line =
            r#"{"ts":"2026-12-22T02:13:00.007Z","level":"info","msg":"x","session":"rw1.y","why":"z"}"#;
        let event =
            history_event_json(&"a".parse().expect("a name"), &HistoryLine { at_ms: 7, json: line.into() });
        assert_eq!(event, json!({"at": 7, "node": "a", "level": "info", "msg": "x", "why": "z"}));
    }
}
