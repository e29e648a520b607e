//! Tests the audit trail and the per-session event log.

use std::path::Path;
use std::time::Duration;

use cluster_tests::real::issuer::{ISSUER, auth_config_for_file};
use cluster_tests::real::mcp::{call, initialize};
use cluster_tests::real::{
    Issuer, Plan, Recorder, Route, Session, SseClient, Upstream, http, places, wait_for,
};
use serde_json::{Value, json};

use super::prepare::{HttpSetup, counting_cluster};
use super::principals::headers;
use super::upstreams::{json_response, mcp_response, server};

const TIMEOUT: Duration = Duration::from_secs(20);

/// Waits for `lines` entries in the audit file that all nodes share. Nodes write asynchronously, so entries are in call
/// order only if the test waits after each call.
async fn wait_for_entries(file: &Path, lines: usize) -> Vec<Value> {
    wait_for("the calls are in the audit trail", TIMEOUT, async || {
        let text = std::fs::read_to_string(file).unwrap_or_default();
        let entries: Vec<Value> = text.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
        anyhow::ensure!(entries.len() >= lines, "{text}");
        Ok(entries)
    })
    .await
}

#[tokio::test]
async fn audit_entry_has_caller_tool_and_outcome() {
    let issuer = Issuer::new().unwrap();
    let server = Upstream::fixture().await.unwrap();
    let file = places::scratch("audit").unwrap().join("audit.jsonl");
    let route = Route::upstream(&server.url).toml("audit_arguments", "true");
    let config = format!("audit = {file:?}\n{}{route}", auth_config_for_file(&issuer.file));
    let cluster = Plan::nodes(2).config(config).start().await.unwrap();
    let bearer = format!("Bearer {}", issuer.token("alice"));
    let post = async |url: &str, session: Option<&str>, message: &Value| {
        http::request("POST", url, &headers(Some(&bearer), session), message.to_string()).await.unwrap()
    };
    let opened = post(&cluster.url("a"), None, &initialize(1)).await;
    let session = opened.header("mcp-session-id").unwrap().to_owned();
    let owner = cluster.owner("a", &session).await.unwrap();
    let other = if owner == "a" { "b" } else { "a" };
    let calls = [
        ("count", json!({"note": "a\nb"}), "success"),
        ("test_error_handling", json!({}), "tool_error"),
        ("no such tool", json!({}), "error"),
    ];
    for (before, (tool, arguments, _)) in calls.iter().enumerate() {
        post(&cluster.url(other), Some(&session), &call(2, tool, arguments.clone())).await;
        wait_for_entries(&file, before + 1).await;
    }
    for (line, (tool, arguments, outcome)) in wait_for_entries(&file, 3).await.iter().zip(&calls) {
        let word = |key: &str| line[key].as_str().unwrap_or_default();
        assert_eq!((word("method"), word("name")), ("tools/call", *tool), "{line}");
        assert!(*outcome == word("outcome") || word("name") == "no such tool", "{line}");
        assert_eq!(["issuer", "caller", "client"].map(word), [ISSUER, "alice", "127.0.0.1"], "{line}");
        assert_eq!((word("route"), word("upstream")), ("/mcp", server.url.as_str()), "{line}");
        assert_eq!((word("node"), &line["hops"]), (owner.as_str(), &json!(1)), "{line}");
        assert!(session.starts_with(word("session")) && word("session").len() < 30, "{line}");
        assert_eq!(&line["arguments"], arguments, "{line}");
        assert!(line["us"].as_u64() > Some(0) && line["response_bytes"].as_u64() > Some(0), "{line}");
    }
    let counted = cluster.metric_total("ringway_tool_calls_total", &[("tool", "count")]).await.unwrap();
    assert_eq!(counted, 1.0);
}

