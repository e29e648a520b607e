//! Tests ending a session through the admin API, and the lookup's explanation of a session's location.

use std::time::Duration;

use cluster_tests::real::mcp::{call, initialize};
use cluster_tests::real::{
    Cluster, HttpResponse, Plan, Recorder, Route, Session, Upstream, http, wait_for, wait_until,
};
use serde_json::{Value, json};

use super::bad_input::tampered;
use super::prepare::{HttpSetup, counting_children, counting_cluster};
use super::principals::headers;

const TIMEOUT: Duration = Duration::from_secs(30);

async fn delete(cluster: &Cluster, name: &str, id: &str) -> HttpResponse {
    let url = cluster.node(name).admin_url(&format!("/v1/sessions/{id}"));
    http::request("DELETE", &url, &[], "").await.unwrap()
}

async fn lookup(cluster: &Cluster, name: &str, id: &str) -> Value {
    cluster.lookup(name, id).await.unwrap()
}

/// Returns a session's lookup result and explanation, and asserts that all nodes agree.
async fn explanation(cluster: &Cluster, id: &str) -> (Value, String) {
    let found = lookup(cluster, "a", id).await;
    for name in cluster.names() {
        assert_eq!(lookup(cluster, &name, id).await, found, "{name}");
    }
    let explanation = found["why"].as_str().unwrap().to_owned();
    (found, explanation)
}

fn error(response: &HttpResponse) -> String {
    response.json().unwrap()["error"].as_str().unwrap().to_owned()
}

#[tokio::test]
async fn operator_can_end_session_through_any_node() {
    let children = counting_children(3).await;
    let cluster = &children.cluster;
    for name in cluster.names() {
        let session = Session::open(&cluster.url("a")).await.unwrap();
        let other = Session::open(&cluster.url("a")).await.unwrap();
        let before = cluster.metric_total("ringway_children", &[]).await.unwrap();
        let ended = delete(cluster, &name, &session.id).await;
        assert_eq!(ended.status, 200, "{}", ended.text());
        assert_eq!(ended.json().unwrap()["ended"], true);
        session.assert_not_found(&cluster.urls()).await;
        let (found, why) = explanation(cluster, &session.id).await;
        assert_eq!(found["state"], "closed", "{found}");
        assert!(why.contains("operator ended it"), "{why}");
        let again = delete(cluster, &name, &session.id).await;
        assert_eq!(again.status, 404, "{}", again.text());
        assert!(error(&again).contains("operator ended it"), "{}", again.text());
        assert_eq!(other.count(&cluster.url("b"), 2).await.unwrap(), 1, "other sessions continue");
        cluster.wait_for_total("ringway_children", &[], |children| children == before - 1.0).await;
    }
}

