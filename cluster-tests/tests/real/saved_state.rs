//! What servers over stdio keep goes on with their session at other nodes: files, and what a server gives out itself.

use std::convert::Infallible;
use std::path::Path;
use std::sync::{
    Arc,
    atomic::{AtomicU32, Ordering},
};
use std::time::Duration;

use cluster_tests::real::binaries;
use cluster_tests::real::chromium;
use cluster_tests::real::cluster::{Cluster, Plan};
use cluster_tests::real::cpu::Cost;
use cluster_tests::real::marked;
use cluster_tests::real::mcp::{Session, call};
use cluster_tests::real::places;
use cluster_tests::real::prepared::npm;
use cluster_tests::real::route::Route;
use cluster_tests::real::wait::{wait_for, wait_until};
use http_body_util::Full;
use hyper::body::{Bytes, Incoming};
use hyper::{Method, Request, Response, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use super::prepare::opened_at;

const SOON: Duration = Duration::from_secs(60);

/// A cluster whose servers' folders are below one of the test's, and the mark of its children.
async fn cluster_of(nodes: usize, route: Route, env: &[(&str, &str)], dir: &Path) -> (Cluster, String) {
    let mark = marked::new("saved");
    let all: Vec<_> = env.iter().copied().chain([(marked::VARIABLE, mark.as_str())]).collect();
    let config = format!("state_dir = {:?}\n{}", dir.to_str().unwrap(), route.env(&all));
    (Plan::nodes(nodes).config(config).start().await.unwrap(), mark)
}

fn memory() -> Route {
    let npm = npm("typescript").unwrap();
    let script = npm.module("@modelcontextprotocol/server-memory/dist/index.js");
    Route::command(&["node".to_owned(), script.to_str().unwrap().to_owned()]).toml("state", "true")
}

const GRAPH: [(&str, &str); 1] = [("MEMORY_FILE_PATH", "{state}/graph.jsonl")];

/// Does something that changes a server's state, and waits until the other nodes have that.
async fn saved<T>(cluster: &Cluster, change: impl Future<Output = T>) -> T {
    let count = async || {
        let labels = [("outcome", "saved")];
        cluster.metric_of_all("ringway_saved_states_total", &labels).await.unwrap_or_default()
    };
    let before = count().await;
    let changed = change.await;
    wait_until("the change is saved", SOON, async || count().await > before).await;
    changed
}

/// Waits until so many nodes have a copy of a session's folder with this text in it.
async fn copied(dir: &Path, nodes: usize, text: &str) {
    let is_in = |copy: &Vec<u8>| copy.windows(text.len()).any(|part| part == text.as_bytes());
    let have = async || copies(dir).iter().filter(|copy| is_in(copy)).count() == nodes;
    wait_until(&format!("{nodes} nodes have a copy with {text:?}"), SOON, have).await;
}

/// The copies of folders below that one, which has a folder of each node.
fn copies(dir: &Path) -> Vec<Vec<u8>> {
    let below = |folder: &Path| std::fs::read_dir(folder).into_iter().flatten().flatten().collect::<Vec<_>>();
    let all = below(dir).into_iter().flat_map(|root| below(&root.path()));
    let copies = all.filter(|entry| entry.file_name().to_str().unwrap().starts_with("copy-"));
    copies.filter_map(|entry| std::fs::read(entry.path()).ok()).collect()
}

async fn remember(session: &Session, url: &str, id: u64, name: &str) {
    let entities = json!({"entities": [{"name": name, "entityType": "person", "observations": []}]});
    session.call(url, id, "create_entities", entities).await.unwrap();
}

#[tokio::test]
#[ignore = "needs Node.js"]
async fn a_servers_files_follow_its_session_when_its_node_is_killed_or_leaves() {
    let _cpu = Cost::QuarterCore.reserve().await;
    let route = memory();
    let dir = places::scratch("state").unwrap();
    let (mut cluster, _) = cluster_of(3, route, &GRAPH, &dir).await;
    let session = opened_at(&cluster, "a", "/mcp").await;
    remember(&session, &cluster.url("b"), 2, "Ann").await;
    copied(&dir, 3, "Ann").await;
    cluster.kill_noticed("a").await.unwrap();
    let url = cluster.url("c");
    let answer = session.post(&url, &call(3, "read_graph", json!({}))).await.unwrap();
    let messages = answer.messages().unwrap();
    let notice = &messages[0]["params"];
    assert!(notice["data"].as_str().unwrap_or_default().contains("begun anew"), "{messages:?}");
    assert!(answer.reply().unwrap().to_string().contains("Ann"), "{messages:?}");

    remember(&session, &url, 4, "Bob").await;
    copied(&dir, 2, "Bob").await;
    let owner = cluster.owner("c", &session.id).await.unwrap();
    let listed = cluster.admin_json(&owner, "/v1/sessions").await.unwrap();
    assert!(listed["sessions"][0]["saved"]["bytes"].as_u64().unwrap() > 0, "{listed}");
    assert!(cluster.drain(&owner, SOON).await.unwrap().success());
    let url = cluster.urls().remove(0);
    let answer = session.post(&url, &call(5, "read_graph", json!({}))).await.unwrap();
    let text = answer.text();
    assert!(text.contains("Ann") && text.contains("Bob") && !text.contains("begun anew"), "{text}");
}

#[tokio::test]
#[ignore = "needs Node.js"]
async fn a_rolling_restart_loses_no_file_and_no_call() {
    let _cpu = Cost::HalfCore.reserve().await;
    let route = memory();
    let dir = places::scratch("state").unwrap();
    let (mut cluster, _) = cluster_of(3, route, &GRAPH, &dir).await;
    let mut clients = JoinSet::new();
    let (is_over, urls) = (Arc::new(AtomicU32::new(0)), cluster.urls());
    for (client, url) in urls.iter().cloned().enumerate() {
        // They use the two nodes that are not being restarted: what is tried here is the sessions' way, not the clients'.
        let (is_over, session) = (is_over.clone(), Session::open(&url).await.unwrap());
        let others = urls.clone();
        clients.spawn(async move {
            let mut calls = 0;
            while is_over.load(Ordering::Relaxed) < 3 {
                let restarting = is_over.load(Ordering::Relaxed) as usize;
                let url = &others[(restarting + 1 + client % 2) % 3];
                calls += 1;
                remember(&session, url, calls, &format!("{client}-{calls}")).await;
            }
            (session, calls, client)
        });
    }
    for (at, name) in ["a", "b", "c"].into_iter().enumerate() {
        assert!(cluster.drain(name, SOON).await.unwrap().success());
        let listen = urls[at].trim_start_matches("http://").trim_end_matches("/mcp").to_owned();
        cluster.add(name, &["--listen", &listen]).await.unwrap();
        cluster.settled().await.unwrap();
        is_over.fetch_add(1, Ordering::Relaxed);
    }
    while let Some(client) = clients.join_next().await {
        let (session, calls, client) = client.unwrap();
        let graph = session.call(&cluster.url("a"), calls + 1, "read_graph", json!({})).await.unwrap();
        for call in 1..=calls {
            let entity = format!("\"{client}-{call}\"");
            let times = graph.matches(&entity).count() + graph.matches(&entity.replace('"', "\\\"")).count();
            assert!(times > 0, "{entity} is missing: {graph}");
        }
    }
}

#[tokio::test]
async fn the_demo_server_counts_on_after_the_end_of_anything() {
    let program = binaries::ringway().await.unwrap().to_str().unwrap().to_owned();
    let dir = places::scratch("state").unwrap();
    let route = Route::command(&[program, "mcp-demo".to_owned()]);
    let (mut cluster, mark) = cluster_of(3, route, &[], &dir).await;
    let session = opened_at(&cluster, "a", "/mcp").await;
    let count = async |cluster: &Cluster, id: u64| {
        let url = cluster.urls().pop().unwrap();
        saved(cluster, session.call(&url, id, "count", json!({}))).await.unwrap()
    };
    assert_eq!(count(&cluster, 1).await, "1");
    marked::kill_all(&mark);
    assert_eq!(count(&cluster, 2).await, "2", "after its process was killed");
    cluster.kill_noticed("a").await.unwrap();
    assert_eq!(count(&cluster, 3).await, "3", "after its node was killed");
    let owner = cluster.owner(&cluster.names()[0], &session.id).await.unwrap();
    assert!(cluster.drain(&owner, SOON).await.unwrap().success());
    let url = cluster.urls().remove(0);
    assert_eq!(session.call(&url, 4, "count", json!({})).await.unwrap(), "4", "after its node has left");
}

/// A shop that knows who has signed in by a cookie, and counts orders.
async fn shop(orders: Arc<AtomicU32>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let answer = move |request: Request<Incoming>| {
        let cookie = request.headers().get("cookie").and_then(|value| value.to_str().ok());
        let who = cookie.and_then(|cookie| cookie.strip_prefix("user=")).unwrap_or("nobody").to_owned();
        let mut response = Response::builder().header("content-type", "text/html");
        match (request.method(), request.uri().path()) {
            (&Method::POST, "/order") => drop(orders.fetch_add(1, Ordering::Relaxed)),
            (_, "/sign-in") => response = response.header("set-cookie", "user=Ann; Max-Age=9999"),
            _ => {}
        }
        let page = format!("<!doctype html><title>Shop</title><p>Signed in: {who}</p>");
        async move { Ok::<_, Infallible>(response.body(Full::new(Bytes::from(page))).unwrap()) }
    };
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(
                http1::Builder::new().serve_connection(TokioIo::new(stream), service_fn(answer.clone())),
            );
        }
    });
    url
}

