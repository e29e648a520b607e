//! Tests `state = "shared"`. The hub's unit tests cover the isolation of callers.

use std::fs;
use std::path::Path;
use std::time::Duration;

use cluster_tests::chaos::state::{Client, Server, Workload};
use cluster_tests::real::{
    Cluster, Cost, Plan, Refusal, Route, Session, binaries, mcp, places, prepared, wait_until,
};
use serde_json::{Value, json};

use super::TIMEOUT;
use crate::prepare::api_keys;

#[tokio::test]
#[ignore = "needs Node.js"]
async fn team_loses_no_write_while_each_node_is_killed() {
    let _cpu = Cost::HalfCore.reserve().await;
    let (keys, file) = api_keys(["ann", "bob", "eve"]).await;
    let server =
        prepared::npm("typescript").unwrap().module("@modelcontextprotocol/server-memory/dist/index.js");
    let route = Route::command(&["node".into(), server.display().to_string()])
        .env(&[("MEMORY_FILE_PATH", "{state}/graph.jsonl")])
        .text("state", "shared")
        .table("auth", &[("api_keys", &file)]);
    let mut cluster = Plan::nodes(3).routes(&[route]).start().await.unwrap();

    let mut users = Vec::new();
    for (key, node) in keys.iter().zip(cluster.listen_addrs()) {
        users.push(Client::new(Server::Memory, Some(key)).at("/mcp").open(node).await.unwrap());
    }
    let mut workload = Workload::new(cluster.listen_addrs(), 1);
    workload.add_writers(users.try_into().unwrap(), None);

    for name in cluster.names() {
        workload.burst(Duration::from_millis(500)).await;
        cluster.kill(&name).await.unwrap();
        workload.set_nodes(cluster.listen_addrs());
        workload.verify().await.unwrap();
        cluster.join(&name).await.unwrap();
        workload.set_nodes(cluster.listen_addrs());
    }
    workload.verify().await.unwrap();
    println!("{workload}");
}

#[tokio::test]
async fn one_process_serves_all_clients_through_reload_and_drain() {
    let log = places::scratch_file("processes", "").unwrap();
    let fixture = binaries::fixture_mcp().await.unwrap();
    let config = |version: u32| {
        // The pause gives a premature successor the time to show up in the log.
        let script = format!(
            "echo start{version} >> {log:?}; {fixture:?} --notes folder \"$RINGWAY_STATE\"; sleep 0.2; echo end >> {log:?}"
        );
        let shared =
            Route::command(&["sh".into(), "-c".into(), script]).text("state", "shared").number("spare", 1);
        format!("{shared}{}", Route::merge(&[("/mcp", "notes_")]).at("/all"))
    };
    let history = || fs::read_to_string(&log).unwrap().trim().replace('\n', " ");
    let mut cluster = Plan::nodes(2).config(config(1)).start().await.unwrap();
    let (a, b) = (cluster.listen("a"), cluster.listen("b"));

    let sessionless = Client::new(Server::File, None).at("/mcp");
    let plain = sessionless.open(a).await.unwrap();
    let (url, merged_url) = (cluster.url("b"), cluster.node("b").url("/all"));
    let capable = Session::open_with_capabilities(&url, json!({"roots": {}, "sampling": {}})).await.unwrap();
    let merged = Session::open(&merged_url).await.unwrap();
    let write_four = async |first: u64| {
        tokio::try_join!(
            plain.write(a, first),
            sessionless.write(b, first + 1),
            capable.call(&url, first, "write", json!({"n": first + 2})),
            merged.call(&merged_url, first, "notes_write", json!({"n": first + 3})),
        )
        .unwrap()
    };
    write_four(1).await;
    assert_eq!(history(), "start1");

    cluster.write_config(&config(2)).unwrap();
    for name in ["a", "b"] {
        cluster
            .wait_for_metric(name, "ringway_events_total", &[("kind", "reloaded")], |count| count > 0.0)
            .await;
    }
    wait_until("the old process has ended", TIMEOUT, async || history().contains("end")).await;
    plain.expect_refusal(a, Refusal::Restarted).await;
    sessionless.expect_refusal(b, Refusal::Restarted).await;
    capable.expect_refusal(&url, "read", Refusal::Restarted).await;
    merged.expect_refusal(&merged_url, "notes_read", Refusal::Restarted).await;
    write_four(5).await;
    assert_eq!(history(), "start1 end start2");

    let states = cluster.admin_json("a", "/v1/state").await.unwrap();
    let owner = states["states"][0]["owner"].as_str().unwrap();
    let survivor = if owner == "a" { b } else { a };
    let (mut last, plain) = (8, plain.repeating());
    let writing = wait_until("the server has moved", TIMEOUT, async || {
        last += 1;
        plain.write(survivor, last).await.unwrap();
        history().matches("start").count() > 2
    });
    assert!(tokio::join!(cluster.drain(owner, TIMEOUT), writing).0.unwrap().success());
    plain.read(survivor).await.unwrap();
    assert_eq!(plain.take_refusals(), 1);
    sessionless.expect_refusal(survivor, Refusal::Restarted).await;
    assert_eq!(sessionless.read(survivor).await.unwrap(), Vec::from_iter(1..=last));
    assert_eq!(history(), "start1 end start2 end start2");
}

