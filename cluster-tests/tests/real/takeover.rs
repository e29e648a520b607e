//! Tests takeover when a session's owner is killed, frozen or restarted. Calls in flight get a result or an error with
//! `mayHaveRun`.

use std::time::Duration;

use cluster_tests::real::mcp::{call, result_text};
use cluster_tests::real::{
    Cluster, Gate, HttpResponse, Plan, Refusal, Route, Session, Upstream, ports, wait_for,
};
use serde_json::{Value, json};

use super::frozen_owner::{announced, other_than};
use super::prepare::{
    HttpSetup, cluster_for_silence, cluster_with_local_upstreams, counting_cluster, json_cluster,
};

/// A death is detected in 50 ms and a hang in 2 s, and a request waits at most 10 s. The rest is margin for a busy
/// machine.
const TIMEOUT: Duration = Duration::from_secs(15);
/// A restarted node waits 5 s for its seeds, and 5 s more before it trusts its view.
const RESTART_TIMEOUT: Duration = Duration::from_secs(30);

#[tokio::test]
async fn killed_nodes_sessions_continue_on_other_nodes() {
    let HttpSetup { mut cluster, upstreams: _upstreams } = counting_cluster(3, 2).await;
    let mut sessions = Vec::new();
    for _ in 0..8 {
        let session = Session::open(&cluster.url("a")).await.unwrap();
        assert_eq!(session.count(&cluster.url("b"), 1).await.unwrap(), 1);
        sessions.push(session);
    }
    let mut moved = Vec::new();
    for session in &sessions {
        if cluster.owner("b", &session.id).await.unwrap() == "a" {
            moved.push(session);
        }
    }
    cluster.kill_and_detect("a").await.unwrap();
    let urls = cluster.urls();
    for (at, session) in sessions.iter().enumerate() {
        for counted in 2..=4 {
            let url = &urls[(at + counted as usize) % urls.len()];
            assert_eq!(count(session, url, counted).await, counted, "a call was lost, or ran twice");
        }
    }
    assert!(!moved.is_empty(), "nothing that was opened at a stayed there");
    let found = lookup(&cluster, "b", moved[0]).await;
    assert_eq!((&found["epoch"], &found["state"]), (&json!(2), &json!("live")), "{found}");
    assert_eq!(lookup(&cluster, "c", moved[0]).await, found, "nodes disagree");
    let served = cluster.metric_total("ringway_takeovers_total", &[("outcome", "served")]).await.unwrap();
    assert_eq!(served, moved.len() as f64);
}

#[tokio::test]
async fn session_survives_kills_down_to_one_node() {
    let HttpSetup { mut cluster, upstreams: _upstreams } = counting_cluster(3, 1).await;
    let session = Session::open(&cluster.url("a")).await.unwrap();
    let mut counted = 0;
    while cluster.names().len() > 1 {
        let owner = owner(&cluster, &session).await;
        cluster.kill_and_detect(&owner).await.unwrap();
        for url in cluster.urls() {
            counted += 1;
            assert_eq!(count(&session, &url, counted).await, counted);
        }
    }
    // The last node can open new sessions on its own.
    let url = cluster.urls().remove(0);
    let new = Session::open(&url).await.unwrap();
    assert_eq!(new.count(&url, 1).await.unwrap(), 1);
}

#[tokio::test]
async fn sessions_survive_two_simultaneous_node_deaths() {
    let HttpSetup { mut cluster, upstreams: _upstreams } = counting_cluster(5, 2).await;
    let sessions = cluster.open_sessions(5).await;
    // Kill both within milliseconds, before either death is detected.
    cluster.kill("a").await.unwrap();
    cluster.kill("b").await.unwrap();
    for session in &sessions {
        let (mut id, mut counted) = (0, 0);
        for url in cluster.urls() {
            // The first calls may also arrive before detection, so one call per dead node may fail.
            let mut sent = 0;
            let now = loop {
                id += 1;
                sent += 1;
                assert!(sent <= 3, "more calls are lost than nodes have died");
                if let Some(now) = count_or_lost(session, &url, id).await {
                    break now;
                }
            };
            assert!((counted + 1..=counted + sent).contains(&now), "{now} after {counted}, by {sent} calls");
            counted = now;
        }
    }
}

