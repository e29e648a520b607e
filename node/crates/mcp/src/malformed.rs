//! Turns malformed responses (invalid JSON or JSON-RPC) into errors, so that their calls don't hang. Server logs arrive
//! on the same channel, sometimes as JSON, and must not be mistaken for responses.

use super::Message;
use super::object::parse_object;
use super::peek::Envelope;
use proto::wire::Reason;
use serde::Deserializer;
use serde::de::{IgnoredAny, MapAccess, Visitor};
use serde_json::value::RawValue;
use std::borrow::Cow;
use std::fmt;

/// Returns an error for the call that a malformed response names, or `None` if it is not a response or has no id.
pub fn error_for_malformed(malformed: &[u8]) -> Option<Message> {
    let text = String::from_utf8_lossy(malformed);
    let mut envelope = PartialEnvelope::default();
    // Parsing is expected to fail; use the keys read up to that point.
    let _ = serde_json::Deserializer::from_str(&text).deserialize_map(&mut envelope);
    let is_rpc = text.contains("\"jsonrpc\"") || !envelope.has_other_keys;
    let is_response = envelope.has_outcome && !envelope.has_method && is_rpc;
    let id = envelope.id.or_else(|| trailing_id(&text)).filter(|id| is_response && id.get() != "null")?;
    let problem = "The server's response is not valid JSON-RPC";
    Some(Message::not_served(&id, problem, Reason::UpstreamInvalid, true))
}

/// Finds an id after the malformed part, since some servers write it last.
fn trailing_id(text: &str) -> Option<Box<RawValue>> {
    let rest = text.get(text.rfind("\"id\"")?..)?;
    let rest = format!("{{{rest}");
    let envelope: Envelope<'_> = parse_object(rest.as_bytes()).ok()?;
    envelope.id.map(ToOwned::to_owned)
}

/// The keys of a message that precede its first syntax error.
#[derive(Default)]
struct PartialEnvelope {
    id: Option<Box<RawValue>>,
    has_outcome: bool,
    has_method: bool,
    has_other_keys: bool,
}

impl<'de> Visitor<'de> for &mut PartialEnvelope {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        while let Some(key) = map.next_key::<Cow<'_, str>>()? {
            match &*key {
                "id" => {
                    self.id = Some(map.next_value()?);
                    continue;
                }
                "result" | "error" => self.has_outcome = true,
                "method" => self.has_method = true,
                "jsonrpc" => {}
                _ => self.has_other_keys = true,
            }
            map.next_value::<IgnoredAny>()?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_id_anywhere_in_malformed_response() {
        for (malformed, id) in [
            (r#"{"jsonrpc":"2.0","id":7,"result":{"x":NaN}}"#, "7"),
            (r#"{"jsonrpc":"2.0","id":"a","error":{"message":"\x"}}"#, "\"a\""),
            (r#"{"result":{"x":[{"id":1}],"y":NaN},"jsonrpc":"2.0","id":7}"#, "7"),
            (r#"{"result":{"x":'y'},"id":7,"jsonrpc":"2.0"}"#, "7"),
            (r#"{"id":7,"result":{}}"#, "7"),
            (r#"{"jsonrpc":"2.0","id":7,"result":{"cut of"#, "7"),
        ] {
            let error = error_for_malformed(malformed.as_bytes()).expect(malformed);
            let error = String::from_utf8_lossy(&error).into_owned();
            assert!(error.starts_with(&format!(r#"{{"jsonrpc":"2.0","id":{id},"error""#)), "{error}");
        }
    }

    #[test]
    fn ignores_logs_requests_and_missing_ids() {
        for other in [
            "Server started",
            r#"DEBUG {"jsonrpc":"2.0","id":7,"result":{}}"#,
            r#"{"jsonrpc":"2.0","id":7,"method":"sampling/createMessage","params":{"x":NaN}}"#,
            r#"{"method":"sampling/createMessage","params":{"x":NaN},"id":7,"jsonrpc":"2.0"}"#,
            r#"{"level":"error","error":"no","id":7}"#,
            r#"{"jsonrpc":"2.0","id":null,"error":{"code":1}}"#,
            r#"{"jsonrpc":"2.0","result":{"x":NaN,"id":7}}"#,
            r#"{"level":"info","id":7}"#,
            "",
        ] {
            assert_eq!(error_for_malformed(other.as_bytes()), None, "{other}");
        }
    }
}
