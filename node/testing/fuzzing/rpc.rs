//! Fuzz target that compares the partial parsers of JSON-RPC request bodies with a full parse.

use super::reference::{FullParse, JsonEntries, parse_fully};
use bytes::Bytes;
use ringway_mcp::{self as mcp, CallKind, Calls, Id, Json, Kind, Message, Method, RpcParseError, peek};
use serde_json::Value;
use serde_json::value::RawValue;

pub(super) const TOKENS: &[&str] = &[
    "{\"jsonrpc\":\"2.0\",",
    "\"id\":1",
    "\"id\":\"a\\/b\"",
    "\"id\":null",
    "\"method\":\"initialize\"",
    "\"method\":\"server/discover\"",
    "\"method\":\"tools/list\"",
    "\"method\":\"notifications/cancelled\"",
    "\"params\":{\"requestId\":7}",
    "\"params\":{\"_meta\":{\"progressToken\":\"p\"}}",
    "\"result\":{}",
    "{\"params\":",
    "\"name\":\"b\",",
    "\"Name\":\"c\",",
    "\"uri\":1,",
    "[",
    "]",
    "{",
    "}",
    ",",
    ":",
    "\\u006d",
    "\\ud800",
    "1e999",
    "\"2.0\"",
    " ",
    "\n",
    "null",
    "true",
    "-0.5",
];

/// Longer inputs are not padded.
const PADDED_LEN_MAX: usize = 2_048;

pub fn rpc(body: &[u8]) {
    check_body(body);
    if body.len() <= PADDED_LEN_MAX {
        check_skipping(body);
    }
}

