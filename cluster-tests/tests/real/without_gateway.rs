//! Control tests without Ringway: the drivers pass against one server, directly or behind a balancer, and fail against
//! two balanced servers.

use cluster_tests::real::{Balancer, Cost, DriverConfig, Sdk, Tool, Upstream};

#[tokio::test]
#[ignore = "needs Node.js and Python"]
async fn balancer_with_one_server_is_transparent() {
    let _cpu = Cost::HalfCore.reserve().await;
    let server = Upstream::everything().await.unwrap();
    let balancer = Balancer::start(vec![server.address().unwrap()]).await.unwrap();
    DriverConfig::new(vec![balancer.url("/mcp")], Tool::Everything).assert_all_sdks_pass().await;
}

#[tokio::test]
#[ignore = "needs Node.js and Python"]
async fn balancer_with_two_servers_breaks_every_session() {
    let _cpu = Cost::QuarterCore.reserve().await;
    let servers = Upstream::replicas(2, Upstream::fixture).await.unwrap();
    let addresses = servers.iter().map(|server| server.address().unwrap()).collect();
    let balancer = Balancer::start(addresses).await.unwrap();
    for sdk in Sdk::ALL {
        let driver = DriverConfig::new(vec![balancer.url("/mcp")], Tool::Count);
        let report = driver.run(sdk).await.unwrap();
        assert!(report.error_count >= driver.sessions, "{report:#?}");
    }
}

#[tokio::test]
#[ignore = "needs Node.js and Python"]
async fn sdk_drivers_get_correct_counts_and_stop_on_request() {
    let _cpu = Cost::QuarterCore.reserve().await;
    let server = Upstream::fixture().await.unwrap();
    for sdk in Sdk::ALL {
        let running = DriverConfig::new(vec![server.url.clone()], Tool::Count).start(sdk).await.unwrap();
        // The number of calls does not matter here, only that the driver stops on request.
        let report = running.finish().await.unwrap();
        assert_eq!((report.error_count, report.wrong), (0, 0), "{report:#?}");
        assert!(report.calls >= report.sessions, "a session without a call: {report:#?}");
    }
}
