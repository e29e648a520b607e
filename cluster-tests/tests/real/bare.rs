//! Control tests without Ringway: the drivers pass against one server, directly or behind a balancer, and fail against
//! two balanced servers.

use std::time::Duration;

use cluster_tests::real::{Balancer, Cost, DriverConfig, Gate, Sdk, Session, Tool, Upstream};
use serde_json::json;

const TIMEOUT: Duration = Duration::from_secs(15);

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
        let drive = DriverConfig::new(vec![balancer.url("/mcp")], Tool::Count);
        let report = drive.run(sdk).await.unwrap();
        assert!(report.error_count >= drive.sessions, "{report:#?}");
    }
}

#[tokio::test]
async fn fixture_has_one_counter_per_session() {
    let server = Upstream::fixture().await.unwrap();
    let (one, other) = (Session::open(&server.url).await.unwrap(), Session::open(&server.url).await.unwrap());
    for expected in 1..=3 {
        assert_eq!(one.count(&server.url, expected).await.unwrap(), expected);
    }
    assert_eq!(other.count(&server.url, 1).await.unwrap(), 1);
    assert_eq!(one.delete(&server.url).await.unwrap().status / 100, 2);
    assert!(one.count(&server.url, 4).await.is_err());
}

#[tokio::test]
async fn response_head_arrives_before_slow_call_finishes() {
    let server = Upstream::fixture().await.unwrap();
    let session = Session::open(&server.url).await.unwrap();
    let gate = Gate::closed().await;
    let mut answer = session.post_stream(&server.url, &gate.call(1)).await.unwrap();
    assert_eq!(answer.status, 200);
    gate.open();
    Gate::assert_result(&answer.message(TIMEOUT).await.unwrap().unwrap(), 1);
}

#[tokio::test]
async fn fixture_sends_notifications_on_get_stream() {
    let server = Upstream::fixture().await.unwrap();
    let session = Session::open(&server.url).await.unwrap();
    let mut stream = session.listen(&server.url).await.unwrap();
    let params = json!({"uri": "test://watched-resource"});
    let watch = json!({"jsonrpc": "2.0", "id": 1, "method": "resources/subscribe", "params": params});
    assert!(session.post(&server.url, &watch).await.unwrap().reply().unwrap().get("result").is_some());
    assert_eq!(session.count(&server.url, 2).await.unwrap(), 1);
    let message = stream.message(TIMEOUT).await.unwrap().unwrap();
    assert_eq!(message["method"], "notifications/resources/updated", "{message}");
}

#[tokio::test]
#[ignore = "needs Node.js and Python"]
async fn drivers_count_without_gaps_until_stopped() {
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
