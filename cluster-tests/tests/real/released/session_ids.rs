//! Tests that clients keep using the session ids of every release after all nodes have restarted with this build.

use cluster_tests::real::cluster::SETTLE_DEADLINE;
use cluster_tests::real::http::Client;
use cluster_tests::real::mcp::call;
use cluster_tests::real::{Issuer, Plan, Route, Session, Upstream, issuer, upstream, wait_for};
use serde_json::json;

use super::full_stop::{self, Stop};

#[tokio::test]
#[ignore = "needs other versions of Ringway"]
async fn session_ids_of_0_1_0_last() {
    keep_session_ids("0.1.0").await;
}

#[tokio::test]
#[ignore = "needs other versions of Ringway"]
async fn session_ids_of_0_2_0_last() {
    keep_session_ids("0.2.0").await;
}

#[tokio::test]
#[ignore = "needs other versions of Ringway"]
async fn session_ids_of_0_3_0_last() {
    keep_session_ids("0.3.0").await;
}

#[tokio::test]
#[ignore = "needs other versions of Ringway"]
async fn session_ids_of_0_4_0_last() {
    keep_session_ids("0.4.0").await;
}

#[tokio::test]
#[ignore = "needs other versions of Ringway"]
async fn session_ids_of_0_5_0_last() {
    keep_session_ids("0.5.0").await;
}

#[tokio::test]
#[ignore = "needs other versions of Ringway"]
async fn session_ids_of_0_6_0_last() {
    keep_session_ids("0.6.0").await;
}

#[tokio::test]
#[ignore = "needs other versions of Ringway"]
async fn session_ids_of_0_7_0_last() {
    keep_session_ids("0.7.0").await;
}

#[tokio::test]
#[ignore = "needs other versions of Ringway"]
async fn session_ids_of_0_8_0_last() {
    keep_session_ids("0.8.0").await;
}

async fn keep_session_ids(version: &str) {
    let (issuer, servers) = (Issuer::new().unwrap(), Upstream::replicas(2, Upstream::fixture).await.unwrap());
    let route = Route::upstreams(&upstream::urls(&servers));
    let auth = issuer::auth_config_for_file(&issuer.file);
    let config = format!("{auth}{route}{}", route.clone().at("/open").text("auth", "none"));
    let mut cluster = full_stop::with_release(Plan::nodes(3), version, &config).start().await.unwrap();
    let [ann, bob] = ["ann", "bob"].map(|name| Client::with_token(&issuer.token(name)));
    let mut sessions = Vec::new();
    for (path, client) in [("/mcp", ann), ("/open", Client::default())] {
        for url in cluster.urls_at(path) {
            let session = Session::open_as(client.clone(), &url).await.unwrap();
            assert_eq!(session.count(&url, 1).await.unwrap(), 1);
            sessions.push((path, session));
        }
    }

    full_stop::upgrade(&mut cluster, Stop::Kill).await;
    for (path, session) in &sessions {
        let url = cluster.node("a").url(path);
        let count = wait_for("the session continues", SETTLE_DEADLINE, async || session.count(&url, 2).await);
        assert_eq!(count.await, 2, "the server's session is another");
        session.assert_counts(&cluster.urls_at(path), 3).await;
    }

    // An id still belongs to its caller.
    let borrowed = Session { client: bob, ..sessions.swap_remove(0).1 };
    let response = borrowed.post(&cluster.url("a"), &call(9, "count", json!({}))).await.unwrap();
    assert_eq!(response.status, 404, "{}", response.text());
}
