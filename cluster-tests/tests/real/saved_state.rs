//! Tests that saved state follows its session across nodes and versions. `chaos` covers faults under load.

mod callers;
mod disks;
mod history;
mod outages;
mod renames;
mod rollouts;
mod shared;

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use cluster_tests::chaos::state::{Client, Scope, Server, Workload};
use cluster_tests::real::{
    Cluster, Cost, Plan, Refusal, Route, binaries, chromium, marked, places, prepared, server, wait_for,
};
use hyper::body::Incoming;
use hyper::{Method, Request, Response};
use serde_json::{Value, json};

use super::prepare::{api_keys, open_owned_by};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Starts three nodes and returns them with their children's marker.
async fn start_cluster(route: Route) -> (Cluster, String) {
    let mark = marked::new("saved");
    (Plan::nodes(3).routes(&[route.env(&[(marked::VARIABLE, &mark)])]).start().await.unwrap(), mark)
}

#[tokio::test]
#[ignore = "needs other versions of Ringway"]
async fn state_survives_upgrade_from_0_8_0_and_rollback() {
    upgrade_and_roll_back("0.8.0").await;
}

/// Replaces each node of a released version with the current one, and back, while some states are being written.
/// Besides the states of sessions, there is one of a caller and a shared one, with clients of both eras.
async fn upgrade_and_roll_back(version: &str) {
    let _cpu = Cost::HalfCore.reserve().await;
    let scopes = ["caller", "shared"];
    let servers = [Server::File, Server::Capability];
    let mut routes = Vec::new();
    for server in servers {
        routes.push(server.route(Scope::Session, &[]).await.unwrap());
    }
    let ([ann, bob], key_file) = api_keys(["ann", "bob"]).await;
    let fixture = binaries::fixture_mcp().await.unwrap().display().to_string();
    for scope in scopes {
        let route = Route::command(&[&fixture, "--notes", "folder", "{state}"].map(String::from));
        let route = route.at(&format!("/{scope}")).text("state", scope).toml("sandbox", "false");
        routes.push(route.table("auth", &[("api_keys", &key_file)]));
    }

    let release = prepared::ringway(version).unwrap();
    let mut plan = Plan::nodes(3).routes(&routes).program(release.clone()).name_edition();
    for name in ["a", "b", "c"] {
        let state_dir = format!("RINGWAY_STATE_DIR={}", places::scratch("state").unwrap().display());
        plan = plan.wrapper(name, vec!["env".to_owned(), state_dir]);
    }
    let mut cluster = plan.start().await.unwrap();
    let mut busy = Workload::new(cluster.listen_addrs(), 1);
    for scope in scopes {
        let client = |key| Client::new(Server::File, Some(key)).at(&format!("/{scope}"));
        let first = client(&ann).open(cluster.listen("a")).await.unwrap();
        let second = client(if scope == "shared" { &bob } else { &ann });
        busy.add_writers([first, second.open(cluster.listen("b")).await.unwrap(), client(&ann)], None);
    }

    // The first group is read after the upgrade. The second stays idle until after the rollback.
    let mut idle = Vec::new();
    for server in servers.repeat(2) {
        busy.add(server, None).await.unwrap();
        for node in cluster.listen_addrs() {
            let client = Client::new(server, None).open(node).await.unwrap();
            client.write(node, idle.len() as u64).await.unwrap();
            idle.push(client);
        }
    }
    busy.verify().await.unwrap();
    let upgrade = ("upgrade", binaries::ringway().await.unwrap(), idle.len() / 2);
    for (step, program, read) in [upgrade, ("rollback", release, idle.len())] {
        cluster.set_program(program);
        for name in cluster.names() {
            let mut node = cluster.take(&name);
            busy.set_nodes(cluster.listen_addrs());
            busy.burst(Duration::from_millis(50)).await;
            assert!(node.process.terminate(TIMEOUT).await.unwrap().success());
            cluster.join(&name).await.unwrap();
            busy.set_nodes(cluster.listen_addrs());
            busy.verify().await.unwrap_or_else(|error| panic!("{step} of {name}: {error:#}"));
        }
        for (number, client) in (0..).zip(&idle[..read]) {
            // Whether the restart is reported depends on the version of the session's owner.
            let notes = client.repeating().read(cluster.listen("a")).await.map_err(|error| error.to_string());
            assert_eq!(notes, Ok(vec![number]), "idle at {} after the {step}", client.path());
        }
    }
    println!("{busy}");
}

