//! Tests that released and current nodes restore and continue each other's backups.

use cluster_tests::chaos::state::{Client, Server};
use cluster_tests::real::{Plan, binaries, places, prepared};

use super::{TIMEOUT, backup_table, caller_routes, command, read_restored, start_named, wait_for_listing};

#[tokio::test]
#[ignore = "needs other versions of Ringway"]
async fn backup_survives_upgrade_from_0_4_0_and_rollback() {
    upgrade_and_roll_back("0.4.0").await;
}

#[tokio::test]
#[ignore = "needs other versions of Ringway"]
async fn backup_survives_upgrade_from_0_5_0_and_rollback() {
    upgrade_and_roll_back("0.5.0").await;
}

#[tokio::test]
#[ignore = "needs other versions of Ringway"]
async fn backup_survives_upgrade_from_0_6_0_and_rollback() {
    upgrade_and_roll_back("0.6.0").await;
}

#[tokio::test]
#[ignore = "needs other versions of Ringway"]
async fn backup_survives_upgrade_from_0_7_0_and_rollback() {
    upgrade_and_roll_back("0.7.0").await;
}

async fn upgrade_and_roll_back(version: &str) {
    let folder = places::scratch("backup").unwrap();
    let (routes, [key, _]) = caller_routes(&[Server::File]).await;
    let config = routes + &backup_table(folder.to_str().unwrap(), 1);
    let ann = Client::new(Server::File, Some(&key));
    let release = prepared::ringway(version).unwrap();

    let mut notes = Vec::new();
    for (number, program) in (1..).zip([release.clone(), binaries::ringway().await.unwrap(), release]) {
        let mut cluster = Plan::nodes(1).config(&config).program(program).start().await.unwrap();
        if !notes.is_empty() {
            command(&cluster, "backup verify").await.assert_code(0);
            command(&cluster, "backup restore --all --yes").await.assert_code(0);
            // Only 0.4.0 tells the model of a recovery.
            let node = cluster.listen("a");
            let read = if number == 2 || version != "0.4.0" {
                ann.read(node).await.unwrap()
            } else {
                read_restored(&ann, node).await
            };
            assert_eq!(read, notes);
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
async fn cluster_with_nodes_of_0_4_0_keeps_its_backup() {
    back_up_in_mixed_cluster("0.4.0").await;
}

#[tokio::test]
#[ignore = "needs other versions of Ringway"]
async fn cluster_with_nodes_of_0_5_0_keeps_its_backup() {
    back_up_in_mixed_cluster("0.5.0").await;
}

#[tokio::test]
#[ignore = "needs other versions of Ringway"]
async fn cluster_with_nodes_of_0_6_0_keeps_its_backup() {
    back_up_in_mixed_cluster("0.6.0").await;
}

#[tokio::test]
#[ignore = "needs other versions of Ringway"]
async fn cluster_with_nodes_of_0_7_0_keeps_its_backup() {
    back_up_in_mixed_cluster("0.7.0").await;
}

async fn back_up_in_mixed_cluster(version: &str) {
    let folder = places::scratch("backup").unwrap();
    let (routes, keys) = caller_routes(&[Server::File]).await;
    let config = format!("{routes}{}interval = '100ms'", backup_table(folder.to_str().unwrap(), 1));
    let clients = keys.map(|key| Client::new(Server::File, Some(&key)));
    let plan = Plan::nodes(3).config(&config).program(prepared::ringway(version).unwrap());
    let mut cluster = plan.start().await.unwrap();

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
