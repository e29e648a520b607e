//! Tests drains and rolling updates whose nodes return with empty disks, as pods without volumes do.

use std::collections::BTreeSet;
use std::process::Stdio;
use std::time::Duration;

use cluster_tests::chaos::state::{Client, Scope, Server};
use cluster_tests::real::{Cluster, Cost, Plan, binaries, http, ports, wait_until};
use ring::rand::{SecureRandom, SystemRandom};
use tokio::process::Command;

const TIMEOUT: Duration = Duration::from_secs(120);

async fn start_cluster(nodes: usize) -> Cluster {
    let per_session = Server::File.route(Scope::Session, &[]).await.unwrap().text("auth", "none");
    let per_caller = Server::File.route(Scope::Caller, &[]).await.unwrap().at("/notes");
    let per_caller = per_caller.toml("sandbox", "false").table("auth", &[("header", "X-User")]);
    Plan::nodes(nodes).routes(&[per_session, per_caller]).start().await.unwrap()
}

async fn write_a_state(cluster: &Cluster) {
    let client = Client::new(Server::File, None).open(cluster.listen("a")).await.unwrap();
    client.write(cluster.listen("a"), 1).await.unwrap();
}

/// Returns an archive with one file of `len` random bytes.
fn random_archive(len: usize) -> Vec<u8> {
    let mut data = vec![0; len];
    SystemRandom::new().fill(&mut data).unwrap();
    let mut header = tar::Header::new_gnu();
    header.set_size(len as u64);
    header.set_mode(0o600);
    let mut archive = tar::Builder::new(Vec::new());
    archive.append_data(&mut header, "data", &data[..]).unwrap();
    archive.into_inner().unwrap()
}

/// Returns the ids of the states that have this many copies.
async fn states_with(cluster: &Cluster, name: &str, copies: usize) -> BTreeSet<String> {
    let listed = cluster.admin_json(name, "/v1/state").await.unwrap();
    let states = listed["states"].as_array().unwrap().iter();
    let complete = states.filter(|state| state["copies"].as_array().unwrap().len() == copies);
    complete.map(|state| state["id"].to_string()).collect()
}

/// The states are large enough that restoring a node takes longer than an idle node's drain. `RINGWAY_ROLLOUT_BYTES` sets
/// their size.
#[tokio::test]
#[ignore = "copies hundreds of megabytes"]
async fn rolling_update_with_empty_disks_keeps_idle_states() {
    const STATES: usize = 300;
    let _cpu = Cost::TwoCores.reserve().await;
    let len = std::env::var("RINGWAY_ROLLOUT_BYTES").map_or(400_000, |len| len.parse().unwrap());
    let mut cluster = start_cluster(3).await;
    for user in 0..STATES {
        let url = cluster.node("a").admin_url(&format!("/v1/state/%2Fnotes:u{user}"));
        let response = http::request("PUT", &url, &[], random_archive(len)).await.unwrap();
        assert_eq!(response.status, 200, "{}", response.text());
    }
    wait_until("three copies each", TIMEOUT, async || states_with(&cluster, "a", 3).await.len() == STATES)
        .await;
    let before = states_with(&cluster, "a", 3).await;

    for name in ["c", "b", "a"] {
        assert!(cluster.drain(name, Duration::from_secs(60)).await.unwrap().success());
        cluster.discard_disk(name).unwrap();
        cluster.add(name, &[]).await.unwrap();
        let is_ready =
            async || cluster.admin(name, "/readyz").await.is_ok_and(|response| response.status == 200);
        wait_until("the node is ready", TIMEOUT, is_ready).await;
        assert_eq!(states_with(&cluster, name, 3).await.len(), STATES, "once {name} is ready");
    }
    assert_eq!(states_with(&cluster, "a", 3).await, before);

    for name in cluster.names() {
        cluster.kill(&name).await.unwrap();
        cluster.discard_disk(&name).unwrap();
    }
}

