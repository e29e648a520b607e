//! Tests that the cluster is transparent to an upstream's paths, sessionless clients, errors and authorization.

use bytes::Bytes;
use cluster_tests::real::mcp::{self, call, initialize};
use cluster_tests::real::{HttpResponse, Plan, Recorder, Route, Session, http};
use http_body_util::Full;
use hyper::{Method, Request, Response};
use serde_json::{Value, json};

use super::upstreams::{cluster_over, json_response, mcp_response, over_both_versions, server};

async fn post(url: &str, message: &Value) -> HttpResponse {
    mcp::post(url, &[], message).await
}

async fn mcp_route_ignores_trailing_slash(version: &str) {
    let url = server(async |request: Request<Bytes>| match request.uri().path() {
        "/mcp" => mcp_response(&request),
        path => json_response(404, format!("there is no {path}")),
    })
    .await;
    let upstream = format!("{url}/mcp");
    let routes = [
        Route::upstream(&upstream),
        Route::upstreams(&[upstream]).at("/slash/"),
        Route::upstreams(&[format!("{url}/mcp")]).at("/plain/").text("affinity", "none"),
    ];
    let routes = routes.map(|route| route.text("http_version", version));
    let cluster = Plan::nodes(2).routes(&routes).start().await.unwrap();
    for path in ["/mcp", "/mcp/", "/slash", "/slash/"] {
        let session = Session::open(&cluster.node("a").url(path)).await.unwrap();
        for name in cluster.names() {
            for path in [path.trim_end_matches('/').to_owned(), format!("{}/", path.trim_end_matches('/'))] {
                assert_eq!(session.count(&cluster.node(&name).url(&path), 2).await.unwrap(), 1, "{path}");
            }
        }
    }
    // Plain routes preserve the trailing slash, since it may matter to the service.
    assert_eq!(post(&cluster.node("a").url("/plain"), &initialize(1)).await.status, 200);
    let below = post(&cluster.node("a").url("/plain/x"), &initialize(1)).await;
    assert_eq!((below.status, below.text()), (404, "there is no /mcp/x".to_owned()));
}

async fn sessionless_and_session_clients_coexist(version: &str) {
    let url = server(async |request: Request<Bytes>| {
        let message: Value = serde_json::from_slice(request.body()).unwrap_or_default();
        let mut response = mcp_response(&request);
        if message["params"]["protocolVersion"] != "2025-03-26" {
            response.headers_mut().remove("mcp-session-id");
        }
        response
    })
    .await;
    let cluster = cluster_over(version, 2, &[format!("{url}/mcp")]).await.unwrap();
    let mut old = initialize(1);
    old["params"]["protocolVersion"] = json!("2025-03-26");
    for url in cluster.urls() {
        let opened = post(&url, &initialize(1)).await;
        assert_eq!((opened.status, opened.header("mcp-session-id")), (200, None));
        assert!(post(&url, &old).await.header("mcp-session-id").is_some());
        for url in cluster.urls() {
            let response = post(&url, &call(2, "count", json!({}))).await;
            assert_eq!(response.status, 200, "{}", response.text());
        }
    }
}

/// Rejects each tool call in the way that the tool's name specifies.
fn reject_by_tool_name(request: &Request<Bytes>) -> Response<Full<Bytes>> {
    let message: Value = serde_json::from_slice(request.body()).unwrap_or_default();
    let error = |id: &Value| json!({"jsonrpc": "2.0", "id": id, "error": {"code": -32602, "message": "not in the allow list"}});
    match message["params"]["name"].as_str() {
        _ if request.method() == Method::GET => json_response(404, "only POST is routed"),
        Some("text") => json_response(400, "no"),
        Some("nobody") => json_response(400, error(&Value::Null).to_string()),
        Some(status) => json_response(status.parse().unwrap(), error(&message["id"]).to_string()),
        None => mcp_response(request),
    }
}

