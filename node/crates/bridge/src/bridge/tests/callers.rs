//! Tests for sessionless requests (2026-07-28), with one server per caller.

use super::harness::{EventReader, FakeServer, START_TIMEOUT, TestClient, pipe, route, text};
use crate::bridge::CallerServers;
use crate::pipe::Pipe;
use bytes::Bytes;
use hyper::header::{HeaderName, HeaderValue};
use hyper::{Method, StatusCode};
use proto::id::Principal;
use proto::wire::{Reason, Refusal};
use ringway_config::EVICTABLE_AFTER;
use ringway_config::{ChildCommand, Route, StateScope, Upstream};
use ringway_http::body::BodyError;
use ringway_http::headers::PROTOCOL_VERSION;
use ringway_http::payload::RequestBody;
use ringway_http::response::Response;
use ringway_mcp::channel::Usage;
use ringway_upstream::request::{StartReason, UpstreamRequest};
use serde_json::{Value, json};
use std::future::ready;

const METHOD: HeaderName = HeaderName::from_static("mcp-method");
const NAME: HeaderName = HeaderName::from_static("mcp-name");

fn call(id: Value, name: &str, mut meta: Value) -> Value {
    meta["io.modelcontextprotocol/protocolVersion"] = json!("2026-07-28");
    meta["io.modelcontextprotocol/clientCapabilities"] = json!({});
    json!({"jsonrpc": "2.0", "id": id, "method": "tools/call", "params": {"name": name, "_meta": meta}})
}

/// Posts a message; `server` is used if the caller needs a new one.
async fn post(callers: &CallerServers, server: Option<Pipe>, message: &Value) -> Result<Response, Refusal> {
    post_as(route(), Principal::ANYONE, callers, server, message).await
}

async fn post_as(
    route: Route,
    caller: Principal,
    callers: &CallerServers,
    server: Option<Pipe>,
    message: &Value,
) -> Result<Response, Refusal> {
    let mut headers = TestClient::new().headers;
    headers.insert(PROTOCOL_VERSION, HeaderValue::from_static("2026-07-28"));
    headers.insert(METHOD, HeaderValue::from_str(message["method"].as_str().expect("text")).expect("text"));
    if let Some(name) = message["params"]["name"].as_str() {
        headers.insert(NAME, HeaderValue::from_str(name).expect("text"));
    }

    let request = UpstreamRequest {
        route: &route,
        method: Method::POST,
        target: "/mcp",
        headers,
        body: &RequestBody::Buffered(Bytes::from(message.to_string())),
        is_valid_json: false,
        caller: Some(caller),
        key_derivation: None,
        state: None,
        merger: None,
        start: StartReason::Request,
        client_link: None,
        client: None,
    };

    let open = ready(server.ok_or(Refusal::not_run(Reason::UpstreamUnreachable)));
    let exchanged = callers.exchange(open, request);
    tokio::time::timeout(START_TIMEOUT * 10, exchanged).await.expect("in time")
}

async fn read(server: &mut FakeServer) -> Value {
    serde_json::from_str(&server.recv().await).expect("JSON")
}

/// Makes a call that starts `server`, and asserts that its response arrives.
async fn complete_call(callers: &CallerServers, pipe: Pipe, server: &mut FakeServer, call: &Value) {
    let serving = async {
        let id = read(server).await["id"].take();
        server.respond(id).await;
    };
    let (response, ()) = tokio::join!(post(callers, Some(pipe), call), serving);
    assert_eq!(EventReader::new(response.expect("a response")).data().await["id"], 1);
}

