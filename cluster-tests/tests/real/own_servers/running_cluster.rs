//! Tests `ringway chaos --admin`.

use cluster_tests::real::process::{Process, Ready};
use cluster_tests::real::{Cluster, Plan, Route, Upstream, binaries, wait_until};
use serde_json::{Value, json};

use super::spawn;
use super::user::{DEADLINE, User};

async fn start(keeps_state: bool) -> (User, Cluster) {
    let command = if keeps_state {
        vec![binaries::ringway().await.unwrap().display().to_string(), "mcp-demo".to_owned()]
    } else {
        vec![binaries::fixture_mcp().await.unwrap().display().to_string()]
    };
    (User::new().await, Plan::nodes(3).command(command).start().await.unwrap())
}

async fn watch(user: &User, cluster: &Cluster, flags: &str) -> Process {
    let line = format!("chaos {} --json --call count --read count{flags}", user.admin_flags(cluster).await);
    spawn(user, &line, Ready::Stderr("chaos: watching")).await
}

pub(super) async fn report(chaos: &mut Process, code: i32) -> Value {
    let status = chaos.wait(DEADLINE).await.unwrap();
    let read = || serde_json::from_str::<Value>(&chaos.stdout().concat());
    wait_until("the report is complete", DEADLINE, async || read().is_ok()).await;
    assert_eq!(status.code(), Some(code), "{:?}\n{}", read(), chaos.log());
    read().unwrap()
}

#[tokio::test]
async fn watch_passes_and_ends_its_sessions_after_an_interrupt() {
    let (user, mut cluster) = start(true).await;
    let mut chaos = watch(&user, &cluster, "").await;
    cluster.kill("a").await.unwrap();
    wait_until("the sessions have recovered", DEADLINE, async || chaos.log().contains("served after kill a"))
        .await;
    chaos.signal(libc::SIGINT).unwrap();

    let report = report(&mut chaos, 0).await;
    let row = report["faults"].as_array().unwrap().iter().find(|row| row["fault"] == "kill").unwrap();
    assert_eq!((&row["nodes"], &row["sessions"], &row["lost_state"]), (&json!(["a"]), &json!(1), &json!(0)));
    assert_eq!(cluster.admin_json("b", "/v1/sessions?scope=cluster").await.unwrap()["sessions"], json!([]));
}

#[tokio::test]
async fn watch_uses_a_node_that_serves_without_a_quorum() {
    let (user, server) = (User::new().await, Upstream::fixture().await.unwrap());
    let plan = Plan::nodes(3).routes(&[Route::upstream(&server.url)]);
    let cluster = plan.default_takeover_after().start().await.unwrap();
    let mut chaos = watch(&user, &cluster, "").await;
    for name in ["b", "c"] {
        cluster.freeze(name).unwrap();
    }
    wait_until("the sessions have recovered", DEADLINE, async || chaos.log().contains("served after freeze"))
        .await;
    cluster.wait_for_problem("a", "node_parked", "waiting for").await;
    let summary = &cluster.admin_json("a", "/v1/status").await.unwrap()["summary"];
    assert!(summary.as_str().unwrap().contains("still served by a"), "{summary}");
    chaos.signal(libc::SIGINT).unwrap();

    let report = report(&mut chaos, 0).await;
    assert!(report["faults"].as_array().unwrap().iter().all(|row| row["fault"] == "freeze"), "{report}");
}

#[tokio::test]
async fn stops_end_at_the_first_loss() {
    let (user, mut cluster) = start(false).await;
    let unconfirmed = format!("chaos {} --stop -- touch stop-{{name}}", user.admin_flags(&cluster).await);
    assert!(user.run(&unconfirmed, 2).await.stderr.contains("--yes"));
    assert!(!user.home.join("stop-a").exists());

    let mut chaos = watch(&user, &cluster, " --pause 0 --yes --stop -- touch stop-{name}").await;
    wait_until("the command has run", DEADLINE, async || user.home.join("stop-a").exists()).await;
    cluster.kill("a").await.unwrap();
    let report = report(&mut chaos, 1).await;
    assert!(report["problems"].to_string().contains("state was lost"), "{report}");
    assert!(!user.home.join("stop-b").exists());
}
