//! Tests that this build opens the disks and archives of every release that has stored states.

use cluster_tests::chaos::state::{Client, Scope, Server};
use cluster_tests::real::{Cost, Plan, http, wait_for};

use super::TIMEOUT;
use crate::prepare::api_keys;
use crate::released::full_stop::{self, Stop};
use crate::released::tree::Tree;

const SERVERS: [Server; 3] = [Server::File, Server::Tools, Server::Capability];

#[tokio::test]
#[ignore = "needs other versions of Ringway"]
async fn reads_state_dirs_and_exports_of_0_3_0() {
    read_state_dirs_and_exports("0.3.0").await;
}

#[tokio::test]
#[ignore = "needs other versions of Ringway"]
async fn reads_state_dirs_and_exports_of_0_4_0() {
    read_state_dirs_and_exports("0.4.0").await;
}

#[tokio::test]
#[ignore = "needs other versions of Ringway"]
async fn reads_state_dirs_and_exports_of_0_5_0() {
    read_state_dirs_and_exports("0.5.0").await;
}

#[tokio::test]
#[ignore = "needs other versions of Ringway"]
async fn reads_state_dirs_and_exports_of_0_6_0() {
    read_state_dirs_and_exports("0.6.0").await;
}

#[tokio::test]
#[ignore = "needs other versions of Ringway"]
async fn reads_state_dirs_and_exports_of_0_7_0() {
    read_state_dirs_and_exports("0.7.0").await;
}

#[tokio::test]
#[ignore = "needs other versions of Ringway"]
async fn reads_state_dirs_and_exports_of_0_8_0() {
    read_state_dirs_and_exports("0.8.0").await;
}

async fn read_state_dirs_and_exports(version: &str) {
    let _cpu = Cost::HalfCore.reserve().await;
    for stop in [Stop::Drain, Stop::Kill] {
        read_after_stop(version, stop).await;
    }
}

async fn read_after_stop(version: &str, stop: Stop) {
    let ([key], key_file) = api_keys(["ann"]).await;
    let plan = full_stop::with_release(Plan::nodes(3), version, &routes(&key_file).await);
    let mut cluster = plan.start().await.unwrap();
    let tree = Tree::create(cluster.listen("a"), &key).await;
    let mut clients = Vec::new();
    for server in SERVERS {
        for key in [None, Some(&*key)] {
            let client = Client::new(server, key).open(cluster.listen("a")).await.unwrap();
            client.write(cluster.listen("b"), 1).await.unwrap();
            clients.push(client);
        }
    }
    let mut archives = Vec::new();
    for state in cluster.admin_json("a", "/v1/state").await.unwrap()["states"].as_array().unwrap() {
        let path = format!("/v1/state/{}", state["id"].as_str().unwrap());
        archives.push((cluster.admin("a", &path).await.unwrap().body, path));
    }
    assert_eq!(archives.len(), clients.len() + 1);

    full_stop::upgrade(&mut cluster, stop).await;
    let node = cluster.listen("c");
    // Only some releases record whether a session has used its server.
    let read = async |client: &Client| {
        wait_for(client.path(), TIMEOUT, async || client.repeating().read(node).await).await
    };
    for client in &clients {
        assert_eq!(read(client).await, [1], "{} from disk after a {stop:?}", client.path());
        client.write(node, 2).await.unwrap();
    }
    tree.assert_whole(node).await;
    tree.delete(node).await;

    for (archive, path) in archives {
        let response = http::request("PUT", &cluster.node("b").admin_url(&path), &[], archive).await.unwrap();
        assert_eq!(response.status, 200, "{}", response.text());
    }
    for client in &clients {
        assert_eq!(read(client).await, [1], "{} from its archive", client.path());
    }
    tree.assert_whole(node).await;
}

async fn routes(key_file: &str) -> String {
    let auth = [("api_keys", key_file)];
    let mut routes = Tree::route().table("auth", &auth).to_string();
    for server in SERVERS {
        let per_session = server.route(Scope::Session, &[]).await.unwrap().toml("sandbox", "false");
        let per_caller = server.route(Scope::Caller, &[]).await.unwrap().toml("sandbox", "false");
        routes += &format!("{per_session}{}", per_caller.table("auth", &auth));
    }
    routes
}