#[tokio::test(start_paused = true)]
async fn colliding_request_ids_get_their_own_responses() {
    let (callers, (pipe, mut server)) = (CallerServers::default(), pipe(4));
    let first = call(json!(1), "a", json!({"progressToken": "p"}));
    let second = call(json!(1), "b", json!({}));
    let one = async { EventReader::new(post(&callers, Some(pipe), &first).await.expect("a response")) };
    let other = async {
        tokio::task::yield_now().await;
        EventReader::new(post(&callers, None, &second).await.expect("a response"))
    };

    let serving = async {
        let (a, b) = (read(&mut server).await, read(&mut server).await);
        assert_ne!(a["id"], b["id"]);
        assert_eq!(a["params"]["_meta"]["progressToken"], a["id"]);
        server.respond(b["id"].clone()).await;
        let progress = json!({"progressToken": a["id"], "progress": 1});
        let notification = json!({"jsonrpc": "2.0", "method": "notifications/progress", "params": progress});
        server.send(notification.to_string()).await;
        server.respond(a["id"].clone()).await;
    };

    let (mut one, mut other, ()) = tokio::join!(one, other, serving);
    assert_eq!(other.data().await, json!({"jsonrpc": "2.0", "id": 1, "result": {}}));
    other.assert_ended().await;
    assert_eq!(one.data().await["params"]["progressToken"], "p");
    assert_eq!(one.data().await["id"], 1);
    one.assert_ended().await;
}

#[tokio::test(start_paused = true)]
async fn disconnecting_cancels_the_request() {
    let (callers, (pipe, mut server)) = (CallerServers::default(), pipe(4));
    let call = call(json!("x"), "a", json!({}));
    let posting = post(&callers, Some(pipe), &call);
    tokio::select! {
        response = posting => panic!("{response:?}"),
        request = read(&mut server) => {
            let number = request["id"].clone();
            tokio::task::yield_now().await;
            assert!(number.is_u64());
        }
    }

    let cancelled = read(&mut server).await;
    assert_eq!(cancelled["method"], "notifications/cancelled");
    assert_eq!(cancelled["params"]["requestId"], 1);
}

#[tokio::test(start_paused = true)]
async fn server_cancellation_aborts_subscription() {
    let (callers, (pipe, mut server)) = (CallerServers::default(), pipe(4));
    let mut listen = call(json!("x"), "a", json!({}));
    listen["method"] = json!("subscriptions/listen");
    let serving = async {
        let number = read(&mut server).await["id"].clone();
        let subscription = json!({"_meta": {"io.modelcontextprotocol/subscriptionId": number}});
        for (method, params) in
            [("tools/list_changed", subscription), ("cancelled", json!({"requestId": number}))]
        {
            let method = format!("notifications/{method}");
            server.send(json!({"jsonrpc": "2.0", "method": method, "params": params}).to_string()).await;
        }
    };

    let (response, ()) = tokio::join!(post(&callers, Some(pipe), &listen), serving);
    let mut reading = EventReader::new(response.expect("a response"));
    assert_eq!(reading.data().await["method"], "notifications/tools/list_changed");
    assert_eq!(reading.next().await, Some(Err(BodyError::Upstream)), "the stream aborts without a result");
    assert!(server.recv.try_recv().is_err(), "the cancellation is not sent back to the server");
}

#[tokio::test(start_paused = true)]
async fn maps_error_codes_to_http_statuses() {
    for (code, status) in [(-32022, 400), (-32601, 404), (-32602, 200), (-32603, 200), (7, 200)] {
        let (callers, (pipe, mut server)) = (CallerServers::default(), pipe(4));
        let call = call(json!(1), "a", json!({}));
        let serving = async {
            let request = read(&mut server).await;
            let error =
                json!({"jsonrpc": "2.0", "id": request["id"], "error": {"code": code, "message": "no"}});
            server.send(error.to_string()).await;
        };
        let (response, ()) = tokio::join!(post(&callers, Some(pipe), &call), serving);
        let response = response.expect("a response");
        assert_eq!(response.status().as_u16(), status, "{code}");
        let text = text(response).await;
        assert!(text.contains("\"id\":1") && text.contains(&code.to_string()), "{text}");
    }
}