/// Checks the parsers' other method, which skips through long messages with vector instructions.
fn check_skipping(body: &[u8]) {
    let padding = "x".repeat(1_024 + 2 * body.len());
    if let Some(entries) = body.strip_prefix(b"{") {
        check_body(&[format!(r#"{{"padding":"{padding}","#).as_bytes(), entries].concat());
    }

    let string = [b"\"", padding.as_bytes(), body, padding.as_bytes(), b"\""].concat();
    let is_valid = str::from_utf8(&string).is_ok_and(|text| serde_json::from_str::<&RawValue>(text).is_ok());
    assert_eq!(mcp::is_json(&string), is_valid);

    if mcp::is_json(body) {
        let spaced = [body, &[b' '; 1_024]].concat();
        let read = |json, message: Result<Message, _>| {
            let name = mcp::possible_values_at(json, &["params", "name"]);
            format!("{:?} {:?} {name:?}", message.ok().as_ref().map(Message::kind), peek(json, true).ok())
        };
        assert_eq!(
            read(Json::valid(&spaced), Message::parse(spaced.clone().into())),
            read(body.into(), Message::validate(&body.to_vec().into()))
        );
    }
}

fn check_body(body: &[u8]) {
    let parsed = parse_fully(body);
    let text = std::str::from_utf8(body).unwrap_or_default();
    for batches in [false, true] {
        let peeked = peek(body, batches);
        match (&parsed, &peeked) {
            (FullParse::NotJson, peeked) => assert!(peeked.is_err(), "invalid JSON was accepted"),
            (FullParse::ExceedsLimits, _) => {}
            (FullParse::Json(Value::Array(batch)), Err(RpcParseError::Exceeds(_))) => {
                assert!(batch.len() > 1_000)
            }
            (FullParse::Json(Value::Array(_)), Err(_)) if !batches => {}
            (FullParse::Json(Value::Array(_)), peeked) => {
                let expected = if batches { batch_ids(text) } else { None };
                assert_eq!(peeked.as_ref().ok().map(|message| ids(&message.calls)), expected);
            }
            (FullParse::Json(_), peeked) => {
                let expected = Envelope::parse(text);
                let peeked_method = peeked.as_ref().ok().map(|message| message.method);
                assert_eq!(peeked_method, expected.as_ref().map(Envelope::kind));
                let called = expected.map(|expected| expected.request_id().into_iter().collect::<Vec<_>>());
                assert_eq!(peeked.as_ref().ok().map(|message| ids(&message.calls)), called);
            }
        }

        if let Ok(message) = peeked {
            check_response_matching(&message.calls);
        }
    }

    check_single_message(body, text, &parsed);
    check_splitting(body, &parsed);
    check_tool_calls(body, &parsed);
}

/// Checks that every tool call is found, with the name and arguments that a server would parse.
fn check_tool_calls(body: &[u8], parsed: &FullParse) {
    let (Ok((_, intent)), FullParse::Json(parsed)) = (mcp::read_calls(body, true), parsed) else { return };
    let messages = parsed.as_array().map_or(std::slice::from_ref(parsed), Vec::as_slice);
    let mut found = intent.calls.iter().filter(|called| called.kind == CallKind::Tool);
    for message in messages.iter().filter(|message| message["method"] == "tools/call") {
        let called = found.next().expect("no call is missed");
        match message["params"]["name"].as_str() {
            Some(name) => assert_eq!(name, &*called.name),
            None => assert!(called.is_ambiguous),
        }
        let arguments = called.arguments.clone().and_then(|range| serde_json::from_slice(&body[range]).ok());
        assert_eq!(arguments.as_ref(), message["params"].get("arguments"));
        assert!(!mcp::is_login_body(body));
    }
    assert!(found.next().is_none());
}

/// A JSON-RPC message as parsed by the reference parser.
struct Envelope {
    method: Option<String>,
    id: Option<String>,
    params: Option<Box<RawValue>>,
}

impl Envelope {
    fn parse(json: &str) -> Option<Self> {
        let fields = JsonEntries::parse(json)?;
        if ["jsonrpc", "id", "method", "params"].iter().any(|key| fields.has_duplicate(key)) {
            return None;
        }
        let string_at =
            |key: &str| fields.get(key).map(|raw| serde_json::from_str::<String>(raw.get())).transpose().ok();
        let id = fields.get("id").map(|raw| raw.get().to_owned());
        let method = string_at("method")?;
        let is_valid = string_at("jsonrpc")?.as_deref() == Some("2.0") && (id.is_some() || method.is_some());
        is_valid.then(|| Self { method, id, params: fields.get("params").map(ToOwned::to_owned) })
    }

    fn kind(&self) -> Method {
        self.method.as_deref().map_or(Method::Other, Method::from_name)
    }

    fn request_id(&self) -> Option<String> {
        self.id.clone().filter(|_| self.method.is_some())
    }

    fn token(&self) -> Option<Id> {
        let params = JsonEntries::parse(self.params.as_ref()?.get())?;
        let meta = JsonEntries::parse(params.get("_meta")?.get())?;
        meta.get("progressToken").map(Id::from_raw)
    }
}

/// Returns the request ids of a batch, or `None` if the batch is invalid.
fn batch_ids(text: &str) -> Option<Vec<String>> {
    let parts: Vec<&RawValue> = serde_json::from_str(text).ok()?;
    let envelopes: Vec<_> = parts.iter().map(|part| Envelope::parse(part.get())).collect::<Option<_>>()?;
    let may_be_sent =
        !envelopes.is_empty() && envelopes.iter().all(|envelope| envelope.kind() != Method::Initialize);
    may_be_sent.then(|| envelopes.iter().filter_map(Envelope::request_id).collect())
}

fn ids(calls: &Calls) -> Vec<String> {
    calls.ids().iter().map(|id| id.get().to_owned()).collect()
}

/// Checks that a response completes its pending call, and that a request with the same id does not.
fn check_response_matching(calls: &Calls) {
    // A client's id has at most 1,024 bytes.
    for id in ids(calls).into_iter().filter(|id| id.len() <= 1_024).take(10) {
        let request = format!(r#"{{"jsonrpc":"2.0","id":{id},"method":"ping"}}"#);
        assert_eq!(ids(&calls.clone().without_answered(request.as_bytes())), ids(calls));
        let answer = format!(r#"{{"jsonrpc":"2.0","id":{id},"result":{{}}}}"#);
        let left = ids(&calls.clone().without_answered(answer.as_bytes()));
        assert!(left.len() < ids(calls).len() && !left.contains(&id), "{id} is answered");
    }
}

fn check_single_message(body: &[u8], text: &str, parsed: &FullParse) {
    let read = Message::validate(&Bytes::copy_from_slice(body));
    let expected = match parsed {
        FullParse::ExceedsLimits => return,
        FullParse::NotJson => return assert!(read.is_err(), "invalid JSON was accepted"),
        FullParse::Json(_) => Envelope::parse(text),
    };

    match (read, expected) {
        (Err(_), None) => {}
        (Ok(message), Some(expected)) => {
            assert_eq!(message.id().get(), expected.id.as_deref().unwrap_or("null"));
            assert_eq!(
                (!message.is_response()).then(|| message.method_name()).as_deref(),
                expected.method.as_deref()
            );
            if let Kind::Request { token, .. } = message.kind() {
                assert_eq!(*token, expected.token());
            }
        }
        (read, expected) => panic!("{read:?}, and it should be {:?}", expected.and_then(|it| it.method)),
    }
}

/// Checks splitting the body into messages and converting it to one line.
fn check_splitting(body: &[u8], parsed: &FullParse) {
    let body = Bytes::copy_from_slice(body);
    let FullParse::Json(parsed) = parsed else { return };
    let Ok(messages) = mcp::split_batch(&body) else {
        return assert!(parsed.as_array().is_some_and(|batch| batch.len() > 10_000));
    };
    let read = |json: &[u8]| serde_json::from_slice::<Value>(json).expect("part of JSON");
    let parts: Vec<_> = messages.iter().map(|part| read(part)).collect();
    assert_eq!(&parts, parsed.as_array().unwrap_or(&vec![parsed.clone()]));
    let line = mcp::to_single_line(body);
    assert!(!line.contains(&b'\n') && read(&line) == *parsed);
    let _ = mcp::negotiated_revision(&line);
}
