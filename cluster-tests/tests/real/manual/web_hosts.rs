//! Web clients and callers without a session on three hosts, where nodes differ in which replicas they reach.

use std::collections::BTreeSet;

use anyhow::ensure;
use cluster_tests::real::wait_for;

use super::console::{Shell, TIMEOUT};

/// Starts nginx, which answers with its host's number, and a node on each host.
async fn start(route: &str) -> Shell {
    let mut shell = Shell::without_servers().await;
    shell.run("printf '10.0.0.%s app.test\\n' 2 3 >hosts && mount --bind hosts /etc/hosts").await;
    shell.run("(umask 077; ringway secret | tee host{1,2,3}/cluster.key)").await;
    for number in 1..=3 {
        let dir = shell.dir.join(format!("host{number}"));
        let server = format!("access_log off; server {{ listen 3000; return 200 '{number}'; }}");
        let temporary =
            ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"].map(|kind| format!("{kind}_temp_path .;"));
        let main = "daemon off; master_process off; user root; pid nginx.pid; events {}";
        std::fs::write(dir.join("nginx.conf"), format!("{main} http {{ {} {server} }}", temporary.concat()))
            .unwrap();
        std::fs::write(dir.join("node.toml"), format!("[[route]]\npath = '/'\n{route}")).unwrap();

        let nginx = format!("nginx -e stderr -p {} -c nginx.conf", dir.display());
        shell.run(&format!("on host{number} {nginx} &>host{number}/nginx.log &")).await;
    }

    // A node avoids a replica that has failed its first health check.
    wait_for("the replicas listen", TIMEOUT, async || {
        let answers = shell.run("on host1 curl -s http://10.0.0.{1,2,3}:3000; true").await;
        ensure!(answers == "123", "{answers}");
        Ok(())
    })
    .await;
    for number in 1..=3 {
        start_node(&mut shell, number).await;
    }
    wait_for_cluster(&mut shell).await;
    shell
}

async fn start_node(shell: &mut Shell, number: u8) {
    let flags =
        "--config node.toml --seed=10.0.0.{1,2,3}:7400 --secret-file cluster.key --listen 0.0.0.0:8080";
    shell
        .run(&format!(
            "on host{number} sh -c 'echo $$ >pid; exec ringway node \"$@\"' sh {flags} &>host{number}/log &"
        ))
        .await;
}

async fn restart_node(shell: &mut Shell, number: u8) {
    shell.run(&format!("pid=$(<host{number}/pid); kill $pid; while kill -0 $pid; do sleep 0.1; done")).await;
    start_node(shell, number).await;
    wait_for_cluster(shell).await;
}

async fn wait_for_cluster(shell: &mut Shell) {
    wait_for("the cluster forms", TIMEOUT, async || {
        let status = shell.run("on host1 ringway status; curl -s http://10.0.0.{1,2,3}:3000; true").await;
        ensure!(status.contains("3 nodes are active") && status.ends_with("123"), "{status}");
        Ok(())
    })
    .await;
}

/// Returns the replicas that answer at the three nodes, one digit each.
async fn at_all_nodes(shell: &mut Shell, options: &str) -> String {
    // The header makes curl send one jar's cookies to all nodes.
    shell.run(&format!("curl -sf -H 'Host: shop.test' {options} http://10.0.0.{{1,2,3}}:8080/")).await
}

async fn cut_host1_from_replica_2(shell: &mut Shell) {
    let rule = "chain output { type filter hook output priority 0; ip daddr 10.0.0.2 tcp dport 3000 drop; }";
    shell.run(&format!("on host1 nft 'table inet cut {{ {rule}; }}'")).await;
}

const SHARED: &str = "upstream = ['http://10.0.0.2:3000', 'http://10.0.0.3:3000']\nhealth_check = '/'\n";

async fn wait_for_failure_at_host1(shell: &mut Shell) {
    wait_for("the health check fails", TIMEOUT, async || {
        let listed = shell.run("on host1 ringway upstreams --scope node").await;
        ensure!(listed.contains("health check"), "{listed}");
        Ok(())
    })
    .await;
}

#[tokio::test]
#[ignore = "needs root, nginx and nftables"]
async fn node_that_loses_a_replica_uses_a_peers_path_as_root() {
    let mut shell = start(&format!("{SHARED}protocol = 'http'")).await;
    let mut visitors = Vec::new();
    for number in 0..4 {
        let jar = format!("-b jar{number} -c jar{number}");
        visitors.push((at_all_nodes(&mut shell, &jar).await, jar));
    }
    let replicas = BTreeSet::from_iter(visitors.iter().map(|(replicas, _)| replicas.as_str()));
    assert_eq!(replicas, ["222", "333"].into());

    cut_host1_from_replica_2(&mut shell).await;
    wait_for_failure_at_host1(&mut shell).await;
    for (replicas, jar) in &visitors {
        assert_eq!(at_all_nodes(&mut shell, jar).await, *replicas);
    }
}

