//! Tests remote upstreams: behind a sticky balancer, over HTTPS with a token, and behind a DNS name whose servers are
//! replaced.

use std::net::Ipv4Addr;
use std::time::Duration;

use cluster_tests::real::haproxy::Haproxy;
use cluster_tests::real::name_server::{DnsResponse, NameServer};
use cluster_tests::real::{Authority, Cluster, Cost, DriverConfig, Plan, Route, Tool, Upstream, wait_for};

use super::prepare::open_owned_by;

/// An upstream URL that resolves through SRV records.
const NAME: &str = "http://_mcp._tcp.test/mcp";
const TIMEOUT: Duration = Duration::from_secs(30);

#[tokio::test]
#[ignore = "needs HAProxy, Node.js and Python"]
async fn sessions_stay_at_replica_behind_sticky_balancer() {
    let _cpu = Cost::HalfCore.reserve().await;
    let replicas = Upstream::replicas(3, Upstream::fastmcp).await.unwrap();
    let addresses: Vec<_> = replicas.iter().map(|replica| replica.address().unwrap()).collect();
    let balancer = Haproxy::sticky(&addresses).await.unwrap();
    let mut cluster = Cluster::start(3, std::slice::from_ref(&balancer.url)).await.unwrap();
    // Each session's count would restart at 1 on another replica.
    let config = DriverConfig { sessions: 9, calls: 6, ..DriverConfig::new(cluster.urls(), Tool::Count) };
    config.assert_all_sdks_pass().await;
    // A session stays at its replica when its owner changes.
    let sessions = [open_owned_by(&cluster, "b", "/mcp").await, open_owned_by(&cluster, "c", "/mcp").await];
    let url = cluster.url("a");
    let count = async |expected: u64| {
        for session in &sessions {
            assert_eq!(session.count(&url, expected + 1).await.unwrap(), expected);
        }
    };
    count(1).await;
    assert!(cluster.drain("b", TIMEOUT).await.unwrap().success());
    count(2).await;
    cluster.join("b").await.unwrap();
    cluster.kill_and_detect("c").await.unwrap();
    count(3).await;
}

#[tokio::test]
#[ignore = "needs Node.js and Python"]
async fn https_upstream_with_private_ca_and_token_works() {
    let _cpu = Cost::HalfCore.reserve().await;
    let authority = Authority::new();
    authority.renew();
    let path = |name: &str| authority.dir.join(name).display().to_string();
    let flags = ["--token", "a-secret", "--certificate", &path("cert.pem"), "--key", &path("key.pem")];
    let server = Upstream::fastmcp_with(&flags).await.unwrap();
    authority.write_pem("token", "a-secret\n");
    let url = server.url.replace("http://", "https://");
    let route = Route::upstreams(&[url])
        .table("upstream_tls", &[("ca", &path("authority.pem"))])
        .table("headers", &[("Authorization", &format!("Bearer ${{file:{}}}", path("token")))]);
    let cluster = Plan::nodes(2).routes(&[route]).start().await.unwrap();
    DriverConfig::new(cluster.urls(), Tool::Count).assert_all_sdks_pass().await;
    for name in cluster.names() {
        assert!(!cluster.node(&name).process.log().contains("a-secret"), "{name} has logged the token");
    }
}

#[tokio::test]
#[ignore = "needs root, Node.js and Python"]
async fn srv_replicas_are_replaced_without_errors_as_root() {
    let _cpu = Cost::HalfCore.reserve().await;
    let [.., high, low] = std::process::id().to_be_bytes();
    let names =
        NameServer::start(Ipv4Addr::new(127, high | 0x80, low, 0x31), DnsResponse::NoSuchName).await.unwrap();
    let mut servers = Upstream::replicas(3, Upstream::everything).await.unwrap();
    let ports = |servers: &[Upstream]| {
        DnsResponse::Ports(servers.iter().map(|server| server.address().unwrap().port()).collect())
    };
    names.set_response(ports(&servers));
    let mut plan = Plan::nodes(2).routes(&[Route::upstream(NAME).toml("stateless", "true")]);
    for name in ["a", "b"] {
        plan = plan.wrapper(name, names.wrapper());
    }
    let cluster = plan.start().await.unwrap();
    let config = DriverConfig::paced(cluster.urls(), Tool::Echo, 9, Duration::from_millis(250));
    let running = config.start_all_sdks().await.unwrap();
    cluster.wait_for_metric("a", "ringway_sessions", &[], |sessions| sessions >= 1.0).await;
    for _ in 0..servers.len() {
        let mut old = servers.remove(0);
        let address = old.address().unwrap().to_string();
        servers.push(Upstream::everything().await.unwrap());
        names.set_response(ports(&servers));
        let new = servers.last().unwrap().address().unwrap().to_string();
        for name in cluster.names() {
            wait_for("the new server is known", TIMEOUT, async || {
                let answer = cluster.admin_json(&name, "/v1/upstreams?scope=node").await?;
                let mut rows = answer["upstreams"].as_array().into_iter().flatten();
                anyhow::ensure!(rows.any(|row| row["address"] == new), "{answer}");
                Ok(())
            })
            .await;
        }
        cluster
            .run_cli("a", &["retire", NAME, "--address", &address, "--yes", "--wait", "--deadline", "0"])
            .await
            .assert_code(0);
        old.process.terminate(TIMEOUT).await.unwrap();
    }
    for running in running {
        let report = running.finish().await.unwrap();
        report.assert_no_errors();
        assert_eq!(report.sessions, 9, "{report:#?}");
    }
}