async fn upstream_error_reaches_client_unchanged(version: &str) {
    let with_sessions = server(async |request: Request<Bytes>| reject_by_tool_name(&request)).await;
    let without = server(async |request: Request<Bytes>| {
        let mut response = reject_by_tool_name(&request);
        response.headers_mut().remove("mcp-session-id");
        response
    })
    .await;
    let routes = [Route::upstreams(&[with_sessions]), Route::upstreams(&[without]).at("/free")];
    let routes = routes.map(|route| route.text("http_version", version));
    let cluster = Plan::nodes(2).routes(&routes).start().await.unwrap();
    let session = Session::open(&cluster.url("a")).await.unwrap();
    for name in cluster.names() {
        let free = cluster.node(&name).url("/free");
        for (tool, status) in [("400", 400), ("404", 404), ("500", 200), ("503", 200), ("nobody", 400)] {
            let refused = post(&free, &call(7, tool, json!({}))).await;
            assert_eq!(refused.status, status, "{tool}: {}", refused.text());
            let reply = refused.json().unwrap();
            mcp::assert_error(&reply, 7, -32602);
        }
        // A plain-text rejection has no JSON-RPC code, so Ringway picks one.
        let guessed = post(&free, &call(7, "text", json!({}))).await;
        assert_eq!((guessed.status, &guessed.json().unwrap()["error"]["code"]), (400, &json!(-32600)));
        let stream = http::request("GET", &free, &[("accept", "text/event-stream")], "").await.unwrap();
        assert_eq!(stream.status, 405, "clients take this status to mean that there is no stream");

        let failed = session.post(&cluster.url(&name), &call(7, "500", json!({}))).await.unwrap();
        assert_eq!((failed.status, &failed.json().unwrap()["error"]["code"]), (200, &json!(-32602)));
    }
}

#[tokio::test]
async fn upstream_oauth_resource_metadata_is_proxied() {
    let url = server(async |request: Request<Bytes>| {
        let called = request.headers()["x-forwarded-host"].to_str().unwrap();
        let path = request.uri().path();
        match path.strip_prefix("/.well-known/oauth-protected-resource") {
            Some(of) => json_response(200, json!({"resource": format!("http://{called}{of}")}).to_string()),
            None => json_response(401, ""),
        }
    })
    .await;
    let upstream = [format!("{url}/mcp")];
    let own = [format!("{}/own", server(async |_| json_response(200, "{}")).await)];
    let routes = [
        Route::upstreams(&upstream),
        Route::upstreams(&upstream).at("/team/mcp"),
        Route::upstreams(&own).at("/.well-known/oauth-protected-resource/other").text("affinity", "none"),
        Route::upstreams(&upstream).at("/other"),
        Route::command(&["true".to_owned()]).at("/stdio"),
    ];
    let cluster = Plan::nodes(2).routes(&routes).start().await.unwrap();
    let send_request = async |name: &str, path: &str, headers: &[(&str, &str)]| {
        let url = cluster.node(name).url(&format!("/.well-known/oauth-protected-resource{path}"));
        http::request("GET", &url, headers, "").await.unwrap()
    };
    for name in cluster.names() {
        assert_eq!(post(&cluster.url(&name), &initialize(1)).await.status, 401);
        for path in ["/mcp", "/team/mcp"] {
            let document = send_request(&name, path, &[]).await.json().unwrap();
            assert_eq!(document["resource"], cluster.node(&name).url(path));
        }
        assert_eq!(send_request(&name, "/other", &[]).await.text(), "{}", "a route of its own comes first");
        let root = send_request(&name, "", &[]).await;
        assert_eq!(root.status, 200, "some clients ask only here: the first server answers");
        for nowhere in ["/mcp/x", "/stdio"] {
            assert_eq!(send_request(&name, nowhere, &[]).await.status, 404, "{nowhere}");
        }
        let page = send_request(&name, "/mcp", &[("origin", "http://localhost:6274")]).await;
        assert_eq!(page.header("access-control-allow-origin"), Some("http://localhost:6274"));
        assert_eq!(send_request(&name, "/mcp", &[("origin", "https://evil.example")]).await.status, 403);
    }
}

#[tokio::test]
async fn request_loop_is_rejected_with_508() {
    let recorder = Recorder::start().await.unwrap();
    let routes = [Route::plain("/x", &recorder.url()), Route::upstream(&recorder.url())];
    let cluster = Plan::nodes(2).routes(&routes).start().await.unwrap();
    let other = Plan::nodes(1).routes(&routes).start().await.unwrap();
    let last_headers = || recorder.requests().pop().unwrap().headers;
    for (path, header, start) in [("/x", "cdn-loop", "ringway-"), ("/mcp", "via", "1.1 ringway-")] {
        post(&cluster.node("a").url(path), &initialize(1)).await;
        let entry = last_headers()[header].to_str().unwrap().to_owned();
        assert!(entry.starts_with(start), "{entry}");

        let again = [(header, entry.as_str())];
        for url in cluster.urls_at(path) {
            let refused = mcp::post(&url, &again, initialize(1)).await;
            assert_eq!(refused.status, 508, "{}", refused.text());
            assert!(refused.text().contains("the gateway itself"), "{}", refused.text());
        }
        let passed = mcp::post(&other.node("a").url(path), &again, initialize(1)).await;
        assert_eq!(passed.status, 200, "one cluster may proxy to another");
        assert_eq!(last_headers().get_all(header).iter().count(), 2);
    }
}

over_both_versions!(
    mcp_route_ignores_trailing_slash,
    sessionless_and_session_clients_coexist,
    upstream_error_reaches_client_unchanged,
);