/// Returns a shared route whose command is a shell script.
fn shared_script(script: String) -> Route {
    Route::command(&["sh".into(), "-c".into(), script]).text("state", "shared")
}

async fn notes_command() -> String {
    format!("{:?} --notes folder \"$RINGWAY_STATE\"", binaries::fixture_mcp().await.unwrap())
}

/// Returns a script that serves notes, and appends the path of its file to `log`.
async fn logged_notes(log: &Path) -> String {
    format!("echo \"$RINGWAY_STATE/notes\" >> {log:?}; exec {}", notes_command().await)
}

/// Waits until a write has truncated the file, which it does for the time of its pause.
async fn wait_for_truncation(log: &Path) {
    let file = fs::read_to_string(log).unwrap();
    let is_truncated = async || fs::read(file.trim()).is_ok_and(|notes| notes.is_empty());
    wait_until("the write has begun", TIMEOUT, is_truncated).await;
}

async fn reload(cluster: &Cluster, route: &Route, count: u32) {
    cluster.write_config(&route.to_string()).unwrap();
    for name in cluster.names() {
        let has_reloaded = |reloads| reloads >= f64::from(count);
        cluster.wait_for_metric(&name, "ringway_events_total", &[("kind", "reloaded")], has_reloaded).await;
    }
}

#[tokio::test]
async fn stuck_write_hides_no_tool_and_loses_no_write_when_cancelled() {
    let log = places::scratch_file("folders", "").unwrap();
    let routes = [shared_script(logged_notes(&log).await), Route::merge(&[("/mcp", "notes_")]).at("/all")];
    let cluster = Plan::nodes(1).routes(&routes).start().await.unwrap();
    let (url, merged_url) = (cluster.url("a"), cluster.node("a").url("/all"));
    let (ann, bob) = (Session::open(&url).await.unwrap(), Session::open(&url).await.unwrap());
    bob.call(&url, 2, "write", json!({"n": 1})).await.unwrap();
    let stuck = mcp::call(2, "write", json!({"n": 2, "pause_ms": 600_000}));
    let _stream = ann.post_stream(&url, &stuck).await.unwrap();
    wait_for_truncation(&log).await;

    let merged = Session::open(&merged_url).await.unwrap();
    let list = merged.post(&merged_url, &json!({"jsonrpc": "2.0", "id": 2, "method": "tools/list"})).await;
    assert_eq!(list.unwrap().reply().unwrap()["result"]["tools"][0]["name"], "notes_write");

    let cancel = json!({"jsonrpc": "2.0", "method": "notifications/cancelled", "params": {"requestId": 2}});
    ann.post(&url, &cancel).await.unwrap();
    // The server is restarted, and only Bob has had a result from it.
    bob.expect_refusal(&url, "read", Refusal::Restarted).await;
    bob.call(&url, 3, "write", json!({"n": 3})).await.unwrap();
    assert_eq!(ann.call(&url, 3, "read", json!({})).await.unwrap(), "[1,3]");
}

