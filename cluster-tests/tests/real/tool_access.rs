//! Tests that callers see and call only the tools that a route's rules allow, on every transport and node.

use cluster_tests::real::issuer::{AUDIENCE, ISSUER};
use cluster_tests::real::mcp::{self, call};
use cluster_tests::real::{
    Cluster, HttpResponse, Issuer, Plan, Recorder, Route, Session, SseClient, Upstream, http, upstream,
};
use serde_json::{Value, json};

use super::principals::headers;
use super::upstreams::{json_response, server};

const RULES: &str = r#"[
    { name = ["count", "add*"], calls_per_minute = 1000 },
    { name = "echo", scope = "say" },
    { name = "*", claim = { org.groups = "admins" } },
]"#;

fn auth(issuer: &Issuer) -> String {
    let jwks = issuer.file.to_str().unwrap();
    format!(
        "{{ jwt = {{ issuer = {ISSUER:?}, audience = {AUDIENCE:?}, jwks = {jwks:?}, scopes = [\"openid\"] }} }}"
    )
}

async fn post(url: &str, token: &str, session: Option<&str>, message: &Value) -> HttpResponse {
    let bearer = format!("Bearer {token}");
    http::request("POST", url, &headers(Some(&bearer), session), message.to_string()).await.unwrap()
}

async fn open(url: &str, token: &str) -> String {
    Session::open_as(http::Client::with_token(token), url).await.unwrap().id
}

fn tools(reply: &Value) -> Vec<&str> {
    let tools = reply["result"]["tools"].as_array().unwrap_or_else(|| panic!("no tools: {reply}"));
    tools.iter().map(|tool| tool["name"].as_str().unwrap()).collect()
}

/// Starts two nodes with tool rules in front of the fixture, over HTTP and stdio.
async fn with_rules(issuer: &Issuer) -> (Cluster, Upstream) {
    let server = Upstream::fixture().await.unwrap();
    let child = upstream::fixture_stdio().await.unwrap();
    let with_rules = |route: Route, at: &str| route.at(at).toml("auth", &auth(issuer)).toml("tools", RULES);
    let routes = [
        with_rules(Route::upstream(&server.url), "/mcp"),
        with_rules(Route::command(&child), "/stdio"),
        Route::upstream(&server.url).at("/open"),
    ];
    (Plan::nodes(2).routes(&routes).start().await.unwrap(), server)
}

#[tokio::test]
async fn token_claims_determine_visible_tools() {
    let issuer = Issuer::new().unwrap();
    let (cluster, _server) = with_rules(&issuer).await;
    let list = json!({"jsonrpc": "2.0", "id": 5, "method": "tools/list"});
    let reader = issuer.sign(&json!({"sub": "alice"}));
    let speaker = issuer.sign(&json!({"sub": "bob", "scope": "openid say"}));
    let admin = issuer.sign(&json!({"sub": "carol", "org": {"groups": ["staff", "admins"]}}));
    for path in ["/mcp", "/stdio"] {
        let [a, b] = ["a", "b"].map(|name| cluster.node(name).url(path));
        let mut seen = Vec::new();
        for token in [&reader, &speaker, &admin] {
            let session = open(&a, token).await;
            for url in [&a, &b] {
                let reply = post(url, token, Some(&session), &list).await.reply().unwrap();
                seen.push(tools(&reply).len());
                let count = post(url, token, Some(&session), &call(2, "count", json!({}))).await;
                assert_eq!(count.status, 200, "{}", count.text());
                assert!(count.reply().unwrap()["result"].is_object(), "{}", count.text());
            }
            let forbidden = post(&b, token, Some(&session), &call(3, "test_simple_text", json!({}))).await;
            let reply = forbidden.reply().unwrap();
            if token == &admin {
                assert!(reply["result"].is_object(), "{reply}");
            } else {
                mcp::assert_error(&reply, 3, -32602);
                assert_eq!(reply["error"]["message"], "Unknown tool: test_simple_text");
            }
        }
        let [one, same, two, also, all, too] = seen[..] else { panic!("{seen:?}") };
        assert!((one, two, all) == (same, also, too) && one == 1 && two <= 2 && all > 10, "{path}: {seen:?}");
    }
}

#[tokio::test]
async fn missing_scope_gets_403_naming_the_scope() {
    let issuer = Issuer::new().unwrap();
    let (cluster, _server) = with_rules(&issuer).await;
    let token = issuer.sign(&json!({"sub": "alice", "scope": "read"}));
    let session = open(&cluster.url("a"), &token).await;
    for url in cluster.urls() {
        let response = post(&url, &token, Some(&session), &call(2, "echo", json!({"message": "x"}))).await;
        let challenge = response.header("www-authenticate").unwrap();
        assert_eq!(response.status, 403);
        let expected = "Bearer error=\"insufficient_scope\", scope=\"openid read say\", ";
        assert!(challenge.starts_with(expected), "{challenge}");
        assert!(challenge.contains("/.well-known/oauth-protected-resource/mcp\""), "{challenge}");
    }
    // A server with case-insensitive keys would call a different tool than the one that was checked.
    let tricky = r#"{"jsonrpc":"2.0","id":4,"method":"tools/call","params":{"name":"count","Name":"echo"}}"#;
    let bearer = format!("Bearer {token}");
    let headers = headers(Some(&bearer), Some(&session));
    let response = http::request("POST", &cluster.url("b"), &headers, tricky).await.unwrap();
    assert_eq!(response.status, 400, "{}", response.text());
}