#[tokio::test]
#[ignore = "needs Chromium"]
async fn a_browser_stays_signed_in_and_orders_once() {
    let _cpu = Cost::HalfCore.reserve().await;
    let mut command = chromium::playwright_stdio().unwrap();
    command.pop(); // its folder for files
    command.extend(["{state}", "--caps", "storage"].map(str::to_owned));
    let orders = Arc::new(AtomicU32::new(0));
    let (shop, dir) = (shop(orders.clone()).await, places::scratch("state").unwrap());
    let by = |tool: &str| {
        format!("{{ tool = {tool:?}, arguments = {{ filename = \"{{state}}/signed-in.json\" }} }}")
    };
    let route = Route::command(&command)
        .toml("state", "true")
        .toml("save_state", &by("browser_storage_state"))
        .toml("load_state", &by("browser_set_storage_state"));
    let (mut cluster, mark) = cluster_of(3, route, &[], &dir).await;
    let session = opened_at(&cluster, "a", "/mcp").await;
    let mut id = 0;
    let mut ask = async |url: &str, tool: &str, arguments: Value| {
        id += 1;
        session.call(url, id, tool, arguments).await
    };
    let url = cluster.url("c");
    ask(&url, "browser_navigate", json!({"url": format!("{shop}/sign-in")})).await.unwrap();
    let order = "() => { localStorage.setItem('cart', 'one tea'); return fetch('/order', { method: 'POST' }).then(() => 'ordered'); }";
    let ordered = ask(&url, "browser_evaluate", json!({"function": order})).await.unwrap();
    assert!(ordered.contains("ordered"), "{ordered}");
    copied(&dir, 3, "one tea").await;
    for round in 0..3 {
        match round {
            0 => marked::kill_all(&mark),
            1 => cluster.kill_noticed("a").await.unwrap(),
            _ => {
                let owner = cluster.owner(&cluster.names()[0], &session.id).await.unwrap();
                assert!(cluster.drain(&owner, SOON).await.unwrap().success());
            }
        }
        let url = cluster.urls().pop().unwrap();
        let look = json!({"function": "() => document.body.innerText + ' ' + localStorage.getItem('cart')"});
        let seen = wait_for("the browser is there", SOON, async || {
            // One that comes while the owner learns of its child's end may have run.
            ask(&url, "browser_navigate", json!({"url": &shop})).await?;
            let seen = ask(&url, "browser_evaluate", look.clone()).await?;
            anyhow::ensure!(seen.contains("Signed in"), "{seen}");
            Ok(seen)
        })
        .await;
        assert!(seen.contains("Signed in: Ann") && seen.contains("one tea"), "round {round}: {seen}");
    }
    assert_eq!(orders.load(Ordering::Relaxed), 1);
}