#[tokio::test]
async fn demo_counter_survives_loss_of_all_but_one_node() {
    let program = binaries::ringway().await.unwrap().to_str().unwrap().to_owned();
    let route = Route::command(&[program, "mcp-demo".to_owned()]);
    let (mut cluster, mark) = start_cluster(route).await;
    let session = open_owned_by(&cluster, "a", "/mcp").await;
    let count = async |cluster: &Cluster, id: u64| {
        let url = cluster.urls().pop().unwrap();
        session.call(&url, id, "count", json!({})).await.unwrap()
    };
    assert_eq!(count(&cluster, 1).await, "1");
    marked::kill_all(&mark);
    // Wait until the owner has noticed the exit.
    cluster.wait_for_total("ringway_children", &[], |children| children == 0.0).await;
    assert_eq!(count(&cluster, 2).await, "2", "after its process was killed");
    cluster.kill_and_detect("a").await.unwrap();
    assert_eq!(count(&cluster, 3).await, "3", "after its node was killed");
    let owner = cluster.owner(&cluster.names()[0], &session.id).await.unwrap();
    assert!(cluster.drain(&owner, TIMEOUT).await.unwrap().success());
    let url = cluster.urls().remove(0);
    assert_eq!(session.call(&url, 4, "count", json!({})).await.unwrap(), "4", "after its node has left");
}

/// Starts a web shop that identifies users by a cookie and counts orders.
async fn shop(orders: Arc<AtomicU32>) -> String {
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
        std::future::ready(response.body(page).unwrap())
    };
    format!("http://{}", server::start(answer).await)
}

#[tokio::test]
#[ignore = "needs Chromium"]
async fn browser_login_survives_failover_without_replay() {
    let _cpu = Cost::HalfCore.reserve().await;
    let mut command = chromium::playwright_stdio().unwrap();
    command.pop(); // replace the output directory
    command.extend(["{state}", "--caps", "storage"].map(str::to_owned));
    let orders = Arc::new(AtomicU32::new(0));
    let shop = shop(orders.clone()).await;
    let by = |tool: &str| {
        format!("{{ tool = {tool:?}, arguments = {{ filename = \"{{state}}/signed-in.json\" }} }}")
    };
    let route = Route::command(&command)
        .toml("state", "true")
        .toml("save_state", &by("browser_storage_state"))
        .toml("load_state", &by("browser_set_storage_state"));
    let (mut cluster, mark) = start_cluster(route).await;
    let session = open_owned_by(&cluster, "a", "/mcp").await;
    let mut id = 0;
    let mut send_request = async |url: &str, tool: &str, arguments: Value| {
        id += 1;
        session.call(url, id, tool, arguments).await
    };
    let url = cluster.url("c");
    send_request(&url, "browser_navigate", json!({"url": format!("{shop}/sign-in")})).await.unwrap();
    let order = "() => { localStorage.setItem('cart', 'one tea'); return fetch('/order', { method: 'POST' }).then(() => 'ordered'); }";
    let ordered = send_request(&url, "browser_evaluate", json!({"function": order})).await.unwrap();
    assert!(ordered.contains("ordered"), "{ordered}");
    for round in 0..3 {
        match round {
            0 => marked::kill_all(&mark),
            1 => cluster.kill_and_detect("a").await.unwrap(),
            _ => {
                let owner = cluster.owner(&cluster.names()[0], &session.id).await.unwrap();
                assert!(cluster.drain(&owner, TIMEOUT).await.unwrap().success());
            }
        }
        let url = cluster.urls().pop().unwrap();
        session.wait_for_refusal(&url, "browser_snapshot", Refusal::StateLost).await;
        let look = json!({"function": "() => document.body.innerText + ' ' + localStorage.getItem('cart')"});
        let seen = wait_for("the browser is there", TIMEOUT, async || {
            send_request(&url, "browser_navigate", json!({"url": &shop})).await?;
            let seen = send_request(&url, "browser_evaluate", look.clone()).await?;
            anyhow::ensure!(seen.contains("Signed in"), "{seen}");
            Ok(seen)
        })
        .await;
        assert!(seen.contains("Signed in: Ann") && seen.contains("one tea"), "round {round}: {seen}");
    }
    assert_eq!(orders.load(Ordering::Relaxed), 1);
}
