//! Tests what a session with saved state is told while nodes or disks are down.

use std::path::Path;

use cluster_tests::chaos::state::{Client, Scope, Server};
use cluster_tests::real::mcp::{self, Session};
use cluster_tests::real::{Cluster, Plan, Refusal, http, ports, wait_for, wait_until};
use serde_json::json;

use super::TIMEOUT;
use crate::prepare::api_keys;

/// Starts nodes a and b, with a session at a that has written the number 1.
async fn start_with_session() -> (Cluster, Client) {
    let route = Server::File.route(Scope::Session, &[]).await.unwrap();
    let mut cluster = Plan::nodes(1).routes(&[route]).start().await.unwrap();
    let client = Client::new(Server::File, None).open(cluster.listen("a")).await.unwrap();
    cluster.join("b").await.unwrap();
    client.write(cluster.listen("a"), 1).await.unwrap();
    (cluster, client)
}

/// Like [`start_with_session`], but adds node c, detaches the disk of a, and waits until the session is served again.
async fn start_with_failed_disk() -> (Cluster, Client) {
    let (mut cluster, client) = start_with_session().await;
    cluster.join("c").await.unwrap();
    std::fs::rename(cluster.state_home("a"), cluster.state_home("detached")).unwrap();
    // The server moves to a working disk, at a call that depends on when a finds the fault.
    let moving = client.repeating();
    let is_reported = async || {
        let _ = moving.read(cluster.listen("b")).await;
        is_disk_down(&cluster).await
    };
    wait_until("a reports its disk", TIMEOUT, is_reported).await;
    wait_for("the session is served", TIMEOUT, async || moving.read(cluster.listen("b")).await).await;
    assert_eq!(moving.take_refusals(), 1);
    (cluster, client)
}

async fn is_disk_down(cluster: &Cluster) -> bool {
    let metrics = cluster.admin("a", "/metrics").await.unwrap();
    metrics.text().lines().any(|line| line.starts_with("ringway_state_disk_down") && line.ends_with(" 1"))
}

#[tokio::test]
async fn node_with_a_failed_disk_is_ready_and_admits_sessions() {
    let (cluster, _client) = start_with_failed_disk().await;
    assert_eq!(cluster.admin("a", "/readyz").await.unwrap().text(), "ready\n");
    for _ in 0..4 {
        let newcomer = Client::new(Server::File, None).open(cluster.listen("a")).await.unwrap();
        newcomer.write(cluster.listen("a"), 1).await.unwrap();
    }
}

#[tokio::test]
async fn sole_surviving_node_serves_reads_but_refuses_delete() {
    let (mut cluster, client) = start_with_session().await;
    cluster.kill_and_detect("a").await.unwrap();
    client.expect_refusal(cluster.listen("b"), Refusal::Restarted).await;
    assert_eq!(client.read(cluster.listen("b")).await.unwrap(), [1]);
    let error = format!("{:#}", client.close(cluster.listen("b")).await.unwrap_err());
    assert!(error.contains("503"), "{error}");
}

#[tokio::test]
async fn session_is_deleted_while_its_owners_disk_is_down() {
    let (cluster, client) = start_with_failed_disk().await;
    client.close(cluster.listen("b")).await.unwrap();
    let listed = cluster.admin_json("b", "/v1/state").await.unwrap();
    assert_eq!(listed["states"], json!([]));
}

#[tokio::test]
async fn session_continues_while_its_owners_disk_is_down() {
    let (mut cluster, client) = start_with_failed_disk().await;
    client.write(cluster.listen("b"), 2).await.unwrap();

    std::fs::rename(cluster.state_home("detached"), cluster.state_home("a")).unwrap();
    wait_until("the disk works again", TIMEOUT, async || !is_disk_down(&cluster).await).await;
    client.write(cluster.listen("a"), 3).await.unwrap();
    cluster.kill_and_detect("a").await.unwrap();
    client.expect_refusal(cluster.listen("c"), Refusal::Restarted).await;
    assert_eq!(client.read(cluster.listen("c")).await.unwrap(), [1, 2, 3]);
}

/// Returns whether a server in `dir` has truncated its notes for a write.
fn is_writing(dir: &Path) -> bool {
    let mut entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    std::fs::metadata(dir.join("notes")).is_ok_and(|notes| notes.len() == 0)
        || entries.any(|entry| is_writing(&entry.path()))
}

