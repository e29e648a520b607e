//! Renumbers requests that share one connection to a server: their ids and progress tokens come from different clients
//! and may collide. All messages must be [valid JSON](Json::valid).

use crate::json::{Json, Raw};
use crate::object::{Object, parse_object, range_of};
use bytes::Bytes;
use serde::Deserialize;
use serde_json::value::RawValue;
use std::ops::Range;

/// A request's original id and progress token, to be restored in the server's messages.
#[derive(Debug)]
pub struct OriginalIds {
    pub id: Box<RawValue>,
    token: Option<Box<RawValue>>,
    /// Whether the request opted in to log messages.
    pub wants_logs: bool,
}

/// How a server's message relates to the renumbered requests.
#[derive(Debug)]
pub enum MessageTarget {
    Response {
        to: u64,
        is_error: bool,
    },
    /// A notification about this in-flight request.
    Request(u64),
    /// Ends this subscription request without a response.
    Cancel(u64),
    /// A log message, which names no request.
    Log,
    /// A request from the server to the client, with its id.
    ServerRequest(Box<RawValue>),
    Nothing,
}

#[derive(Deserialize)]
struct ClientRequestFields<'a> {
    #[serde(borrow)]
    id: &'a RawValue,
    #[serde(borrow)]
    params: Option<Raw<'a>>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct IdParams<'a> {
    #[serde(borrow, rename = "_meta")]
    meta: Option<Object<IdMeta<'a>>>,
    #[serde(borrow)]
    progress_token: Option<&'a RawValue>,
    #[serde(borrow)]
    request_id: Option<&'a RawValue>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct IdMeta<'a> {
    #[serde(borrow)]
    progress_token: Option<&'a RawValue>,
    #[serde(borrow, rename = "io.modelcontextprotocol/logLevel")]
    log_level: Option<&'a RawValue>,
    #[serde(borrow, rename = "io.modelcontextprotocol/subscriptionId")]
    subscription: Option<&'a RawValue>,
}

#[derive(Deserialize)]
struct ServerMessageFields<'a> {
    #[serde(borrow)]
    id: Option<&'a RawValue>,
    #[serde(borrow)]
    method: Option<std::borrow::Cow<'a, str>>,
    #[serde(borrow)]
    params: Option<Raw<'a>>,
    #[serde(borrow)]
    result: Option<Raw<'a>>,
    #[serde(borrow)]
    error: Option<Raw<'a>>,
}

/// Replaces a request's id and progress token with `number`, and also returns the originals. Returns `None` if the body
/// is not a request.
pub fn renumber_request(body: &Bytes, number: u64) -> Option<(Vec<Bytes>, OriginalIds)> {
    let ClientRequestFields { id, params } = parse_object(Json::valid(body)).ok()?;
    let Object(meta) = parse_params(params).meta.unwrap_or_default();
    let original_ids = OriginalIds {
        id: id.to_owned(),
        token: meta.progress_token.map(ToOwned::to_owned),
        wants_logs: meta.log_level.is_some(),
    };
    let id_values = [Some(id), meta.progress_token].into_iter().flatten();
    let ranges = id_values.map(|raw| (range_of(raw.get(), body), Bytes::from(number.to_string())));
    Some((replace_ranges(body, ranges.collect()), original_ids))
}

/// Determines which request a server's message belongs to.
pub fn message_target(message: &[u8]) -> MessageTarget {
    let Ok(fields) = parse_object::<ServerMessageFields<'_>>(Json::valid(message)) else {
        return MessageTarget::Nothing;
    };
    let response = |to| MessageTarget::Response { to, is_error: fields.error.is_some() };
    match (fields.method.as_deref(), fields.id) {
        (None, id) => id.and_then(parse_number).map_or(MessageTarget::Nothing, response),
        (Some(_), Some(id)) => MessageTarget::ServerRequest(id.to_owned()),
        (Some("notifications/cancelled"), None) => {
            let number = parse_params(fields.params).request_id.and_then(parse_number);
            number.map_or(MessageTarget::Nothing, MessageTarget::Cancel)
        }
        (Some(method), None) => {
            let params = parse_params(fields.params);
            let subscription = params.meta.and_then(|Object(meta)| meta.subscription);
            let number = [params.progress_token, subscription].into_iter().flatten().find_map(parse_number);
            let fallback =
                if method == "notifications/message" { MessageTarget::Log } else { MessageTarget::Nothing };
            number.map_or(fallback, MessageTarget::Request)
        }
    }
}

/// Restores a request's original id and progress token in a server's message.
pub fn restore_ids(message: &Bytes, original_ids: &OriginalIds) -> Vec<Bytes> {
    let Ok(fields) = parse_object::<ServerMessageFields<'_>>(Json::valid(message)) else {
        return vec![message.clone()];
    };
    let id = Bytes::copy_from_slice(original_ids.id.get().as_bytes());
    let token = original_ids
        .token
        .as_ref()
        .map_or_else(|| id.clone(), |token| Bytes::copy_from_slice(token.get().as_bytes()));
    let mut id_values = Vec::new();
    id_values.extend(fields.id.map(|raw| (raw, &id)));

    let [params, result] = [fields.params, fields.result].map(parse_params);
    // Progress tokens in the server's responses and requests are its own, so leave them.
    id_values.extend(params.progress_token.filter(|_| fields.id.is_none()).map(|raw| (raw, &token)));
    for params in [params, result] {
        id_values.extend(params.meta.and_then(|Object(meta)| meta.subscription).map(|raw| (raw, &id)));
    }

    replace_ranges(
        message,
        id_values
            .into_iter()
            .map(|(raw, replacement)| (range_of(raw.get(), message), replacement.clone()))
            .collect(),
    )
}