#[tokio::test(start_paused = true)]
async fn failed_discover_is_cached_for_its_caller() {
    let (callers, (pipe, mut server)) = (CallerServers::default(), pipe(4));
    let mut discover = call(json!(1), "a", json!({}));
    discover["method"] = json!("server/discover");
    let serving = async {
        let request = read(&mut server).await;
        let error =
            json!({"jsonrpc": "2.0", "id": request["id"], "error": {"code": -32601, "message": "no"}});
        server.send(error.to_string()).await;
        server.assert_ended().await;
    };

    let (response, ()) = tokio::join!(post(&callers, Some(pipe), &discover), serving);
    assert_eq!(response.expect("a response").status(), StatusCode::NOT_FOUND);
    let again = post(&callers, None, &discover).await.expect("without a server");
    assert_eq!(again.status(), StatusCode::NOT_FOUND);
    assert!(text(again).await.contains("-32601"));
    post_as(route(), Principal([1; 16]), &callers, None, &discover)
        .await
        .expect_err("another caller needs its own server");
}

#[tokio::test(start_paused = true)]
async fn failed_discover_keeps_server_with_state() {
    let (callers, (pipe, mut server)) = (CallerServers::default(), pipe(4));
    let mut command = ChildCommand::default();
    command.state.scope = Some(StateScope::Caller);
    let mut discover = call(json!(1), "a", json!({}));
    discover["method"] = json!("server/discover");
    for pipe in [Some(pipe), None] {
        let route = Route { upstreams: vec![Upstream::Stdio(command.clone().into())], ..route() };
        let serving = async {
            let id = &read(&mut server).await["id"];
            server.send(json!({"jsonrpc": "2.0", "id": id, "error": {"code": -32601}}).to_string()).await;
        };
        let (response, ()) =
            tokio::join!(post_as(route, Principal::ANYONE, &callers, pipe, &discover), serving);
        assert_eq!(response.expect("a response").status(), StatusCode::NOT_FOUND);
    }
}

#[tokio::test(start_paused = true)]
async fn requests_of_older_revisions_reach_no_server() {
    let meta = &call(json!(1), "a", json!({}))["params"]["_meta"];
    for (method, meta, status, code) in [
        ("server/discover", &Value::Null, 400, "-32602"),
        ("tools/list", &json!({"io.modelcontextprotocol/protocolVersion": "2026-07-28"}), 400, "-32602"),
        ("initialize", meta, 404, "-32601"),
    ] {
        let request = json!({"jsonrpc": "2.0", "id": 1, "method": method, "params": {"_meta": meta}});
        let response = post(&CallerServers::default(), None, &request).await.expect("without a server");
        assert_eq!(response.status(), status);
        assert!(text(response).await.contains(code), "{method}");
    }
}

#[tokio::test(start_paused = true)]
async fn rejects_headers_that_contradict_body() {
    let (callers, (pipe, _server)) = (CallerServers::default(), pipe(4));
    let mut call = call(json!(1), "a", json!({}));
    call["params"]["_meta"]["io.modelcontextprotocol/protocolVersion"] = json!("2025-11-25");
    let response = post(&callers, Some(pipe), &call).await.expect("a response");
    assert_eq!(response.status(), StatusCode::BAD_REQUEST);
    assert!(text(response).await.contains("-32020"));
}

#[tokio::test(start_paused = true)]
async fn server_exit_fails_calls_and_next_call_restarts_it() {
    let (callers, (first, mut server)) = (CallerServers::default(), pipe(4));
    let call = call(json!(1), "a", json!({"progressToken": 1}));
    let serving = async {
        let request = read(&mut server).await;
        let progress = json!({"progressToken": request["id"], "progress": 1});
        let notification = json!({"jsonrpc": "2.0", "method": "notifications/progress", "params": progress});
        server.send(notification.to_string()).await;
        drop(server);
    };

    let (response, ()) = tokio::join!(post(&callers, Some(first), &call), serving);
    let mut reading = EventReader::new(response.expect("a response"));
    reading.data().await;
    assert_eq!(reading.next().await, Some(Err(BodyError::Upstream)));
    let (second, mut server) = pipe(4);
    complete_call(&callers, second, &mut server, &call).await;
}

