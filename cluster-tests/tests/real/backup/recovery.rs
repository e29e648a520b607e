//! Tests what a cluster does with a backup that is ahead of it, or that another cluster writes.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::ensure;
use cluster_tests::chaos::state::{Client, Server};
use cluster_tests::real::{Cluster, Refusal, places, wait_for};

use super::{
    TIMEOUT, backup_table, caller_routes, command, read_restored, start_named, unmount, wait_for_listing,
};

/// Returns a configuration with a backup in `folder`, and the clients of ann and bob.
pub(crate) async fn configure(folder: &Path) -> (String, [Client; 2]) {
    let (routes, keys) = caller_routes(&[Server::File]).await;
    let config = format!("{routes}{}interval = '100ms'", backup_table(folder.to_str().unwrap(), 1));
    (config, keys.map(|key| Client::new(Server::File, Some(&key))))
}

pub(crate) async fn wait_for_snapshots(cluster: &Cluster) {
    cluster.wait_for_total("ringway_backup_uploaded_bytes_total", &[], |bytes| bytes > 0.0).await;
    command(cluster, "backup verify").await.assert_code(0);
}

/// Returns a node whose state of ann has forked from the backup's `[1, 2]`, and the clients of ann and bob.
pub(crate) async fn fork() -> (Cluster, [Client; 2]) {
    let folder = places::scratch("backup").unwrap();
    let (config, [ann, bob]) = configure(&folder).await;
    let mut cluster = start_named(&config, &["a"]).await;
    let (disk, old_disk) = (cluster.state_home("a"), cluster.dir().join("old disk"));
    for number in [1, 2] {
        ann.write(cluster.listen("a"), number).await.unwrap();
        bob.write(cluster.listen("a"), number).await.unwrap();
        if number == 1 {
            wait_for_recorded_callers(&disk, 2).await;
            // The node may remove a temporary file during the copy.
            Command::new("cp").arg("-R").args([&disk, &old_disk]).status().unwrap();
        }
    }
    wait_for_snapshots(&cluster).await;
    let away = unmount(&cluster, &folder).await;
    cluster.kill("a").await.unwrap();
    cluster.discard_disk("a").unwrap();
    fs::rename(old_disk, disk).unwrap();

    cluster.join("a").await.unwrap();
    ann.expect_refusal(cluster.listen("a"), Refusal::Restarted).await;
    ann.write(cluster.listen("a"), 7).await.unwrap();
    fs::rename(away, folder).unwrap();
    (cluster, [ann, bob])
}

/// Waits until a disk says which processes its callers have used. A node writes that at most once a second.
async fn wait_for_recorded_callers(disk: &Path, count: usize) {
    wait_for("the disk has the callers' records", TIMEOUT, async || {
        let mut find = Command::new("find");
        let json = find
            .arg(disk)
            .args(["-name", "caller-memory-*.json", "-exec", "cat", "{}", ";"])
            .output()?
            .stdout;
        ensure!(serde_json::from_slice::<Vec<serde_json::Value>>(&json)?.len() == count);
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn node_on_an_old_disk_forks_only_without_the_store() {
    let (cluster, [ann, bob]) = fork().await;
    cluster.wait_for_total("ringway_backup_unrestored_states", &[], |count| count == 1.0).await;
    cluster.wait_for_total("ringway_backup_restored_states_total", &[], |count| count == 1.0).await;
    bob.expect_refusal(cluster.listen("a"), Refusal::Restarted).await;
    assert_eq!(bob.read(cluster.listen("a")).await.unwrap(), [1, 2]);
    assert!(command(&cluster, "backup verify").await.assert_code(1).stderr.contains("another generation"));
    command(&cluster, "backup restore --all --yes").await.assert_code(0);
    assert_eq!(read_restored(&ann, cluster.listen("a")).await, [1, 2]);
    wait_for_listing(&cluster, &["ann 2", "bob 1"]).await;
}

#[tokio::test]
async fn new_cluster_refuses_callers_until_it_can_ask_the_backup() {
    let folder = places::scratch("backup").unwrap().join("not yet mounted");
    let (config, [ann, _]) = configure(&folder).await;
    let cluster = start_named(&config, &["a"]).await;
    let refusal = format!("{:#}", ann.read(cluster.listen("a")).await.unwrap_err());
    assert!(refusal.contains("the backup may have this state"), "{refusal}");
    fs::create_dir(&folder).unwrap();
    ann.write(cluster.listen("a"), 1).await.unwrap();
}

#[tokio::test]
async fn second_cluster_only_reads() {
    let (config, [ann, _]) = configure(&places::scratch("backup").unwrap()).await;
    let mut production = start_named(&config, &["a"]).await;
    ann.write(production.listen("a"), 1).await.unwrap();
    wait_for_snapshots(&production).await;

    let staging = start_named(&config, &["s"]).await;
    command(&staging, "backup restore --all --yes").await.assert_code(0);
    assert_eq!(ann.read(staging.listen("s")).await.unwrap(), [1]);
    staging.wait_for_total("ringway_backup_locked_out", &[], |count| count == 1.0).await;
    let deleted = command(&staging, "state delete /file-caller:ann --yes").await.assert_code(0);
    assert!(deleted.stdout.contains("its snapshots stay"), "{deleted:?}");
    assert!(command(&staging, "backup").await.assert_code(0).stdout.contains("another cluster writes"));
    command(&staging, "backup verify").await.assert_code(1);
    command(&staging, "backup delete /file-caller:ann --generation 1 --yes").await.assert_code(1);

    ann.write(production.listen("a"), 2).await.unwrap();
    production.terminate("a", TIMEOUT).await.unwrap();
    let successor = start_named(&config, &["x"]).await;
    assert_eq!(ann.read(successor.listen("x")).await.unwrap(), [1, 2]);
}

#[tokio::test]
async fn deletion_keeps_the_backup_on_request() {
    let (config, [ann, _]) = configure(&places::scratch("backup").unwrap()).await;
    let cluster = start_named(&config, &["a"]).await;
    ann.write(cluster.listen("a"), 1).await.unwrap();
    command(&cluster, "state delete /file-caller:ann --keep-backup --yes").await.assert_code(0);
    wait_for("the deletion is uploaded", TIMEOUT, async || {
        ensure!(cluster.admin_json("a", "/v1/backup").await?["states"][0]["deleted"] == true);
        Ok(())
    })
    .await;
    command(&cluster, "backup restore --all --yes").await.assert_code(1);
    command(&cluster, "backup restore /file-caller:ann --yes").await.assert_code(0);
    assert_eq!(read_restored(&ann, cluster.listen("a")).await, [1]);
}

#[tokio::test]
async fn drain_during_the_claim_uploads_the_last_changes() {
    let (config, [ann, _]) = configure(&places::scratch("backup").unwrap()).await;
    for notes in [vec![1], vec![1, 2]] {
        let mut cluster = start_named(&config, &["a"]).await;
        ann.write(cluster.listen("a"), notes.len() as u64).await.unwrap();
        assert_eq!(ann.read(cluster.listen("a")).await.unwrap(), notes);
        cluster.terminate("a", TIMEOUT).await.unwrap();
    }
    let cluster = start_named(&config, &["a"]).await;
    assert_eq!(ann.read(cluster.listen("a")).await.unwrap(), [1, 2]);
}
