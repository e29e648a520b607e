//! A running majority serves, also if it includes a restarted node. A frozen node looks like a lost host.

use cluster_tests::real::{Cluster, Plan, Route, Session, upstream, wait_for};

use super::frozen_owner::FAILOVER_TIMEOUT;
use super::prepare::open_owned_by;

/// Starts three nodes, and a session at `a` whose server has counted to one.
async fn start() -> (Cluster, Session) {
    let route = Route::command(&upstream::fixture_stdio().await.unwrap());
    let cluster = Plan::nodes(3).routes(&[route]).default_takeover_after().start().await.unwrap();
    let session = open_owned_by(&cluster, "a", "/mcp").await;
    assert_eq!(session.count(&cluster.url("a"), 1).await.unwrap(), 1);
    (cluster, session)
}

async fn wait_for_readyz(cluster: &Cluster, name: &str, text: &str) {
    wait_for(text, FAILOVER_TIMEOUT, async || {
        let ready = cluster.admin(name, "/readyz").await?.text();
        anyhow::ensure!(ready.contains(text), "{ready}");
        Ok(())
    })
    .await;
}

/// Starts `b` again. The server at `a` must keep its memory, also when `c` returns.
async fn restart_b_without_c(mut cluster: Cluster, session: &Session) {
    cluster.add("b", &[]).await.unwrap();
    for name in ["a", "b"] {
        wait_for_readyz(&cluster, name, "ready").await;
    }
    assert_eq!(session.count(&cluster.url("b"), 2).await.unwrap(), 2);

    cluster.thaw("c").unwrap();
    cluster.settled_within(FAILOVER_TIMEOUT).await.unwrap();
    assert_eq!(session.count(&cluster.url("c"), 3).await.unwrap(), 3);
}

#[tokio::test]
async fn restarted_node_completes_a_majority() {
    let (mut cluster, session) = start().await;
    cluster.freeze("b").unwrap();
    cluster.freeze("c").unwrap();
    wait_for_readyz(&cluster, "a", "waiting for").await;
    cluster.kill("b").await.unwrap();
    restart_b_without_c(cluster, &session).await;
}

#[tokio::test]
async fn forgotten_nodes_stay_forgotten_after_a_restart() {
    let (mut cluster, _) = start().await;
    let seeds = ["b", "c"].map(|name| cluster.node(name).peer.to_string());
    cluster.freeze("b").unwrap();
    cluster.freeze("c").unwrap();
    wait_for_readyz(&cluster, "a", "waiting for").await;
    cluster.run_cli("a", &["forget", "b", "c", "--yes"]).await.assert_code(0);
    wait_for_readyz(&cluster, "a", "ready").await;

    let _silent = [cluster.take("b"), cluster.take("c")];
    cluster.kill("a").await.unwrap();
    cluster.add("a", &["--seed", &seeds[0], "--seed", &seeds[1]]).await.unwrap();
    wait_for_readyz(&cluster, "a", "ready").await;
    Session::open(&cluster.url("a")).await.unwrap();
}

#[tokio::test]
async fn drained_node_completes_a_majority() {
    let (mut cluster, session) = start().await;
    cluster.terminate("b", FAILOVER_TIMEOUT).await.unwrap();
    cluster.freeze("c").unwrap();
    wait_for_readyz(&cluster, "a", "waiting for c (").await;
    restart_b_without_c(cluster, &session).await;
}
