//! Tests which replica gets a new session if some refuse it, or have other weights.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use cluster_tests::real::mcp::{self, initialize};
use cluster_tests::real::{Cluster, Plan, Route, server};
use http_body_util::Full;
use hyper::{Method, Response};
use serde_json::json;

/// A replica that counts each `initialize`, and answers it with `status`, or with 401 for the token `bad`, or with
/// 500 for a token that begins with `garbled`.
struct Replica {
    url: String,
    asked: Arc<AtomicUsize>,
}

impl Replica {
    async fn start(status: u16) -> Replica {
        Self::with_delay(status, Duration::ZERO).await
    }

    async fn with_delay(status: u16, delay: Duration) -> Replica {
        let asked = Arc::<AtomicUsize>::default();
        let counter = asked.clone();
        let address = server::start(move |request| {
            let number = counter.fetch_add(usize::from(request.method() == Method::POST), Ordering::Relaxed);
            let status = match request.headers().get("authorization").map(|token| token.to_str().unwrap()) {
                Some("Bearer bad") => 401,
                Some(token) if token.starts_with("Bearer garbled") => 500,
                _ => status,
            };
            let response = Response::builder().header("content-type", "application/json");
            let result = json!({"protocolVersion": "2025-11-25", "capabilities": {}});
            let response = match status {
                200 => response
                    .header("mcp-session-id", number)
                    .body(Full::<Bytes>::from(mcp::result(&json!(1), result).to_string())),
                status => response.status(status).body(Full::default()),
            };
            async move {
                tokio::time::sleep(delay).await;
                response.unwrap()
            }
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
    for status in [429, 400, 404, 500] {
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
    // The client gets a server error as a JSON-RPC error.
    for (status, token, expected) in
        [(200, "Bearer bad", 401), (200, "Bearer garbled", 200), (429, "Bearer good", 429)]
    {
        let replicas = [Replica::start(status).await, Replica::start(status).await];
        let cluster = Plan::nodes(1).routes(&[route(&replicas)]).start().await.unwrap();
        for _ in 0..3 {
            assert_eq!(open(&cluster, token).await, expected);
        }
        assert_eq!(states(&cluster, &replicas).await, ["up", "up"]);
    }
}

#[tokio::test]
async fn server_errors_are_a_fault_once_two_clients_get_them_in_a_row() {
    let replicas = [Replica::start(200).await];
    let cluster = Plan::nodes(1).routes(&[route(&replicas)]).start().await.unwrap();
    let steps = [
        ("garbled 1", "up"),
        ("garbled 1", "up"),
        ("good", "up"),
        ("garbled 2", "up"),
        ("garbled 1", "failing"),
    ];
    for (token, state) in steps {
        let authorization = format!("Bearer {token}");
        let call = mcp::call(1, "count", json!({}));
        mcp::post(&cluster.url("a"), &[("authorization", authorization.as_str())], call).await;
        assert_eq!(states(&cluster, &replicas).await, [state], "{token}");
    }
}

#[tokio::test]
async fn lighter_replica_stands_in_for_a_hung_one_but_not_for_a_slow_one() {
    for (delay_ms, asked) in [(1_200, 0), (600_000, 1)] {
        let replicas =
            [Replica::with_delay(200, Duration::from_millis(delay_ms)).await, Replica::start(200).await];
        let route = route(&replicas).toml("weights", &format!("{{ {:?} = 0 }}", replicas[1].url));
        let cluster = Plan::nodes(1).routes(&[route]).start().await.unwrap();
        let before = replicas[1].asked();
        assert_eq!(open(&cluster, "Bearer good").await, 200);
        assert_eq!(replicas[1].asked() - before, asked, "{delay_ms} ms");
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
