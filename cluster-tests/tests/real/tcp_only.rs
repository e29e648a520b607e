//! Tests nodes that reach each other only over TCP through a proxy, as behind a platform's ingress.

use std::time::Duration;

use cluster_tests::real::{Cluster, Plan, Upstream, upstream, wait_for};
use tokio::net::TcpListener;

use super::prepare::relay_tcp;

const TIMEOUT: Duration = Duration::from_secs(30);

/// Adds a node that is reachable only through a TCP proxy. The node binds the same port on another loopback address.
async fn add_behind_proxy(cluster: &mut Cluster, name: &str) {
    let proxy = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let advertise = proxy.local_addr().unwrap();
    let peer = (std::net::Ipv4Addr::new(127, 0, 0, 2), advertise.port()).into();
    tokio::spawn(relay_tcp(proxy, peer));
    let flags = ["--peer", &peer.to_string(), "--advertise", &advertise.to_string()];
    cluster.add(name, &flags).await.unwrap();
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs the loopback address 127.0.0.2")]
async fn nodes_behind_tcp_proxies_cluster_and_fail_over() {
    let upstreams = Upstream::replicas(2, Upstream::fixture).await.unwrap();
    let plan = Plan::nodes(0).upstreams(&upstream::urls(&upstreams)).config("peers_behind_proxy = true\n");
    let mut cluster = plan.default_takeover_after().start().await.unwrap();
    for name in ["a", "b", "c"] {
        add_behind_proxy(&mut cluster, name).await;
    }
    cluster.settled().await.unwrap();
    // Two nodes may know of each other through a third before they have tried their own path.
    wait_for("each pair of nodes has a tunnel", TIMEOUT, async || {
        for name in cluster.names() {
            let membership = cluster.admin_json(&name, "/v1/members").await?;
            for node in membership["members"].as_array().unwrap() {
                let expected = (node["self"] == false).then_some("tcp");
                anyhow::ensure!(node["transport"].as_str() == expected, "{name}: {node}");
            }
        }
        Ok(())
    })
    .await;

    let sessions = cluster.open_sessions(12).await;
    for session in &sessions {
        session.assert_counts(&cluster.urls(), 1).await;
    }
    // The dead node's proxy keeps accepting connections.
    cluster.kill_and_detect("b").await.unwrap();
    for session in &sessions {
        session.assert_counts(&cluster.urls(), 4).await;
    }
    add_behind_proxy(&mut cluster, "b").await;
    wait_for("the node is back at another address", TIMEOUT, async || cluster.settled().await).await;
    assert_eq!(sessions[0].count(&cluster.url("b"), 6).await.unwrap(), 6);
}