#[tokio::test]
async fn drain_fails_unless_a_remaining_node_has_the_state() {
    let mut cluster = start_cluster(1).await;
    write_a_state(&cluster).await;
    // The new node can't store anything, because its directory is gone by the time that `a` responds.
    cluster.freeze("a").unwrap();
    cluster.add("b", &[]).await.unwrap();
    let exits = || cluster.node("b").process.log().matches("child process exited").count();
    wait_until("b has probed both commands", TIMEOUT, async || exits() == 2).await;
    std::fs::rename(cluster.state_home("b"), cluster.state_home("gone")).unwrap();
    cluster.thaw("a").unwrap();
    cluster.wait_for_phase("a", "active", &["a", "b"]).await;
    let readiness = cluster.admin("b", "/readyz").await.unwrap();
    assert_eq!(readiness.status, 503, "{}", readiness.text());

    let drained = cluster.run_cli("a", &["drain", "--deadline", "4"]).await.assert_code(1);
    assert!(drained.stderr.contains("no remaining node has confirmed 1 of its states"), "{}", drained.stderr);
    assert_eq!(cluster.take("a").process.wait(TIMEOUT).await.unwrap().code(), Some(1));
}

#[tokio::test]
async fn seed_with_empty_disk_is_unready_until_states_are_restored() {
    let mut cluster = start_cluster(0).await;
    let peer = format!("127.0.0.1:{}", ports::free_port().unwrap());
    cluster.add("a", &["--peer", &peer]).await.unwrap();
    cluster.join("b").await.unwrap();
    write_a_state(&cluster).await;
    assert!(cluster.drain("a", TIMEOUT).await.unwrap().success());
    cluster.discard_disk("a").unwrap();

    let node = cluster.start_unseeded("a", &["--peer", &peer]).await.unwrap();
    let is_ready = async || http::get(&node.admin_url("/readyz")).await.unwrap().status == 200;
    wait_until("the node is ready", TIMEOUT, is_ready).await;
    assert_eq!(states_with(&cluster, "b", 2).await.len(), 1);
}

#[tokio::test]
async fn nodes_with_empty_disks_wait_for_missing_seed() {
    let mut cluster = start_cluster(0).await;
    let seed = format!("127.0.0.1:{}", ports::free_port().unwrap());
    for name in ["a", "b"] {
        cluster.add(name, &["--seed", &seed]).await.unwrap();
    }
    cluster.wait_for_phase("a", "active", &["a", "b"]).await;
    let url = cluster.node("a").admin_url("/v1/state/%2Fnotes:ann");
    let refused = http::request("PUT", &url, &[], random_archive(10)).await.unwrap();
    assert!(refused.text().contains("missing seeds"), "{}", refused.text());
    cluster.run_cli("a", &["state"]).await.assert_code(1);

    cluster.run_cli("a", &["forget", "c", "--yes"]).await.assert_code(0);
    let accepted = http::request("PUT", &url, &[], random_archive(10)).await.unwrap();
    assert_eq!(accepted.status, 200, "{}", accepted.text());
}

#[tokio::test]
async fn drain_command_fails_on_last_node_with_saved_state() {
    let mut cluster = start_cluster(2).await;
    write_a_state(&cluster).await;
    for (name, code) in [("a", 0), ("b", 1)] {
        cluster.run_cli(name, &["drain"]).await.assert_code(code);
        assert!(cluster.take(name).process.wait(TIMEOUT).await.unwrap().success(), "{name}");
    }
}

#[tokio::test]
async fn drain_of_standalone_node_warns_to_keep_state_dir() {
    let route = Server::File.route(Scope::Session, &[]).await.unwrap();
    let cluster = Plan::nodes(1).without_secret().routes(&[route]).start().await.unwrap();
    write_a_state(&cluster).await;
    let drained = cluster.run_cli("a", &["drain"]).await.assert_code(0);
    assert!(drained.stderr.contains("keep its state_dir"), "{}", drained.stderr);
}

#[tokio::test]
async fn drain_fails_if_the_node_is_killed_meanwhile() {
    let mut cluster = start_cluster(2).await;
    let mut command = Command::new(binaries::ringway().await.unwrap());
    command.args(["drain", "--admin", &cluster.node("a").admin_url("")]);
    let draining = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    // Requests keep the drain waiting for the clients to leave.
    wait_until("the drain has begun", TIMEOUT, async || {
        let _ = http::get(&cluster.url("a")).await;
        cluster.node("a").process.log().contains("drain_began")
    })
    .await;
    cluster.kill("a").await.unwrap();
    let output = draining.wait_with_output().await.unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.code() == Some(1) && stderr.contains("has not confirmed the end"), "{stderr}");
}
