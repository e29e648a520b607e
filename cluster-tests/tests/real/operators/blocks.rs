//! Tests `ringway block` and `ringway unblock`.

use cluster_tests::real::binaries::ringway;
use cluster_tests::real::http::Client;
use cluster_tests::real::mcp::call;
use cluster_tests::real::{Cluster, Issuer, Plan, Route, Session, Upstream, issuer, prepared};
use serde_json::json;

use super::story::TIMEOUT;
use crate::day_two::Office;

async fn start(nodes: usize) -> (Office, Upstream) {
    let upstream = Upstream::fixture().await.unwrap();
    (Office::start(nodes, "", &[Route::upstream(&upstream.url)]).await, upstream)
}

async fn is_refused(cluster: &Cluster, node: &str, session: &Session) -> bool {
    let response = session.post(&cluster.url(node), &call(9, "whoami", json!({}))).await.unwrap();
    response.status == 403 && response.text().contains("blocked")
}

#[tokio::test]
async fn block_takes_effect_at_once_at_all_nodes_and_keeps_the_session() {
    let (office, _upstream) = start(3).await;
    let (cluster, urls) = (&office.cluster, office.cluster.urls());
    let [ann, bob] =
        [office.open("ann", &urls[0]).await.unwrap(), office.open("bob", &urls[0]).await.unwrap()];
    bob.assert_counts(&urls, 1).await;
    let mut stream = bob.listen(&urls[1]).await.unwrap();
    let mut running = Vec::new();
    for (id, url) in (20..).zip(&urls) {
        running.push(bob.post_stream(url, &call(id, "slow", json!({"ms": 600_000}))).await.unwrap());
    }

    let printed = cluster.run_cli("b", &["block", "bob"]).await.assert_code(0).stdout;
    assert_eq!(printed, "bob is blocked at all nodes.\n");
    for node in cluster.names() {
        assert!(is_refused(cluster, &node, &bob).await, "{node}");
    }
    ann.assert_counts(&urls, 1).await;
    while stream.event(TIMEOUT).await.unwrap().is_some() {}
    for mut call in running {
        let reply = call.message(TIMEOUT).await.unwrap().unwrap();
        assert_eq!(reply["error"]["data"]["reason"], "access_withdrawn", "{reply}");
    }
    assert_eq!(
        cluster.admin_json("a", "/v1/status").await.unwrap()["problems"]
            .to_string()
            .matches("access_withdrawn")
            .count(),
        0
    );
    assert!(cluster.run_cli("c", &["block"]).await.assert_code(0).stdout.contains("\nbob "));
    assert!(cluster.run_cli("c", &["failures", "--caller", "bob"]).await.stdout.contains("blocked"));

    for command in [["block", "bbo"], ["unblock", "ann"]] {
        cluster.run_cli("a", &command).await.assert_code(1);
    }
    cluster.run_cli("c", &["unblock", "bob"]).await.assert_code(0);
    bob.assert_counts(&urls, 4).await;
}

#[tokio::test]
#[ignore = "needs version 0.8.0"]
async fn node_of_0_8_0_is_named_as_still_admitting() {
    let (mut office, _upstream) = start(2).await;
    let bob = office.open("bob", &office.cluster.url("a")).await.unwrap();
    let cluster = &mut office.cluster;
    cluster.set_program(prepared::ringway("0.8.0").unwrap());
    cluster.join("c").await.unwrap();
    cluster.set_program(ringway().await.unwrap());

    for command in [&["block", "bob"][..], &["remove-user", "bob", "--yes"]] {
        let printed = cluster.run_cli("a", command).await.assert_code(1).stdout;
        assert!(printed.contains("admit blocked users until their upgrade: c."), "{printed}");
    }
    assert!(is_refused(cluster, "b", &bob).await && !is_refused(cluster, "c", &bob).await);
    cluster.run_cli("a", &["unblock", "bob"]).await.assert_code(0);
}

#[tokio::test]
async fn block_and_its_end_outlast_restarts_and_reach_absent_nodes() {
    let (mut office, _upstream) = start(3).await;
    let bob = office.open("bob", &office.cluster.url("a")).await.unwrap();
    let cluster = &mut office.cluster;
    cluster.kill_and_detect("c").await.unwrap();
    let printed = cluster.run_cli("a", &["block", "bob"]).await.assert_code(0).stdout;
    assert!(printed.contains("all running nodes") && printed.ends_with(": c.\n"), "{printed}");
    cluster.add("c", &[]).await.unwrap();
    assert!(is_refused(cluster, "c", &bob).await);
    cluster.settled().await.unwrap();

    cluster.run_cli("c", &["block", "key:bob"]).await.assert_code(0);
    for node in ["a", "b", "c"] {
        cluster.kill(node).await.unwrap();
    }
    for node in ["a", "b", "c"] {
        cluster.add(node, &[]).await.unwrap();
        assert!(is_refused(cluster, node, &bob).await, "{node}");
    }
    cluster.settled().await.unwrap();

    // The disk of c still has the block.
    cluster.kill_and_detect("c").await.unwrap();
    cluster.run_cli("b", &["unblock", "bob"]).await;
    cluster.add("c", &[]).await.unwrap();
    assert!(!is_refused(cluster, "c", &bob).await && !is_refused(cluster, "a", &bob).await);
}

#[tokio::test]
async fn user_of_an_issuer_can_be_blocked_before_any_call() {
    let (issuer, upstream) = (Issuer::new().unwrap(), Upstream::fixture().await.unwrap());
    let config = format!("{}{}", issuer::auth_config_for_file(&issuer.file), Route::upstream(&upstream.url));
    let cluster = Plan::nodes(1).config(config).start().await.unwrap();
    let open =
        async |user| Session::open_as(Client::with_token(&issuer.token(user)), &cluster.url("a")).await;

    assert!(cluster.run_cli("a", &["block", "bob"]).await.assert_code(1).stderr.contains("token:SUBJECT"));
    cluster.run_cli("a", &["block", "token:bob"]).await.assert_code(0);
    assert!(open("bob").await.is_err() && open("ann").await.is_ok());
    cluster.run_cli("a", &["unblock", "bob"]).await.assert_code(0);
    open("bob").await.unwrap();
}
