//! Tests that this build restores and continues the backups of every release, and shares a backup with 0.8.0.

use cluster_tests::chaos::state::{Client, Server};
use cluster_tests::real::{Plan, binaries, places, prepared};

use super::{TIMEOUT, backup_table, caller_routes, command, read_restored, start_named, wait_for_listing};
use crate::prepare::api_keys;
use crate::released::full_stop;
use crate::released::tree::Tree;

#[tokio::test]
#[ignore = "needs other versions of Ringway"]
async fn backup_of_0_4_0_restores() {
    restore_and_continue("0.4.0").await;
}

#[tokio::test]
#[ignore = "needs other versions of Ringway"]
async fn backup_of_0_5_0_restores() {
    restore_and_continue("0.5.0").await;
}

#[tokio::test]
#[ignore = "needs other versions of Ringway"]
async fn backup_of_0_6_0_restores() {
    restore_and_continue("0.6.0").await;
}

#[tokio::test]
#[ignore = "needs other versions of Ringway"]
async fn backup_of_0_7_0_restores() {
    restore_and_continue("0.7.0").await;
}

#[tokio::test]
#[ignore = "needs other versions of Ringway"]
async fn backup_of_0_8_0_restores() {
    restore_and_continue("0.8.0").await;
}

async fn restore_and_continue(version: &str) {
    let folder = places::scratch("backup").unwrap();
    let (routes, [key, _]) = caller_routes(&[Server::File]).await;
    let ([tree_key], key_file) = api_keys(["cy"]).await;
    let tree_route = Tree::route().table("auth", &[("api_keys", &key_file)]);
    let config = format!("{routes}{tree_route}{}", backup_table(folder.to_str().unwrap(), 1));
    let ann = Client::new(Server::File, Some(&key));

    let mut cluster = full_stop::with_release(Plan::nodes(1), version, &config).start().await.unwrap();
    let tree = Tree::create(cluster.listen("a"), &tree_key).await;
    ann.write(cluster.listen("a"), 1).await.unwrap();
    assert!(cluster.terminate("a", TIMEOUT).await.unwrap().success());

    // Each new cluster has empty disks. The second reads what the first has added to the release's backup.
    let mut notes = vec![1];
    for number in [2, 3] {
        let mut new = start_named(&config, &["x"]).await;
        let node = new.listen("x");
        command(&new, "backup verify").await.assert_code(0);
        command(&new, "backup restore --all --yes").await.assert_code(0);
        assert_eq!(ann.read(node).await.unwrap(), notes);
        tree.assert_whole(node).await;

        ann.write(node, number).await.unwrap();
        notes.push(number);
        assert!(new.terminate("x", TIMEOUT).await.unwrap().success());
    }
}

#[tokio::test]
#[ignore = "needs other versions of Ringway"]
async fn backup_survives_upgrade_from_0_8_0_and_rollback() {
    upgrade_and_roll_back("0.8.0").await;
}

async fn upgrade_and_roll_back(version: &str) {
    let folder = places::scratch("backup").unwrap();
    let (routes, [key, _]) = caller_routes(&[Server::File]).await;
    let config = routes + &backup_table(folder.to_str().unwrap(), 1);
    let ann = Client::new(Server::File, Some(&key));
    let release = prepared::ringway(version).unwrap();

    let mut notes = Vec::new();
    for (number, program) in (1..).zip([release.clone(), binaries::ringway().await.unwrap(), release]) {
        let mut cluster =
            Plan::nodes(1).config(&config).program(program).name_edition().start().await.unwrap();
        if !notes.is_empty() {
            command(&cluster, "backup verify").await.assert_code(0);
            command(&cluster, "backup restore --all --yes").await.assert_code(0);
            assert_eq!(ann.read(cluster.listen("a")).await.unwrap(), notes);
        }
        ann.write(cluster.listen("a"), number).await.unwrap();
        notes.push(number);
        assert!(cluster.terminate("a", TIMEOUT).await.unwrap().success());
    }
}

#[tokio::test]
#[ignore = "needs other versions of Ringway"]
async fn all_generations_of_0_4_0_restore() {
    let folder = places::scratch("backup").unwrap();
    let (routes, [key, _]) = caller_routes(&[Server::File]).await;
    let config = routes + &backup_table(folder.to_str().unwrap(), 1);
    let ann = Client::new(Server::File, Some(&key));
    for number in [1, 2] {
        let plan = Plan::nodes(1).config(&config).program(prepared::ringway("0.4.0").unwrap());
        let mut cluster = plan.start().await.unwrap();
        ann.write(cluster.listen("a"), number).await.unwrap();
        assert!(cluster.terminate("a", TIMEOUT).await.unwrap().success());
    }

    let cluster = start_named(&config, &["x"]).await;
    assert_eq!(ann.read(cluster.listen("x")).await.unwrap(), [1]);
    command(&cluster, "backup verify").await.assert_code(0);
    command(&cluster, "backup restore --all --generation 2 --yes").await.assert_code(0);
    assert_eq!(read_restored(&ann, cluster.listen("x")).await, [2]);
}

#[tokio::test]
#[ignore = "needs other versions of Ringway"]
async fn cluster_with_nodes_of_0_8_0_keeps_its_backup() {
    back_up_in_mixed_cluster("0.8.0").await;
}

async fn back_up_in_mixed_cluster(version: &str) {
    let folder = places::scratch("backup").unwrap();
    let (routes, keys) = caller_routes(&[Server::File]).await;
    let config = format!("{routes}{}interval = '100ms'", backup_table(folder.to_str().unwrap(), 1));
    let clients = keys.map(|key| Client::new(Server::File, Some(&key)).repeating());
    let plan = Plan::nodes(3).config(&config).program(prepared::ringway(version).unwrap());
    let mut cluster = plan.name_edition().start().await.unwrap();

    let mut notes = Vec::new();
    for upgraded in ["a", "b", "c"] {
        for name in cluster.names() {
            notes.push(notes.len() as u64);
            for client in &clients {
                client.write(cluster.listen(&name), notes[notes.len() - 1]).await.unwrap();
            }
            command(&cluster, "backup verify").await.assert_code(0);
        }
        if upgraded != "c" {
            assert!(cluster.terminate(upgraded, TIMEOUT).await.unwrap().success());
            cluster.set_program(binaries::ringway().await.unwrap());
            cluster.join(upgraded).await.unwrap();
            cluster.settled().await.unwrap();
        }
    }
    wait_for_listing(&cluster, &["ann 1", "bob 1"]).await;
    for name in cluster.names() {
        assert!(cluster.terminate(&name, TIMEOUT).await.unwrap().success());
    }

    let new = start_named(&config, &["x"]).await;
    for client in &clients {
        assert_eq!(client.read(new.listen("x")).await.unwrap(), notes);
    }
}
