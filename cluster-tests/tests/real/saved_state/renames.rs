//! Tests `state_name`, with which a renamed route keeps its states.

use std::cell::{Cell, RefCell};
use std::net::SocketAddr;

use cluster_tests::chaos::state::{Client, Server};
use cluster_tests::real::{Cluster, Plan, Refusal, Route, binaries, places, wait_for, wait_until};
use serde_json::{Value, json};

use super::TIMEOUT;
use crate::prepare::api_keys;

const SCOPES: [&str; 2] = ["caller", "shared"];

async fn route(path: &str, scope: &str, key_file: &str) -> Route {
    let fixture = binaries::fixture_mcp().await.unwrap().display().to_string();
    let command = [&fixture, "--notes", "folder", "{state}"].map(String::from);
    let route = Route::command(&command).at(path).text("state", scope);
    route.toml("sandbox", "false").toml("serial_calls", "true").table("auth", &[("api_keys", key_file)])
}

/// Returns the routes `/PREFIX-caller` and `/PREFIX-shared`, whose states are named after the prefix `old`.
async fn config(prefix: &str, key_file: &str) -> String {
    let mut config = String::new();
    for scope in SCOPES {
        let mut route =
            route(&format!("/{prefix}-{scope}"), scope, key_file).await.text("state_history", "1d");
        if prefix != "old" {
            route = route.text("state_name", &format!("/old-{scope}"));
        }
        config += &route.to_string();
    }
    config
}

fn client(key: &str, path: &str) -> Client {
    Client::new(Server::File, Some(key)).at(path)
}

async fn run_state(cluster: &Cluster, arguments: &[&str]) -> String {
    cluster.run_cli("a", &[&["state"], arguments].concat()).await.assert_code(0).stdout
}

/// Returns the sorted ids of all states, and asserts that no state is orphaned.
async fn state_ids(cluster: &Cluster) -> Vec<String> {
    let list = cluster.admin_json("a", "/v1/state").await.unwrap();
    assert_eq!(list["warnings"], json!([]));
    let mut ids = Vec::from_iter(list["states"].as_array().unwrap().iter().map(|row| row["id"].to_string()));
    ids.sort();
    ids
}

/// The acknowledged writes to one state.
#[derive(Default)]
struct Notes {
    latest: Cell<u64>,
    written: RefCell<Vec<u64>>,
}

impl Notes {
    /// Writes the next number, and asserts that the client then reads all acknowledged ones.
    async fn write(&self, client: &Client, node: SocketAddr) {
        self.latest.set(self.latest.get() + 1);
        let number = self.latest.get();
        // A renaming restarts the server between any two calls.
        let client = client.repeating();
        client.write(node, number).await.unwrap();
        self.written.borrow_mut().push(number);

        let expected = self.written.borrow().clone();
        let read = client.read(node).await.unwrap();
        assert!(expected.iter().all(|number| read.contains(number)), "{}: {read:?}", client.path());
    }
}

#[tokio::test]
async fn reload_renames_routes_under_writes() {
    let ([key], file) = api_keys(["ann"]).await;
    let cluster = Plan::nodes(2).config(config("old", &file).await).start().await.unwrap();
    let (a, b) = (cluster.listen("a"), cluster.listen("b"));
    let mut states = Vec::new();
    for scope in SCOPES {
        let (old, notes) = (client(&key, &format!("/old-{scope}")).open(a).await.unwrap(), Notes::default());
        notes.write(&old, a).await;
        states.push((scope, old, notes));
    }
    let ids = state_ids(&cluster).await;

    let is_done = Cell::new(false);
    let writing_at_old_paths = async {
        while !is_done.get() {
            for (_, old, notes) in &states {
                notes.write(old, a).await;
            }
        }
    };
    let renaming = async {
        cluster.write_config(&config("new", &file).await).unwrap();
        for (scope, _, notes) in &states {
            let sessionless = client(&key, &format!("/new-{scope}"));
            let new = wait_for("the new path", TIMEOUT, async || sessionless.open(b).await).await;
            for client in [&new, &sessionless, &new] {
                notes.write(client, b).await;
            }
        }
        // The processes move to the new paths, although the old sessions stay open.
        wait_until("only the new routes have processes", TIMEOUT, async || {
            let servers = cluster.admin_json("a", "/v1/servers").await.unwrap().to_string();
            SCOPES.iter().all(|scope| servers.contains(&format!("/new-{scope}")))
                && !servers.contains("/old-")
        })
        .await;
        is_done.set(true);
    };
    tokio::join!(writing_at_old_paths, renaming);

    for (_, old, notes) in &states {
        notes.write(old, b).await;
    }
    assert_eq!(state_ids(&cluster).await, ids);
    for name in ["caller:ann", "shared"] {
        let history = async |prefix| {
            let list = run_state(&cluster, &["history", &format!("/{prefix}-{name}"), "--json"]).await;
            serde_json::from_str::<Value>(&list).unwrap()
        };
        let (by_path, by_state_name) = (history("new").await, history("old").await);
        assert_eq!(by_path["id"], by_state_name["id"]);
        assert!(by_path["versions"].as_array().unwrap().len() > 3, "{by_path}");
    }
}

