//! Fuzz target for rewriting MCP 2026-07-28 messages: the right values are replaced, and all other bytes are preserved.

use super::cuts::split_into_chunks;
use super::reference::{FullParse, parse_fully};
use bytes::Bytes;
use proto::id::WrapKind;
use ringway_http::body::{Stage, full};
use ringway_http::headers::AsFieldValue;
use ringway_http::headers::Headers;
use ringway_mcp::modern::{
    ExpectedIds, MirroredParams, RequestIds, decode_header, encode_value, has_required_meta, header_mismatch,
    splice, with_rewritten_ids,
};
use ringway_mcp::{EventAdapter, Message, Method, is_json};
use serde_json::Value;

pub(super) const TOKENS: &[&str] = &[
    "{\"jsonrpc\":\"2.0\",\"id\":1,",
    "\"method\":\"tasks/get\"",
    "\"method\":\"tools/call\"",
    "\"method\":\"subscriptions/listen\"",
    "\"method\":\"notifications/tasks\"",
    "\"params\":{",
    "\"taskId\":\"t\"",
    "\"requestState\":\"s\"",
    "\"notifications\":{\"taskIds\":[\"a\"]}",
    "\"result\":{",
    "\"resultType\":\"task\"",
    "\"resultType\":\"input_required\"",
    "\"_meta\":{\"progressToken\":1}",
    "\"io.modelcontextprotocol/subscriptionId\":7",
    "\"io.modelcontextprotocol/protocolVersion\":\"2026-07-28\"",
    "\\u0074",
    "data: ",
    "\u{feff}",
    "\n\n",
    "\r\n",
    "{",
    "}",
    "[",
    "]",
    ",",
    ":",
    "\"",
    "\"x-mcp-header\":\"Region\"",
];

pub fn modern(input: &[u8]) {
    let (body, chunks) = split_into_chunks(input);
    let parsed = parse_fully(body);
    check_request_ids(body, &parsed);
    check_response_ids(body, &parsed);
    check_renumbering(body, &parsed);
    check_mirrored_headers(body);
    let uncut = rewrite_stream(&[body]);
    assert_eq!(uncut, rewrite_stream(&chunks), "the same messages wherever the stream is cut");
}

/// Checks locating and replacing the task ids and states in a request.
fn check_request_ids(body: &[u8], parsed: &FullParse) {
    let request = RequestIds::read(body);
    assert!(!matches!(parsed, FullParse::NotJson) || request.spans.is_empty(), "invalid JSON was accepted");
    let mut from = 0;
    for span in &request.spans {
        assert!(span.range.start >= from && span.range.end <= body.len(), "in the order of the body");
        from = span.range.end;
        let output: String = serde_json::from_slice(&body[span.range.clone()]).expect("a string");
        assert_eq!(output, span.text);
    }

    let renamed = |text: &str| format!("rwt1.\"{text}");
    let replaced = request.spans.iter().map(|span| (span.range.clone(), renamed(&span.text)));
    let Some(spliced) = splice(body, replaced) else { return assert!(request.spans.is_empty()) };
    let again = RequestIds::read(&spliced);
    assert_eq!(again.expected, request.expected);

    let unreplaced = unreplaced_parts(&spliced, &again);
    assert_eq!(unreplaced, unreplaced_parts(body, &request), "other bytes must not change");
    let expected: Vec<_> = request.spans.iter().map(|span| (span.kind, renamed(&span.text))).collect();
    assert_eq!(again.spans.into_iter().map(|span| (span.kind, span.text)).collect::<Vec<_>>(), expected);
}

/// Returns the parts of the body outside the replaceable ranges.
fn unreplaced_parts<'a>(body: &'a [u8], request: &RequestIds) -> Vec<&'a [u8]> {
    let mut from = 0;
    let mut around: Vec<_> = request
        .spans
        .iter()
        .map(|span| &body[std::mem::replace(&mut from, span.range.end)..span.range.start])
        .collect();
    around.push(&body[from..]);
    around
}

