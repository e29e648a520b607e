//! Tests that released and current nodes restore and continue each other's backups.

use cluster_tests::chaos::state::{Client, Server};
use cluster_tests::real::{Plan, binaries, places, prepared};

use super::{TIMEOUT, backup_table, caller_routes, command, read_restored};

#[tokio::test]
#[ignore = "needs other versions of Ringway"]
async fn backup_survives_upgrade_from_0_4_0_and_rollback() {
    let folder = places::scratch("backup").unwrap();
    let (routes, [key, _]) = caller_routes(&[Server::File]).await;
    let config = routes + &backup_table(folder.to_str().unwrap(), 1);
    let ann = Client::new(Server::File, Some(&key));
    let release = prepared::ringway("0.4.0").unwrap();

    let mut notes = Vec::new();
    for (number, program) in (1..).zip([release.clone(), binaries::ringway().await.unwrap(), release]) {
        let mut cluster = Plan::nodes(1).config(&config).program(program).start().await.unwrap();
        if !notes.is_empty() {
            command(&cluster, "backup verify").await.assert_code(0);
            command(&cluster, "backup restore --all --yes").await.assert_code(0);
            assert_eq!(read_restored(&ann, cluster.listen("a")).await, notes);
        }
        ann.write(cluster.listen("a"), number).await.unwrap();
        notes.push(number);
        assert!(cluster.terminate("a", TIMEOUT).await.unwrap().success());
    }
}
