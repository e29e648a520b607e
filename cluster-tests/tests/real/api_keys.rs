//! Tests API keys: a session is bound to the key's name, and the key is not forwarded.

use std::time::Duration;

use cluster_tests::real::mcp::{call, initialize};
use cluster_tests::real::{
    HttpResponse, Plan, Recorder, Route, Session, Upstream, binaries, http, issuer, places, wait_for,
    wait_until,
};
use serde_json::{Value, json};

use super::prepare::api_keys;
use super::principals::headers;

const TIMEOUT: Duration = Duration::from_secs(20);

async fn post(url: &str, key: Option<&str>, session: Option<&str>, message: &Value) -> HttpResponse {
    let bearer = key.map(|key| format!("Bearer {key}"));
    http::request("POST", url, &headers(bearer.as_deref(), session), message.to_string()).await.unwrap()
}

#[tokio::test]
async fn merged_session_starts_no_server_for_a_removed_user() {
    let (keys, file) = api_keys(["ann", "bob", "carol"]).await;
    let command = [binaries::ringway().await.unwrap().display().to_string(), "mcp-demo".to_owned()];
    let routes =
        [Route::merge(&[("/demo", "")]), Route::command(&command).at("/demo").toml("sandbox", "false")];
    let routes = routes.map(|route| route.table("auth", &[("api_keys", file.as_str())]));
    let cluster = Plan::nodes(1).routes(&routes).start().await.unwrap();
    let url = cluster.url("a");
    for key in &keys {
        let session = Session::open_as(http::Client::with_token(key), &url).await.unwrap();
        session.count(&url, 1).await.unwrap();
    }
    let logged = |text| cluster.node("a").process.log().matches(text).count();
    let started = logged("a child has started");

    // The second removal leaves the first user's session time to restart its server.
    let lines = std::fs::read_to_string(&file).unwrap();
    for removed in 1..=2 {
        std::fs::write(&file, Vec::from_iter(lines.lines().skip(removed)).join("\n")).unwrap();
        wait_until("the server is stopped", TIMEOUT, async || logged("access was revoked") >= removed).await;
        cluster.wait_for_log("a", &format!("keys={}", keys.len() - removed)).await;
    }
    assert_eq!(logged("a child has started"), started);
}

#[tokio::test]
async fn session_is_bound_to_key_name_and_key_is_not_forwarded() {
    let ([alice, bob], file) = api_keys(["alice", "bob"]).await;
    let (spare, second) = issuer::api_key("alice").await.unwrap();
    let server = Upstream::fixture().await.unwrap();
    let recorder = Recorder::start().await.unwrap();
    let auth = [("api_keys", file.as_str())];
    let route = |url: String, path| Route::upstreams(&[url]).at(path).table("auth", &auth);
    let routes = [route(server.url.clone(), "/mcp"), route(recorder.url(), "/recorded")];
    let cluster = Plan::nodes(2).routes(&routes).start().await.unwrap();

    let (a, b) = (cluster.url("a"), cluster.url("b"));
    let opened = post(&a, Some(&alice), None, &initialize(1)).await;
    let session = opened.header("mcp-session-id").unwrap().to_owned();
    let count = call(2, "count", json!({}));
    assert_eq!(post(&b, Some(&alice), Some(&session), &count).await.status, 200);
    assert_eq!(
        post(&b, Some(&bob), Some(&session), &count).await.status,
        404,
        "the session belongs to another caller"
    );
    for wrong in [None, Some("rwkey1.00"), Some("eyJ.x.y")] {
        let response = post(&b, wrong, Some(&session), &count).await;
        assert_eq!(
            (response.status, response.header("www-authenticate")),
            (401, Some("Bearer")),
            "{wrong:?}"
        );
    }
    post(&cluster.node("a").url("/recorded"), Some(&alice), None, &initialize(1)).await;
    let seen = recorder.requests().pop().unwrap();
    assert!(!seen.headers.contains_key("authorization"), "{:?}", seen.headers);

    // The key is replaced while both nodes run.
    std::fs::write(&file, second).unwrap();
    for url in [&a, &b] {
        wait_for("only the new key is accepted", TIMEOUT, async || {
            let status_of = async |key: &str| post(url, Some(key), Some(&session), &count).await.status;
            let status = (status_of(&spare).await, status_of(&alice).await);
            anyhow::ensure!(status == (200, 401), "{status:?}");
            Ok(())
        })
        .await;
    }
}

#[tokio::test]
async fn bad_line_prevents_neither_revocation_nor_restart() {
    let ([ann, bob], file) = api_keys(["ann", "bob"]).await;
    let server = Upstream::fixture().await.unwrap();
    let route = Route::upstream(&server.url).table("auth", &[("api_keys", &file)]);
    let mut cluster = Plan::nodes(1).routes(&[route]).start().await.unwrap();
    let lines = std::fs::read_to_string(&file).unwrap();
    std::fs::write(&file, format!("dana sha256:0\n{}", lines.lines().next().unwrap())).unwrap();

    for restarts in [false, true] {
        if restarts {
            cluster.terminate("a", TIMEOUT).await.unwrap();
            cluster.join("a").await.unwrap();
        }
        cluster
            .wait_for_metric("a", "ringway_events_total", &[("kind", "refused")], |count| count == 1.0)
            .await;
        cluster.wait_for_problem("a", "file_refused", "line 1").await;
        for (key, status) in [(&ann, 200), (&bob, 401)] {
            assert_eq!(post(&cluster.url("a"), Some(key), None, &initialize(1)).await.status, status);
        }
    }
}

#[tokio::test]
async fn appended_key_starts_its_own_line() {
    let file = places::scratch_file("api-keys", "# no final newline").unwrap();
    for name in ["ann", "bob"] {
        let mut command = std::process::Command::new(binaries::ringway().await.unwrap());
        command.args(["api-key", name]).stdout(std::fs::File::options().append(true).open(&file).unwrap());
        assert!(command.output().unwrap().status.success());
    }
    let text = std::fs::read_to_string(&file).unwrap();
    let first_words: Vec<_> = text.lines().filter_map(|line| line.split_whitespace().next()).collect();
    assert_eq!(first_words, ["#", "ann", "bob"]);
}
