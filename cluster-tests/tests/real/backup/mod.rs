//! Tests `[backup]` and `ringway backup` with a folder. The backup crate's simulator covers races.

mod destruction;
pub(crate) mod recovery;
mod store;
mod versions;

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::ensure;
use cluster_tests::chaos::state::{Client, Scope, Server};
use cluster_tests::real::binaries::{CommandOutput, run_ringway};
use cluster_tests::real::issuer::api_key;
use cluster_tests::real::{Cluster, Plan, Refusal, http, places, wait_for};
use proto::id::ClusterSecret;

const TIMEOUT: Duration = Duration::from_secs(60);
const LAG: &str = "ringway_backup_lag_seconds";

/// Returns routes with state per caller, and the API keys of ann and bob.
async fn caller_routes(servers: &[Server]) -> (String, [String; 2]) {
    let (ann, bob) = (api_key("ann").await.unwrap(), api_key("bob").await.unwrap());
    let keys = places::scratch_file("keys", format!("{}\n{}\n", ann.1, bob.1)).unwrap();
    let mut routes = String::new();
    for server in servers {
        let route = server.route(Scope::Caller, &[]).await.unwrap().toml("sandbox", "false");
        routes += &route.toml("auth", &format!("{{ api_keys = {keys:?} }}")).to_string();
    }
    (routes, [ann.0, bob.0])
}

pub(crate) fn backup_table(url: &str, key: u8) -> String {
    format!("[backup]\nurl = {url:?}\nkey = {:?}\n", ClusterSecret::from_entropy([key; 32]).to_text())
}

/// Starts a cluster with a new secret and empty disks.
pub(crate) async fn start_named(config: &str, names: &[&str]) -> Cluster {
    let mut cluster = Plan::nodes(0).config(config).start().await.unwrap();
    for name in names {
        cluster.add(name, &[]).await.unwrap();
    }
    cluster.settled().await.unwrap();
    cluster
}

async fn command(cluster: &Cluster, line: &str) -> CommandOutput {
    let admin = cluster.node(&cluster.names()[0]).admin_url("");
    run_ringway(&line.split(' ').chain(["--admin", &admin]).collect::<Vec<_>>()).await.unwrap()
}

async fn verify_without_node(config: &str) -> CommandOutput {
    let file = places::scratch_file("backup.toml", config).unwrap();
    run_ringway(&["backup", "verify", "--config", file.to_str().unwrap()]).await.unwrap()
}

/// Waits until the backup lists exactly these callers and generations.
pub(crate) async fn wait_for_listing(cluster: &Cluster, expected: &[&str]) {
    wait_for("the backup's list", TIMEOUT, async || {
        let listing = cluster.admin_json(&cluster.names()[0], "/v1/backup").await?;
        let rows = listing["states"].as_array().unwrap().iter();
        let rows: Vec<_> = rows
            .map(|row| format!("{} {}", row["caller_name"].as_str().unwrap_or("?"), row["generation"]))
            .collect();
        ensure!(rows == expected, "{rows:?}");
        Ok(())
    })
    .await;
}

/// Waits until the cluster is complete, and then makes the backup's folder unavailable. Returns its other name.
pub(crate) async fn unmount(cluster: &Cluster, folder: &Path) -> PathBuf {
    let nodes = cluster.names().len() as f64;
    cluster.wait_for_total("ringway_backup_compared", &[], |count| count == nodes).await;
    let away = places::scratch("unmounted").unwrap().join("backup");
    fs::rename(folder, &away).unwrap();
    away
}

/// Reads a restored state, after the one refusal that its model gets.
pub(crate) async fn read_restored(client: &Client, node: SocketAddr) -> Vec<u64> {
    let notice = client.read(node).await.unwrap_err().to_string();
    assert!(notice.contains("operator"), "{notice}");
    client.read(node).await.unwrap()
}