#[tokio::test]
async fn nodes_with_different_paths_share_states() {
    let ([key], file) = api_keys(["ann"]).await;
    let old_config = places::scratch_file("old.toml", config("old", &file).await).unwrap();
    let new_config = places::scratch_file("new.toml", config("new", &file).await).unwrap();
    let mut cluster = Plan::nodes(0).start().await.unwrap();
    for name in ["a", "b"] {
        let state_dir = format!("RINGWAY_STATE_DIR={}", cluster.state_home(name).display());
        cluster.set_wrapper(name, vec!["env".to_owned(), state_dir]);
        cluster.add(name, &["--config", old_config.to_str().unwrap()]).await.unwrap();
    }
    cluster.settled().await.unwrap();
    let notes = SCOPES.map(|_| Notes::default());
    let write = async |prefix: &str, node: SocketAddr| {
        for (scope, notes) in SCOPES.iter().zip(&notes) {
            let sessionless = client(&key, &format!("/{prefix}-{scope}"));
            notes.write(&sessionless.open(node).await.unwrap(), node).await;
            notes.write(&sessionless, node).await;
        }
    };
    write("old", cluster.listen("a")).await;
    let ids = state_ids(&cluster).await;

    for name in ["a", "b"] {
        assert!(cluster.terminate(name, TIMEOUT).await.unwrap().success());
        cluster.add(name, &["--config", new_config.to_str().unwrap()]).await.unwrap();
        cluster.settled().await.unwrap();
        // The node that has the old paths runs the processes, and the other node must join them.
        if name == "a" {
            write("old", cluster.listen("b")).await;
            write("new", cluster.listen("a")).await;
            write("old", cluster.listen("b")).await;
        }
    }
    write("new", cluster.listen("b")).await;
    assert_eq!(state_ids(&cluster).await, ids);
}

#[tokio::test]
async fn states_move_to_and_from_a_route_with_a_state_name() {
    let (keys, file) = api_keys(["ann", "bob", "eve"]).await;
    let other = route("/other", "caller", &file).await;
    let unnamed = route("/new", "caller", &file).await;
    let cluster = Plan::nodes(1).config(format!("{other}{unnamed}")).start().await.unwrap();
    let node = cluster.listen("a");
    for (number, (key, path)) in (0..).zip(keys.iter().zip(["/other", "/other", "/new"])) {
        client(key, path).write(node, number).await.unwrap();
    }
    let assert_all_at = async |path: &str| {
        for (number, key) in (0..).zip(&keys) {
            assert_eq!(client(key, path).read(node).await.unwrap(), [number]);
        }
        state_ids(&cluster).await;
    };

    let (named, last) = (
        unnamed.text("state_name", "/mcp"),
        route("/last", "caller", &file).await.text("state_name", "/last"),
    );
    cluster.write_config(&format!("{named}{last}")).unwrap();
    cluster.wait_for_log("a", r#"if it was renamed, set `state_name = "/other"`"#).await;
    cluster.wait_for_log("a", "the route /new has another `state_name` now").await;

    let plan = cluster.admin_json("a", "/v1/state-move?from=/other&to=/new").await.unwrap();
    let planned =
        plan["moves"].as_array().unwrap().iter().map(|row| {
            format!("moved {} to {}\n", row["from"].as_str().unwrap(), row["to"].as_str().unwrap())
        });
    let moved = run_state(&cluster, &["move", "/other", "/new", "--yes"]).await;
    assert_eq!(moved, planned.collect::<String>());
    assert!(moved.contains("moved /other:ann to /mcp:ann"), "{moved}");
    assert_eq!(run_state(&cluster, &["move", "/new", "/new", "--yes"]).await, "moved /new:eve to /mcp:eve\n");
    // Only Eve has used a server of this route.
    client(&keys[2], "/new").expect_refusal(node, Refusal::Restarted).await;
    assert_all_at("/new").await;

    run_state(&cluster, &["move", "/new:ann", "/last", "--yes"]).await;
    run_state(&cluster, &["move", "/mcp:bob", "/last:bob", "--yes"]).await;
    assert_eq!(
        run_state(&cluster, &["move", "/new", "/last", "--yes"]).await,
        "moved /mcp:eve to /last:eve\n"
    );
    assert_all_at("/last").await;
}
