//! Tests the commands that undo a change or move a state, and that a history outlasts an upgrade.

use std::time::Duration;

use cluster_tests::chaos::state::{Client, Scope, Server};
use cluster_tests::real::mcp::{self, result_text};
use cluster_tests::real::{Cluster, Plan, Route, binaries, places, prepared, run_ringway, wait_for};
use serde_json::json;

use crate::prepare::api_keys;
use crate::released::full_stop::{self, Stop};

const TIMEOUT: Duration = Duration::from_secs(60);
const NOTICE: &str = "An operator has replaced";

/// Returns a route with state per caller, and the client of its caller `ann`.
async fn route_for_ann(server: Server) -> (Route, Client) {
    let ([key], file) = api_keys(["ann"]).await;
    let route = server.route(Scope::Caller, &[]).await.unwrap().toml("sandbox", "false");
    (route.table("auth", &[("api_keys", &file)]), Client::new(server, Some(&key)))
}

async fn run_state(cluster: &Cluster, arguments: &[&str]) -> String {
    cluster.run_cli("b", &[&["state"], arguments].concat()).await.assert_code(0).stdout
}

/// Returns the times that `ringway state history` prints, the oldest first.
async fn version_times(cluster: &Cluster, name: &str) -> Vec<String> {
    let table = run_state(cluster, &["history", name]).await;
    table.lines().skip(1).map(|line| line.split(' ').next().unwrap().to_owned()).collect()
}

#[tokio::test]
#[ignore = "needs server-memory"]
async fn one_command_brings_back_a_deleted_graph() {
    let (route, ann) = route_for_ann(Server::Memory).await;
    let mut cluster = Plan::nodes(3).routes(&[route.text("state_history", "1d")]).start().await.unwrap();
    let node = cluster.listen("b");
    let ann = ann.open(cluster.listen("a")).await.unwrap();
    ann.write(node, 1).await.unwrap();
    ann.write(node, 2).await.unwrap();
    let name = format!("{}:ann", ann.path());
    let before = version_times(&cluster, &name).await.pop().unwrap();
    ann.call(node, "delete_entities", json!({"entityNames": ["notes"]})).await.unwrap();
    assert_eq!(ann.read(node).await.unwrap(), [0; 0]);

    run_state(&cluster, &["restore", &name, "--at", &before, "--yes"]).await;
    assert!(ann.read(node).await.unwrap_err().to_string().contains(NOTICE));
    assert_eq!(ann.read(node).await.unwrap(), [1, 2]);
    assert!(cluster.drain("a", TIMEOUT).await.unwrap().success());
    assert_eq!(ann.repeating().read(node).await.unwrap(), [1, 2]);
}

#[tokio::test]
async fn each_user_of_a_shared_state_is_told_once_of_an_import() {
    let (keys, file) = api_keys(["ann", "bob"]).await;
    let route = Server::File.route(Scope::Caller, &[]).await.unwrap().toml("sandbox", "false");
    let config = route.table("auth", &[("api_keys", &file)]).to_string().replace("\"caller\"", "\"shared\"");
    let mut cluster = Plan::nodes(2).config(&config).start().await.unwrap();
    let node = cluster.listen("b");
    let [ann, bob] = keys.map(|key| Client::new(Server::File, Some(&key)));
    let (ann, bob) = (ann.open(node).await.unwrap(), bob.open(node).await.unwrap());
    let archive = cluster.dir().join("shared.tar").display().to_string();
    ann.write(node, 1).await.unwrap();
    let states = cluster.admin_json("b", "/v1/state").await.unwrap();
    let id = states["states"][0]["id"].as_str().unwrap();
    run_state(&cluster, &["export", id, &archive]).await;
    bob.write(node, 2).await.unwrap();

    for restarts in [false, true] {
        run_state(&cluster, &["import", id, &archive, "--yes"]).await;
        assert!(ann.read(node).await.unwrap_err().to_string().contains(NOTICE));
        assert_eq!(ann.read(node).await.unwrap(), [1]);
        if restarts {
            for name in ["a", "b"] {
                assert!(cluster.terminate(name, TIMEOUT).await.unwrap().success());
                cluster.join(name).await.unwrap();
            }
        }
        let node = cluster.listen("b");
        assert!(bob.read(node).await.unwrap_err().to_string().contains(NOTICE));
        for user in [&ann, &bob] {
            assert_eq!(user.read(node).await.unwrap(), [1]);
        }
    }
}