#[tokio::test]
async fn drain_deadline_ends_the_process_before_the_next_starts() {
    let (log, pid) = (places::scratch_file("folders", "").unwrap(), places::scratch_file("pid", "").unwrap());
    // The server outlives SIGTERM, and refuses to run twice.
    let guard = format!("trap '' TERM; kill -0 \"$(cat {pid:?})\" 2>/dev/null && exit 9; echo $$ > {pid:?}");
    let route = shared_script(format!("{guard}; {}", logged_notes(&log).await));
    let mut cluster = Plan::nodes(2).routes(&[route]).start().await.unwrap();
    let session = Session::open(&cluster.url("a")).await.unwrap();
    session.call(&cluster.url("a"), 2, "write", json!({"n": 1})).await.unwrap();
    let stuck = mcp::call(3, "write", json!({"n": 2, "pause_ms": 600_000}));
    let _stream = session.post_stream(&cluster.url("a"), &stuck).await.unwrap();
    wait_for_truncation(&log).await;

    let states = cluster.admin_json("a", "/v1/state").await.unwrap();
    let owner = states["states"][0]["owner"].as_str().unwrap();
    let url = cluster.url(if owner == "a" { "b" } else { "a" });
    cluster.drain(owner, Duration::from_secs(3)).await.unwrap();
    let session = Session::open(&url).await.unwrap();
    assert_eq!(session.call(&url, 2, "read", json!({})).await.unwrap(), "[1]");
}

#[tokio::test]
async fn failed_start_is_explained_at_every_node() {
    let program = places::scratch("program").unwrap().join("sh");
    let script = places::scratch_file("script", format!("exec {}", notes_command().await)).unwrap();
    std::os::unix::fs::symlink("/bin/sh", &program).unwrap();
    let route =
        Route::command(&[&program, &script].map(|path| path.display().to_string())).text("state", "shared");
    let cluster = Plan::nodes(2).config(route.to_string()).start().await.unwrap();
    let session = Session::open(&cluster.url("a")).await.unwrap();
    let failures = [
        (Some("exit 3"), "it exited with status 3"),
        (Some("exit 4"), "it exited with status 4"),
        (None, "it has a program that was not found"),
    ];
    for ((text, cause), count) in failures.into_iter().zip(1..) {
        // A reload would not switch to a broken command. A change of the protocol restarts the server.
        text.map_or_else(|| fs::remove_file(&program), |text| fs::write(&script, text)).unwrap();
        reload(&cluster, &route.clone().toml("sessionless", &(count != 2).to_string()), count).await;
        let is_explained = |reply: String| reply.contains(&format!("the server did not start; {cause}"));
        let call = mcp::call(2, "read", json!({}));
        let calling = async || is_explained(session.post(&cluster.url("b"), &call).await.unwrap().text());
        wait_until(cause, TIMEOUT, calling).await;
        for url in cluster.urls() {
            let reply = mcp::post(&url, &[], mcp::initialize(1)).await.text();
            assert!(is_explained(reply.clone()), "{reply}");
        }
    }
}

#[tokio::test]
async fn session_continues_when_its_route_becomes_sessionless() {
    let log = places::scratch_file("starts", "").unwrap();
    let fixture = binaries::fixture_mcp().await.unwrap();
    let route =
        || shared_script(format!("echo start >> {log:?}; exec {fixture:?}")).toml("stateless", "true");
    let cluster = Plan::nodes(1).routes(&[route()]).start().await.unwrap();
    let url = cluster.url("a");
    let session = Session::open(&url).await.unwrap();
    for (is_sessionless, count) in ["true", "false"].into_iter().zip(1..) {
        reload(&cluster, &route().toml("sessionless", is_sessionless), count).await;
        wait_until("the server has restarted", TIMEOUT, async || {
            assert_eq!(session.call(&url, 2, "greet", json!({"name": "Ann"})).await.unwrap(), "Hello, Ann!");
            fs::read_to_string(&log).unwrap().lines().count() > count as usize
        })
        .await;
    }
}

