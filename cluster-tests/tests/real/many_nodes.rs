//! A cluster with more nodes than a node has witnesses, and recovery after the loss of most machines.

use std::collections::BTreeMap;
use std::time::Duration;

use cluster_tests::real::binaries::run_ringway;
use cluster_tests::real::cluster::{Cluster, names_in_phase};
use cluster_tests::real::cpu::Cost;
use cluster_tests::real::mcp::Session;
use cluster_tests::real::wait::{wait_for, wait_until};
use serde_json::json;

use super::prepare::{Parts, counting_cluster, opened_at};

/// Everything here takes some seconds at most; the rest is for a busy machine.
const SOON: Duration = Duration::from_secs(30);

/// A session of each node, opened there.
async fn one_of_each(cluster: &Cluster) -> BTreeMap<String, Session> {
    let mut sessions = BTreeMap::new();
    for name in cluster.names() {
        let session = opened_at(cluster, &name, "/mcp").await;
        sessions.insert(name, session);
    }
    sessions
}

/// Every node answers for every session: `calls` are how many each has had.
async fn all_reach_all(cluster: &Cluster, sessions: &BTreeMap<String, Session>, calls: &mut u64) {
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
async fn every_one_of_twelve_nodes_answers_for_every_session_while_nodes_join_and_leave() {
    let _cpu = Cost::TwoCores.reserve().await;
    let Parts { mut cluster, upstreams: _upstreams } = counting_cluster(10, 2).await;
    let (sessions, mut calls) = (one_of_each(&cluster).await, 0);
    all_reach_all(&cluster, &sessions, &mut calls).await;
    for newcomer in ["x", "y"] {
        cluster.join(newcomer).await.unwrap();
        all_reach_all(&cluster, &sessions, &mut calls).await;
    }
    let status = cluster.terminate("b", SOON).await.unwrap();
    assert!(status.success(), "{status}");
    all_reach_all(&cluster, &sessions, &mut calls).await;
    cluster.kill_noticed("c").await.unwrap();
    all_reach_all(&cluster, &sessions, &mut calls).await;
}

#[tokio::test]
#[ignore = "runs nine nodes"]
async fn a_node_that_drains_answers_for_the_sessions_of_all_others_until_it_has_left() {
    let _cpu = Cost::Core.reserve().await;
    let Parts { mut cluster, upstreams: _upstreams } = counting_cluster(9, 1).await;
    let sessions = one_of_each(&cluster).await;
    let (url, mut calls) = (cluster.url("a"), 0);
    cluster.begin_drain("a", Duration::from_secs(3_600)).await.unwrap();
    // Longer than it takes the others to leave it out of their witnesses; it stays while somebody comes.
    let began = tokio::time::Instant::now();
    while calls < 2 || began.elapsed() < Duration::from_secs(4) {
        calls += 1;
        for (owner, session) in &sessions {
            assert_eq!(session.count(&url, calls).await.unwrap(), calls, "a session of {owner}");
        }
    }
    let mut left = cluster.take("a");
    assert!(left.process.wait(SOON).await.unwrap().success());
}

#[tokio::test]
async fn lost_machines_are_named_and_once_they_are_forgotten_their_sessions_go_on() {
    let Parts { cluster, upstreams: _upstreams } = counting_cluster(3, 1).await;
    let sessions = one_of_each(&cluster).await;
    // Nothing proves that they have died: they may be serving where this node can't see them.
    cluster.freeze("a").unwrap();
    cluster.freeze("c").unwrap();
    wait_until("b serves nothing and says whom it waits for", SOON, async || {
        cluster.admin_json("b", "/v1/members").await.unwrap()["waits_for"] == json!(["a", "c"])
    })
    .await;
    let readiness = cluster.admin("b", "/readyz").await.unwrap();
    assert_eq!(readiness.status, 503);
    assert!(readiness.text().contains("waiting for a, c"), "{}", readiness.text());

    let admin = cluster.node("b").admin_url("");
    let forget = async |words: &[&str]| {
        let words = [&["forget"], words, &["--admin", &admin]].concat();
        run_ringway(&words).await.unwrap()
    };
    let asked = forget(&["a"]).await;
    assert_eq!(asked.code, Some(2), "nobody is there to ask: {asked:?}");
    let itself = forget(&["b", "--yes"]).await;
    assert!(itself.code == Some(1) && itself.stderr.contains("b is this node"), "{itself:?}");
    for lost in ["a", "c"] {
        let forgotten = forget(&[lost, "--yes"]).await;
        assert_eq!(forgotten.code, Some(0), "{forgotten:?}");
    }
    for session in sessions.values() {
        let counting = async || session.count(&cluster.url("b"), 1).await;
        assert_eq!(wait_for("the session goes on", SOON, counting).await, 1);
    }

    // They were alive: they learn what happened, and are members again without sessions.
    cluster.thaw("a").unwrap();
    cluster.thaw("c").unwrap();
    cluster.settled().await.unwrap();
    for (call, url) in (2..).zip(cluster.urls()) {
        for session in sessions.values() {
            assert_eq!(session.count(&url, call).await.unwrap(), call);
        }
    }
    let still_there = forget(&["a", "--yes"]).await;
    assert!(still_there.code == Some(1) && still_there.stderr.contains("still answers"), "{still_there:?}");
}

#[tokio::test]
#[ignore = "runs nine nodes"]
async fn members_are_shown_dead_as_soon_as_their_death_is_known() {
    let _cpu = Cost::Core.reserve().await;
    let Parts { mut cluster, upstreams: _upstreams } = counting_cluster(9, 1).await;
    cluster.kill_noticed("d").await.unwrap();
    for name in cluster.names() {
        let members = cluster.admin_json(&name, "/v1/members").await.unwrap();
        assert_eq!(names_in_phase(&members, "dead"), ["d"], "at {name}");
        let counted = cluster.metric(&name, "ringway_members", &[("phase", "dead")]).await.unwrap();
        assert_eq!(counted, 1.0, "at {name}");
    }
}
