//! Parses the messages on a `subscriptions/listen` stream.

use crate::edit::SUBSCRIPTION_ID;
use crate::limits::LIST_LEN_MAX;
use crate::object::{BorrowedText, BoundedVec, fold_entries, parse_object, value_at};
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::json;

/// The filter key and change notification method of each list.
const LISTS: [(&str, &str); 3] = [
    ("toolsListChanged", "notifications/tools/list_changed"),
    ("promptsListChanged", "notifications/prompts/list_changed"),
    ("resourcesListChanged", "notifications/resources/list_changed"),
];

/// The kinds of message on a subscription's stream.
#[derive(Debug)]
pub enum SubscriptionMessage {
    Acknowledgement(AcknowledgedFilter),
    /// The server ends the subscription gracefully.
    Result,
    /// The server ends the subscription with this error code.
    Error(Option<i64>),
    Other,
}

/// The notifications that a server has agreed to send to a subscriber.
#[derive(Debug, Default)]
pub struct AcknowledgedFilter {
    /// The subscription id, as JSON.
    id: Option<String>,
    /// The notification methods of the subscribed lists.
    lists: Vec<&'static str>,
    uris: Vec<String>,
    /// Whether the filter also covers tasks or an extension's notifications.
    has_other_kinds: bool,
}

#[derive(Deserialize)]
struct SubscriptionEnvelope<'a> {
    #[serde(borrow)]
    method: Option<BorrowedText<'a>>,
    result: Option<IgnoredAny>,
    error: Option<IgnoredAny>,
}

impl SubscriptionMessage {
    pub fn read(json: &[u8]) -> Self {
        let Ok(SubscriptionEnvelope { method, result, error }) = parse_object(json) else {
            return Self::Other;
        };
        match method.as_deref() {
            Some("notifications/subscriptions/acknowledged") => {
                Self::Acknowledgement(AcknowledgedFilter::read(json))
            }
            None if error.is_some() => Self::Error(crate::errors::error_code(json)),
            None if result.is_some() => Self::Result,
            Some(_) | None => Self::Other,
        }
    }
}

impl AcknowledgedFilter {
    fn read(json: &[u8]) -> Self {
        let id = value_at(json, &["params", "_meta", SUBSCRIPTION_ID]).map(str::to_owned);
        let filter = value_at(json, &["params", "notifications"]).unwrap_or_default();
        let accepted = fold_entries(filter.into(), |accepted: &mut Self, key, value| {
            let list = LISTS.iter().find(|(list, _)| list.as_bytes() == key).map(|(_, method)| *method);
            match (list, value.get()) {
                (_, "false" | "null" | "[]") => {}
                (Some(method), _) if accepted.lists.contains(&method) => {}
                (Some(method), _) => accepted.lists.push(method),
                (None, uris) => match serde_json::from_str(uris) {
                    Ok(BoundedVec::<_, LIST_LEN_MAX>(Some(uris))) if key == b"resourceSubscriptions" => {
                        accepted.uris = uris;
                    }
                    Ok(_) | Err(_) => accepted.has_other_kinds = true,
                },
            }
        });
        Self { id, ..accepted.unwrap_or_default() }
    }

    /// Returns whether [`Self::notifications`] can replace all missed messages. It can't for tasks, whose notifications
    /// carry their status.
    pub fn can_catch_up(&self) -> bool {
        !self.has_other_kinds && self.lists.len() + self.uris.len() > 0
    }

    /// Returns a change notification for each subscribed list and resource.
    pub fn notifications(&self) -> impl Iterator<Item = String> {
        let lists = self.lists.iter().map(|method| (*method, None));
        let resources = self.uris.iter().map(|uri| ("notifications/resources/updated", Some(uri)));
        lists.chain(resources).map(|(method, uri)| {
            let meta = self.id.as_ref().map(|id| format!(r#""_meta":{{"{SUBSCRIPTION_ID}":{id}}}"#));
            let uri = uri.map(|uri| format!(r#""uri":{}"#, json!(uri)));
            let params: Vec<_> = meta.into_iter().chain(uri).collect();
            crate::format_message(None::<u64>, method, format_args!("{{{}}}", params.join(",")))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::Value;

    fn acknowledged(filter: Value) -> AcknowledgedFilter {
        let params = json!({"_meta": {SUBSCRIPTION_ID: "7"}, "notifications": filter});
        let message =
            format!(r#"{{"method":"notifications\/subscriptions\/acknowledged","params":{params}}}"#);
        let SubscriptionMessage::Acknowledgement(accepted) = SubscriptionMessage::read(message.as_bytes())
        else {
            panic!("{message}")
        };
        accepted
    }

    #[test]
    fn notifies_each_acknowledged_list_and_uri() {
        let filter =
            json!({"toolsListChanged": true, "promptsListChanged": false, "resourceSubscriptions": ["a\"b"]});
        let accepted = acknowledged(filter);
        assert!(accepted.can_catch_up());
        let sent: Vec<Value> =
            accepted.notifications().map(|text| serde_json::from_str(&text).expect("JSON")).collect();
        let meta = json!({SUBSCRIPTION_ID: "7"});
        let expected = [
            json!({"jsonrpc": "2.0", "method": "notifications/tools/list_changed", "params": {"_meta": meta}}),
            json!({"jsonrpc": "2.0", "method": "notifications/resources/updated", "params": {"_meta": meta, "uri": "a\"b"}}),
        ];
        assert_eq!(sent, expected);
    }

    #[test]
    fn tasks_and_extensions_can_not_catch_up() {
        for (entry, expected) in
            [("taskIds", json!([])), ("taskIds", json!(["t"])), ("com.example/x", json!(true))]
                .into_iter()
                .zip([true, false, false])
        {
            let filter = json!({"toolsListChanged": true, entry.0: entry.1});
            assert_eq!(acknowledged(filter).can_catch_up(), expected, "{entry:?}");
        }
        assert!(!acknowledged(json!({})).can_catch_up());
    }
}
