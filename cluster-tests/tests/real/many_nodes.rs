//! Tests clusters with more nodes than a node has witnesses, and recovery after losing a majority.

use std::collections::BTreeMap;
use std::time::Duration;

use cluster_tests::real::cluster::names_in_phase;
use cluster_tests::real::{Cluster, Cost, Plan, Session, upstream, wait_for, wait_until};
use serde_json::json;

use super::prepare::{HttpSetup, counting_cluster, open_owned_by};

/// Each step takes a few seconds at most. The rest is margin for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Opens one session owned by each node.
async fn session_per_node(cluster: &Cluster) -> BTreeMap<String, Session> {
    let mut sessions = BTreeMap::new();
    for name in cluster.names() {
        let session = open_owned_by(cluster, &name, "/mcp").await;
        sessions.insert(name, session);
    }
    sessions
}

/// Calls every session through every node. `calls` tracks the expected counter.
async fn assert_all_reachable(cluster: &Cluster, sessions: &BTreeMap<String, Session>, calls: &mut u64) {
    for url in cluster.urls() {
        *calls += 1;
        for (owner, session) in sessions {
            let counted = session.count(&url, *calls).await;
            assert_eq!(counted.unwrap(), *calls, "a session of {owner}, asked for at {url}");
        }
    }
}

#[tokio::test]
#[ignore = "runs twelve nodes"]
async fn twelve_nodes_serve_all_sessions_during_churn() {
    let _cpu = Cost::TwoCores.reserve().await;
    let HttpSetup { mut cluster, upstreams: _upstreams } = counting_cluster(10, 2).await;
    let sessions = session_per_node(&cluster).await;
    let mut calls = 0;
    assert_all_reachable(&cluster, &sessions, &mut calls).await;
    for newcomer in ["x", "y"] {
        cluster.join(newcomer).await.unwrap();
        assert_all_reachable(&cluster, &sessions, &mut calls).await;
    }
    let status = cluster.terminate("b", TIMEOUT).await.unwrap();
    assert!(status.success(), "{status}");
    assert_all_reachable(&cluster, &sessions, &mut calls).await;
    cluster.kill_and_detect("c").await.unwrap();
    assert_all_reachable(&cluster, &sessions, &mut calls).await;
}

#[tokio::test]
#[ignore = "runs nine nodes"]
async fn draining_node_forwards_requests_until_it_leaves() {
    let _cpu = Cost::TwoCores.reserve().await;
    let HttpSetup { mut cluster, upstreams: _upstreams } = counting_cluster(9, 1).await;
    let sessions = session_per_node(&cluster).await;
    let url = cluster.url("a");
    let mut calls = 0;
    cluster.begin_drain("a", Duration::from_secs(3_600)).await.unwrap();
    // Keep calling until the others have dropped `a` as a witness. It stays up while clients arrive.
    let began = tokio::time::Instant::now();
    while calls < 2 || began.elapsed() < Duration::from_secs(4) {
        calls += 1;
        for (owner, session) in &sessions {
            assert_eq!(session.count(&url, calls).await.unwrap(), calls, "a session of {owner}");
        }
    }
    let mut left = cluster.take("a");
    assert!(left.process.wait(TIMEOUT).await.unwrap().success());
}

#[tokio::test]
async fn sessions_recover_after_operator_forgets_lost_majority() {
    // Sessions at an external server would need no quorum.
    let plan = Plan::nodes(3).command(upstream::fixture_stdio().await.unwrap());
    let cluster = plan.default_takeover_after().start().await.unwrap();
    let sessions = session_per_node(&cluster).await;
    // A node that has just joined may get its copies later, and a stdio session ends without its record.
    cluster.wait_for_metric("b", "ringway_session_backups", &[], |backups| backups >= 2.0).await;
    // Frozen nodes cannot be proven dead: they might still be serving behind a partition.
    cluster.freeze("a").unwrap();
    cluster.freeze("c").unwrap();
    wait_until("b serves nothing and says whom it waits for", TIMEOUT, async || {
        cluster.admin_json("b", "/v1/members").await.unwrap()["waits_for"] == json!(["a", "c"])
    })
    .await;
    let readiness = cluster.admin("b", "/readyz").await.unwrap();
    assert_eq!(readiness.status, 503);
    assert!(readiness.text().contains("waiting for a, c"), "{}", readiness.text());

    let forget = async |words: &[&str]| cluster.run_cli("b", &[&["forget"], words].concat()).await;
    let output = forget(&["a"]).await;
    assert_eq!(output.code, Some(2), "nobody is there to ask: {output:?}");
    let itself = forget(&["b", "--yes"]).await;
    assert!(itself.code == Some(1) && itself.stderr.contains("b is this node"), "{itself:?}");
    for lost in ["a", "c"] {
        forget(&[lost, "--yes"]).await.assert_code(0);
    }
    for session in sessions.values() {
        let counting = async || session.count(&cluster.url("b"), 1).await;
        assert_eq!(wait_for("the session goes on", TIMEOUT, counting).await, 1);
    }

    // The forgotten nodes learn that they were declared dead and rejoin without sessions.
    cluster.thaw("a").unwrap();
    cluster.thaw("c").unwrap();
    cluster.settled().await.unwrap();
    for session in sessions.values() {
        session.assert_counts(&cluster.urls(), 2).await;
    }
    let still_there = forget(&["a", "--yes"]).await;
    assert!(still_there.code == Some(1) && still_there.stderr.contains("still answers"), "{still_there:?}");
}

#[tokio::test]
#[ignore = "runs nine nodes"]
async fn node_list_shows_death_once_detected() {
    let _cpu = Cost::TwoCores.reserve().await;
    let HttpSetup { mut cluster, upstreams: _upstreams } = counting_cluster(9, 1).await;
    cluster.kill_and_detect("d").await.unwrap();
    for name in cluster.names() {
        let membership = cluster.admin_json(&name, "/v1/members").await.unwrap();
        assert_eq!(names_in_phase(&membership, "dead"), ["d"], "at {name}");
        let counted = cluster.metric(&name, "ringway_members", &[("phase", "dead")]).await.unwrap();
        assert_eq!(counted, 1.0, "at {name}");
    }
}
