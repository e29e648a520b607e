//! A node that can't join reports why, and does not serve alone beside the cluster.

use std::time::Duration;

use cluster_tests::real::cluster::{Node, Plan};
use cluster_tests::real::mcp::{Session, call};
use cluster_tests::real::wait::wait_for;
use cluster_tests::real::{binaries, http, prepared};
use serde_json::json;
use tokio::net::TcpListener;

use super::prepare::{Parts, counting_cluster, pass_on};

const SOON: Duration = Duration::from_secs(30);
/// An upstream that nobody calls.
const UNUSED: &str = "http://127.0.0.1:9/mcp";

/// Waits until a node reports this reason in every place, and goes on doing so.
async fn assert_kept_out(node: &Node, why: &str) {
    wait_for(why, SOON, async || {
        let ready = http::get(&node.admin_url("/readyz")).await?;
        let text = ready.text();
        anyhow::ensure!(ready.status == 503 && text.starts_with("joining: ") && text.contains(why), "{text}");
        anyhow::ensure!(!text.contains("starts alone"), "{text}");
        let members = http::get(&node.admin_url("/v1/members")).await?.json()?;
        let mut seeds = members["seeds"].as_array().into_iter().flatten();
        let is_there =
            seeds.any(|seed| seed["problem"].as_str().is_some_and(|problem| problem.contains(why)));
        anyhow::ensure!(is_there, "{members}");
        let told = node.process.log().lines().filter(|line| line.contains("not joined yet")).count();
        anyhow::ensure!(told == 1, "told {told} times\n{}", node.process.log());
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn two_clusters_with_one_secret_and_different_names_are_strangers() {
    let Parts { cluster, upstreams: _upstreams } = counting_cluster(2, 1).await;
    let stranger = cluster.start_stranger("c", &["--cluster", "staging"]).await.unwrap();
    assert_kept_out(&stranger, "belongs to another cluster or has another secret").await;
    let session = Session::open(&cluster.url("a")).await.unwrap();
    let answer = session.post(&stranger.url("/mcp"), &call(1, "count", json!({}))).await.unwrap();
    assert!(answer.status == 200 && answer.text().contains("owner_unreachable"), "{}", answer.text());

    let alone = cluster.start_alone("d", &["--cluster", "Staging"]).await.unwrap();
    let session = wait_for("it serves", SOON, async || Session::open(&alone.url("/mcp")).await).await;
    let answer = session.post(&cluster.url("a"), &call(1, "count", json!({}))).await.unwrap();
    assert_eq!(answer.status, 404, "an id of another cluster is read: {}", answer.text());

    // What the names say the same is one, however it is typed.
    let flags = ["--cluster", " STAGING", "--seed", &alone.peer.to_string()].map(str::to_owned);
    let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
    let second = cluster.start_alone("e", &flags).await.unwrap();
    wait_for("the session is served over the second one", SOON, async || {
        session.count(&second.url("/mcp"), 1).await
    })
    .await;
    cluster.settled().await.unwrap();
}

#[tokio::test]
#[ignore = "needs other versions of Ringway"]
async fn a_node_of_0_1_that_only_tcp_reaches_is_named() {
    let first = prepared::ringway("0.1.0").unwrap();
    let mut cluster = Plan::nodes(1).program(first).upstreams(&[UNUSED.to_owned()]).start().await.unwrap();
    cluster.start_with(binaries::ringway().await.unwrap());
    // From here `a` is reached over TCP, and nobody is there over UDP.
    let relay = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let seed = relay.local_addr().unwrap();
    tokio::spawn(pass_on(relay, cluster.node("a").peer));
    let node = cluster.start_alone("b", &["--seed", &seed.to_string()]).await.unwrap();
    assert_kept_out(&node, &format!("answers over TCP and not over UDP: open UDP port {}", seed.port()))
        .await;

    let open = cluster.start_alone("c", &["--seed", &cluster.node("a").peer.to_string()]).await.unwrap();
    wait_for("a node that reaches it both ways is ready", SOON, async || {
        let ready = http::get(&open.admin_url("/readyz")).await?;
        anyhow::ensure!(ready.status == 200, "{}", ready.text());
        Ok(())
    })
    .await;
}
