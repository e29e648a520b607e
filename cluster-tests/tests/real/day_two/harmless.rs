//! Events that users or operators have chosen. `status` must not report them, and no check may start a server for them.

use std::fs;
use std::time::Duration;

use cluster_tests::real::mcp::call;
use cluster_tests::real::{Route, issuer, places, wait_until};
use serde_json::json;

use super::{Office, SERVER, TIMEOUT, server};

#[tokio::test]
async fn removed_users_may_keep_trying() {
    let office = Office::start(1, "", &[server("/mcp", &[])]).await;
    let (cluster, url) = (&office.cluster, office.cluster.url("a"));
    let (key, line) = issuer::api_key("carol").await.unwrap();
    fs::write(&office.key_file, format!("{}{}{line}", office.keys[0].1, office.keys[1].1)).unwrap();
    let carol = async || super::Session::open_as(super::Client::with_token(&key), &url).await;
    wait_until("carol has access", TIMEOUT, async || carol().await.is_ok()).await;

    fs::write(&office.key_file, line).unwrap();
    wait_until("ann is removed", TIMEOUT, async || office.open("ann", &url).await.is_err()).await;
    for user in ["ann", "bob"].repeat(8) {
        assert!(office.open(user, &url).await.is_err());
    }
    assert_eq!(cluster.admin_json("a", "/v1/status").await.unwrap()["problems"], json!([]));
}

#[tokio::test]
#[ignore = "waits for a minute"]
async fn cancelled_calls_and_idleness_start_no_server() {
    let folder = places::scratch("server").unwrap();
    let (starts, calls) = (folder.join("starts"), folder.join("calls"));
    let script = SERVER.replace("continue ;;", &format!("touch {calls:?}; continue ;;"));
    let route = Route::command(&["sh".into(), "-c".into(), format!("echo >> {starts:?}{script}")]);
    let office = Office::start(2, "", &[route]).await;
    let cluster = &office.cluster;
    for (user, url) in ["ann", "bob"].into_iter().zip(cluster.urls()) {
        let (session, request) = (office.open(user, &url).await.unwrap(), call(2, "hangs", json!({})));
        tokio::select! {
            _ = session.post(&url, &request) => panic!("the tool has answered"),
            () = wait_until("the call runs", TIMEOUT, async || fs::remove_file(&calls).is_ok()) => {}
        }
        let cancel =
            json!({ "jsonrpc": "2.0", "method": "notifications/cancelled", "params": { "requestId": 2 } });
        session.post(&url, &cancel).await.unwrap();
    }
    cluster.wait_until_healthy("a").await.unwrap();

    let started = fs::read(&starts).unwrap().len();
    for _ in 0..60 {
        let status = cluster.admin_json("a", "/v1/status").await.unwrap();
        assert_ne!(status["health"], "critical", "{status}");
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    assert_eq!(fs::read(&starts).unwrap().len(), started);
}

#[tokio::test]
async fn short_merged_session_fails_no_list() {
    let folder = places::scratch("server").unwrap();
    let (is_slow, asked) = (folder.join("is-slow"), folder.join("asked"));
    let slow_list =
        format!(r#"*'"tools/list"'*) if [ -e {is_slow:?} ]; then touch {asked:?}; continue; fi;"#);
    let script = SERVER.replace(r#"*'"tools/list"'*)"#, &slow_list);
    let member = Route::command(&["sh".into(), "-c".into(), script]).at("/notes");
    let office = Office::start(1, "", &[member, Route::merge(&[("/notes", "")]).at("/mcp")]).await;
    let (cluster, url) = (&office.cluster, office.cluster.url("a"));

    fs::write(&is_slow, "").unwrap();
    let session = office.open("ann", &url).await.unwrap();
    session.post(&url, &call(2, "note", json!({}))).await.unwrap();
    wait_until("the list is requested", TIMEOUT, async || asked.exists()).await;
    assert!(session.delete(&url).await.unwrap().status < 300);
    let servers = async || cluster.admin_json("a", "/v1/servers").await.unwrap()["total"].clone();
    wait_until("the server has exited", TIMEOUT, async || servers().await == 0).await;
    let failures = cluster.admin_json("a", "/v1/failures").await.unwrap().to_string();
    assert!(!failures.contains("unanswered"), "{failures}");
}