#[tokio::test]
async fn sessions_survive_full_cluster_restart() {
    let HttpSetup { mut cluster, upstreams: _upstreams } = counting_cluster(3, 1).await;
    let session = Session::open(&cluster.url("b")).await.unwrap();
    assert_eq!(session.count(&cluster.url("c"), 1).await.unwrap(), 1);
    for name in cluster.names() {
        cluster.kill(&name).await.unwrap();
    }
    for name in ["a", "b", "c"] {
        cluster.join(name).await.unwrap();
    }
    for (counted, url) in (2..).zip(cluster.urls()) {
        let counting = async || session.count(&url, counted).await;
        assert_eq!(wait_for("the session goes on from its id alone", TIMEOUT, counting).await, counted);
    }
}

#[tokio::test]
async fn lone_node_recovers_sessions_if_seeds_are_down() {
    let HttpSetup { mut cluster, upstreams: _upstreams } = counting_cluster(1, 1).await;
    let session = Session::open(&cluster.url("a")).await.unwrap();
    assert_eq!(session.count(&cluster.url("a"), 1).await.unwrap(), 1);
    cluster.kill("a").await.unwrap();
    // A seed address that refuses connections.
    let seed = ports::free_address().unwrap().to_string();
    cluster.add("a", &["--seed", &seed]).await.unwrap();
    let url = cluster.url("a");
    let counting = async || session.count(&url, 2).await;
    assert_eq!(wait_for("the session goes on from its id alone", RESTART_TIMEOUT, counting).await, 2);
}

#[tokio::test]
async fn restarted_node_does_not_reclaim_sessions() {
    let HttpSetup { mut cluster, upstreams: _upstreams } = counting_cluster(3, 1).await;
    let session = Session::open(&cluster.url("b")).await.unwrap();
    let first = owner(&cluster, &session).await;
    cluster.kill(&first).await.unwrap();
    cluster.join(&first).await.unwrap();
    for (counted, url) in (1..).zip(cluster.urls()) {
        assert_eq!(count(&session, &url, counted).await, counted);
    }
    assert_ne!(owner(&cluster, &session).await, first);
    let new = Session::open(&cluster.url(&first)).await.unwrap();
    new.assert_counts(&cluster.urls(), 1).await;
}

#[tokio::test]
async fn deleted_session_stays_deleted_after_owner_dies() {
    let HttpSetup { mut cluster, upstreams: _upstreams } = counting_cluster(3, 1).await;
    let session = Session::open(&cluster.url("a")).await.unwrap();
    let owner = owner(&cluster, &session).await;
    assert_eq!(session.delete(&cluster.url("b")).await.unwrap().status, 200);
    cluster.kill_and_detect(&owner).await.unwrap();
    for url in cluster.urls() {
        let response = with_timeout(session.post(&url, &call(3, "count", json!({})))).await;
        assert_eq!(response.status, 404, "{}", response.text());
    }
}