#[tokio::test]
async fn new_cluster_restores_and_continues_a_backup() {
    let folder = places::scratch("backup").unwrap();
    let (routes, keys) = caller_routes(&[Server::File]).await;
    let table = backup_table(folder.to_str().unwrap(), 1);
    let [ann, bob] = keys.map(|key| Client::new(Server::File, Some(&key)));

    // Both states are older than the backup, and only the drain uploads the last write.
    let mut old = start_named(&routes, &["a"]).await;
    ann.write(old.listen("a"), 1).await.unwrap();
    bob.write(old.listen("a"), 1).await.unwrap();
    old.kill("a").await.unwrap();
    old.write_config(&format!("{routes}{table}interval = '1h'")).unwrap();
    old.join("a").await.unwrap();
    wait_for_listing(&old, &["ann 1", "bob 1"]).await;
    ann.expect_refusal(old.listen("a"), Refusal::Restarted).await;
    ann.write(old.listen("a"), 2).await.unwrap();
    old.terminate("a", TIMEOUT).await.unwrap();
    assert!(verify_without_node(&table).await.assert_code(0).stdout.contains("of 2 states"));

    // A new cluster needs no command, and an operator's restore keeps its writes and deletions.
    let new = start_named(&format!("{routes}{table}interval = '100ms'"), &["x"]).await;
    let node = new.listen("x");
    assert_eq!(ann.read(node).await.unwrap(), [1, 2]);
    ann.write(node, 3).await.unwrap();
    command(&new, "state delete /file-caller:bob --yes").await.assert_code(0);
    command(&new, "backup restore --all --yes --at 1h").await.assert_code(1);
    let restored = command(&new, "backup restore --all --yes").await.assert_code(0);
    assert!(restored.stdout.contains("restored 0 states"), "{restored:?}");
    wait_for_listing(&new, &["ann 1", "ann 2", "bob 1"]).await;
    assert!(command(&new, "backup").await.assert_code(0).stdout.contains("1 (superseded)"));
    command(&new, "backup take-over --yes").await.assert_code(0);
    wait_for_listing(&new, &["ann 2"]).await;
    assert_eq!((ann.read(node).await.unwrap(), bob.read(node).await.unwrap()), (vec![1, 2, 3], vec![]));
    command(&new, "backup verify").await.assert_code(0);

    let wrong_key = verify_without_node(&backup_table(folder.to_str().unwrap(), 2)).await;
    assert!(wrong_key.assert_code(1).stderr.contains("another key"));
    for state in fs::read_dir(folder.join("states")).unwrap() {
        fs::write(state.unwrap().path().join("000000000001.commit"), [0; 10_000]).unwrap();
    }
    assert!(command(&new, "backup verify").await.assert_code(1).stderr.contains("is damaged"));
    new.wait_for_total("ringway_backup_repairs_total", &[], |count| count > 0.0).await;
    command(&new, "backup verify").await.assert_code(0);
}

#[tokio::test]
async fn another_holder_uploads_what_a_dead_owner_could_not() {
    let folder = places::scratch("backup").unwrap();
    let (routes, [key, _]) = caller_routes(&[Server::File]).await;
    let table = backup_table(folder.to_str().unwrap(), 1);
    let mut cluster = start_named(&format!("{routes}{table}interval = '100ms'"), &["a", "b", "c"]).await;
    let client = Client::new(Server::File, Some(&key));
    let away = unmount(&cluster, &folder).await;
    client.write(cluster.listen("a"), 1).await.unwrap();
    cluster.wait_for_total(LAG, &[], |lag_s| lag_s > 0.0).await;
    assert!(command(&cluster, "backup").await.assert_code(1).stderr.contains("does not exist"));

    let states = cluster.admin_json("a", "/v1/state").await.unwrap();
    cluster.kill(states["states"][0]["owner"].as_str().unwrap()).await.unwrap();
    fs::rename(away, folder).unwrap();
    wait_for_listing(&cluster, &["ann 1"]).await;
}

#[tokio::test]
async fn move_keeps_its_source_until_the_target_is_uploaded() {
    let folder = places::scratch("backup").unwrap();
    let (routes, keys) = caller_routes(&[Server::File]).await;
    let cluster = start_named(&(routes + &backup_table(folder.to_str().unwrap(), 1)), &["a"]).await;
    let [ann, bob] = keys.map(|key| Client::new(Server::File, Some(&key)));
    let node = cluster.listen("a");
    let away = unmount(&cluster, &folder).await;
    ann.write(node, 1).await.unwrap();

    let mounting = async {
        wait_for("the copy", TIMEOUT, async || {
            let list = cluster.admin_json("a", "/v1/state").await?;
            ensure!(list["states"].as_array().unwrap().len() == 2, "{list}");
            Ok(())
        })
        .await;
        assert_eq!(bob.read(node).await.unwrap(), [1]);
        ann.expect_refusal(node, Refusal::Restarted).await;
        assert_eq!(ann.read(node).await.unwrap(), [1]);
        fs::rename(away, &folder).unwrap();
    };
    let moving = command(&cluster, "state move /file-caller:ann /file-caller:bob --yes");
    tokio::join!(moving, mounting).0.assert_code(0);
    wait_for_listing(&cluster, &["bob 1"]).await;
}

