//! Tests that a changed command serves only once it has started.

use std::fs;
use std::time::Duration;

use cluster_tests::real::{
    Cluster, Plan, Route, Session, binaries, mcp, places, process, wait_for, wait_until,
};
use serde_json::json;

use crate::sandbox::{SHELL, Shell};

const TIMEOUT: Duration = Duration::from_secs(60);

fn route(prelude: &str) -> Route {
    Route::command(&["bash".into(), "-c".into(), format!("{prelude}{SHELL}")])
}

async fn wait_for_version(cluster: &Cluster, expected: &str) {
    let url = cluster.url("a");
    wait_for(&format!("version {expected} serves"), TIMEOUT, async || {
        let session = Session::open(&url).await?;
        let version = session.call(&url, 2, "echo $VERSION", json!({})).await?;
        session.delete(&url).await?;
        anyhow::ensure!(version == expected);
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn previous_command_serves_under_the_new_rules() {
    let cluster = Plan::nodes(1).routes(&[route("VERSION=1")]).start().await.unwrap();
    let database = places::scratch("revision").unwrap().join("database");
    let next = route(&format!("[ -e {database:?} ] || exit 3; VERSION=2"))
        .toml("tools", "[{ name = 'pwd', deny = true }, { name = '*' }]");
    assert!(Shell::open(&cluster, "/mcp").await.succeeds("pwd").await);
    cluster.write_config(&next.to_string()).unwrap();
    cluster.wait_for_log("a", "the new one does not start: it exited with status 3").await;
    cluster.wait_for_problem("a", "file_refused", "it exited with status 3").await;

    let shell = Shell::open(&cluster, "/mcp").await;
    assert_eq!(shell.run("echo $VERSION").await, "1");
    assert!(shell.0.call(&shell.1, 3, "pwd", json!({})).await.is_err());
    fs::write(database, "").unwrap();
    wait_for_version(&cluster, "2").await;
}

#[tokio::test]
#[ignore = "needs Linux 6.7 with Landlock"]
async fn sandbox_does_not_wait_for_a_hanging_probe() {
    let cluster = Plan::nodes(1).routes(&[route("")]).start().await.unwrap();
    let read = format!("cat {}", cluster.secret_flag()[1]);
    let can_read = async || Shell::open(&cluster, "/mcp").await.succeeds(&read).await;
    assert!(can_read().await);
    let next = route("sleep 600").text("start_timeout", "10m").toml("sandbox", "true");
    cluster.write_config(&next.to_string()).unwrap();
    cluster.wait_for_log("a", "now allows less").await; // the reload would end a call that overlaps it
    wait_until("new servers are confined", TIMEOUT, async || !can_read().await).await;
}

#[tokio::test]
async fn shared_server_returns_to_the_previous_command() {
    let shared = |prelude| route(prelude).text("state", "shared");
    let cluster = Plan::nodes(1).routes(&[shared("VERSION=1")]).start().await.unwrap();
    wait_for_version(&cluster, "1").await;
    cluster.write_config(&shared("exit 2").to_string()).unwrap();
    cluster.wait_for_log("a", "unless its first start fails").await;
    cluster.write_config(&shared("exit 3").to_string()).unwrap();
    let has_second_trial = async || cluster.node("a").process.log().matches("unless its first").count() == 2;
    wait_until("the second trial has begun", TIMEOUT, has_second_trial).await;
    wait_until("the trial has failed", TIMEOUT, async || {
        wait_for_version(&cluster, "1").await;
        cluster.node("a").process.log().contains("does not start: it exited with status 3")
    })
    .await;
    wait_for_version(&cluster, "1").await;
    cluster.write_config(&format!("{}{}", shared("exit 3"), route("").at("/other"))).unwrap();
    cluster.wait_for_log("a", "it has failed earlier").await;
    cluster.write_config(&shared("VERSION=2").to_string()).unwrap();
    wait_for_version(&cluster, "2").await;
}

#[tokio::test]
async fn wrong_key_does_not_end_a_trial() {
    let keyed =
        |prelude| route(&format!("[ $KEY = right ] || exit 3; {prelude}")).env(&[("KEY", "${header:X-Key}")]);
    let cluster = Plan::nodes(1).routes(&[keyed("")]).start().await.unwrap();
    let opens = async |key| {
        mcp::post(&cluster.url("a"), &[("x-key", key)], mcp::initialize(1))
            .await
            .text()
            .contains("serverInfo")
    };
    assert!(opens("right").await);
    cluster.write_config(&keyed("exit 4").to_string()).unwrap();
    cluster.wait_for_metric("a", "ringway_events_total", &[("kind", "reloaded")], |count| count > 0.0).await;

    assert!(!opens("wrong").await);
    wait_until("the previous command serves", TIMEOUT, async || opens("right").await).await;
    cluster.wait_for_log("a", "the new one does not start: it exited with status 4").await;
    cluster.wait_for_problem("a", "file_refused", "it exited with status 4").await;
}

#[tokio::test]
async fn session_that_wakes_with_a_new_command_is_told() {
    let command = [binaries::fixture_mcp().await.unwrap().display().to_string(), "--markers".into()];
    let route = |version| Route::command(&command).env(&[("MARKER", version)]).text("sleep_after", "1s");
    let cluster = Plan::nodes(1).routes(&[route("old")]).start().await.unwrap();
    let url = cluster.url("a");
    let session = Session::open(&url).await.unwrap();
    cluster.write_config(&route("new").to_string()).unwrap();
    cluster.wait_for_metric("a", "ringway_events_total", &[("kind", "reloaded")], |count| count > 0.0).await;
    cluster.wait_for_metric("a", "ringway_sessions_asleep", &[], |count| count > 0.0).await;

    let mut stream = session.listen(&url).await.unwrap();
    session.post(&url, &mcp::call(2, "fail", json!({}))).await.unwrap();
    while stream.message(TIMEOUT).await.unwrap().unwrap()["method"] != "notifications/tools/list_changed" {}
}

#[tokio::test]
async fn check_probes_what_an_upgrade_changes() {
    let file = |prelude| places::scratch_file("node.toml", route(prelude).to_string()).unwrap();
    for (old, new, code) in [("", "exit 3", 1), ("", "true", 0), ("exit 3", "exit 3", 0)] {
        let mut check = tokio::process::Command::new(binaries::ringway().await.unwrap());
        process::isolate_env(&mut check);
        let output = check
            .arg("check")
            .arg(file(new))
            .env("RINGWAY_PREVIOUS_CONFIG", file(old))
            .output()
            .await
            .unwrap();
        assert_eq!(output.status.code(), Some(code), "{output:?}");
    }
    let output =
        binaries::run_ringway(&["check", "--start", file("exit 3").to_str().unwrap()]).await.unwrap();
    assert!(output.assert_code(1).stdout.contains("/mcp: does not start: it exited with status 3"));
}

#[tokio::test]
async fn new_node_refreshes_inherited_lists() {
    let member =
        Route::command(&[binaries::fixture_mcp().await.unwrap().display().to_string(), "--markers".into()]);
    let plan =
        Plan::nodes(1).routes(&[member.at("/member").pass_env("MARKER"), Route::merge(&[("/member", "")])]);
    // The server lists a tool that is named after this variable.
    let image = |version| vec!["env".to_owned(), format!("MARKER={version}")];
    let mut cluster = plan.wrapper("a", image("old")).wrapper("b", image("new")).start().await.unwrap();
    let lists = async |url: String, tool| {
        let session = Session::open(&url).await.unwrap();
        let request = json!({"jsonrpc": "2.0", "id": 2, "method": "tools/list"});
        session.post(&url, &request).await.unwrap().text().contains(tool)
    };
    assert!(lists(cluster.url("a"), "old-listed").await);
    cluster.join("b").await.unwrap();
    cluster.drain("a", TIMEOUT).await.unwrap();
    wait_until("the new tool is listed", TIMEOUT, async || lists(cluster.url("b"), "new-listed").await).await;
}