#[tokio::test]
async fn call_rate_limit_is_cluster_wide() {
    let server = Upstream::fixture().await.unwrap();
    let rules = r#"[{ name = "count", calls_per_minute = 5 }, { name = "*" }]"#;
    let route = Route::upstream(&server.url).toml("tools", rules);
    let cluster = Plan::nodes(3).routes(&[route]).start().await.unwrap();
    let mut granted = 0;
    let mut refused = Vec::new();
    for (id, url) in (0..12).zip(cluster.urls().iter().cycle()) {
        let session = Session::open(url).await.unwrap();
        let reply = session.post(url, &call(id, "count", json!({}))).await.unwrap().reply().unwrap();
        assert_eq!(reply["id"], id);
        match reply["result"]["isError"].as_bool() {
            Some(true) => refused.push(reply["result"]["content"][0]["text"].as_str().unwrap().to_owned()),
            _ => granted += 1,
        }
        let other = session.post(url, &call(id, "test_simple_text", json!({}))).await.unwrap();
        assert_eq!(other.reply().unwrap()["result"]["isError"], false, "{}", other.text());
    }
    // The limit refills gradually, so a sixth call may pass during the test.
    assert!((5..=6).contains(&granted), "{granted} of 12");
    assert!(refused[0].starts_with("Too many calls of count. Try again in "), "{}", refused[0]);
}

#[tokio::test]
async fn rate_limit_counters_survive_drain_and_join() {
    let upstream = Recorder::start().await.unwrap();
    let route = Route::upstream(&upstream.url()).toml("tools", r#"[{ name = "*", calls_per_minute = 1 }]"#);
    let mut cluster = Plan::nodes(2).routes(&[route]).start().await.unwrap();
    let url = cluster.url("a");
    let granted = async || {
        let mut granted = 0;
        for tool in 0..24 {
            let response = mcp::post(&url, &[], call(1, &format!("tool{tool}"), json!({}))).await;
            granted += usize::from(!response.text().contains("Too many calls"));
        }
        granted
    };
    assert_eq!(granted().await, 24);
    cluster.join("c").await.unwrap();
    cluster.drain("b", std::time::Duration::from_secs(30)).await.unwrap();
    assert_eq!(granted().await, 0);
}

#[tokio::test]
async fn denied_call_never_reaches_server() {
    let upstream = Recorder::start().await.unwrap();
    let rules = r#"[{ name = "delete", deny = true }, { name = "*" }]"#;
    let route = Route::upstream(&upstream.url()).toml("tools", rules);
    let cluster = Plan::nodes(1).routes(&[route]).start().await.unwrap();
    let send = async |method, path, params: &str| {
        let body = format!(r#"{{"jsonrpc":"2.0","id":1,"method":"tools/call","params":{params}}}"#);
        http::request(method, &cluster.node("a").url(path), &[], body).await.unwrap()
    };
    let deep = r#"{"params":"#.repeat(40_000) + "1" + &"}".repeat(40_000);
    for (method, path, params, error) in [
        ("POST", "/mcp", r#"{"uri":1,"name":"delete"}"#, "Unknown tool"),
        ("POST", "/mcp", r#"{"name":"delete","name":"read"}"#, "name the tool once"),
        ("POST", "/mcp", r#"["delete"]"#, "name the tool once"),
        ("POST", "/mcp", &deep, "nested deeper"),
        ("POST", "/token", r#"{"name":"delete"}"#, "route's path"),
        ("DELETE", "/mcp", r#"{"name":"delete"}"#, "route's path"),
    ] {
        let text = send(method, path, params).await.text();
        assert!(text.contains(error), "{method} {path} {params:.50}: {text}");
    }
    assert!(upstream.requests().is_empty());
    send("POST", "/mcp", r#"{"uri":1,"name":"read"}"#).await;
    http::request("POST", &cluster.node("a").url("/token"), &[], "code=x").await.unwrap();
    assert_eq!(upstream.requests().iter().filter(|request| request.method == "POST").count(), 2);
}

#[tokio::test]
async fn rules_leave_results_unchanged() {
    let result = json!({"jsonrpc": "2.0", "id": 1, "result": {"tools": [{"name": "hidden"}], "x": "X"}});
    let event = format!("data: {result}\n\n").replace('X', &"x".repeat(17 << 20));
    let mut response = json_response(200, event.clone());
    response.headers_mut().insert("content-type", "text/event-stream".parse().unwrap());
    let upstream = server(move |_| std::future::ready(response.clone())).await;
    let route = Route::upstreams(&[upstream]).toml("tools", r#"[{ name = "search" }]"#);
    let cluster = Plan::nodes(1).routes(&[route]).start().await.unwrap();
    assert!(post(&cluster.url("a"), "", None, &call(1, "search", json!({}))).await.text() == event);
}

#[tokio::test]
async fn http_sse_client_gets_filtered_list() {
    let server = Upstream::fixture().await.unwrap();
    let route = Route::upstream(&server.url).toml("tools", r#"[{ name = "count" }]"#);
    let cluster = Plan::nodes(1).routes(&[route]).start().await.unwrap();
    let base = cluster.node("a").url("");
    let list = json!({"jsonrpc": "2.0", "id": 5, "method": "tools/list"});
    let reply = SseClient::open(&base).await.unwrap().round_trip(&base, &list).await.unwrap();
    assert_eq!(tools(&reply), ["count"]);
}