/// Checks that wrapping and then unwrapping the ids in a response restores the text, except for escaping.
fn check_response_ids(body: &[u8], parsed: &FullParse) {
    const OURS: &str = "rwt1.\"";
    for expected_ids in [ExpectedIds::Nothing, ExpectedIds::NewTaskOrState, ExpectedIds::RequestedTask] {
        let plain = with_rewritten_ids(body, expected_ids, |_, text| Some(text.to_owned()));
        let wrapped =
            with_rewritten_ids(body, expected_ids, |_: WrapKind, text| Some(format!("{OURS}{text}")));
        assert_eq!(plain.is_some(), wrapped.is_some());
        assert_eq!(with_rewritten_ids(body, expected_ids, |_, _| None), None, "nothing is named");
        let (Some(plain), Some(wrapped)) = (plain, wrapped) else { continue };
        assert!(!matches!(parsed, FullParse::NotJson), "invalid JSON was accepted");
        assert_ne!(plain, wrapped);
        let back =
            with_rewritten_ids(&wrapped, expected_ids, |_, text| text.strip_prefix(OURS).map(str::to_owned));
        assert_eq!(back.as_ref(), Some(&plain), "other bytes must not change");
        if let FullParse::Json(parsed) = parsed {
            assert_eq!(&serde_json::from_slice::<Value>(&plain).expect("valid JSON"), parsed);
        }
    }
}

/// Checks renumbering request ids and restoring them in responses.
fn check_renumbering(body: &[u8], parsed: &FullParse) {
    let _ = has_required_meta(body);
    if !is_json(body) {
        return;
    }
    let Ok(message) = Message::parse(Bytes::copy_from_slice(body)) else { return };
    let _ = message.call_number();
    let call = Message::request(r#""x""#, Method::Listen, r#"{"_meta":{"progressToken":9}}"#);
    let output = message.restore_ids(&call.renumber(7).expect("a request").1);
    let FullParse::Json(parsed) = parsed else { return };
    let without_ids = |json: &Value| {
        let mut json = json.clone();
        for pointer in ["/id", "/params/progressToken", "/params/_meta/progressToken"] {
            json.pointer_mut(pointer).map(Value::take);
        }
        for part in ["params", "result"] {
            let meta = json.get_mut(part).and_then(|part| part.get_mut("_meta"));
            meta.and_then(|meta| meta.get_mut("io.modelcontextprotocol/subscriptionId")).map(Value::take);
        }
        json
    };

    let read = |json: &[u8]| serde_json::from_slice::<Value>(json).expect("valid JSON");
    assert_eq!(without_ids(&read(&output)), without_ids(parsed), "only ids are restored");
    let Some((renumbered, original_ids)) = message.renumber(7) else { return };
    assert_eq!(without_ids(&read(&renumbered)), without_ids(parsed), "only ids are numbered");
    assert_eq!(read(&renumbered)["id"], 7);
    assert_eq!(original_ids.id.get().parse::<Value>().ok().as_ref(), parsed.get("id"));
    let (again, _) = renumbered.renumber(7).expect("a request still");
    assert_eq!(again, renumbered, "other bytes must not change");
}

fn check_mirrored_headers(body: &[u8]) {
    let mut params = MirroredParams::default();
    params.update(body);
    let _ = header_mismatch(&Headers::new(), body, &params);
    let text = String::from_utf8_lossy(body);
    assert_eq!(decode_header(encode_value(&text).as_field_value()), text.as_bytes());
}

/// Passes the chunks through an `EventAdapter` and returns its output.
fn rewrite_stream(chunks: &[&[u8]]) -> Vec<u8> {
    let uppercase = |message: &[u8]| message.contains(&b'a').then(|| message.to_ascii_uppercase());
    let mut adapter = EventAdapter::new(uppercase);
    let mut passed = Vec::new();
    for chunk in chunks {
        passed.extend(
            adapter.on_chunk(Bytes::copy_from_slice(chunk), &mut full("")).expect("no event must be read"),
        );
    }
    passed.extend(adapter.on_end().unwrap_or_default());
    passed
}
