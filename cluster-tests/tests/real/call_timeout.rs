//! Tests that `call_timeout` fails a call and cancels it at its server.

use cluster_tests::real::mcp::{self, Session, call};
use cluster_tests::real::{Plan, Route, SseClient, server, wait::wait_until};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::{Request, Response};
use ringway_http::body::{BodyStream, full, pending_body, with_guard, with_prefix};
use serde_json::{Value, json};
use std::sync::{Arc, LazyLock, Mutex};
use std::time::Duration;

use super::upstreams::mcp_response;

static CANCELLED: Mutex<Vec<String>> = Mutex::new(Vec::new());

/// Never answers the tools `silent` and `streams`.
async fn serve(request: Request<Incoming>) -> Response<BodyStream> {
    let body = request.collect().await.unwrap().to_bytes();
    let message: Value = serde_json::from_slice(&body).unwrap_or_default();
    CANCELLED.lock().unwrap().extend(message["params"]["requestId"].as_str().map(str::to_owned));
    let events = Response::builder().header("content-type", "text/event-stream");
    let (head, answer) = mcp_response(&Request::new(body)).into_parts();
    let answer = answer.collect().await.unwrap().to_bytes();
    match message["params"]["name"].as_str() {
        Some("silent") => std::future::pending().await,
        Some("streams") => events.body(with_prefix("id: 1\ndata:\n\n".into(), pending_body())).unwrap(),
        Some(_) => events.body(full([b"data: ", &*answer, b"\n\n"].concat())).unwrap(),
        None => Response::from_parts(head, full(answer)),
    }
}

#[tokio::test]
async fn call_timeout_cancels_only_unanswered_calls() {
    let upstream = server::start(serve).await;
    let config = format!("[[route]]\npath = '/mcp'\nupstream = 'http://{upstream}'\ncall_timeout = '2s'");
    let cluster = Plan::nodes(2).config(config).start().await.unwrap();
    let url = cluster.url("a");
    let session = Session::open(&url).await.unwrap();
    session.post(&url, &call("answered", "count", json!({}))).await.unwrap();
    drop(session.post_stream(&url, &call("left", "streams", json!({}))).await.unwrap());

    // A slow response becomes a stream after 1 s, but for this client only after 15 s.
    let older = Session { protocol: "2025-06-18".to_owned(), ..session.clone() };
    let time_out = async |session: &Session, node: &str, tool: &str| {
        let message = call(format!("{node} {tool}"), tool, json!({}));
        let response = session.post(&cluster.url(node), &message).await.unwrap();
        assert_eq!(
            response.reply().unwrap()["error"]["data"],
            json!({"reason": "call_timeout", "mayHaveRun": true})
        );
        let is_stream = response.header("content-type") == Some("text/event-stream");
        assert_eq!(response.text().contains("id: rwq."), is_stream, "{}", response.text());
    };
    tokio::join!(
        time_out(&older, "a", "silent"),
        time_out(&session, "b", "silent"),
        time_out(&session, "a", "streams"),
        time_out(&session, "b", "streams")
    );
    wait_until("all are cancelled", Duration::from_secs(30), async || CANCELLED.lock().unwrap().len() >= 5)
        .await;
    session.count(&url, 2).await.unwrap();
    CANCELLED.lock().unwrap().sort();
    assert_eq!(*CANCELLED.lock().unwrap(), ["a silent", "a streams", "b silent", "b streams", "left"]);
}

