//! Tests isolated nodes, which cannot reach each other but can each serve any session.

use cluster_tests::real::haproxy::Haproxy;
use cluster_tests::real::{Balancer, Plan, Session, Upstream};

#[tokio::test]
#[ignore = "needs HAProxy"]
async fn isolated_nodes_behind_a_balancer_serve_each_others_sessions() {
    let servers = Upstream::replicas(3, Upstream::fixture).await.unwrap();
    let addresses: Vec<_> = servers.iter().map(|server| server.address().unwrap()).collect();
    let sticky = Haproxy::sticky(&addresses).await.unwrap();
    let plan = Plan::nodes(0).config("isolated = true\n").upstreams(std::slice::from_ref(&sticky.url));
    let cluster = plan.start().await.unwrap();
    let mut nodes = Vec::new();
    for name in ["a", "b", "c"] {
        nodes.push(cluster.start_unseeded(name, &[]).await.unwrap());
    }
    // The balancer is round robin and strips cookies.
    let balancer = Balancer::start(nodes.iter().map(|node| node.listen).collect()).await.unwrap();
    let url = balancer.url("/mcp");

    let mut sessions = Vec::new();
    for _ in 0..8 {
        sessions.push(Session::open(&url).await.unwrap());
    }
    for count in 1..=5 {
        for session in &sessions {
            assert_eq!(session.count(&url, count).await.unwrap(), count);
        }
    }

    let mut killed = nodes.remove(0);
    killed.process.kill().await.unwrap();
    balancer.set_targets(nodes.iter().map(|node| node.listen).collect());
    for session in &sessions {
        assert_eq!(session.count(&url, 6).await.unwrap(), 6, "no session was the node's own");
    }

    let ended = &sessions[0];
    assert!(ended.delete(&url).await.unwrap().status < 300);
    ended.assert_not_found(&nodes.iter().map(|node| node.url("/mcp")).collect::<Vec<_>>()).await;
}
