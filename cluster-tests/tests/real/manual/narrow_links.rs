//! A link between two hosts begins to drop large datagrams, while the short beats still pass.

use anyhow::ensure;
use cluster_tests::real::wait_for;

use super::console::{Shell, TIMEOUT};

#[tokio::test]
#[ignore = "needs root and nftables"]
async fn large_calls_survive_a_link_that_drops_full_datagrams_as_root() {
    let mut shell = Shell::without_servers().await;
    shell.run("(umask 077; ringway secret | tee host{1,2}/cluster.key)").await;
    let node = "ringway node --seed=10.0.0.{1,2}:7400 --secret-file cluster.key --listen 0.0.0.0:8080";
    shell
        .run(&format!("for host in host1 host2; do on $host env RINGWAY_AUTH=none {node} -- ringway mcp-demo &>$host/log & done"))
        .await;
    wait_for("the cluster forms", TIMEOUT, async || {
        let status = shell.run("on host1 ringway status; true").await;
        ensure!(status.contains("2 nodes are active"), "{status}");
        Ok(())
    })
    .await;

    // Each call opens a session, and at least one of these sessions is at the other node.
    let text = "a".repeat(5_000);
    let call = format!("ringway call http://10.0.0.1:8080/mcp echo text={text}");
    let calls = format!("for _ in {{1..20}}; do {call}; done");
    assert_eq!(shell.run(&calls).await.matches(&text).count(), 20);

    let rule = "chain input { type filter hook input priority 0; udp length > 1100 drop; }";
    shell.run(&format!("on host1 nft 'table inet narrow {{ {rule}; }}'")).await;
    assert_eq!(shell.run(&calls).await.matches(&text).count(), 20);
    let members = shell.run("on host1 ringway members").await;
    assert!(members.contains(" tcp"), "{members}");
}