#[tokio::test]
async fn restored_state_of_a_renamed_route_moves_with_its_snapshots() {
    let folder = places::scratch("backup").unwrap();
    let (routes, [key, _]) = caller_routes(&[Server::File]).await;
    let table = backup_table(folder.to_str().unwrap(), 1);
    let ann = Client::new(Server::File, Some(&key));
    let mut old = start_named(&format!("{routes}{table}"), &["a"]).await;
    ann.write(old.listen("a"), 1).await.unwrap();
    wait_for_listing(&old, &["ann 1"]).await;
    ann.write(old.listen("a"), 2).await.unwrap();
    old.terminate("a", TIMEOUT).await.unwrap();

    let new = start_named(&(routes.replace("/file-caller", "/renamed") + &table), &["x"]).await;
    let snapshots = async |route| {
        let listing = new.admin_json("x", &format!("/v1/backup/%2F{route}:ann")).await.unwrap();
        listing["states"][0]["snapshots"].as_array().cloned().unwrap()
    };
    let before = snapshots("file-caller").await;
    command(&new, "backup restore /file-caller:ann --yes").await.assert_code(0);
    command(&new, "state move /file-caller /renamed --yes").await.assert_code(0);
    assert!(before.len() > 1 && snapshots("renamed").await.starts_with(&before));
}

#[tokio::test]
async fn move_keeps_the_earlier_snapshots() {
    let folder = places::scratch("backup").unwrap();
    let (routes, [key, _]) = caller_routes(&[Server::File]).await;
    let cluster = start_named(&(routes + &backup_table(folder.to_str().unwrap(), 1)), &["a"]).await;
    let ann = Client::new(Server::File, Some(&key));
    let snapshots = async |name| {
        let listing = cluster.admin_json("a", &format!("/v1/backup/%2Ffile-caller:{name}")).await?;
        anyhow::Ok(listing["states"][0]["snapshots"].as_array().cloned().unwrap_or_default())
    };
    let mut before = Vec::new();
    for number in [1, 2] {
        ann.write(cluster.listen("a"), number).await.unwrap();
        before = wait_for("a snapshot", TIMEOUT, async || {
            let listed = snapshots("ann").await?;
            ensure!(listed.len() > before.len());
            Ok(listed)
        })
        .await;
    }
    command(&cluster, "state move /file-caller:ann /file-caller:bob --yes").await.assert_code(0);
    wait_for_listing(&cluster, &["bob 1"]).await;
    assert!(snapshots("bob").await.unwrap().starts_with(&before));
    command(&cluster, "backup verify").await.assert_code(0);
}

#[tokio::test]
async fn node_without_the_backup_is_reported() {
    let folder = places::scratch("backup").unwrap();
    let (routes, _) = caller_routes(&[Server::File]).await;
    let mut cluster = start_named(&routes, &["b"]).await;
    cluster.write_config(&(routes + &backup_table(folder.to_str().unwrap(), 1))).unwrap();
    cluster.add("a", &[]).await.unwrap();
    wait_for("the difference", TIMEOUT, async || {
        ensure!(cluster.metric("b", "ringway_config_differs", &[("part", "backups")]).await? == 1.0);
        Ok(())
    })
    .await;
}

#[tokio::test]
#[ignore = "takes half a minute"]
async fn verify_reports_a_recent_change_that_no_node_uploads() {
    let folder = places::scratch("backup").unwrap();
    let (routes, [key, _]) = caller_routes(&[Server::File]).await;
    let mut cluster = start_named(&routes, &["b"]).await;
    let ann = Client::new(Server::File, Some(&key));
    ann.write(cluster.listen("b"), 1).await.unwrap();
    cluster.write_config(&(routes + &backup_table(folder.to_str().unwrap(), 1) + "interval = '1h'")).unwrap();
    cluster.add("a", &[]).await.unwrap();
    cluster.settled().await.unwrap();

    // The owner still runs without `[backup]`. The response comes when the change is 30 s overdue.
    ann.write(cluster.listen("b"), 2).await.unwrap();
    let url = cluster.node("a").admin_url("/v1/backup?verify=1");
    let token = http::generated_token(&cluster.node("a").admin_url("")).await.unwrap();
    let response = http::Client::with_token(&token).timeout(TIMEOUT).request("GET", &url, &[], "").await;
    let listing = response.unwrap().json().unwrap();
    assert!(listing["problems"].to_string().contains("lacks the present version"), "{listing}");
}