#[tokio::test]
async fn ended_session_stays_ended_after_owner_dies() {
    let HttpSetup { mut cluster, upstreams: _upstreams } = counting_cluster(3, 1).await;
    let session = Session::open(&cluster.url("b")).await.unwrap();
    let owner = cluster.owner("a", &session.id).await.unwrap();
    assert_eq!(delete(&cluster, "a", &session.id).await.status, 200);
    cluster.kill(&owner).await.unwrap();
    let url = cluster.urls().remove(0);
    wait_for("the new owner reports the session as gone", TIMEOUT, async || {
        let response = session.post(&url, &call(2, "count", json!({}))).await?;
        anyhow::ensure!(response.status == 404, "{}: {}", response.status, response.text());
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn dead_nodes_session_can_be_ended_before_takeover() {
    let HttpSetup { mut cluster, upstreams: _upstreams } = counting_cluster(3, 1).await;
    let session = Session::open(&cluster.url("b")).await.unwrap();
    let owner = cluster.owner("a", &session.id).await.unwrap();
    cluster.kill(&owner).await.unwrap();
    let name = cluster.names().remove(0);
    wait_for("the session is ended", TIMEOUT, async || {
        let response = delete(&cluster, &name, &session.id).await;
        // The response is 503 until the new owner is decided.
        assert!([200, 503].contains(&response.status), "{}: {}", response.status, response.text());
        anyhow::ensure!(response.status == 200, "{}", response.text());
        Ok(())
    })
    .await;
    session.assert_not_found(&cluster.urls()[1..]).await;
}

#[tokio::test]
async fn invalid_end_request_is_rejected_with_reason() {
    let HttpSetup { cluster, upstreams: _upstreams } = counting_cluster(2, 1).await;
    let session = Session::open(&cluster.url("a")).await.unwrap();
    let altered = tampered(&session.id, session.id.len() - 5);
    for (id, word) in [
        ("nonsense", "not a session id"),
        ("rw1.FAkJCQkJCQkJCQkJCa", "No node serves"),
        (altered.as_str(), "another cluster, altered"),
    ] {
        for name in cluster.names() {
            let response = delete(&cluster, &name, id).await;
            assert_eq!(response.status, 404, "{id}: {}", response.text());
            assert!(error(&response).contains(word), "{id}: {}", response.text());
        }
    }
    let url = cluster.node("a").admin_url(&format!("/v1/sessions/{}", session.id));
    let foreign = http::request("DELETE", &url, &[("origin", "http://evil.example")], "").await.unwrap();
    assert_eq!(foreign.status, 403, "{}", foreign.text());
    assert_eq!(session.count(&cluster.url("b"), 2).await.unwrap(), 1);
    let own = format!("http://{}", cluster.node("a").admin);
    let same = http::request("DELETE", &url, &[("origin", &own)], "").await.unwrap();
    assert_eq!(same.status, 200, "the dashboard may: {}", same.text());
}

#[tokio::test]
async fn end_command_accepts_shortened_id() {
    let HttpSetup { cluster, upstreams: _upstreams } = counting_cluster(2, 1).await;
    let session = Session::open(&cluster.url("a")).await.unwrap();
    let listed = cluster.run_cli("b", &["sessions", "--scope", "cluster", "--json"]).await;
    let listed: Value = serde_json::from_str(&listed.stdout).unwrap();
    let short = listed["sessions"][0]["id"].as_str().unwrap().to_owned();
    let table = cluster.run_cli("b", &["sessions", "--scope", "cluster"]).await.stdout;
    let row = table.lines().find(|line| line.starts_with(&short)).unwrap_or_else(|| panic!("{table}"));
    assert!(row.contains("/mcp") && row.contains("live"), "{table}");
    assert!(!table.contains('\u{1b}'), "piped output has no colours: {table:?}");
    cluster.run_cli("b", &["end", &short]).await.assert_code(0);
    let again = cluster.run_cli("b", &["end", &session.id]).await.assert_code(1);
    assert!(again.stderr.contains("operator ended it"), "{}", again.stderr);
}

#[tokio::test]
async fn lookup_explains_session_location_or_loss() {
    let upstream = Upstream::fixture().await.unwrap();
    let url = [upstream.url.clone()];
    let routes = [
        Route::upstreams(&url),
        Route::upstreams(&url).at("/brief").text("idle_timeout", "2s"),
        Route::upstreams(&url).at("/careful").text("on_loss", "expire"),
    ];
    let mut cluster = Plan::nodes(4).routes(&routes).start().await.unwrap();
    let at = |path: &str| cluster.node("b").url(path);

    let brief = Session::open(&at("/brief")).await.unwrap();
    let closed = Session::open(&at("/mcp")).await.unwrap();
    closed.delete(&at("/mcp")).await.unwrap();
    let kept = Session::open(&at("/mcp")).await.unwrap();
    let (found, output) = explanation(&cluster, &kept.id).await;
    let home = found["owner"].as_str().unwrap().to_owned();
    assert!(output.contains(&format!("Its owner is {home}")) && output.contains("home lives"), "{output}");
    let (found, output) = explanation(&cluster, &closed.id).await;
    assert_eq!(found["state"], "closed");
    assert!(output.contains("its client ended it"), "{output}");
    let has_expired = async || lookup(&cluster, "a", &brief.id).await["state"] == "expired";
    wait_until("the session has expired", TIMEOUT, has_expired).await;
    let (_, output) = explanation(&cluster, &brief.id).await;
    assert!(output.contains("idled for longer"), "{output}");

    // Move the session twice: by a node's death, then by a drain.
    let mut careful = Session::open(&at("/careful")).await.unwrap();
    while cluster.owner("a", &careful.id).await.unwrap() != home {
        careful = Session::open(&cluster.node("b").url("/careful")).await.unwrap();
    }
    cluster.kill(&home).await.unwrap();
    let name = cluster.names().remove(0);
    wait_until("the session is taken over", TIMEOUT, async || {
        lookup(&cluster, &name, &kept.id).await["epoch"] == 2
    })
    .await;
    let found = lookup(&cluster, &name, &kept.id).await;
    let owner = found["owner"].as_str().unwrap().to_owned();
    let reason = found["why"].as_str().unwrap();
    let rule = format!("{owner} took it over, with its copy, after {home} was found dead");
    assert!(reason.contains(&rule), "{reason}");
    let found = lookup(&cluster, &name, &careful.id).await;
    assert_eq!(found["state"], "lost", "{found}");
    assert!(found["why"].as_str().unwrap().contains("lets sessions go"), "{found}");

    cluster.settled().await.unwrap();
    cluster.drain(&owner, Duration::from_secs(10)).await.unwrap();
    let name = cluster.names().remove(0);
    let found = lookup(&cluster, &name, &kept.id).await;
    let next = found["owner"].as_str().unwrap().to_owned();
    let reason = found["why"].as_str().unwrap();
    assert!(reason.contains(&format!("{owner} handed it to {next} when it left")), "{reason}");
    for name in cluster.names() {
        assert_eq!(lookup(&cluster, &name, &kept.id).await, found, "{name}");
    }
}

#[tokio::test]
async fn idle_expiry_sends_delete_with_newest_token() {
    let server = Recorder::start().await.unwrap();
    let route = Route::upstreams(&[server.url()]).text("idle_timeout", "1s");
    let cluster = Plan::nodes(1).routes(&[route]).start().await.unwrap();
    let post = async |token: &str, session: Option<&str>, message: &Value| {
        http::request("POST", &cluster.url("a"), &headers(Some(token), session), message.to_string()).await
    };
    let opened = post("Bearer first", None, &initialize(1)).await.unwrap();
    let session = opened.header("mcp-session-id").unwrap().to_owned();
    post("Bearer refreshed", Some(&session), &call(2, "count", json!({}))).await.unwrap();
    wait_for("the server receives the DELETE", TIMEOUT, async || {
        let ended = server.requests().into_iter().find(|asked| asked.method == "DELETE");
        let ended = ended.ok_or_else(|| anyhow::anyhow!("it has not been"))?;
        assert_eq!(ended.headers["authorization"], "Bearer refreshed");
        assert_eq!(ended.headers["mcp-session-id"], "recorded");
        Ok(())
    })
    .await;
}
