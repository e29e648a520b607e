//! Tests that a node that cannot join reports why and does not serve on its own.

use std::time::Duration;

use cluster_tests::real::mcp::call;
use cluster_tests::real::{Node, Plan, Session, Upstream, binaries, http, prepared, run_ringway, wait_for};
use serde_json::json;

use super::prepare::{HttpSetup, counting_cluster};

const TIMEOUT: Duration = Duration::from_secs(30);
/// An upstream that is never called.
const UNUSED: &str = "http://127.0.0.1:9/mcp";
const REMEDY: &str = "upgrade that node to 0.8.0 first";

/// Waits until `/readyz` and `/v1/members` report `why`, and the node has logged the failure exactly once.
async fn assert_join_rejected(node: &Node, why: &str) {
    wait_for(why, TIMEOUT, async || {
        let ready = http::get(&node.admin_url("/readyz")).await?;
        let text = ready.text();
        anyhow::ensure!(ready.status == 503 && text.starts_with("joining: ") && text.contains(why), "{text}");
        anyhow::ensure!(!text.contains("starts alone"), "{text}");
        let membership = http::get(&node.admin_url("/v1/members")).await?.json()?;
        let mut seeds = membership["seeds"].as_array().into_iter().flatten();
        let is_there =
            seeds.any(|seed| seed["problem"].as_str().is_some_and(|problem| problem.contains(why)));
        anyhow::ensure!(is_there, "{membership}");
        let times_reported =
            node.process.log().lines().filter(|line| line.contains("not joined yet")).count();
        anyhow::ensure!(times_reported == 1, "told {times_reported} times\n{}", node.process.log());
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn clusters_with_different_names_stay_separate() {
    let HttpSetup { cluster, upstreams: _upstreams } = counting_cluster(2, 1).await;
    let stranger = cluster.start_untracked("c", &["--cluster", "staging"]).await.unwrap();
    assert_join_rejected(&stranger, "belongs to another cluster or has another secret").await;
    let session = Session::open(&cluster.url("a")).await.unwrap();
    let response = session.post(&stranger.url("/mcp"), &call(1, "count", json!({}))).await.unwrap();
    assert!(response.status == 200 && response.text().contains("owner_unreachable"), "{}", response.text());

    let alone = cluster.start_unseeded("d", &["--cluster", "Staging"]).await.unwrap();
    let session = wait_for("it serves", TIMEOUT, async || Session::open(&alone.url("/mcp")).await).await;
    let response = session.post(&cluster.url("a"), &call(1, "count", json!({}))).await.unwrap();
    assert_eq!(response.status, 404, "an id of another cluster is read: {}", response.text());

    // Cluster names ignore case and surrounding whitespace.
    let flags = ["--cluster", " STAGING", "--seed", &alone.peer.to_string()];
    let second = cluster.start_unseeded("e", &flags).await.unwrap();
    let counting = async || session.count(&second.url("/mcp"), 1).await;
    wait_for("the second node serves the session", TIMEOUT, counting).await;
    cluster.settled().await.unwrap();
}

#[tokio::test]
#[ignore = "needs other versions of Ringway"]
async fn node_waits_until_nodes_of_0_7_0_are_upgraded() {
    let server = Upstream::fixture().await.unwrap();
    let plan = Plan::nodes(1).upstreams(std::slice::from_ref(&server.url));
    let mut cluster = plan.program(prepared::ringway("0.7.0").unwrap()).start().await.unwrap();
    cluster.set_program(prepared::ringway("0.8.0").unwrap());
    cluster.join("b").await.unwrap();
    let session = Session::open(&cluster.url("a")).await.unwrap();

    // A seed of 0.8.0 is no way around the older node.
    cluster.set_program(binaries::ringway().await.unwrap());
    let mut newcomers = Vec::new();
    for (name, seed) in [("c", "a"), ("d", "b")] {
        let seed = cluster.node(seed).peer.to_string();
        let node = cluster.start_unseeded(name, &["--seed", &seed]).await.unwrap();
        assert_waits_for_upgrade(&node, "runs Ringway 0.7.0").await;
        newcomers.push(node);
    }
    cluster.settled().await.unwrap();
    session.assert_counts(&cluster.urls(), 1).await;

    // The node `c` has lost its only seed by then, but knows `b` from gossip.
    assert!(cluster.terminate("a", TIMEOUT).await.unwrap().success());
    cluster.wait_for_phase("b", "active", &["b", "c", "d"]).await;
    for (expected, node) in (3..).zip(&newcomers) {
        let count = async || session.count(&node.url("/mcp"), expected).await;
        assert_eq!(wait_for("the new node serves the session", TIMEOUT, count).await, expected);
    }
}

/// This release shares no wire version with today's, so its name and version are unknown.
#[tokio::test]
#[ignore = "needs other versions of Ringway"]
async fn node_does_not_join_0_1_0() {
    let plan = Plan::nodes(1).upstreams(&[UNUSED.to_owned()]);
    let mut cluster = plan.program(prepared::ringway("0.1.0").unwrap()).start().await.unwrap();
    cluster.set_program(binaries::ringway().await.unwrap());
    let node = cluster.start_untracked("b", &[]).await.unwrap();
    assert_waits_for_upgrade(&node, "runs a Ringway before 0.8.0").await;
    cluster.settled().await.unwrap();
}

#[tokio::test]
#[ignore = "needs other versions of Ringway"]
async fn cluster_refuses_a_node_of_0_7_0() {
    let HttpSetup { mut cluster, upstreams: _upstreams } = counting_cluster(3, 1).await;
    let sessions = cluster.open_sessions(6).await;
    cluster.set_program(prepared::ringway("0.7.0").unwrap());
    let mut old = cluster.start_untracked("old", &[]).await.unwrap();

    let finding = format!("node old at {} runs Ringway 0.7.0", old.peer);
    cluster.wait_for_log("a", &finding).await;
    wait_for_remedy(cluster.node("a"), &finding).await;
    cluster.settled().await.unwrap();
    for session in &sessions {
        session.assert_counts(&cluster.urls(), 1).await;
    }

    old.process.kill().await.unwrap();
    cluster.wait_until_healthy("a").await.unwrap();
}

/// Waits until a joining node reports an old node in `/readyz`, its log and `ringway status`.
async fn assert_waits_for_upgrade(node: &Node, finding: &str) {
    wait_for(finding, TIMEOUT, async || {
        let ready = http::get(&node.admin_url("/readyz")).await?;
        assert_eq!(ready.status, 503, "{}", ready.text());
        anyhow::ensure!(ready.text().contains(REMEDY), "{}", ready.text());
        Ok(())
    })
    .await;
    wait_for_remedy(node, finding).await;
}

async fn wait_for_remedy(node: &Node, finding: &str) {
    wait_for("the log and the status have the remedy", TIMEOUT, async || {
        let status = run_ringway(&["status", "--admin", &node.admin_url("")]).await?;
        // The status wraps its lines.
        let status = Vec::from_iter(status.stdout.split_whitespace()).join(" ");
        for text in [status, node.process.log()] {
            anyhow::ensure!(text.contains(finding) && text.contains(REMEDY), "{text}");
        }
        Ok(())
    })
    .await;
}
