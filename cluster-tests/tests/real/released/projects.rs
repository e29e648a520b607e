//! Tests that projects keep the default directories that 0.8.0 has given them.

use cluster_tests::chaos::state::{Client, Scope, Server};
use cluster_tests::real::{Plan, binaries, places, prepared};

use crate::prepare::api_keys;

#[tokio::test]
#[ignore = "needs other versions of Ringway"]
async fn projects_survive_upgrade_from_0_8_0_and_rollback() {
    let ([key], key_file) = api_keys(["ann"]).await;
    let route = Server::File.route(Scope::Caller, &[]).await.unwrap().toml("sandbox", "false");
    // Only this version refuses the first call after a restart.
    let ann = Client::new(Server::File, Some(&key)).repeating();
    let state_home = format!("XDG_STATE_HOME={}", places::scratch("user").unwrap().display());
    let release = prepared::ringway("0.8.0").unwrap();
    let plan = Plan::nodes(1).routes(&[route.table("auth", &[("api_keys", &key_file)])]);
    let plan = plan.wrapper("a", vec!["env".to_owned(), state_home]).program(release.clone()).name_edition();

    let mut projects = Vec::new();
    for number in [1, 2] {
        let mut cluster = plan.clone().start().await.unwrap();
        ann.write(cluster.listen("a"), number).await.unwrap();
        cluster.kill("a").await.unwrap();
        projects.push((number, cluster));
    }

    // Without the lists, the project that starts first would get the first one's directory.
    for program in [binaries::ringway().await.unwrap(), release] {
        for (number, cluster) in projects.iter_mut().rev() {
            cluster.set_program(program.clone());
            cluster.join("a").await.unwrap();
            assert_eq!(ann.read(cluster.listen("a")).await.unwrap(), [*number]);
            cluster.kill("a").await.unwrap();
        }
    }
}
