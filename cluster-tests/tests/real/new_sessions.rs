//! Tests which replica gets a new session if some refuse it, or have other weights.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use cluster_tests::real::mcp::{self, initialize};
use cluster_tests::real::{Cluster, Plan, Route, server};
use http_body_util::Full;
use hyper::{Method, Response};
use serde_json::json;

/// A replica that counts each `initialize`, and answers it with `status`, or with 401 for the token `bad`.
struct Replica {
    url: String,
    asked: Arc<AtomicUsize>,
}

impl Replica {
    async fn start(status: u16) -> Replica {
        let asked = Arc::<AtomicUsize>::default();
        let counter = asked.clone();
        let address = server::start(move |request| {
            let number = counter.fetch_add(usize::from(request.method() == Method::POST), Ordering::Relaxed);
            let is_denied = request.headers().get("authorization").is_some_and(|token| token == "Bearer bad");
            let response = Response::builder().header("content-type", "application/json");
            let result = json!({"protocolVersion": "2025-11-25", "capabilities": {}});
            let response = match if is_denied { 401 } else { status } {
                200 => response
                    .header("mcp-session-id", number)
                    .body(Full::<Bytes>::from(mcp::result(&json!(1), result).to_string())),
                status => response.status(status).body(Full::default()),
            };
            std::future::ready(response.unwrap())
        });
        Replica { url: format!("http://{}/mcp", address.await), asked }
    }

    fn asked(&self) -> usize {
        self.asked.load(Ordering::Relaxed)
    }
}

fn route(replicas: &[Replica]) -> Route {
    Route::upstreams(&Vec::from_iter(replicas.iter().map(|replica| replica.url.clone())))
}

async fn open(cluster: &Cluster, token: &str) -> u16 {
    mcp::post(&cluster.url("a"), &[("authorization", token)], initialize(1)).await.status
}

async fn states(cluster: &Cluster, replicas: &[Replica]) -> Vec<String> {
    let answer = cluster.admin_json("a", "/v1/upstreams").await.unwrap();
    let rows = answer["upstreams"].as_array().unwrap();
    let row = |replica: &Replica| rows.iter().find(|row| row["upstream"] == replica.url).unwrap();
    replicas.iter().map(|replica| row(replica)["state"].as_str().unwrap().to_owned()).collect()
}

#[tokio::test]
async fn refusing_replica_costs_no_client_its_session() {
    for status in [429, 400, 404] {
        let replicas = [Replica::start(status).await, Replica::start(200).await];
        let cluster = Plan::nodes(1).routes(&[route(&replicas)]).start().await.unwrap();
        for _ in 0..4 {
            assert_eq!(open(&cluster, "Bearer good").await, 200);
        }
        assert_eq!(states(&cluster, &replicas).await, ["failing", "up"], "{status}");
    }
}

#[tokio::test]
async fn refusal_of_all_replicas_reaches_the_client_and_takes_none_out() {
    for (status, token, expected) in [(200, "Bearer bad", 401), (429, "Bearer good", 429)] {
        let replicas = [Replica::start(status).await, Replica::start(status).await];
        let cluster = Plan::nodes(1).routes(&[route(&replicas)]).start().await.unwrap();
        assert_eq!(open(&cluster, token).await, expected);
        assert_eq!(states(&cluster, &replicas).await, ["up", "up"]);
    }
}

#[tokio::test]
async fn added_canary_gets_its_share_of_new_sessions() {
    let replicas = [Replica::start(200).await, Replica::start(200).await];
    let cluster = Plan::nodes(1).routes(&[route(&replicas[..1])]).start().await.unwrap();
    let open_sessions = async |weight: u16| {
        let route = route(&replicas).toml("weights", &format!("{{ {:?} = {weight} }}", replicas[1].url));
        cluster.reload(&route.to_string()).await.unwrap();
        let before = replicas[1].asked();
        for _ in 0..50 {
            assert_eq!(open(&cluster, "Bearer good").await, 200);
        }
        replicas[1].asked() - before
    };
    assert_eq!(open_sessions(0).await, 0);
    assert!((9..=11).contains(&open_sessions(25).await));
}
