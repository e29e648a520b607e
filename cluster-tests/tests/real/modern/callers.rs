//! Tests how callers without a session stay at their replicas, and how they learn that a replica has lost their work.

use std::collections::{BTreeSet, HashMap};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use cluster_tests::real::mcp::{self, result_text};
use cluster_tests::real::{Cluster, Plan, Refusal, Route, Upstream, http, ports, server, wait_for};
use futures_util::future::join_all;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::{Request, Response};
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::task::JoinHandle;

use super::{TIMEOUT, listen, send};

/// Two tokens with the subject `ann`. The shop accepts only the signature `good`.
const ANN: &str = "Bearer e30.eyJzdWIiOiJhbm4iLCJleHAiOjF9.good";
const ANN_RENEWED: &str = "Bearer e30.eyJzdWIiOiJhbm4iLCJleHAiOjJ9.good";
const ANN_FORGED: &str = "Bearer e30.eyJzdWIiOiJhbm4iLCJleHAiOjJ9.forged";

/// A replica that keeps carts in memory, and silently creates a missing one.
struct Shop {
    address: SocketAddr,
    task: JoinHandle<()>,
}

impl Shop {
    async fn start() -> Shop {
        Shop::start_at(ports::free_address().unwrap()).await
    }

    async fn start_at(address: SocketAddr) -> Shop {
        let carts = Arc::<Mutex<HashMap<String, u64>>>::default();
        let listener = TcpListener::bind(address).await.unwrap();
        let handler = move |request| Shop::respond(address.port(), carts.clone(), request);
        Shop { address, task: tokio::spawn(server::serve(listener, handler)) }
    }

    async fn respond(
        port: u16,
        carts: Arc<Mutex<HashMap<String, u64>>>,
        request: Request<Incoming>,
    ) -> Response<Full<Bytes>> {
        if request.headers().get("authorization").is_some_and(|token| token == ANN_FORGED) {
            return Response::builder().status(401).body(Full::default()).unwrap();
        }
        let is_login = request.uri().path() == "/token";
        let body = request.into_body().collect().await.unwrap().to_bytes();
        if is_login {
            // Each code or refresh token leads to tokens with one more letter.
            let redeemed = str::from_utf8(&body).unwrap().rsplit('=').next().unwrap();
            let tokens =
                json!({"access_token": format!("{redeemed}a"), "refresh_token": format!("{redeemed}r")});
            return Response::new(tokens.to_string().into());
        }
        let message: Value = serde_json::from_slice(&body).unwrap_or_default();
        let result = if message["method"] == "tools/list" {
            json!({"tools": [{"name": "add"}, {"name": "look", "annotations": {"readOnlyHint": true}}]})
        } else {
            let mut carts = carts.lock().unwrap();
            let items = carts.entry(message["params"]["arguments"]["cart"].to_string()).or_default();
            *items += u64::from(message["params"]["name"] == "add");
            json!({"content": [{"type": "text", "text": format!("{port} {items}")}]})
        };
        let body = mcp::result(&message["id"], result).to_string();
        Response::builder().header("content-type", "application/json").body(body.into()).unwrap()
    }

    fn url(&self) -> String {
        format!("http://{}/mcp", self.address)
    }

    async fn stop(self) -> SocketAddr {
        self.task.abort();
        let _ = self.task.await;
        self.address
    }
}

async fn shops(count: usize) -> Vec<Shop> {
    join_all((0..count).map(|_| Shop::start())).await
}

fn route(shops: &[Shop]) -> Route {
    Route::upstreams(&Vec::from_iter(shops.iter().map(Shop::url)))
}

async fn reply(url: &str, token: &str, tool: &str, cart: &str) -> Value {
    send(url, "tools/call", json!({"name": tool, "arguments": {"cart": cart}}), token).await.reply().unwrap()
}

/// Calls a tool, and returns the replica's port and the number of items in the cart.
async fn run(url: &str, token: &str, tool: &str, cart: &str) -> (u16, u64) {
    let reply = reply(url, token, tool, cart).await;
    Refusal::check(&reply).unwrap();
    let (port, items) = result_text(&reply).and_then(|text| text.split_once(' ')).expect("a result");
    (port.parse().unwrap(), items.parse().unwrap())
}

