use super::*;

fn read(json: &str) -> String {
    match Message::validate(&json.to_owned().into()) {
        Ok(message) => match message.kind() {
            Kind::Request { id, token } => format!("{} {id} {token:?}", message.method_name()),
            Kind::Notification(target) => format!("{} {target:?}", message.method_name()),
            Kind::Response { id } => format!("answers {id}"),
        },
        Err(RpcParseError::NotJson(_)) => "not json".into(),
        Err(RpcParseError::Invalid(_) | RpcParseError::Exceeds(_)) => "invalid".into(),
    }
}

#[test]
fn parses_kind_id_and_progress_token() {
    for (json, expected) in [
        (r#"{"jsonrpc":"2.0","id":1,"method":"ping"}"#, "ping 1 None"),
        (r#"{"jsonrpc":"2.0","id":1,"method":"a","params":[1]}"#, "a 1 None"),
        (
            r#"{"jsonrpc":"2.0","id":"x","method":"tools/call","params":{"name":"a","_meta":{"progressToken":7}}}"#,
            r#"tools/call "x" Some(Number("7"))"#,
        ),
        (
            r#"{"jsonrpc":"2.0","method":"notifications/progress","params":{"progressToken":"7","progress":1}}"#,
            r#"notifications/progress Progress(Text("7"))"#,
        ),
        (
            r#"{"jsonrpc":"2.0","method":"notifications/cancelled","params":{"requestId":12345678901234567890123}}"#,
            r#"notifications/cancelled Cancelled(Number("12345678901234567890123"))"#,
        ),
        (
            r#"{"jsonrpc":"2.0","method":"notifications/cancelled","params":{}}"#,
            "notifications/cancelled Nothing",
        ),
        (r#"{"jsonrpc":"2.0","method":"other","params":{"progressToken":1,"requestId":2}}"#, "other Nothing"),
        (r#"{"jsonrpc":"2.0","id":1,"result":{"method":"a"}}"#, "answers 1"),
        (r#"{"jsonrpc":"2.0","id":1,"error":{"code":1}}"#, "answers 1"),
        (r#"{"jsonrpc":"2.0","id":null,"error":{"code":1}}"#, "invalid"),
        (r#"{"id":1,"method":"a"}"#, "invalid"),
        ("[]", "invalid"),
        (r#"["2.0",1,"a",null]"#, "invalid"),
        (r#"{"jsonrpc":"2.0","id":1,"method":"a","params":{"_meta":[7]}}"#, "a 1 None"),
        ("Server running on stdio", "not json"),
    ] {
        assert_eq!(read(json), expected, "{json}");
    }
}

#[test]
fn server_output_is_split_and_repaired() {
    let read = |text: &'static [u8]| Message::from_server(&text.into(), |_| {});
    let batch = read(b"[{\"jsonrpc\":\"2.0\",\r\"id\":1,\"result\":\"\xc1\"}, 7, {\"id\":2,\"result\":{}}]");
    assert_eq!(*batch[0], "{\"jsonrpc\":\"2.0\", \"id\":1,\"result\":\"\u{fffd}\"}");
    assert_eq!((batch.len(), batch[1].id().get(), batch[1].is_error()), (2, "2", true));
    for noise in [&b""[..], b"Server started", b"[INFO] ready [x]", b"{\"a\":1}", b"\xff"] {
        assert!(read(noise).is_empty(), "{noise:?}");
    }
}

#[test]
fn builders_accept_any_id_and_text() {
    let deep = format!("{}{}", "[".repeat(100_000), "]".repeat(100_000));
    for id in ["null", r#""\ud800""#, "1e999", "[\n]", &deep] {
        let request = Message::request(id, "\"\n", "");
        let id = request.id();
        let renamed = Message::result(RawValue::NULL, "{}").with_id(id);
        for built in [Message::error(id, 1, "\"\n", None), Message::cancellation(id), renamed] {
            assert!(crate::is_json(&built) && !built.contains(&b'\n'));
        }
    }
}

#[test]
fn copy_without_line_breaks_counts_toward_budget() {
    let json = format!("{{\"jsonrpc\":\"2.0\",\"id\":1,\"result\":\"{}\"}}\n", "x".repeat(8 << 20));
    let message = Message::validate(&json.into()).expect("JSON-RPC");
    assert!(!message.is_unique(), "a permit owns the buffer");
}
