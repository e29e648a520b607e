//! Tests real SDK clients that send each request of a session to a different node.

use cluster_tests::real::clients::Report;
use cluster_tests::real::{Balancer, Cluster, Cost, DriverConfig, Sdk, Tool, Upstream, upstream};

use super::prepare::{HttpSetup, counting_cluster};
use super::rolling::summary;

/// The expected share of forwarded requests: two thirds with three nodes, plus a margin for request counts that are not
/// multiples of three.
const FORWARDED_SHARE: std::ops::Range<f64> = 0.55..0.78;

#[tokio::test]
#[ignore = "needs Node.js and Python"]
async fn sdk_features_work_with_round_robin_requests() {
    let _cpu = Cost::HalfCore.reserve().await;
    let upstreams = Upstream::replicas(3, Upstream::everything).await.unwrap();
    let cluster = Cluster::start(3, &upstream::urls(&upstreams)).await.unwrap();
    for sdk in Sdk::ALL {
        let mut driver = DriverConfig::new(cluster.urls(), Tool::Everything);
        driver.sessions = 6;
        let forwarded_before = cluster.metric_total("ringway_forwards_total", &[]).await.unwrap();
        let report = driver.run(sdk).await.unwrap();
        report.assert_all_passed(&driver);
        assert_spread(&report);
        let forwarded = cluster.metric_total("ringway_forwards_total", &[]).await.unwrap() - forwarded_before;
        let share = forwarded / report.response_count() as f64;
        assert!(FORWARDED_SHARE.contains(&share), "the metric has {share} forwarded: {report:#?}");
    }
}

#[tokio::test]
#[ignore = "needs Node.js and Python"]
async fn counters_are_exact_with_round_robin_requests() {
    let _cpu = Cost::HalfCore.reserve().await;
    let HttpSetup { cluster, upstreams: _upstreams } = counting_cluster(3, 3).await;
    for sdk in Sdk::ALL {
        let mut driver = DriverConfig::new(cluster.urls(), Tool::Count);
        (driver.sessions, driver.calls) = (9, 16);
        let report = driver.run(sdk).await.unwrap();
        report.assert_all_passed(&driver);
        assert_spread(&report);
    }
}

#[tokio::test]
#[ignore = "needs Node.js and Python"]
async fn sdks_work_behind_balancer_without_affinity() {
    let _cpu = Cost::HalfCore.reserve().await;
    let upstreams = Upstream::replicas(3, Upstream::everything).await.unwrap();
    let cluster = Cluster::start(3, &upstream::urls(&upstreams)).await.unwrap();
    let balancer = Balancer::start(cluster.listen_addrs()).await.unwrap();
    for sdk in Sdk::ALL {
        let mut driver = DriverConfig::new(vec![balancer.url("/mcp")], Tool::Everything);
        (driver.sessions, driver.calls) = (24, 8);
        let forwarded_before = cluster.metric_total("ringway_forwards_total", &[]).await.unwrap();
        let report = driver.run(sdk).await.unwrap();
        let forwarded = cluster.metric_total("ringway_forwards_total", &[]).await.unwrap() - forwarded_before;
        let share = forwarded / report.response_count() as f64;
        let requests = report.response_count();
        println!("{}; {forwarded} of {requests} requests forwarded ({share:.3})", summary(&report));
        report.assert_all_passed(&driver);
        assert!(FORWARDED_SHARE.contains(&share), "{report:#?}");
    }
}

/// Asserts that no request took more than one hop, several nodes own sessions, and every response names its owner,
/// except for a stream that has begun before the owner's answer.
fn assert_spread(report: &Report) {
    assert!(report.hops.keys().all(|hops| hops == "0" || hops == "1"), "{report:#?}");
    assert!(report.nodes.len() >= 2, "one node owns every session: {report:#?}");
    let with_owner: usize = report.nodes.values().sum();
    assert_eq!(
        with_owner + report.slow_streams,
        report.response_count(),
        "an answer names no owner: {report:#?}"
    );
    let share = report.forwarded_share();
    assert!(FORWARDED_SHARE.contains(&share), "{share} of the answers came over a hop: {report:#?}");
}