#[tokio::test]
async fn drain_waits_for_a_call_that_runs_for_a_node_with_a_failed_disk() {
    let (cluster, client) = start_with_failed_disk().await;
    let listed = cluster.admin_json("b", "/v1/state").await.unwrap();
    let runner = listed["states"][0]["owner"].as_str().unwrap();
    let entry = cluster.listen(if runner == "b" { "c" } else { "b" });
    let drain = async {
        wait_until("the call runs", TIMEOUT, async || is_writing(&cluster.state_home(runner))).await;
        cluster.begin_drain(runner, TIMEOUT).await
    };
    tokio::try_join!(client.call(entry, "write", json!({"n": 2, "pause_ms": 12_000})), drain).unwrap();
    client.wait_for_refusal(entry, Refusal::Restarted).await;
    assert_eq!(client.read(entry).await.unwrap(), [1, 2]);
}

#[tokio::test]
async fn last_working_disk_serves_reads_but_no_writes() {
    let (mut cluster, client) = start_with_failed_disk().await;
    let listed = cluster.admin_json("b", "/v1/state").await.unwrap();
    let runner = listed["states"][0]["owner"].as_str().unwrap();
    let entry = cluster.listen(if runner == "b" { "c" } else { "b" });
    client.write(entry, 2).await.unwrap();
    cluster.kill(runner).await.unwrap();
    client.wait_for_refusal(entry, Refusal::Restarted).await;
    assert_eq!(client.read(entry).await.unwrap(), [1, 2]);
    let refused = client.write(entry, 3).await.unwrap_err();
    assert!(format!("{refused:#}").contains("no second node"), "{refused:#}");
}

#[tokio::test]
async fn callers_session_gets_the_cause_of_a_failed_disk() {
    let ([key], file) = api_keys(["ann"]).await;
    let route = Server::File.route(Scope::Caller, &[]).await.unwrap().toml("sandbox", "false");
    let cluster =
        Plan::nodes(1).routes(&[route.table("auth", &[("api_keys", &file)])]).start().await.unwrap();
    let url = format!("http://{}{}", cluster.listen("a"), Server::File.path(Scope::Caller));
    let session = Session::open_as(http::Client::with_token(&key), &url).await.unwrap();
    std::fs::rename(cluster.state_home("a"), cluster.state_home("detached")).unwrap();
    wait_for("the error has the cause", TIMEOUT, async || {
        let reply = session.post(&url, &mcp::call(1, "read", json!({}))).await?.reply()?;
        anyhow::ensure!(reply["error"]["data"]["stateFailure"] == "Disk", "{reply}");
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn single_node_reports_failed_disk_and_recovers() {
    let route = Server::File.route(Scope::Session, &[]).await.unwrap();
    let cluster = Plan::nodes(1).routes(&[route]).start().await.unwrap();
    let client = Client::new(Server::File, None).open(cluster.listen("a")).await.unwrap();
    client.write(cluster.listen("a"), 1).await.unwrap();
    let (disk, detached) = (cluster.state_home("a"), cluster.state_home("detached"));
    std::fs::rename(&disk, &detached).unwrap();
    let names_disk = async || {
        let read = client.read(cluster.listen("a")).await;
        read.is_err_and(|error| format!("{error:#}").contains("hangs or fails"))
    };
    wait_until("the error names the disk", TIMEOUT, names_disk).await;

    std::fs::rename(&detached, &disk).unwrap();
    let has_data = async || client.read(cluster.listen("a")).await.is_ok_and(|numbers| numbers == [1]);
    wait_until("the state is back", TIMEOUT, has_data).await;
}

#[tokio::test]
async fn session_with_exported_state_is_kept_while_a_holder_may_be_absent() {
    let route = Server::Capability.route(Scope::Session, &[]).await.unwrap();
    let mut cluster = Plan::nodes(1).routes(&[route]).start().await.unwrap();
    let client = Client::new(Server::Capability, None).open(cluster.listen("a")).await.unwrap();
    client.write(cluster.listen("a"), 1).await.unwrap();
    cluster.kill("a").await.unwrap();

    // The node returns with an empty disk, and its seed may hold a copy.
    cluster.discard_disk("a").unwrap();
    let missing_seed = format!("127.0.0.1:{}", ports::free_port().unwrap());
    cluster.add("a", &["--seed", &missing_seed]).await.unwrap();
    wait_for("the error names the absent nodes", TIMEOUT, async || {
        let error = format!("{:#}", client.read(cluster.listen("a")).await.unwrap_err());
        assert!(!error.contains("Session not found"), "{error}");
        anyhow::ensure!(error.contains("absent"), "{error}");
        Ok(())
    })
    .await;
}