#[tokio::test]
async fn event_stream_that_arrives_complete_is_audited() {
    // Answers with one event, whose data is the tool's name.
    let upstream = server(async |request| {
        let message: Value = serde_json::from_slice(request.body()).unwrap_or_default();
        let Some(data) = message["params"]["name"].as_str() else { return mcp_response(&request) };
        let mut response = json_response(200, format!("id: 5\ndata: {data}\n\n"));
        response.headers_mut().insert("content-type", "text/event-stream".parse().unwrap());
        response
    })
    .await;
    let file = places::scratch("audit-complete").unwrap().join("audit.jsonl");
    let config = format!("audit = {file:?}\n{}", Route::upstreams(&[format!("{upstream}/mcp")]));
    let cluster = Plan::nodes(2).config(config).start().await.unwrap();
    let session = Session::open(&cluster.url("a")).await.unwrap();
    let mut lines = 0;
    for (data, outcome) in [
        (r#"{"id":2,"result":{}}"#, "success"),
        (r#"{"id":2,"result":{"isError":true}}"#, "tool_error"),
        (r#"{"id":2,"error":{"code":1}}"#, "error"),
        (r#"{"id":3,"result":{}}"#, "unanswered"),
        (r#"{"id":2,"result":{}"#, "unread"),
    ] {
        // hyper serves a chunked request, and would trust a stale `Content-Length` in the response.
        for (node, is_chunked) in [("a", false), ("b", false), ("a", true), ("b", true)] {
            let mut headers = headers(None, Some(&session.id));
            headers.extend(is_chunked.then_some(("transfer-encoding", "chunked")));
            let message = call(2, data, json!({})).to_string();
            let text = http::request("POST", &cluster.url(node), &headers, message).await.unwrap().text();
            assert!(text.starts_with("id: rw") && text.ends_with(&format!(".5\ndata: {data}\n\n")), "{text}");

            lines += 1;
            let line = wait_for_entries(&file, lines).await.remove(lines - 1);
            assert_eq!((&line["outcome"], &line["response_bytes"]), (&json!(outcome), &json!(text.len())));
        }
    }
}

#[tokio::test]
async fn http_sse_calls_are_audited_with_their_outcome() {
    let server = Upstream::fixture().await.unwrap();
    let file = places::scratch("audit-sse").unwrap().join("audit.jsonl");
    let config = format!("audit = {:?}\n{}", file.to_str().unwrap(), Route::upstream(&server.url));
    let cluster = Plan::nodes(2).config(config).start().await.unwrap();
    let [a, b] = ["a", "b"].map(|name| cluster.node(name).url(""));
    let mut client = SseClient::open(&a).await.unwrap();
    for (id, base, lines) in [(2, &a, 1), (3, &b, 2)] {
        client.count(base, id).await.unwrap();
        wait_for_entries(&file, lines).await;
    }
    client.round_trip(&b, &call(4, "test_error_handling", json!({}))).await.unwrap();
    let outcomes: Vec<_> =
        wait_for_entries(&file, 3).await.iter().map(|line| line["outcome"].clone()).collect();
    assert_eq!(outcomes, ["success", "success", "tool_error"]);
}

#[tokio::test]
async fn http_and_json_rpc_rejections_are_audited_as_errors() {
    let busy = server(async |request| match String::from_utf8_lossy(request.body()).contains("tools/call") {
        true => json_response(429, "slow down"),
        false => mcp_response(&request),
    })
    .await;
    let limited = Upstream::fixture().await.unwrap();
    let file = places::scratch("audit-refused").unwrap().join("audit.jsonl");
    let routes = [
        Route::upstreams(&[format!("{busy}/mcp")]).at("/busy"),
        Route::upstream(&limited.url).toml("tools", "[]"),
    ];
    let config = format!("audit = {:?}\n{}{}", file.to_str().unwrap(), routes[0], routes[1]);
    let cluster = Plan::nodes(1).config(config).start().await.unwrap();
    let url = cluster.node("a").url("/busy");
    let session = Session::open(&url).await.unwrap();
    assert_eq!(session.post(&url, &call(2, "count", json!({}))).await.unwrap().status, 429);
    wait_for_entries(&file, 1).await;
    let base = cluster.node("a").url("");
    let refused =
        SseClient::open(&base).await.unwrap().round_trip(&base, &call(3, "count", json!({}))).await.unwrap();
    assert_eq!(refused["error"]["code"], -32602, "{refused}");
    let lines = wait_for_entries(&file, 2).await;
    assert!(lines.iter().all(|line| line["outcome"] == "error"), "{lines:?}");
    assert_eq!((&lines[0]["status"], &lines[1]["code"]), (&json!(429), &json!(-32602)));
}

#[tokio::test]
async fn rejected_and_ambiguous_calls_are_audited() {
    let issuer = Issuer::new().unwrap();
    let upstream = Recorder::start().await.unwrap();
    let file = places::scratch("audit-odd").unwrap().join("audit.jsonl");
    let route = Route::upstreams(&[upstream.url()]).toml("audit_arguments", "true");
    let config = format!("audit = {file:?}\n{}{route}", auth_config_for_file(&issuer.file));
    let cluster = Plan::nodes(1).config(config).start().await.unwrap();
    let batch = r#"[{"jsonrpc":"2.0","id":1,"method":"tools/call","params":{"uri":1,"name":"a","name":"b","arguments":[1]}}]"#;
    let cases = [("forged".to_owned(), 401, "error"), (issuer.token("alice"), 200, "unread")];
    for (at, (token, status, outcome)) in cases.into_iter().enumerate() {
        let bearer = format!("Bearer {token}");
        http::request("POST", &cluster.url("a"), &[("authorization", &bearer)], batch).await.unwrap();
        let line = wait_for_entries(&file, at + 1).await.remove(at);
        let found = ["name", "ambiguous", "arguments", "status", "outcome"].map(|key| &line[key]);
        assert_eq!(json!(found), json!(["b", true, [1], status, outcome]));
    }
    let posts = upstream.requests().into_iter().filter(|request| request.method == "POST");
    assert_eq!(posts.map(|request| request.body).collect::<Vec<_>>(), [batch]);
}

#[tokio::test]
async fn events_command_lists_session_history() {
    let HttpSetup { mut cluster, upstreams: _upstreams } = counting_cluster(3, 1).await;
    let session = Session::open(&cluster.url("a")).await.unwrap();
    session.count(&cluster.url("b"), 2).await.unwrap();
    let owner = cluster.owner("a", &session.id).await.unwrap();
    cluster.kill(&owner).await.unwrap();
    let alive = cluster.names()[0].clone();
    let counting = async || session.count(&cluster.url(&alive), 3).await;
    wait_for("another node serves the session", TIMEOUT, counting).await;
    assert_eq!(session.delete(&cluster.url(&alive)).await.unwrap().status, 200);
    session.post(&cluster.url(&alive), &call(4, "count", json!({}))).await.unwrap();
    let short = &session.id[..22];
    for id in [short, &session.id] {
        let history = cluster.run_cli(&alive, &["events", "--session", id]).await.assert_code(0).stdout;
        let mut last = 0;
        for part in ["this node continues the session", "session ended", "session not found"] {
            let at = history.find(part).unwrap_or_else(|| panic!("{part} is missing:\n{history}"));
            assert!(at > last, "{part} comes too early:\n{history}");
            last = at;
        }
        assert!(history.contains("client=127.0.0.1") && history.contains("tool=count"), "{history}");
        assert!(!history.contains(&session.id));
    }
    let json = cluster.run_cli(&alive, &["events", "--session", short, "--json"]).await;
    assert!(json.stdout.lines().all(|line| serde_json::from_str::<Value>(line).unwrap()["msg"].is_string()));
    let nothing = cluster.run_cli(&alive, &["events", "--session", "nonsense"]).await;
    assert_eq!(nothing.stdout.trim(), "This is not a session id of Ringway.");
}