#[tokio::test]
async fn subscriber_stays_awake_and_is_told_of_a_restart() {
    let fixture = binaries::fixture_mcp().await.unwrap();
    let route =
        |version: u32| shared_script(format!("VERSION={version} exec {fixture:?}")).text("sleep_after", "1s");
    let cluster = Plan::nodes(1).routes(&[route(1)]).start().await.unwrap();
    let url = cluster.url("a");
    let subscriber = Session::open(&url).await.unwrap();
    let params = json!({"uri": "test://watched-resource"});
    let subscribe = json!({"jsonrpc": "2.0", "id": 2, "method": "resources/subscribe", "params": params});
    subscriber.post(&url, &subscribe).await.unwrap();
    let mut stream = subscriber.listen(&url).await.unwrap();
    let _idle = Session::open(&url).await.unwrap();
    cluster.wait_for_metric("a", "ringway_sessions_asleep", &[], |count| count > 0.0).await;

    reload(&cluster, &route(2), 1).await;
    while stream.message(TIMEOUT).await.unwrap().unwrap()["params"] != params {}
}

#[tokio::test]
async fn unpolled_task_of_a_sessionless_server_passes_its_turn_on() {
    let fixture = binaries::fixture_mcp().await.unwrap();
    let route = shared_script(format!("exec {fixture:?}")).toml("sessionless", "true");
    let cluster = Plan::nodes(1).routes(&[route]).start().await.unwrap();
    let url = cluster.url("a");
    let session = Session::open(&url).await.unwrap();
    let process = session.call(&url, 2, "whoami", json!({})).await.unwrap();

    let send = async |method: &str, name: &str, mut params: Value| {
        params["_meta"] = json!({
            "io.modelcontextprotocol/protocolVersion": "2026-07-28",
            "io.modelcontextprotocol/clientCapabilities": {"extensions": {"io.modelcontextprotocol/tasks": {}}},
        });
        let headers = [("mcp-protocol-version", "2026-07-28"), ("mcp-method", method), ("mcp-name", name)];
        let request = json!({"jsonrpc": "2.0", "id": 1, "method": method, "params": params});
        mcp::post(&url, &headers, request).await.reply().unwrap()
    };
    let params = json!({"name": "slow_compute", "arguments": {"seconds": 2, "label": "x"}});
    let created = send("tools/call", "slow_compute", params).await;
    let task = created["result"]["taskId"].as_str().unwrap();

    assert_eq!(session.call(&url, 3, "whoami", json!({})).await.unwrap(), process);
    let polled = send("tasks/get", task, json!({"taskId": task})).await;
    assert_eq!(polled["result"]["status"], "completed", "the call has waited for the task: {polled}");
}

#[tokio::test]
async fn removed_route_starts_no_process_after_its_state_has_moved() {
    let script = notes_command().await;
    let cluster = Plan::nodes(1).routes(&[shared_script(script.clone())]).start().await.unwrap();
    let node = cluster.listen("a");
    let old = Client::new(Server::File, None).at("/mcp").open(node).await.unwrap();
    reload(&cluster, &shared_script(script).at("/team").text("state_name", "/team"), 1).await;
    old.write(node, 1).await.unwrap();

    let admin = cluster.node("a").admin_url("");
    let arguments = ["state", "move", "/mcp", "/team", "--yes", "--admin", &admin];
    binaries::run_ringway(&arguments).await.unwrap().assert_code(0);
    let error = format!("{:#}", old.write(node, 2).await.unwrap_err());
    assert!(error.contains("the route was removed"), "{error}");
    assert_eq!(Client::new(Server::File, None).at("/team").read(node).await.unwrap(), [1]);
}