#[tokio::test]
async fn frozen_owner_is_replaced_and_rejoins_as_new_incarnation() {
    let HttpSetup { cluster, upstreams: _upstreams } = cluster_for_silence(3, 1).await;
    let session = Session::open(&cluster.url("a")).await.unwrap();
    assert_eq!(session.count(&cluster.url("a"), 1).await.unwrap(), 1);
    let stopped = owner(&cluster, &session).await;
    let entry = other_than(&cluster, &stopped);
    cluster.freeze(&stopped).unwrap();
    // This request may be sent to the frozen owner, but it is read-only and can be retried.
    let url = cluster.url(&entry);
    let question = list_tools(2);
    assert!(with_timeout(session.post(&url, &question)).await.text().contains("whoami"));
    assert_eq!(count(&session, &cluster.url(&entry), 2).await, 2);
    let heir = lookup(&cluster, &entry, &session).await;
    assert_eq!(heir["epoch"], 2, "{heir}");

    cluster.thaw(&stopped).unwrap();
    let url = cluster.url(&stopped);
    let again = async || session.count(&url, 3).await;
    let counted = wait_for("the node serves requests again", TIMEOUT, again).await;
    assert!(counted >= 3, "{counted}");
    wait_for("all agree on who owns the session", TIMEOUT, async || {
        for name in cluster.names() {
            let found = cluster.lookup(&name, &session.id).await?;
            anyhow::ensure!(found["owner"] == heir["owner"], "{name}: {found}");
        }
        Ok(())
    })
    .await;
    assert!(cluster.node(&stopped).process.log().contains("reborn"), "the node was not reborn");
    wait_for("the node accepts new sessions", TIMEOUT, async || Session::open(&url).await).await;
}

#[tokio::test]
async fn owner_death_fails_unsafe_call_and_retries_read() {
    let HttpSetup { mut cluster, upstreams: _upstreams } = json_cluster(3).await;
    let session = Session::open(&cluster.url("a")).await.unwrap();
    let listed = session.post(&cluster.url("b"), &list_tools(1)).await.unwrap();
    assert!(listed.text().contains("whoami"), "{}", listed.text());
    let owner = owner(&cluster, &session).await;
    let entry = cluster.url(&other_than(&cluster, &owner));
    let before = session.call(&entry, 2, "whoami", json!({})).await.unwrap();

    let gate = Gate::closed().await;
    let post = |id: u64, tool| {
        let (session, entry) = (session.clone(), entry.clone());
        let message = call(id, tool, gate.arguments());
        tokio::spawn(async move { session.post(&entry, &message).await })
    };
    let (counts, reads) = (post(7, "count"), post(8, "whoami"));
    gate.wait_for_calls(2).await;
    cluster.kill(&owner).await.unwrap();
    gate.open();
    let counts = with_timeout(async { counts.await? }).await;
    let reads = with_timeout(async { reads.await? }).await;
    let reply = counts.reply().unwrap();
    assert_eq!((counts.status, &reply["id"], &reply["error"]["code"]), (200, &json!(7), &json!(-31001)));
    assert_eq!(reply["error"]["data"], json!({"reason": "owner_lost", "mayHaveRun": true}), "{reply}");
    assert_eq!(reads.reply().unwrap()["result"]["content"][0]["text"], before, "{}", reads.text());
    // The call may or may not have run, but it must not have run twice.
    let counted = count(&session, &entry, 9).await;
    assert!((1..=2).contains(&counted), "{counted}");
}

#[tokio::test]
async fn session_reinitializes_if_upstream_dies_with_owner() {
    let (mut cluster, mut servers) = cluster_with_local_upstreams().await;
    let session = Session::open(&cluster.url("a")).await.unwrap();
    let owner = owner(&cluster, &session).await;
    let entry = cluster.url(&other_than(&cluster, &owner));
    let mut stream = session.listen(&entry).await.unwrap();
    assert_eq!(session.count(&entry, 1).await.unwrap(), 1);
    assert_eq!(session.count(&entry, 2).await.unwrap(), 2);

    cluster.kill_and_detect(&owner).await.unwrap();
    servers.get_mut(&owner).unwrap().process.kill().await.unwrap();
    session.expect_refusal(&entry, "count", Refusal::StateLost).await;
    assert_eq!(count(&session, &entry, 3).await, 1, "a new server counts from 1");
    for (counted, url) in (2..).zip(cluster.urls()) {
        assert_eq!(count(&session, &url, counted).await, counted);
    }
    assert_eq!(lookup(&cluster, "b", &session).await["epoch"], 2);
    let changed = stream.message(TIMEOUT).await.unwrap().expect("the stream ended");
    assert_eq!(cluster.metric_total("ringway_state_losses_total", &[]).await.unwrap(), 1.0);
    assert!(changed["method"].as_str().is_some_and(|it| it.ends_with("/list_changed")), "{changed}");
    super::frozen_owner::announce(&entry, &session, 4).await;
    assert_eq!(announced(&mut stream, 1).await, [4]);
    let how = [("how", "reinitialize"), ("outcome", "served")];
    assert_eq!(cluster.metric_total("ringway_takeovers_total", &how).await.unwrap(), 1.0);
}

