//! Tests replicas that die, hang, fail or restart. Their sessions continue or end according to `on_loss`, and new
//! sessions go to other replicas.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use cluster_tests::real::mcp::{POST_HEADERS, call, initialize};
use cluster_tests::real::upstream::urls;
use cluster_tests::real::{Cluster, Plan, Route, Session, Upstream, http, wait_for, wait_until};
use serde_json::{Value, json};

use super::prepare::{HttpSetup, cluster_with_local_upstreams, counting_cluster};
use super::upstreams::{cluster_over, json_response, mcp_response, over_both_versions, server};

/// A replica is considered gone after 5 s of refused connections. The rest is margin for a busy machine.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(20);
/// SDK clients give up after this time.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(30);

#[tokio::test]
async fn dead_replicas_sessions_move_to_another_replica() {
    let HttpSetup { cluster, mut upstreams } = counting_cluster(2, 2).await;
    let sessions = cluster.open_sessions(6).await;
    for session in &sessions {
        assert_eq!(session.count(&cluster.url("a"), 1).await.unwrap(), 1);
    }
    upstreams[0].process.kill().await.unwrap();
    let mut renewed = 0;
    for (number, session) in sessions.iter().enumerate() {
        let url = cluster.url(["a", "b"][number % 2]);
        // The call waits for the failover instead of failing.
        let counted = tokio::time::timeout(FAILOVER_TIMEOUT, session.count_across_loss(&url, 1))
            .await
            .expect("in time");
        renewed += usize::from(counted == 1);
        assert_eq!(session.count(&url, 3).await.unwrap(), counted + 1, "the session stays at its replica");
    }
    assert!((1..6).contains(&renewed), "{renewed} of 6 lived at the replica that is gone");
}

#[tokio::test]
async fn on_loss_expire_ends_the_sessions_of_a_dead_replica() {
    let mut replicas = Upstream::replicas(2, Upstream::fixture).await.unwrap();
    let route = Route::upstreams(&urls(&replicas)).text("on_loss", "expire");
    let cluster = Plan::nodes(2).routes(&[route]).start().await.unwrap();
    let sessions = cluster.open_sessions(4).await;
    replicas[1].process.kill().await.unwrap();
    let mut ended = 0;
    for session in &sessions {
        let url = cluster.url("b");
        let count = call(2, "count", json!({}));
        let posting = tokio::time::timeout(FAILOVER_TIMEOUT, session.post(&url, &count));
        let response = posting.await.expect("in time").unwrap();
        let reply = response.reply().unwrap();
        if !reply["error"].is_null() {
            // The first call waits for the replica, so its error may come in a stream that has begun with status 200.
            assert_eq!(reply["error"]["code"], -32001, "{reply}");
            assert_eq!(session.post(&url, &count).await.unwrap().status, 404);
            ended += 1;
        }
    }
    assert!((1..4).contains(&ended), "{ended} of 4 lived at the replica that is gone");
}

async fn replica_restart_reinitializes_sessions(version: &str) {
    let mut replica = Upstream::fixture().await.unwrap();
    let cluster = cluster_over(version, 2, std::slice::from_ref(&replica.url)).await.unwrap();
    let [session, listened, deleted, also_deleted] = &cluster.open_sessions(4).await[..] else {
        panic!("four")
    };
    assert_eq!(session.count(&cluster.url("a"), 1).await.unwrap(), 1);
    let address = replica.address().unwrap().to_string();
    replica.process.kill().await.unwrap();
    // Delete one session while the replica is down, and another after it has restarted.
    assert_eq!(deleted.delete(&cluster.url("a")).await.unwrap().status, 200);
    // Call one session before the replica is back.
    let calling = session.clone();
    let url = cluster.url("b");
    let early = tokio::spawn(async move { calling.count_across_loss(&url, 1).await });
    let _replica = Upstream::fixture_at(&[], &address).await.unwrap();
    assert_eq!(early.await.unwrap(), 1, "a new server counts from 1");
    assert_eq!(session.count(&cluster.url("a"), 3).await.unwrap(), 2);
    assert_eq!(listened.listen(&cluster.url("b")).await.unwrap().status, 200);
    assert_eq!(also_deleted.delete(&cluster.url("b")).await.unwrap().status, 200);
    for gone in [deleted, also_deleted] {
        let response = gone.post(&cluster.url("a"), &call(4, "count", json!({}))).await.unwrap();
        assert_eq!(response.status, 404, "what was deleted does not begin anew: {}", response.text());
    }
}