/// Lets each of `count` users add an item, at nodes that change with the `round`.
async fn add_for_all(cluster: &Cluster, count: usize, round: usize) -> Vec<(u16, u64)> {
    let urls = cluster.urls();
    let add = async |user: usize| {
        let token = format!("Bearer {user}");
        run(&urls[(user + round) % urls.len()], &token, "add", &token).await
    };
    join_all((0..count).map(add)).await
}

async fn wait_until_unreachable(cluster: &Cluster) {
    wait_for("a node has noticed the replica's end", TIMEOUT, async || {
        let answer = cluster.admin_json("a", "/v1/upstreams").await?;
        anyhow::ensure!(answer.to_string().contains(r#""unreachable""#), "{answer}");
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn new_replicas_and_nodes_move_no_caller() {
    let shops = shops(4).await;
    let mut cluster = Plan::nodes(3).routes(&[route(&shops[..2])]).start().await.unwrap();
    let first = add_for_all(&cluster, 40, 0).await;
    assert_eq!(BTreeSet::from_iter(first.iter().map(|(port, _)| port)).len(), 2);
    let assert_kept = async |cluster: &Cluster, round: usize| {
        let expected = Vec::from_iter(first.iter().map(|(port, _)| (*port, round as u64 + 1)));
        assert_eq!(add_for_all(cluster, 40, round).await, expected);
    };

    cluster.reload(&route(&shops).to_string()).await.unwrap();
    assert_kept(&cluster, 1).await;
    for name in ["d", "e"] {
        cluster.join(name).await.unwrap();
    }
    assert_kept(&cluster, 2).await;
    cluster.kill_and_detect("a").await.unwrap();
    assert_kept(&cluster, 3).await;

    let with_newcomers = add_for_all(&cluster, 120, 0).await;
    assert_eq!(BTreeSet::from_iter(with_newcomers.iter().map(|(port, _)| port)).len(), 4);
}

#[tokio::test]
async fn known_caller_needs_no_other_node() {
    let shops = shops(3).await;
    let cluster = Plan::nodes(3).routes(&[route(&shops)]).start().await.unwrap();
    let (port, _) = run(&cluster.url("a"), ANN, "add", "ann").await;
    for name in ["b", "c"] {
        cluster.freeze(name).unwrap();
    }
    assert_eq!(run(&cluster.url("a"), ANN_RENEWED, "add", "ann").await, (port, 2));
}

#[tokio::test]
async fn opaque_token_that_the_server_renews_is_the_same_caller() {
    let shops = shops(3).await;
    let cluster = Plan::nodes(2).routes(&[route(&shops)]).start().await.unwrap();
    let mut form = "grant_type=authorization_code&code=c".to_owned();
    let mut ports = BTreeSet::new();
    for (items, name) in (1..=10).zip(["a", "b"].into_iter().cycle()) {
        let issued = http::request("POST", &cluster.node(name).url("/token"), &[], form)
            .await
            .unwrap()
            .json()
            .unwrap();
        let token = format!("Bearer {}", issued["access_token"].as_str().unwrap());
        let (port, found) = run(&cluster.url("a"), &token, "add", "ann").await;
        assert_eq!(found, items);
        ports.insert(port);
        form =
            format!("grant_type=refresh_token&refresh_token={}", issued["refresh_token"].as_str().unwrap());
    }
    assert_eq!(ports.len(), 1);
}

#[tokio::test]
async fn stateless_route_spreads_one_callers_calls_and_refuses_none() {
    let mut shops = shops(2).await;
    let cluster = Plan::nodes(1).routes(&[route(&shops).toml("stateless", "true")]).start().await.unwrap();
    let url = cluster.url("a");
    assert_ne!(run(&url, ANN, "add", "ann").await.0, run(&url, ANN, "add", "ann").await.0);
    shops.remove(0).stop().await;
    for items in [2, 3] {
        assert_eq!(run(&url, ANN, "add", "ann").await, (shops[0].address.port(), items));
    }
}

#[tokio::test]
async fn caller_of_a_dead_replica_is_told_once_at_all_nodes() {
    let mut shops = shops(2).await;
    let cluster = Plan::nodes(3).routes(&[route(&shops)]).start().await.unwrap();
    let urls = cluster.urls();
    let (port, _) = run(&urls[0], ANN, "add", "ann").await;
    shops.extract_if(.., |shop| shop.address.port() == port).next().unwrap().stop().await;

    // Neither a list nor a stranger with the caller's name uses up the refusal.
    assert!(send(&urls[1], "tools/list", json!({}), ANN).await.reply().unwrap()["result"].is_object());
    assert_eq!(send(&urls[1], "tools/call", json!({"name": "add"}), ANN_FORGED).await.status, 401);

    for refused in join_all(urls.iter().map(|url| reply(url, ANN, "add", "ann"))).await {
        Refusal::StateLost.assert(&refused);
    }
    for (url, items) in urls.iter().zip(1..) {
        assert_eq!(run(url, ANN, "add", "ann").await, (shops[0].address.port(), items));
    }
}

#[tokio::test]
async fn restart_between_two_calls_is_told_only_to_callers_with_work() {
    let mut shops = shops(1).await;
    let cluster = Plan::nodes(1).routes(&[route(&shops)]).start().await.unwrap();
    let url = cluster.url("a");
    send(&url, "tools/list", json!({}), "Bearer reader").await.reply().unwrap();
    run(&url, "Bearer reader", "look", "reader").await;
    run(&url, ANN, "add", "ann").await;

    let address = shops.remove(0).stop().await;
    wait_until_unreachable(&cluster).await;
    let _restarted = Shop::start_at(address).await;

    assert_eq!(run(&url, "Bearer reader", "look", "reader").await.1, 0);
    Refusal::StateLost.assert(&reply(&url, ANN, "look", "ann").await);
    assert_eq!(run(&url, ANN, "add", "ann").await.1, 1);
}

#[tokio::test]
async fn subscription_follows_its_caller_to_another_replica() {
    let mut fixtures = Upstream::replicas(2, Upstream::fixture).await.unwrap();
    let route = |fixture: &Upstream| Route::upstream(&fixture.url);
    let cluster = Plan::nodes(2).routes(&[route(&fixtures[0])]).start().await.unwrap();
    let mut stream = listen(&cluster.url("a"), "Bearer x").await;
    cluster.reload(&route(&fixtures[1]).to_string()).await.unwrap();
    let mut assert_notified = async || {
        let changed = stream.message(TIMEOUT).await.unwrap().expect("a notification");
        assert_eq!(changed["method"], "notifications/tools/list_changed");
    };
    let trigger = async || reply(&cluster.url("b"), "Bearer x", "test_trigger_tool_change", "").await;

    Refusal::check(&trigger().await).unwrap();
    assert_notified().await;
    drop(fixtures.remove(0));
    assert_notified().await; // for the gap
    Refusal::StateLost.assert(&trigger().await);
    Refusal::check(&trigger().await).unwrap();
    assert_notified().await;
}

#[tokio::test]
async fn status_names_a_proxy_that_hides_all_callers() {
    let shops = shops(2).await;
    let config = format!("trusted_proxies = ['10.9.9.9']\n{}", route(&shops));
    let mut cluster = Plan::nodes(1).config(config).start().await.unwrap();
    let call_for_100_users = async |cluster: &Cluster| {
        for user in 0..100 {
            let client = format!("10.0.0.{user}");
            let message = mcp::call(1, "add", json!({"cart": client}));
            mcp::post(&cluster.url("a"), &[("x-forwarded-for", &client)], message).await.reply().unwrap();
        }
    };
    call_for_100_users(&cluster).await;
    cluster.wait_for_problem("a", "lasting_warning", "come from the address 127.0.0.1").await;

    cluster.kill("a").await.unwrap();
    cluster.write_config(&format!("trusted_proxies = ['127.0.0.1']\n{}", route(&shops))).unwrap();
    cluster.join("a").await.unwrap();
    call_for_100_users(&cluster).await;
    assert_eq!(cluster.problems("a").await.unwrap(), [] as [Value; 0]);
}