/// Parses the parameters, treating malformed ones as empty.
fn parse_params(params: Option<Raw<'_>>) -> IdParams<'_> {
    params.and_then(|params| parse_object(params).ok()).unwrap_or_default()
}

fn parse_number(raw: &RawValue) -> Option<u64> {
    raw.get().parse().ok()
}

/// Replaces ranges of `text`, returning chunks to avoid a copy.
fn replace_ranges(text: &Bytes, mut replacements: Vec<(Range<usize>, Bytes)>) -> Vec<Bytes> {
    replacements.sort_by_key(|(range, _)| range.start);
    let mut chunks = Vec::new();
    let mut copied_len = 0;
    for (range, replacement) in replacements {
        chunks.extend([text.slice(copied_len..range.start), replacement]);
        copied_len = range.end;
    }
    chunks.push(text.slice(copied_len..));
    chunks.retain(|piece| !piece.is_empty());
    chunks
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(chunks: Vec<Bytes>) -> String {
        String::from_utf8(chunks.concat()).expect("text")
    }

    #[test]
    fn renumbers_only_id_and_progress_token() {
        for (body, expected) in [
            (r#"{"jsonrpc":"2.0","id":"a\/b","method":"x"}"#, r#"{"jsonrpc":"2.0","id":7,"method":"x"}"#),
            (
                r#"{"params":{"_meta":{"progressToken":"p","k":1.0},"progressToken":2},"id" : 1 }"#,
                r#"{"params":{"_meta":{"progressToken":7,"k":1.0},"progressToken":2},"id" : 7 }"#,
            ),
        ] {
            let (chunks, original_ids) =
                renumber_request(&Bytes::from_static(body.as_bytes()), 7).expect("a request");
            assert_eq!(text(chunks), expected);
            assert!(body.contains(original_ids.id.get()));
        }
        assert!(renumber_request(&Bytes::from_static(br#"{"method":"notifications/x"}"#), 7).is_none());
    }

    #[test]
    fn restores_original_ids_in_server_messages() {
        let call = br#"{"id":"x","method":"tools/call","params":{"_meta":{"progressToken":1,"io.modelcontextprotocol/logLevel":"info"}}}"#;
        let (_, original_ids) = renumber_request(&Bytes::from_static(call), 7).expect("a request");
        assert!(original_ids.wants_logs);
        for (message, target, expected) in [
            (
                r#"{"jsonrpc":"2.0","id":7,"result":{"_meta":{"io.modelcontextprotocol/subscriptionId":7},"progressToken":7}}"#,
                "Response { to: 7, is_error: false }",
                r#"{"jsonrpc":"2.0","id":"x","result":{"_meta":{"io.modelcontextprotocol/subscriptionId":"x"},"progressToken":7}}"#,
            ),
            (
                r#"{"id":7,"error":{"code":1}}"#,
                "Response { to: 7, is_error: true }",
                r#"{"id":"x","error":{"code":1}}"#,
            ),
            (
                r#"{"method":"notifications/progress","params":{"progressToken":7,"progress":7}}"#,
                "Request(7)",
                r#"{"method":"notifications/progress","params":{"progressToken":1,"progress":7}}"#,
            ),
            (
                r#"{"method":"notifications/tools/list_changed","params":{"_meta":{"io.modelcontextprotocol/subscriptionId":7}}}"#,
                "Request(7)",
                r#"{"method":"notifications/tools/list_changed","params":{"_meta":{"io.modelcontextprotocol/subscriptionId":"x"}}}"#,
            ),
            (r#"{"result":{"progressToken":7}}"#, "Nothing", r#"{"result":{"progressToken":7}}"#),
        ] {
            assert_eq!(format!("{:?}", message_target(message.as_bytes())), target, "{message}");
            assert_eq!(text(restore_ids(&Bytes::from_static(message.as_bytes()), &original_ids)), expected);
        }
    }

    #[test]
    fn classifies_logs_cancellations_and_server_requests() {
        for (message, target) in [
            (r#"{"method":"notifications/message","params":{"level":"info","data":1}}"#, "Log"),
            (r#"{"method":"notifications/tools/list_changed"}"#, "Nothing"),
            (r#"{"id":7,"method":"roots/list"}"#, "ServerRequest(RawValue(7))"),
            (r#"{"method":"notifications/cancelled","params":{"requestId":7}}"#, "Cancel(7)"),
            (r#"{"method":"notifications/cancelled","params":{"requestId":"7"}}"#, "Nothing"),
            (r#"{"id":"7","result":{}}"#, "Nothing"),
            (r#""not an object""#, "Nothing"),
        ] {
            assert_eq!(format!("{:?}", message_target(message.as_bytes())), target, "{message}");
        }
    }
}