#[tokio::test]
#[ignore = "needs root, nginx and nftables"]
async fn entry_nodes_agree_on_a_keys_replica_as_root() {
    let mut shell = start(&format!("{SHARED}affinity = {{ header = 'X-Job' }}")).await;
    let mut jobs = Vec::new();
    for job in (0..10).map(|number| format!("-H 'X-Job: {number}'")) {
        let hops = at_all_nodes(&mut shell, &format!("{job} -i")).await;
        assert_eq!(hops.matches("ringway-hops: 0").count(), 3, "{hops}");
        jobs.push((at_all_nodes(&mut shell, &job).await, job));
    }
    let replicas = BTreeSet::from_iter(jobs.iter().map(|(replicas, _)| replicas.as_str()));
    assert_eq!(replicas, ["222", "333"].into());

    cut_host1_from_replica_2(&mut shell).await;
    wait_for_failure_at_host1(&mut shell).await;
    for (replicas, job) in &jobs {
        assert_eq!(at_all_nodes(&mut shell, job).await, *replicas);
    }
}

#[tokio::test]
#[ignore = "needs root and nginx"]
async fn client_stays_at_its_sidecar_until_that_stops_as_root() {
    let mut shell = start("upstream = 'http://127.0.0.1:3000'\nprotocol = 'http'").await;
    assert_eq!(at_all_nodes(&mut shell, "").await, "123");
    assert_eq!(at_all_nodes(&mut shell, "-b jar -c jar").await, "111");

    shell.run("pid=$(<host1/nginx.pid); kill -KILL $pid; while kill -0 $pid; do sleep 0.1; done").await;
    let moved = at_all_nodes(&mut shell, "-b jar -c jar").await;
    assert!(moved == "222" || moved == "333", "{moved}");
}

#[tokio::test]
#[ignore = "needs root and nginx"]
async fn caller_is_told_when_its_sidecar_or_that_node_stops_as_root() {
    let call = r#"-H 'Authorization: ann' --json '{"jsonrpc":"2.0","id":1,"method":"tools/call","params":{"name":"add"}}'"#;
    let mut shell = start("upstream = 'http://127.0.0.1:3000'").await;
    let sidecar = async |shell: &mut Shell| {
        let replicas = at_all_nodes(shell, call).await;
        assert!(["111", "222", "333"].contains(&replicas.as_str()), "{replicas}");
        replicas[..1].parse::<u8>().unwrap()
    };
    let assert_refused = async |shell: &mut Shell| {
        let reply = shell.run(&format!("curl -s {call} http://10.0.0.1:8080; echo")).await;
        assert!(reply.contains("This call was not run"), "{reply}");
    };

    let first = sidecar(&mut shell).await;
    restart_node(&mut shell, first % 3 + 1).await;
    assert_eq!(sidecar(&mut shell).await, first);

    restart_node(&mut shell, first).await;
    assert_refused(&mut shell).await;
    let second = sidecar(&mut shell).await;

    shell
        .run(&format!(
            "pid=$(<host{second}/nginx.pid); kill -KILL $pid; while kill -0 $pid; do sleep 0.1; done"
        ))
        .await;
    assert_refused(&mut shell).await;
    assert_ne!(sidecar(&mut shell).await, second);
}

#[tokio::test]
#[ignore = "needs root and nginx"]
async fn address_that_has_left_dns_outlasts_a_rolling_restart_as_root() {
    let mut shell = start("upstream = 'http://app.test:3000'\nprotocol = 'http'").await;
    let jar = "-b jar -c jar";
    let replicas = at_all_nodes(&mut shell, jar).await;
    let remaining = if replicas == "222" { "3" } else { "2" };
    shell.run(&format!("echo '10.0.0.{remaining} app.test' >hosts")).await;
    wait_for("the address gets no new clients", TIMEOUT, async || {
        let newcomers = at_all_nodes(&mut shell, "").await + &at_all_nodes(&mut shell, "").await;
        ensure!(newcomers == remaining.repeat(6), "{newcomers}");
        Ok(())
    })
    .await;

    for number in 1..=3 {
        restart_node(&mut shell, number).await;
        assert_eq!(at_all_nodes(&mut shell, jar).await, replicas);
    }
}
