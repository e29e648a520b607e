//! Renumbers requests that share one connection to a server: their ids and progress tokens come from different clients
//! and may collide.

use super::{Head, Kind, Message, counted};
use crate::edit::{self, ID, PROGRESS_TOKEN, SUBSCRIPTION_ID};
use crate::{Id, NotificationTarget};
use serde_json::value::{RawValue, to_raw_value};
use std::sync::Arc;

const SUBSCRIPTION: &[&str] = &["params", "_meta", SUBSCRIPTION_ID];

/// A request's original id and progress token, to be restored in the server's messages.
#[derive(Debug)]
pub struct OriginalIds {
    pub id: Box<RawValue>,
    token: Option<String>,
    is_streaming: bool,
}

impl Message {
    /// Replaces a request's id and progress token with `number`, and also returns the originals.
    pub fn renumber(&self, number: u64) -> Option<(Self, OriginalIds)> {
        let Kind::Request { id, token } = self.kind() else { return None };
        if self.head.id_at.is_none() {
            return Self::parse(self.json.clone()).ok()?.renumber(number);
        }
        let original_ids = OriginalIds {
            id: id.clone(),
            token: self.head.token_at.clone().map(|range| String::from_utf8_lossy(&self[range]).into_owned()),
            is_streaming: self.method().is_streaming(),
        };
        let number = to_raw_value(&number).ok()?;
        let kind = Kind::Request { id: number.clone(), token: token.as_ref().map(|_| Id::from_raw(&number)) };
        Some((self.overwrite_ids(&number, kind), original_ids))
    }

    /// Returns the number of the request that a server's response, cancellation or other notification names.
    pub fn call_number(&self) -> Option<u64> {
        match self.kind() {
            Kind::Response { id } => id.get().parse().ok(),
            Kind::Notification(NotificationTarget::Cancelled(Id::Number(id))) => id.parse().ok(),
            Kind::Notification(NotificationTarget::Cancelled(Id::Text(_))) | Kind::Request { .. } => None,
            Kind::Notification(_) => self.get(PROGRESS_TOKEN).or_else(|| self.get(SUBSCRIPTION)),
        }
    }

    /// Puts a request's original id and progress token into a server's response or notification.
    pub fn restore_ids(&self, OriginalIds { id, token, is_streaming }: &OriginalIds) -> Self {
        match self.kind() {
            Kind::Response { .. } if *is_streaming => {
                edit::replace(self.with_id(id), &["result", "_meta", SUBSCRIPTION_ID], |_| id.to_string())
            }
            Kind::Response { .. } => self.with_id(id),
            Kind::Notification(_) => {
                let message = edit::replace(self.clone(), SUBSCRIPTION, |_| id.to_string());
                edit::replace(message, PROGRESS_TOKEN, |_| token.as_deref().unwrap_or(id.get()).to_owned())
            }
            Kind::Request { .. } => self.clone(),
        }
    }

    /// Replaces the id of a request or a response.
    pub fn with_id(&self, id: &RawValue) -> Self {
        if self.is_response() && self.head.id_at.is_some() {
            return self.overwrite_ids(id, Kind::Response { id: id.to_owned() });
        }
        edit::replace(self.clone(), ID, |_| id.to_string())
    }

    fn overwrite_ids(&self, new: &RawValue, kind: Kind) -> Self {
        let mut ranges = [&self.head.id_at, &self.head.token_at];
        ranges.sort_by_key(|range| range.as_ref().map(|range| range.start));
        let mut json = Vec::with_capacity(self.len() + 2 * new.get().len());
        let mut copied_len = 0;
        for range in ranges.into_iter().flatten() {
            json.extend_from_slice(&self[copied_len..range.start]);
            json.extend_from_slice(new.get().as_bytes());
            copied_len = range.end;
        }
        json.extend_from_slice(&self[copied_len..]);

        let head = Head { is_error: self.is_error(), ..Head::new(kind, self.method()) };
        Self { json: counted(json), head: Arc::new(head) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(fields: &str) -> Message {
        let fields = fields.replace("SUB", SUBSCRIPTION_ID);
        Message::parse(format!(r#"{{"jsonrpc":"2.0",{fields}}}"#).into()).expect("JSON-RPC")
    }

    #[test]
    fn renumbers_only_id_and_progress_token() {
        let request = |token, id| {
            message(&format!(
                r#""method":"a","params":{{"_meta":{{"progressToken":{token},"k":1.0}},"progressToken":2}},"id" : {id} "#
            ))
        };
        let (first, original_ids) = request(r#""p""#, r#""a\/b""#).renumber(7).expect("a request");
        assert_eq!((&first, original_ids.id.get()), (&request("7", "7"), r#""a\/b""#));
        assert_eq!(first.renumber(10).expect("a request").0, request("10", "10"));
        assert!(message(r#""method":"a""#).renumber(7).is_none());
    }

    #[test]
    fn restores_original_ids_in_server_messages() {
        let call =
            message(r#""id":"x","method":"subscriptions/listen","params":{"_meta":{"progressToken":1}}"#);
        let (_, original_ids) = call.renumber(7).expect("a request");
        for fields in [
            r#""id":ID,"result":{"_meta":{"SUB":ID},"progressToken":7}"#,
            r#""id":ID,"error":{"code":1}"#,
            r#""method":"notifications/progress","params":{"progressToken":TOKEN,"progress":7}"#,
            r#""method":"notifications/tools/list_changed","params":{"_meta":{"SUB":ID}}"#,
        ] {
            let with_ids = |id, token| message(&fields.replace("ID", id).replace("TOKEN", token));
            assert_eq!(with_ids("7", "7").call_number(), Some(7), "{fields}");
            let restored = with_ids("7", "7").restore_ids(&original_ids);
            assert_eq!(restored, with_ids(r#""x""#, "1"));
            assert_eq!(restored.is_error(), fields.contains("error"));
        }
    }

    #[test]
    fn only_a_number_names_a_call() {
        assert_eq!(Message::cancellation(7).call_number(), Some(7));
        assert_eq!(Message::cancellation(r#""7""#).call_number(), None);
        for fields in [r#""id":"7","result":{}"#, r#""id":7,"method":"a""#, r#""method":"a""#] {
            assert_eq!(message(fields).call_number(), None, "{fields}");
        }
    }
}
