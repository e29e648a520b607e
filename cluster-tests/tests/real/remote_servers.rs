//! MCP servers as they are run elsewhere: behind a balancer with sticky cookies, over HTTPS with a token, and behind a name
//! whose servers are replaced while clients work.

use std::net::Ipv4Addr;
use std::time::Duration;

use cluster_tests::real::binaries::run_ringway;
use cluster_tests::real::clients::{Drive, Running, Sdk, Tool};
use cluster_tests::real::cluster::{Cluster, Plan};
use cluster_tests::real::cpu::Cost;
use cluster_tests::real::haproxy::Haproxy;
use cluster_tests::real::https::Authority;
use cluster_tests::real::name_server::{Answer, NameServer};
use cluster_tests::real::route::Route;
use cluster_tests::real::upstream::Upstream;
use cluster_tests::real::wait::wait_for;

use super::prepare::opened_at;

/// The name of several servers (SRV).
const NAME: &str = "http://_mcp._tcp.test/mcp";
const SOON: Duration = Duration::from_secs(30);

/// Sessions that work on while the test changes something.
async fn at_work(urls: Vec<String>, tool: Tool, sdk: Sdk) -> Running {
    let mut drive = Drive::new(urls, tool);
    (drive.sessions, drive.concurrency, drive.pace) = (9, 9, Duration::from_millis(250));
    drive.start(sdk).await.unwrap()
}

/// Waits until a node has that many sessions at least.
async fn has_sessions(cluster: &Cluster, name: &str, least: f64) {
    wait_for(&format!("{name} has {least} sessions"), SOON, async || {
        let sessions = cluster.metric(name, "ringway_sessions", &[]).await?;
        anyhow::ensure!(sessions >= least, "it has {sessions}");
        Ok(())
    })
    .await;
}

#[tokio::test]
#[ignore = "needs HAProxy, Node.js and Python"]
async fn sessions_behind_a_balancer_with_sticky_cookies_stay_at_their_replica() {
    let _cpu = Cost::HalfCore.reserve().await;
    let replicas = Upstream::several(3, Upstream::fastmcp).await.unwrap();
    let addresses: Vec<_> = replicas.iter().map(|replica| replica.address().unwrap()).collect();
    let balancer = Haproxy::sticky(&addresses).await.unwrap();
    let mut cluster = Cluster::start(3, std::slice::from_ref(&balancer.url)).await.unwrap();
    // Each session counts: at another replica it would begin at 1.
    for sdk in Sdk::ALL {
        let mut drive = Drive::new(cluster.urls(), Tool::Count);
        (drive.sessions, drive.calls) = (9, 6);
        drive.run(sdk).await.unwrap().assert_flawless(&drive);
    }
    // It stays there when it gets another owner.
    let sessions = [opened_at(&cluster, "b", "/mcp").await, opened_at(&cluster, "c", "/mcp").await];
    let url = cluster.url("a");
    let count = async |expected: u64| {
        for session in &sessions {
            assert_eq!(session.count(&url, expected + 1).await.unwrap(), expected);
        }
    };
    count(1).await;
    assert!(cluster.drain("b", SOON).await.unwrap().success());
    count(2).await;
    cluster.join("b").await.unwrap();
    cluster.kill_noticed("c").await.unwrap();
    count(3).await;
}

#[tokio::test]
#[ignore = "needs Node.js and Python"]
async fn a_server_with_https_a_private_authority_and_a_token_is_an_upstream_like_others() {
    let _cpu = Cost::HalfCore.reserve().await;
    let authority = Authority::new();
    authority.renew();
    let path = |name: &str| authority.dir.join(name).display().to_string();
    let flags = ["--token", "a-secret", "--certificate", &path("cert.pem"), "--key", &path("key.pem")];
    let server = Upstream::fastmcp_with(&flags).await.unwrap();
    authority.put("token", "a-secret\n");
    let url = server.url.replace("http://", "https://");
    let route = Route::upstreams(&[url])
        .table("upstream_tls", &[("ca", &path("authority.pem"))])
        .table("headers", &[("Authorization", &format!("Bearer ${{file:{}}}", path("token")))]);
    let cluster = Plan::nodes(2).routes(&[route]).start().await.unwrap();
    for sdk in Sdk::ALL {
        let drive = Drive::new(cluster.urls(), Tool::Count);
        drive.run(sdk).await.unwrap().assert_flawless(&drive);
    }
    for name in cluster.names() {
        assert!(!cluster.node(&name).process.log().contains("a-secret"), "{name} has logged the token");
    }
}

#[tokio::test]
#[ignore = "needs root, Node.js and Python"]
async fn servers_behind_a_name_are_replaced_one_by_one_while_clients_work_as_root() {
    let _cpu = Cost::HalfCore.reserve().await;
    let [.., high, low] = std::process::id().to_be_bytes();
    let names =
        NameServer::start(Ipv4Addr::new(127, high | 0x80, low, 0x31), Answer::NoSuchName).await.unwrap();
    let mut servers = Upstream::several(3, Upstream::everything).await.unwrap();
    let ports = |servers: &[Upstream]| {
        Answer::Ports(servers.iter().map(|server| server.address().unwrap().port()).collect())
    };
    names.say(ports(&servers));
    let mut plan = Plan::nodes(2).upstreams(&[NAME.to_owned()]);
    for name in ["a", "b"] {
        plan = plan.under(name, names.under());
    }
    let cluster = plan.start().await.unwrap();
    let mut running = Vec::new();
    for sdk in Sdk::ALL {
        running.push(at_work(cluster.urls(), Tool::Echo, sdk).await);
    }
    has_sessions(&cluster, "a", 1.0).await;
    for _ in 0..servers.len() {
        let mut old = servers.remove(0);
        let address = old.address().unwrap().to_string();
        servers.push(Upstream::everything().await.unwrap());
        names.say(ports(&servers));
        let new = servers.last().unwrap().address().unwrap().to_string();
        for name in cluster.names() {
            wait_for("the new server is known", SOON, async || {
                let answer = cluster.admin_json(&name, "/v1/upstreams?scope=node").await?;
                let mut rows = answer["upstreams"].as_array().into_iter().flatten();
                anyhow::ensure!(rows.any(|row| row["address"] == new), "{answer}");
                Ok(())
            })
            .await;
        }
        let admin = cluster.node("a").admin_url("");
        let retire = ["retire", NAME, "--address", &address, "--yes", "--wait", "--admin", &admin];
        let retired = run_ringway(&retire).await.unwrap();
        assert_eq!(retired.code, Some(0), "{}", retired.stderr);
        old.process.terminate(SOON).await.unwrap();
    }
    for running in running {
        let report = running.finish().await.unwrap();
        report.assert_no_errors();
        assert_eq!(report.sessions, 9, "{report:#?}");
    }
}
