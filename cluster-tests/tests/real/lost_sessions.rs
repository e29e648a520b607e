//! Tests servers that report a lost session with a status of their own choice.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use cluster_tests::real::http::Client;
use cluster_tests::real::{Cluster, Plan, Refusal, Route, Session, mcp};
use futures_util::future::join_all;
use http_body_util::Full;
use hyper::{Method, Request, Response};
use serde_json::{Value, json};

use super::upstreams::{json_response, server};

/// A server that counts each session's calls. A valid token is a number: the status for unknown sessions.
#[derive(Default)]
struct Counter {
    sessions: HashMap<String, u64>,
    opened: u64,
    requests: u64,
}

impl Counter {
    fn respond(&mut self, request: &Request<Bytes>) -> Response<Full<Bytes>> {
        self.requests += 1;
        let header = |name| request.headers().get(name).and_then(|value| value.to_str().ok());
        let Some(loss_status) =
            header("authorization").and_then(|it| it.strip_prefix("Bearer ")?.parse().ok())
        else {
            return json_response(401, "");
        };
        if request.method() != Method::POST {
            return json_response(405, "");
        }

        let message: Value = serde_json::from_slice(request.body()).unwrap();
        let respond = |result| json_response(200, mcp::result(&message["id"], result).to_string());
        if message["method"] == "initialize" {
            self.opened += 1;
            let id = format!("{:032}", self.opened);
            let mut response =
                respond(json!({ "protocolVersion": mcp::PROTOCOL, "capabilities": { "tools": {} } }));
            response.headers_mut().insert("mcp-session-id", id.parse().unwrap());
            self.sessions.insert(id, 0);
            return response;
        }
        let Some(count) = header("mcp-session-id").and_then(|id| self.sessions.get_mut(id)) else {
            return json_response(loss_status, "");
        };
        match message["method"].as_str() {
            _ if message["id"].is_null() => json_response(202, ""),
            Some("tools/list") => respond(json!({ "tools": [{ "name": "count", "inputSchema": {} }] })),
            Some("tools/call") => {
                *count += 1;
                respond(json!({ "content": [{ "type": "text", "text": count.to_string() }] }))
            }
            _ => respond(json!({})),
        }
    }
}

/// Starts a cluster that has the server at `/member`, and merged at `/mcp`.
async fn start() -> (Cluster, Arc<Mutex<Counter>>) {
    let counter = Arc::<Mutex<Counter>>::default();
    let shared = counter.clone();
    let url = server(move |request| std::future::ready(shared.lock().unwrap().respond(&request))).await;
    let member = Route::upstream(&url).at("/member").text("authorization", "pass");
    let routes = [Route::merge(&[("/member", "")]), member];
    (Plan::nodes(1).routes(&routes).start().await.unwrap(), counter)
}

async fn open(url: &str, loss_status: u16) -> Session {
    let session = Session::open_as(Client::with_token(&loss_status.to_string()), url).await.unwrap();
    assert_eq!(session.count(url, 1).await.unwrap(), 1);
    session
}

#[tokio::test]
async fn loss_with_a_client_error_refuses_one_call() {
    let (cluster, counter) = start().await;
    for url in ["/member", "/mcp"].map(|path| cluster.node("a").url(path)) {
        let mut sessions = Vec::new();
        for status in 400..500 {
            sessions.push((open(&url, status).await, status));
        }
        counter.lock().unwrap().sessions.clear();

        let recover = async |(session, status): &(Session, u16)| {
            session.expect_refusal(&url, "count", Refusal::StateLost).await;
            assert_eq!(session.count(&url, 2).await.unwrap(), 1, "{status} at {url}");
        };
        for batch in sessions.chunks(10) {
            join_all(batch.iter().map(recover)).await;
        }
    }
}

#[tokio::test]
async fn loss_with_a_server_error_fails_two_calls_at_most() {
    let (cluster, counter) = start().await;
    let mut sessions = Vec::new();
    for url in ["/member", "/mcp"].map(|path| cluster.node("a").url(path)) {
        for status in [500, 502, 503, 599] {
            sessions.push((open(&url, status).await, url.clone(), status));
        }
    }
    counter.lock().unwrap().sessions.clear();

    let recover = async |(session, url, status): &(Session, String, u16)| {
        for id in 2..5 {
            if session.count(url, id).await.unwrap_err().downcast_ref() == Some(&Refusal::StateLost) {
                return assert_eq!(session.count(url, 5).await.unwrap(), 1, "{status} at {url}");
            }
        }
        panic!("{status} at {url}: the session stays broken");
    };
    join_all(sessions.iter().map(recover)).await;
}

#[tokio::test]
async fn wrong_tokens_are_refused_and_cost_few_requests() {
    let (cluster, counter) = start().await;
    let url = cluster.node("a").url("/member");
    let session = open(&url, 401).await;
    let before = counter.lock().unwrap().requests;

    let headers = [("mcp-session-id", &*session.id), ("authorization", "Bearer wrong")];
    for id in 0..100 {
        assert_eq!(mcp::post(&url, &headers, mcp::call(id, "count", json!({}))).await.status, 401);
    }
    let requests = counter.lock().unwrap().requests - before;
    assert!(requests <= 150, "{requests}");
    assert_eq!(session.count(&url, 100).await.unwrap(), 2);
}
