//! Tests a node that joins while sessions are running.

use std::collections::BTreeMap;
use std::time::Duration;

use cluster_tests::real::{
    Balancer, Cluster, Cost, DriverConfig, Plan, Route, Session, Tool, Upstream, ports, upstream, wait_for,
};

use super::prepare::{HttpSetup, counting_cluster, open_owned_by};

/// Each step takes a second or two. The rest is margin for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(30);

#[tokio::test]
#[ignore = "needs Node.js and Python"]
async fn join_does_not_disturb_running_sessions() {
    let _cpu = Cost::HalfCore.reserve().await;
    let HttpSetup { mut cluster, upstreams: _upstreams } = counting_cluster(3, 2).await;
    let balancer = Balancer::start(cluster.listen_addrs()).await.unwrap();
    let config = DriverConfig::paced(vec![balancer.url("/mcp")], Tool::Count, 6, Duration::from_millis(20));
    let drivers = config.start_all_sdks().await.unwrap();
    cluster.wait_for_metric("a", "ringway_requests_total", &[], |requests| requests > 50.0).await;

    cluster.join("d").await.unwrap();
    balancer.set_targets(cluster.listen_addrs());
    cluster.wait_for_metric("d", "ringway_requests_total", &[], |requests| requests > 50.0).await;

    for driver in drivers {
        driver.finish().await.unwrap().assert_no_errors();
    }
}

#[tokio::test]
async fn joined_node_serves_new_and_existing_sessions() {
    let HttpSetup { mut cluster, upstreams: _upstreams } = counting_cluster(3, 1).await;
    let old = Session::open(&cluster.url("a")).await.unwrap();
    assert_eq!(old.count(&cluster.url("b"), 1).await.unwrap(), 1);
    let owner = cluster.owner("c", &old.id).await.unwrap();

    cluster.join("d").await.unwrap();
    let there = cluster.url("d");
    assert_eq!(old.count(&there, 2).await.unwrap(), 2);
    assert_eq!(cluster.owner("d", &old.id).await.unwrap(), owner, "a session moved because a node joined");

    // A node with less than its share keeps the sessions opened at it, and the new node has none.
    let new = open_owned_by(&cluster, "d", "/mcp").await;
    assert_eq!(cluster.owner("a", &new.id).await.unwrap(), "d");
    new.assert_counts(&cluster.urls(), 1).await;
}

/// Number of open sessions when the node joins. `RINGWAY_JOIN_SESSIONS` overrides it.
const JOIN_SESSIONS: usize = 200;

#[tokio::test]
async fn join_moves_no_session_and_takes_new_ones() {
    let _cpu = Cost::HalfCore.reserve().await;
    let count = std::env::var("RINGWAY_JOIN_SESSIONS").ok().and_then(|count| count.parse().ok());
    let count: usize = count.unwrap_or(JOIN_SESSIONS);
    let server = Upstream::fixture().await.unwrap();
    let route = Route::upstream(&server.url).number("max_sessions", 100_000);
    let mut cluster = Plan::nodes(3).routes(&[route]).start().await.unwrap();
    let urls = cluster.urls();
    let sessions = cluster.open_sessions(count).await;
    let sample: Vec<_> = sessions.iter().step_by(count.div_ceil(50)).collect();
    let mut owners = Vec::new();
    for session in &sample {
        owners.push(cluster.owner("a", &session.id).await.unwrap());
    }
    let before = session_counts(&cluster).await;

    // Keep calls running while the node joins.
    let calls = tokio::spawn({
        let (sessions, urls) = (sessions.clone(), urls.clone());
        async move {
            for (at, session) in sessions.iter().enumerate() {
                assert_eq!(session.count(&urls[(at + 1) % urls.len()], 1).await.unwrap(), 1);
            }
        }
    });
    let joined = std::time::Instant::now();
    cluster.add("d", &[]).await.unwrap();
    open_owned_by(&cluster, "d", "/mcp").await;
    println!("{count} sessions: the first new one after {:.2} s", joined.elapsed().as_secs_f64());
    calls.await.unwrap();
    cluster.settled().await.unwrap();
    for (session, owner) in sample.iter().zip(&owners) {
        let found = cluster.lookup("d", &session.id).await.unwrap();
        assert_eq!((found["owner"].as_str(), &found["epoch"]), (Some(owner.as_str()), &1.into()), "{found}");
    }
    let after = session_counts(&cluster).await;
    assert!(before.iter().all(|(name, sessions)| after[name] >= *sessions), "{before:?} {after:?}");
}

/// Returns the number of sessions that each node owns.
async fn session_counts(cluster: &Cluster) -> BTreeMap<String, u64> {
    let mut all = BTreeMap::new();
    for name in cluster.names() {
        let membership = cluster.admin_json(&name, "/v1/members").await.unwrap();
        let me = membership["members"].as_array().unwrap().iter().find(|node| node["self"] == true).unwrap();
        all.insert(name, me["sessions"].as_u64().unwrap());
    }
    all
}

#[tokio::test]
async fn separate_nodes_merge_through_seed_hostname() {
    let port = ports::free_port().unwrap();
    let seed = format!("localhost:{port}");
    let upstreams = Upstream::replicas(1, Upstream::fixture).await.unwrap();
    let plan = Plan::nodes(1).upstreams(&upstream::urls(&upstreams)).flags(&["--seed", &seed]);
    let cluster = plan.start().await.unwrap();
    let session = Session::open(&cluster.url("a")).await.unwrap();

    let late = cluster.start_unseeded("late", &["--peer", &format!("127.0.0.1:{port}")]).await.unwrap();
    cluster.wait_for_phase("a", "active", &["a", "late"]).await;
    let counting = async || session.count(&late.url("/mcp"), 2).await;
    wait_for("the late seed serves the session", TIMEOUT, counting).await;
}

#[tokio::test]
async fn new_node_learns_earlier_verdicts_silently() {
    let HttpSetup { mut cluster, upstreams: _upstreams } = counting_cluster(3, 1).await;
    let moved = open_owned_by(&cluster, "c", "/mcp").await;
    cluster.kill("c").await.unwrap();
    moved.assert_counts(&cluster.urls(), 1).await;

    cluster.join("d").await.unwrap();
    assert!(cluster.metric("d", "ringway_deaths_total", &[]).await.unwrap() >= 1.0);
    let log = cluster.node("d").process.log();
    assert!(log.contains("fetched the heirs") && !log.contains("verdict"), "{log}");
    assert_eq!(moved.count(&cluster.url("d"), 9).await.unwrap(), 3);
}