async fn repeated_reinitialization_ends_session(version: &str) {
    // The server forgets each session at its first call.
    let begun = Arc::new(AtomicUsize::new(0));
    let is_known = Arc::new(AtomicBool::new(false));
    let counted = begun.clone();
    let url = server(move |request| {
        let message: Value = serde_json::from_slice(request.body()).unwrap_or_default();
        let forgotten = match message["method"].as_str() {
            Some("initialize") => {
                counted.fetch_add(1, Ordering::Relaxed);
                is_known.store(true, Ordering::Relaxed);
                false
            }
            Some("tools/call") => {
                is_known.store(false, Ordering::Relaxed);
                true
            }
            _ => !is_known.load(Ordering::Relaxed),
        };
        let response = if forgotten { json_response(404, "unknown") } else { mcp_response(&request) };
        async { response }
    })
    .await;
    let cluster = cluster_over(version, 1, &[format!("{url}/mcp")]).await.unwrap();
    let session = Session::open(&cluster.url("a")).await.unwrap();
    for number in 1.. {
        let response = session.post(&cluster.url("a"), &call(number, "count", json!({}))).await.unwrap();
        if response.status == 404 {
            break; // after a few reinitializations the client gets 404
        }
        assert!(response.status == 200 && number < 20, "{number}: {}", response.text());
    }
    assert!((2..20).contains(&begun.load(Ordering::Relaxed)), "{begun:?}");
}

#[tokio::test]
async fn hung_replica_gets_no_sessions_until_it_recovers() {
    let HttpSetup { cluster, upstreams } = counting_cluster(2, 2).await;
    upstreams[0].process.freeze().unwrap();
    for wave in 0..2 {
        let opening: Vec<_> =
            (0..8).map(|number| tokio::spawn(open(cluster.url(["a", "b"][number % 2])))).collect();
        for session in opening {
            let session = session.await.unwrap();
            assert_eq!(session.count(&cluster.url("a"), 1).await.unwrap(), 1, "wave {wave}");
        }
    }
    upstreams[0].process.thaw().unwrap();
    let back = format!("{}:", upstreams[0].process.pid());
    wait_for("it has its share again", Duration::from_secs(40), async || {
        let session = Session::open(&cluster.url("a")).await?;
        let whoami = session.call(&cluster.url("a"), 1, "whoami", json!({})).await?;
        anyhow::ensure!(whoami.starts_with(&back), "{whoami}");
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn other_nodes_open_sessions_if_local_upstream_hangs() {
    let (cluster, servers) = cluster_with_local_upstreams().await;
    servers["a"].process.freeze().unwrap();
    for _ in 0..3 {
        let opening: Vec<_> = cluster.urls().into_iter().map(|url| tokio::spawn(open(url))).collect();
        for session in opening {
            let session = session.await.unwrap();
            assert_eq!(session.count(&cluster.url("a"), 1).await.unwrap(), 1);
        }
    }
}

#[tokio::test]
async fn slow_upstream_is_used_if_it_is_the_only_one() {
    // Longer than the time before another replica or another node is tried.
    const SLOW: Duration = Duration::from_secs(12);
    let url = server(async |request| {
        let message: Value = serde_json::from_slice(request.body()).unwrap_or_default();
        if message["method"] == "initialize" {
            tokio::time::sleep(SLOW).await;
        }
        mcp_response(&request)
    })
    .await;
    let cluster = Cluster::start(2, &[format!("{url}/mcp")]).await.unwrap();
    let first = tokio::spawn(open(cluster.url("a")));
    let is_logged = async || cluster.node("a").process.log().contains("no answer to initialize");
    wait_until("the upstream is known to be slow", SLOW, is_logged).await;
    open(cluster.url("a")).await;
    first.await.unwrap();
}

async fn replica_failing_initialize_is_skipped(version: &str) {
    let broken = format!("{}/mcp", server(async |_| json_response(500, "out of order")).await);
    let good = Upstream::fixture().await.unwrap();
    let cluster = cluster_over(version, 1, &[broken.clone(), good.url.clone()]).await.unwrap();
    for _ in 0..6 {
        open(cluster.url("a")).await;
    }
    let cluster = cluster_over(version, 2, &[broken]).await.unwrap();
    for url in cluster.urls() {
        let response = http::request("POST", &url, &POST_HEADERS, initialize(1).to_string()).await.unwrap();
        let data = json!({"reason": "upstream_status", "status": 500, "mayHaveRun": false});
        assert_eq!((response.status, &response.reply().unwrap()["error"]["data"]), (200, &data));
    }
}

/// Opens a session within the SDK clients' timeout.
async fn open(url: String) -> Session {
    tokio::time::timeout(CLIENT_TIMEOUT, Session::open(&url)).await.expect("no client waits longer").unwrap()
}

over_both_versions!(
    replica_restart_reinitializes_sessions,
    repeated_reinitialization_ends_session,
    replica_failing_initialize_is_skipped,
);