#[tokio::test]
async fn owner_death_gives_404_with_on_loss_expire() {
    let server = Upstream::fixture().await.unwrap();
    let route = Route::upstream(&server.url).text("on_loss", "expire");
    let mut cluster = Plan::nodes(3).routes(&[route]).start().await.unwrap();
    let session = Session::open(&cluster.url("a")).await.unwrap();
    let owner = owner(&cluster, &session).await;
    cluster.kill_and_detect(&owner).await.unwrap();
    for (name, url) in cluster.names().iter().zip(cluster.urls()) {
        let response = with_timeout(session.post(&url, &call(3, "count", json!({})))).await;
        assert_eq!(response.status, 404, "{}", response.text());
        let error = json!({"code": -32001, "message": "Session not found"});
        assert_eq!(response.json().unwrap()["error"], error);
        let found = lookup(&cluster, name, &session).await;
        assert_eq!((&found["state"], &found["owner"]), (&json!("lost"), &Value::Null), "{found}");
    }
}

#[tokio::test]
async fn notification_reaches_new_owner() {
    let HttpSetup { mut cluster, upstreams: _upstreams } = counting_cluster(3, 1).await;
    let session = Session::open(&cluster.url("a")).await.unwrap();
    let owner = owner(&cluster, &session).await;
    cluster.kill(&owner).await.unwrap();
    let notification =
        json!({"jsonrpc": "2.0", "method": "notifications/cancelled", "params": {"requestId": 99}});
    for url in cluster.urls() {
        let response = with_timeout(session.post(&url, &notification)).await;
        assert_eq!(response.status, 202, "{}", response.text());
    }
}

async fn owner(cluster: &Cluster, session: &Session) -> String {
    let any_node = cluster.names().remove(0);
    cluster.owner(&any_node, &session.id).await.unwrap()
}

async fn lookup(cluster: &Cluster, name: &str, session: &Session) -> Value {
    cluster.lookup(name, &session.id).await.unwrap()
}

async fn count(session: &Session, url: &str, id: u64) -> u64 {
    tokio::time::timeout(TIMEOUT, session.count(url, id)).await.expect("no answer in time").unwrap()
}

/// Calls `count`. Returns `None` if the call failed with `owner_lost`.
async fn count_or_lost(session: &Session, url: &str, id: u64) -> Option<u64> {
    let response = with_timeout(session.post(url, &call(id, "count", json!({})))).await;
    let reply = response.reply().unwrap();
    assert_eq!((response.status, &reply["id"]), (200, &json!(id)), "{reply}");
    if let Some(text) = result_text(&reply) {
        return Some(text.parse().unwrap());
    }
    assert_eq!(reply["error"]["data"], json!({"reason": "owner_lost", "mayHaveRun": true}), "{reply}");
    None
}

async fn with_timeout(answer: impl Future<Output = anyhow::Result<HttpResponse>>) -> HttpResponse {
    tokio::time::timeout(TIMEOUT, answer).await.expect("no answer in time").expect("an answer")
}

fn list_tools(id: u64) -> Value {
    json!({"jsonrpc": "2.0", "id": id, "method": "tools/list"})
}
