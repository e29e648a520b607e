//! A node without a quorum keeps serving sessions at external HTTP servers. Two of three nodes are frozen, which looks
//! like the loss of their hosts.

use cluster_tests::real::mcp::call;
use cluster_tests::real::{Cluster, Gate, Plan, Route, Session, Upstream, upstream, wait_for, wait_until};
use serde_json::json;

use super::frozen_owner::{FAILOVER_TIMEOUT, announce, announced};
use super::prepare::open_owned_by;

async fn start(routes: &[Route]) -> Cluster {
    Plan::nodes(3).routes(routes).default_takeover_after().start().await.unwrap()
}

async fn lose_quorum(cluster: &Cluster) {
    for name in ["b", "c"] {
        cluster.freeze(name).unwrap();
    }
    cluster.wait_for_problem("a", "node_parked", "waiting for").await;
}

async fn restore_quorum(cluster: &Cluster) {
    for name in ["b", "c"] {
        cluster.thaw(name).unwrap();
    }
    cluster.settled_within(FAILOVER_TIMEOUT).await.unwrap();
}

/// Waits until the same node serves the session, whichever node a client uses.
async fn wait_for_one_owner(cluster: &Cluster, session: &Session) {
    wait_for("the session has one owner", FAILOVER_TIMEOUT, async || {
        let owner = cluster.owner("a", &session.id).await?;
        for url in cluster.urls() {
            let response = session.post(&url, &call(0, "whoami", json!({}))).await?;
            anyhow::ensure!(response.header("ringway-node") == Some(&owner), "{}", response.text());
        }
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn last_node_serves_old_and_new_sessions() {
    let server = Upstream::fixture().await.unwrap();
    let cluster = start(&[Route::upstream(&server.url)]).await;
    let url = cluster.url("a");
    let mut sessions =
        vec![open_owned_by(&cluster, "b", "/mcp").await, open_owned_by(&cluster, "a", "/mcp").await];
    let deleted = open_owned_by(&cluster, "c", "/mcp").await;

    lose_quorum(&cluster).await;
    sessions.push(Session::open(&url).await.unwrap());
    for session in &sessions {
        assert_eq!(session.count(&url, 1).await.unwrap(), 1);
    }
    assert_eq!(deleted.delete(&url).await.unwrap().status, 200);
    let mut stream = sessions[0].listen(&url).await.unwrap();
    // A node that had nothing to serve would have closed its port by now.
    cluster.wait_for_phase("a", "dead", &["b", "c"]).await;
    assert_eq!(cluster.admin("a", "/readyz").await.unwrap().status, 200);
    announce(&url, &sessions[0], 1).await;
    assert_eq!(announced(&mut stream, 1).await, [1]);

    restore_quorum(&cluster).await;
    for session in &sessions {
        wait_for_one_owner(&cluster, session).await;
        assert_eq!(session.count(&cluster.url("c"), 2).await.unwrap(), 2);
    }
    announce(&url, &sessions[0], 2).await;
    assert_eq!(announced(&mut stream, 1).await, [2]);
    wait_until("the owner knows of the deletion", FAILOVER_TIMEOUT, async || {
        deleted.post(&cluster.url("c"), &call(3, "count", json!({}))).await.unwrap().status == 404
    })
    .await;
}

#[tokio::test]
async fn node_with_both_kinds_of_route_serves_only_http() {
    let server = Upstream::fixture().await.unwrap();
    let stdio = Route::command(&upstream::fixture_stdio().await.unwrap()).at("/stdio");
    let cluster = start(&[Route::upstream(&server.url), stdio]).await;
    let shared = open_owned_by(&cluster, "b", "/mcp").await;
    let url = cluster.node("a").url("/stdio");
    let local = Session::open(&url).await.unwrap();

    lose_quorum(&cluster).await;
    let refused = local.post(&url, &call(1, "count", json!({}))).await.unwrap();
    assert_eq!(refused.reply().unwrap()["error"]["data"]["mayHaveRun"], false);
    assert_eq!(refused.header("connection"), Some("close"));
    assert_eq!(cluster.admin("a", "/readyz").await.unwrap().status, 503);
    assert_eq!(shared.count(&cluster.url("a"), 1).await.unwrap(), 1);
}

#[tokio::test]
async fn lost_session_waits_for_the_quorum() {
    let mut server = Upstream::fixture().await.unwrap();
    let cluster = start(&[Route::upstream(&server.url)]).await;
    let url = cluster.url("a");
    let sessions = [open_owned_by(&cluster, "a", "/mcp").await, open_owned_by(&cluster, "b", "/mcp").await];
    lose_quorum(&cluster).await;
    server.process.kill().await.unwrap();
    let _server = Upstream::fixture_at(&[], &server.address().unwrap().to_string()).await.unwrap();

    for session in &sessions {
        let response = session.post(&url, &call(1, "count", json!({}))).await.unwrap();
        assert_eq!(response.status, 200);
        assert_eq!(response.reply().unwrap()["error"]["data"]["reason"], "owner_unreachable");
    }
    restore_quorum(&cluster).await;
    for session in &sessions {
        wait_for_one_owner(&cluster, session).await;
        assert_eq!(session.count(&url, 2).await.unwrap(), 1);
    }
}

#[tokio::test]
async fn stand_in_repeats_no_call() {
    let server = Upstream::fixture_with_json().await.unwrap();
    let cluster = start(&[Route::upstream(&server.url)]).await;
    let session = open_owned_by(&cluster, "b", "/mcp").await;
    let gate = Gate::closed().await;
    let (url, call) = (cluster.url("a"), gate.call(1));
    let fault = async {
        gate.wait_for_calls(1).await;
        lose_quorum(&cluster).await;
        gate.open(); // a second run would succeed
    };
    let (response, ()) = tokio::join!(session.post(&url, &call), fault);
    assert_eq!(response.unwrap().reply().unwrap()["error"]["data"]["mayHaveRun"], true);
}

#[tokio::test]
async fn idle_session_stays_at_its_server_while_a_node_is_absent() {
    let server = Upstream::fixture().await.unwrap();
    let cluster = start(&[Route::upstream(&server.url).text("idle_timeout", "2s")]).await;
    let url = cluster.url("a");
    cluster.freeze("c").unwrap();
    cluster.wait_for_phase("a", "dead", &["c"]).await;
    let session = open_owned_by(&cluster, "a", "/mcp").await;
    assert_eq!(session.count(&url, 1).await.unwrap(), 1);

    wait_until("the node forgets the session", FAILOVER_TIMEOUT, async || {
        cluster.metric("a", "ringway_sessions", &[]).await.unwrap() == 0.0
    })
    .await;
    assert_eq!(session.count(&url, 2).await.unwrap(), 2);
}

#[tokio::test]
async fn node_that_restarts_during_the_outage_serves() {
    let server = Upstream::fixture().await.unwrap();
    let mut cluster = start(&[Route::upstream(&server.url)]).await;
    let old = open_owned_by(&cluster, "a", "/mcp").await;
    lose_quorum(&cluster).await;
    cluster.kill("a").await.unwrap();
    cluster.add("a", &[]).await.unwrap();

    let url = cluster.url("a");
    let new =
        wait_for("a finds its seeds silent", FAILOVER_TIMEOUT, async || Session::open(&url).await).await;
    for session in [&old, &new] {
        assert_eq!(session.count(&url, 1).await.unwrap(), 1);
    }
    restore_quorum(&cluster).await;
    for session in [&old, &new] {
        wait_for_one_owner(&cluster, session).await;
        assert_eq!(session.count(&cluster.url("b"), 2).await.unwrap(), 2);
    }
}