/// Calls a tool in a new session of a caller that a header names.
async fn call_as(cluster: &Cluster, path: &str, caller: (&str, &str), tool: &str, number: u64) -> String {
    let url = cluster.node("a").url(path);
    let opened = mcp::post(&url, &[caller], mcp::initialize(1)).await;
    let headers = [caller, ("mcp-session-id", opened.header("mcp-session-id").unwrap())];
    let response = mcp::post(&url, &headers, mcp::call(2, tool, json!({"n": number}))).await;
    result_text(&response.reply().unwrap()).unwrap().to_owned()
}

#[tokio::test]
async fn states_follow_a_renamed_route_and_a_new_login() {
    let config = async |path: &str, header: &str| {
        let route = Server::File.route(Scope::Caller, &[]).await.unwrap().at(path).toml("sandbox", "false");
        route.text("state_name", path).table("auth", &[("header", header)]).to_string()
    };
    let cluster = Plan::nodes(2).config(config("/old", "X-User").await).start().await.unwrap();
    for (caller, number) in [("ann", 1), ("ann", 2), ("bob", 3)] {
        call_as(&cluster, "/old", ("x-user", caller), "write", number).await;
    }
    let reload = async |config: String, warning: &str| {
        let state_dir = cluster.state_home("a").join("ringway");
        let settings = format!("state_dir = {state_dir:?}\ntrusted_proxies = [\"127.0.0.1\"]\n{config}");
        let file = places::scratch_file("next.toml", settings).unwrap();
        let checked = run_ringway(&["check", file.to_str().unwrap()]).await.unwrap().assert_code(0).stdout;
        assert!(checked.contains(warning), "{checked}");
        cluster.write_config(&config).unwrap();
        for name in ["a", "b"] {
            cluster.wait_for_log(name, warning).await;
        }
    };

    reload(config("/new", "X-User").await, "2 saved states are orphaned: the route /old is gone").await;
    call_as(&cluster, "/new", ("x-user", "bob"), "write", 4).await;
    let moved = cluster.run_cli("b", &["state", "move", "/old", "/new", "--yes"]).await.assert_code(1).stdout;
    assert!(moved.contains("moved /old:ann to /new:ann") && moved.contains("can't move /old:bob"), "{moved}");
    assert_eq!(call_as(&cluster, "/new", ("x-user", "bob"), "read", 0).await, "[4]");
    run_state(&cluster, &["move", "/old:bob", "/new", "--replace", "--yes"]).await;

    reload(config("/new", "X-Login").await, "the route /new has another issuer").await;
    cluster.run_cli("b", &["state", "move", "/new", "/new", "--yes"]).await.assert_code(1);
    for _ in 0..2 {
        run_state(&cluster, &["move", "/new", "/new", "--by-name", "--yes"]).await;
    }
    let read = async || call_as(&cluster, "/new", ("x-login", "ann"), "read", 0).await;
    assert_eq!(read().await, "[1,2]");
    assert_eq!(cluster.admin_json("a", "/v1/state").await.unwrap()["warnings"], json!([]));

    // The last three versions are the second write and its two moves.
    let times = version_times(&cluster, "/new:ann").await;
    let file = cluster.dir().join("ann.tar").display().to_string();
    run_state(&cluster, &["export", "/new:ann", &file, "--at", &times[times.len() - 4]]).await;
    assert!(String::from_utf8_lossy(&std::fs::read(&file).unwrap()).contains(r#""caller_name":"ann""#));
    let imported = run_state(&cluster, &["import", "/new:ann", &file, "--yes"]).await;
    assert!(read().await.contains(NOTICE));
    assert_eq!(read().await, "[1]");
    let (_, undo) = imported.split_once("to undo: ringway state ").unwrap();
    run_state(&cluster, &undo.split_whitespace().chain(["--yes"]).collect::<Vec<_>>()).await;
    assert!(read().await.contains(NOTICE));
    assert_eq!(read().await, "[1,2]");
}

#[tokio::test]
#[ignore = "needs other versions of Ringway"]
async fn history_of_0_4_0_opens() {
    open_history("0.4.0").await;
}

#[tokio::test]
#[ignore = "needs other versions of Ringway"]
async fn history_of_0_5_0_opens() {
    open_history("0.5.0").await;
}

#[tokio::test]
#[ignore = "needs other versions of Ringway"]
async fn history_of_0_6_0_opens() {
    open_history("0.6.0").await;
}

#[tokio::test]
#[ignore = "needs other versions of Ringway"]
async fn history_of_0_7_0_opens() {
    open_history("0.7.0").await;
}

async fn open_history(version: &str) {
    let (route, ann) = route_for_ann(Server::File).await;
    let config = route.text("state_history", "1d").to_string();
    let mut cluster = full_stop::with_release(Plan::nodes(2), version, &config).start().await.unwrap();
    // The state's own file names the previous version, so it takes three to need the history file.
    for number in [1, 2, 3] {
        ann.write(cluster.listen("a"), number).await.unwrap();
    }

    full_stop::upgrade(&mut cluster, Stop::Drain).await;
    let node = cluster.listen("a");
    let name = format!("{}:ann", ann.path());
    // Before a server starts, since its new private home makes another version.
    let times = version_times(&cluster, &name).await;
    assert_eq!(wait_for("the state", TIMEOUT, async || ann.repeating().read(node).await).await, [1, 2, 3]);
    for (time, notes) in times.last_chunk::<3>().unwrap().iter().zip([&[1][..], &[1, 2], &[1, 2, 3]]) {
        run_state(&cluster, &["restore", &name, "--at", time, "--yes"]).await;
        assert!(ann.read(node).await.unwrap_err().to_string().contains(NOTICE));
        assert_eq!(ann.read(node).await.unwrap(), notes);
    }
}

#[tokio::test]
#[ignore = "needs other versions of Ringway"]
async fn history_survives_upgrade_from_0_8_0_and_rollback() {
    upgrade_and_roll_back("0.8.0").await;
}

async fn upgrade_and_roll_back(version: &str) {
    let (route, ann) = route_for_ann(Server::File).await;
    let release = prepared::ringway(version).unwrap();
    let plan = Plan::nodes(2).routes(&[route.text("state_history", "1d")]).program(release.clone());
    let mut cluster = plan.name_edition().start().await.unwrap();
    let name = format!("{}:ann", ann.path());

    let mut notes = Vec::new();
    for (number, program) in [(1, binaries::ringway().await.unwrap()), (2, release)] {
        ann.write(cluster.listen("a"), number).await.unwrap();
        notes.push(number);
        let before = version_times(&cluster, &name).await.pop().unwrap();
        // The state's own file names the previous version, so it takes two changes to need the history file.
        for mistake in [8, 9] {
            ann.write(cluster.listen("a"), mistake).await.unwrap();
        }

        cluster.set_program(program);
        for node in ["a", "b"] {
            assert!(cluster.terminate(node, TIMEOUT).await.unwrap().success());
            cluster.join(node).await.unwrap();
        }
        run_state(&cluster, &["restore", &name, "--at", &before, "--yes"]).await;
        assert!(ann.read(cluster.listen("a")).await.unwrap_err().to_string().contains(NOTICE));
        assert_eq!(ann.read(cluster.listen("a")).await.unwrap(), notes);
    }
}
