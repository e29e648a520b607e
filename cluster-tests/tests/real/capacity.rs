//! Tests admission by memory and the placement of servers. The host's simulator covers the decisions.

use std::time::Duration;

use cluster_tests::chaos::state::{Client, Scope, Server};
use cluster_tests::real::{Cluster, Plan, Refusal, Route, Session, mcp, upstream, wait_until};

use super::prepare::{api_keys, open_owned_by};

const TIMEOUT: Duration = Duration::from_secs(60);

async fn wait_for_servers(cluster: &Cluster, node: &str, count: f64) {
    cluster.wait_for_metric(node, "ringway_children", &[], |running| running == count).await;
}

/// Returns a route whose server has a descendant of 100 MiB.
#[cfg(target_os = "linux")]
async fn heavy_route(arguments: &[&str]) -> Route {
    let script =
        r#"exec 3<&0; dd if=/dev/zero bs=100M count=1 | { head -c1 >/dev/null; exec "$0" "$@" 4<&0 <&3; }"#;
    let fixture = upstream::fixture_stdio().await.unwrap().remove(0);
    Route::command(&Vec::from_iter(
        ["sh", "-c", script, &fixture].iter().chain(arguments).map(|word| word.to_string()),
    ))
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn full_node_puts_saved_servers_to_sleep_and_then_refuses() {
    let ([key], file) = api_keys(["ann"]).await;
    let notes = async || heavy_route(&["--notes", "folder", "{state}"]).await.toml("sandbox", "false");
    let saved = notes().await.at("/saved").toml("state", "true");
    let callers = notes().await.at("/callers").text("state", "caller").table("auth", &[("api_keys", &file)]);
    let config = format!("max_memory = \"375MiB\"\n{saved}{callers}{}", heavy_route(&[]).await);
    let cluster = Plan::nodes(1).config(config).start().await.unwrap();
    let (node, url) = (cluster.listen("a"), cluster.url("a"));

    let mut sleepers = Vec::new();
    for client in
        [Client::new(Server::File, None).at("/saved"), Client::new(Server::File, Some(&key)).at("/callers")]
    {
        let client = client.open(node).await.unwrap();
        client.write(node, 1).await.unwrap();
        sleepers.push(client);
    }
    let mut residents = Vec::new();
    for _ in 0..2 {
        let resident = Session::open(&url).await.unwrap();
        resident.count(&url, 1).await.unwrap();
        residents.push(resident);
    }

    let token = format!("Bearer {key}");
    for path in ["/mcp", "/callers"] {
        let refused =
            mcp::post(&cluster.node("a").url(path), &[("authorization", &token)], &mcp::initialize(1)).await;
        let data = &refused.reply().unwrap()["error"]["data"];
        assert_eq!([&data["reason"], &data["limit"]], ["overloaded", "max_memory"], "{path}");
        assert_eq!(refused.headers["retry-after"], "5", "{path}");
    }
    for resident in &residents {
        assert_eq!(resident.count(&url, 2).await.unwrap(), 2);
    }
    residents[0].delete(&url).await.unwrap();
    for sleeper in sleepers {
        sleeper.expect_refusal(node, Refusal::Restarted).await;
        assert_eq!(sleeper.read(node).await.unwrap(), [1]);
    }
}

#[tokio::test]
async fn saved_servers_move_to_a_new_node_and_survive_its_end() {
    let (keys, file) = api_keys(["ann", "bob", "cyd"]).await;
    let callers = Server::File.route(Scope::Caller, &[]).await.unwrap();
    let routes = [
        callers.table("auth", &[("api_keys", &file)]).toml("sandbox", "false"),
        Server::File.route(Scope::Session, &[]).await.unwrap(),
        Server::Capability.route(Scope::Session, &[]).await.unwrap(),
        Server::File.route(Scope::Session, &[]).await.unwrap().at("/pinned").toml("rebalance", "false"),
        Route::command(&upstream::fixture_stdio().await.unwrap()),
    ];
    let mut cluster = Plan::nodes(1).routes(&routes).start().await.unwrap();
    let (node, url) = (cluster.listen("a"), cluster.url("a"));
    let (mut clients, mut unsaved) = (Vec::new(), Vec::new());
    for key in &keys {
        let own = |server| Client::new(server, None);
        for client in [
            Client::new(Server::File, Some(key)),
            own(Server::File),
            own(Server::Capability),
            own(Server::File).at("/pinned"),
        ] {
            clients.push(client.open(node).await.unwrap().repeating());
        }
        let session = Session::open(&url).await.unwrap();
        session.count(&url, 1).await.unwrap();
        unsaved.push(session);
    }
    let mut written = Vec::new();
    let mut write_all = async || {
        written.push(written.len() as u64);
        for client in &clients {
            client.write(node, written.len() as u64 - 1).await.unwrap();
            assert_eq!(client.read(node).await.unwrap(), written, "{}", client.path());
            // Only a server that exports its whole state moves without a refusal.
            let is_exported = client.path() == Server::Capability.path(Scope::Session);
            let may_move = !is_exported && client.path() != "/pinned";
            assert!(client.take_refusals() == 0 || may_move, "{}", client.path());
        }
    };
    let routes_at = async |cluster: &Cluster, node: &str| {
        let listing = cluster.admin_json("a", "/v1/servers").await.unwrap();
        let servers = listing["servers"].as_array().unwrap().iter().filter(|server| server["node"] == node);
        Vec::from_iter(servers.map(|server| server["route"].as_str().unwrap().to_owned()))
    };

    write_all().await;
    cluster.join("b").await.unwrap();
    wait_until("each saved route has moved a server without a call", TIMEOUT, async || {
        let moved = routes_at(&cluster, "b").await;
        clients[..3].iter().all(|client| moved.iter().any(|route| route == client.path()))
    })
    .await;
    write_all().await;
    assert!(!routes_at(&cluster, "b").await.contains(&"/pinned".to_owned()));

    cluster.join("c").await.unwrap();
    let (exit, ()) = tokio::join!(cluster.terminate("b", TIMEOUT), write_all());
    assert!(exit.unwrap().success());
    write_all().await;

    assert!(!routes_at(&cluster, "c").await.is_empty());
    cluster.join("b").await.unwrap();
    cluster.kill_and_detect("c").await.unwrap();
    write_all().await;
    for session in unsaved {
        assert_eq!(session.count(&url, 2).await.unwrap(), 2);
    }
    for client in &clients {
        client.close(node).await.unwrap();
    }
}

#[tokio::test]
async fn full_owner_runs_a_sessions_server_at_a_node_with_room() {
    let route = Route::command(&upstream::fixture_stdio().await.unwrap()).number("max_sessions", 1);
    let mut cluster = Plan::nodes(2).routes(&[route]).start().await.unwrap();
    let url = cluster.url("b");
    let inherited = open_owned_by(&cluster, "a", "/mcp").await;
    let resident = open_owned_by(&cluster, "b", "/mcp").await;
    resident.count(&url, 1).await.unwrap();
    cluster.terminate("a", TIMEOUT).await.unwrap();
    cluster.join("c").await.unwrap();

    wait_until("the call finds room", TIMEOUT, async || inherited.count(&url, 1).await.is_ok()).await;
    assert_eq!(inherited.count(&url, 2).await.unwrap(), 2);
    assert_eq!(cluster.owner("b", &inherited.id).await.unwrap(), "b");
    wait_for_servers(&cluster, "c", 1.0).await;
    assert_eq!(resident.count(&url, 2).await.unwrap(), 2);

    // The loss of unsaved state is reported, as it is for a local process.
    resident.delete(&url).await.unwrap();
    cluster.terminate("c", TIMEOUT).await.unwrap();
    inherited.expect_refusal(&url, "count", Refusal::StateLost).await;
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn full_node_refuses_new_sessions_and_keeps_the_others() {
    let server = upstream::Upstream::fixture().await.unwrap();
    let routes =
        format!("{}{}", Route::merge(&[("/member", "")]), Route::upstream(&server.url).at("/member"));
    let cluster = Plan::nodes(1).config(&routes).start().await.unwrap();
    let url = cluster.url("a");
    let resident = Session::open(&url).await.unwrap();

    cluster.write_config(&format!("max_memory = '1MiB'\n{routes}")).unwrap();
    cluster.wait_for_metric("a", "ringway_memory_limit_bytes", &[], |limit| limit < 1e7).await;
    for path in ["/mcp", "/member"] {
        let refusal = mcp::post(&cluster.node("a").url(path), &[], mcp::initialize(1)).await.reply().unwrap();
        let data = &refusal["error"]["data"];
        assert_eq!([&data["reason"], &data["limit"]], ["overloaded", "max_memory"], "{refusal}");
    }
    assert_eq!(resident.count(&url, 1).await.unwrap(), 1);

    cluster.write_config(&routes).unwrap();
    wait_until("sessions open again", TIMEOUT, async || Session::open(&url).await.is_ok()).await;
}