#[tokio::test]
async fn http_sse_call_ends_at_its_server_after_a_timeout_or_cancellation() {
    static OPEN: LazyLock<Arc<()>> = LazyLock::new(Arc::default);
    let upstream = server::start(async |request| {
        let open = OPEN.clone();
        serve(request).await.map(|body| with_guard(body, open))
    })
    .await;
    for (tool, is_cancelled) in [("streams", false), ("streams", true), ("silent", true)] {
        let route = Route::upstream(&format!("http://{upstream}"))
            .text("call_timeout", if is_cancelled { "1h" } else { "2s" });
        let cluster = Plan::nodes(1).routes(&[route]).start().await.unwrap();
        let base = cluster.node("a").url("");
        let mut client = SseClient::open(&base).await.unwrap();
        client.send(&base, &call(7, tool, json!({}))).await.unwrap();
        if is_cancelled {
            let cancel =
                json!({"jsonrpc": "2.0", "method": "notifications/cancelled", "params": {"requestId": 7}});
            client.send(&base, &cancel).await.unwrap();
        } else {
            client
                .next_matching(|message| message["error"]["data"]["reason"] == "call_timeout")
                .await
                .unwrap();
        }
        wait_until("the response is closed", Duration::from_secs(60), async || Arc::strong_count(&OPEN) == 1)
            .await;
        assert!(client.round_trip(&base, &call(8, "count", json!({}))).await.unwrap()["result"].is_object());
    }
}

/// Stalls within a long result of the tools `json` and `events`.
async fn serve_partly(request: Request<Incoming>) -> Response<BodyStream> {
    let body = request.collect().await.unwrap().to_bytes();
    let message: Value = serde_json::from_slice(&body).unwrap_or_default();
    let (media_type, start) = match message["params"]["name"].as_str() {
        Some("json") => ("application/json", ""),
        Some("events") => ("text/event-stream", "data: "),
        _ => {
            let tools = ["json", "events", "quick"]
                .map(|name| json!({"name": name, "inputSchema": {"type": "object"}}));
            let result = json!({"protocolVersion": mcp::PROTOCOL, "capabilities": {"tools": {}}, "tools": tools, "content": []});
            let mut response = mcp_response(&Request::new(body));
            if message.is_null() {
                *response.status_mut() = hyper::StatusCode::METHOD_NOT_ALLOWED;
            }
            return response.map(|_| full(mcp::result(&message["id"], result).to_string()));
        }
    };
    let part = format!(r#"{start}{{"id":{},"result":{{"content":"{}"#, message["id"], "x".repeat(100_000));
    Response::builder()
        .header("content-type", media_type)
        .body(with_prefix(part.into(), pending_body()))
        .unwrap()
}

async fn start_with_merged_route() -> cluster_tests::real::Cluster {
    let member = Route::upstream(&format!("http://{}", server::start(serve_partly).await));
    let member = member.text("call_timeout", "3s").toml("tools", "[{ name = '*' }]");
    Plan::nodes(1).routes(&[member, Route::merge(&[("/mcp", "m_")]).at("/all")]).start().await.unwrap()
}

#[tokio::test]
async fn call_timeout_interrupts_a_long_message() {
    let cluster = start_with_merged_route().await;
    let time_out = async |path, tool| {
        let url = cluster.node("a").url(path);
        let response = Session::open(&url).await.unwrap().post(&url, &call(1, tool, json!({}))).await;
        if tool == "json" && response.is_err() {
            let is_logged = async || cluster.node("a").process.log().contains("breaking off");
            wait_until("the node has ended the response", Duration::from_secs(30), is_logged).await;
        } else {
            let text = response.unwrap().text();
            assert!(text.trim_end().lines().last().unwrap().contains(r#""reason":"call_timeout""#), "{tool}");
        }
    };
    tokio::join!(
        time_out("/mcp", "json"),
        time_out("/mcp", "events"),
        time_out("/all", "m_json"),
        time_out("/all", "m_events")
    );
}

#[tokio::test]
async fn merged_call_may_repeat_only_the_same_name() {
    let cluster = start_with_merged_route().await;
    let url = cluster.node("a").url("/all");
    let session = Session::open(&url).await.unwrap();
    for (first, is_served) in [("m_quick", true), ("m_json", false)] {
        let request = call(first, "m_quick", json!({}))
            .to_string()
            .replace(r#""name""#, &format!(r#""name":"{first}","name""#));
        let reply = mcp::post(&url, &[("mcp-session-id", &session.id)], request).await.reply().unwrap();
        assert_eq!(reply["result"].is_object(), is_served, "{reply}");
    }
}
