//! Tests that a caller keeps one process, whichever clients come and go.

use cluster_tests::real::{Plan, Route, Session, http, mcp, places, upstream};
use serde_json::{Value, json};

use crate::prepare::api_keys;

async fn post_sessionless(url: &str, key: &str, mut request: Value, capabilities: &Value) -> Value {
    mcp::add_sessionless_meta(&mut request, capabilities.clone());
    let token = format!("Bearer {key}");
    let headers = [("authorization", &*token), ("mcp-protocol-version", "2026-07-28")];
    let headers: Vec<_> = mcp::mirrored_headers(&request).chain(headers).collect();
    mcp::post(url, &headers, &request).await.reply().unwrap()["result"].take()
}

#[tokio::test]
async fn process_serves_both_eras_and_outlives_sessions() {
    let ([key], file) = api_keys(["ann"]).await;
    let route = Route::command(&upstream::fixture_stdio().await.unwrap()).text("state", "caller");
    let route = route.table("auth", &[("api_keys", &file)]).toml("sandbox", "false");
    let token = places::scratch_file("token", "first").unwrap();
    let route = route.env(&[("TOKEN", &format!("${{file:{}}}", token.display()))]);
    let cluster = Plan::nodes(2).routes(&[route]).start().await.unwrap();
    let whoami_in_new_session = async |url: &str| {
        let session = Session::open_as(http::Client::with_token(&key), url).await.unwrap();
        let process = session.call(url, 1, "whoami", json!({})).await.unwrap();
        session.delete(url).await.unwrap();
        process
    };

    let mut processes = vec![whoami_in_new_session(&cluster.url("a")).await];
    // A client that can be asked for input needs a process without a session, which then serves all clients.
    for (capabilities, process_count) in [(json!({}), 1), (json!({"elicitation": {}}), 2)] {
        for url in ["a", "b", "a", "b"].map(|node| cluster.url(node)) {
            let discover = json!({"jsonrpc": "2.0", "id": 1, "method": "server/discover", "params": {}});
            assert!(
                post_sessionless(&url, &key, discover, &capabilities).await["supportedVersions"].is_array()
            );
            let result = post_sessionless(&url, &key, mcp::call(2, "whoami", json!({})), &capabilities).await;
            processes.push(result["content"][0]["text"].as_str().unwrap().to_owned());
            processes.push(whoami_in_new_session(&url).await);
        }
        processes.dedup();
        assert_eq!(processes.len(), process_count, "{processes:?}");
    }

    std::fs::write(token, "rotated").unwrap();
    assert!(!processes.contains(&whoami_in_new_session(&cluster.url("a")).await));
}