#[tokio::test(start_paused = true)]
async fn idle_server_is_stopped() {
    let (callers, (pipe, mut server)) = (CallerServers::default(), pipe(4));
    let call = call(json!(1), "a", json!({}));
    complete_call(&callers, pipe, &mut server, &call).await;
    server.assert_ended().await;
}

#[tokio::test(start_paused = true)]
async fn only_idle_server_without_tool_calls_is_evictable() {
    for (method, is_evictable) in [("prompts/get", true), ("tools/call", false)] {
        let (callers, (pipe, mut server)) = (CallerServers::default(), pipe(4));
        let mut call = call(json!(1), "a", json!({}));
        call["method"] = json!(method);
        post(&callers, None, &call).await.expect_err("no server");
        complete_call(&callers, pipe, &mut server, &call).await;

        assert_eq!(callers.idlest(route().id, |_, _, time| (time >= EVICTABLE_AFTER).then_some(time)), None);
        tokio::time::sleep(ringway_config::EVICTABLE_AFTER).await;
        assert_eq!(
            callers
                .idlest(route().id, |usage, _, time| (usage == Usage::Unused && time >= EVICTABLE_AFTER)
                    .then_some(time))
                .is_some(),
            is_evictable
        );
    }
}

#[tokio::test(start_paused = true)]
async fn queued_request_fails_when_server_ends() {
    // Repeat, since the free capacity and the shutdown race.
    for _ in 0..32 {
        let (callers, (pipe, mut server)) = (CallerServers::default(), pipe(1));
        let call = call(json!(1), "a", json!({}));
        let ending = async {
            tokio::task::yield_now().await; // one request is sent, the other waits for capacity
            callers.end_all();
            read(&mut server).await;
        };
        let (first, second, ()) =
            tokio::join!(post(&callers, Some(pipe), &call), post(&callers, None, &call), ending);
        first.expect_err("not answered");
        second.expect_err("not answered");
    }
}

#[tokio::test(start_paused = true)]
async fn stalled_client_is_dropped_and_others_are_served() {
    let (callers, (pipe, mut server)) = (CallerServers::default(), pipe(4));
    let call = call(json!(1), "a", json!({"progressToken": 1}));
    let send_progress = async |server: &FakeServer, number: &Value| {
        let progress = json!({"progressToken": number, "message": "x".repeat(100_000)});
        let message = json!({"jsonrpc": "2.0", "method": "notifications/progress", "params": progress});
        server.send(message.to_string()).await;
    };

    let serving = async {
        let request = read(&mut server).await["id"].clone();
        for _ in 0..20 {
            send_progress(&server, &request).await;
        }
        let cancelled = read(&mut server).await;
        assert_eq!(cancelled["params"]["requestId"], request);
        server
    };

    let (response, mut server) = tokio::join!(post(&callers, Some(pipe), &call), serving);
    let mut reading = EventReader::new(response.expect("a response"));
    let mut count = 0;
    while let Some(Ok(_)) = reading.next().await {
        count += 1;
    }
    assert!((5..20).contains(&count), "{count} of 100 KB each");

    let serving = async {
        let request = read(&mut server).await["id"].clone();
        for _ in 0..20 {
            send_progress(&server, &request).await;
            tokio::task::yield_now().await;
        }
        server.respond(request).await;
    };

    let reading = async {
        let mut reading = EventReader::new(post(&callers, None, &call).await.expect("a response"));
        let mut count = 0;
        while reading.next().await.is_some() {
            count += 1;
        }
        count
    };
    assert_eq!(tokio::join!(reading, serving).0, 21, "a reading client gets every message");
}
