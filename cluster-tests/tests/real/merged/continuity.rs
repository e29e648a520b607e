//! Calls and known lists that outlive a node.

use super::{TIMEOUT, replace_node};
use crate::prepare::open_owned_by;
use cluster_tests::chaos::state::{Scope, Server};
use cluster_tests::real::cluster::Plan;
use cluster_tests::real::route::Route;
use cluster_tests::real::upstream::Upstream;
use cluster_tests::real::{Gate, Session, wait_until};
use serde_json::json;
use std::time::Duration;

#[tokio::test]
async fn call_to_an_http_member_outlives_its_owner() {
    let server = Upstream::fixture().await.unwrap();
    let routes = [Route::merge(&[("/http", "")]), Route::upstream(&server.url).at("/http")];
    let mut cluster = Plan::nodes(3).routes(&routes).start().await.unwrap();
    for (owner, drains) in [("b", false), ("c", true)] {
        let session = open_owned_by(&cluster, owner, "/mcp").await;
        let gate = Gate::closed().await;
        let mut stream = session.post_stream(&cluster.url("a"), &gate.call("x")).await.unwrap();
        gate.wait_for_calls(1).await;
        while !stream.event(TIMEOUT).await.unwrap().unwrap().id.unwrap().contains('~') {}
        if drains {
            cluster.begin_drain(owner, Duration::from_secs(2)).await.unwrap();
        } else {
            cluster.kill_and_detect(owner).await.unwrap();
        }
        let has_moved = async || cluster.owner("a", &session.id).await.is_ok_and(|name| name != owner);
        wait_until("the session has moved", TIMEOUT, has_moved).await;
        assert_eq!(session.count(&cluster.url("a"), 2).await.unwrap(), 1);
        gate.open();
        let reply = loop {
            let message = stream.message(TIMEOUT).await.unwrap().unwrap();
            if message["method"].is_null() {
                break message;
            }
        };
        Gate::assert_result(&reply, "x");
    }
}

#[tokio::test]
async fn new_node_gets_cached_member_lists() {
    let child = Server::File.route(Scope::Session, &[]).await.unwrap();
    let routes = [Route::merge(&[("/child", "")]), child.at("/child")];
    let mut cluster = Plan::nodes(1).routes(&routes).start().await.unwrap();
    let list = async |url: String| {
        let session = Session::open(&url).await.unwrap();
        let listed = session.post(&url, &json!({"jsonrpc": "2.0", "id": 1, "method": "tools/list"})).await;
        session.delete(&url).await.unwrap();
        listed.unwrap().reply().unwrap()["result"]["tools"].as_array().unwrap().clone()
    };
    let tools = list(cluster.url("a")).await;
    assert!(!tools.is_empty());
    replace_node(&mut cluster, "a", true).await;
    assert_eq!(list(cluster.url("new-a")).await, tools);
    assert_eq!(
        cluster.metric_total("ringway_member_events_total", &[("event", "opened")]).await.unwrap(),
        0.0
    );
}
