//! Tests what a session's next stdio server gets, and how often a server that keeps exiting is started.

use std::path::PathBuf;
use std::time::Duration;

use cluster_tests::real::mcp::call;
use cluster_tests::real::{Cluster, Plan, Refusal, Route, Session, places, wait_for, wait_until};
use serde_json::json;

const TIMEOUT: Duration = Duration::from_secs(120);

/// Runs the script `$0` before it answers a subscription. Exits on the tool `exit`.
const SERVER: &str = r#"
reply() { printf '{"jsonrpc":"2.0","id":%s,"result":%s}\n' "$id" "$1"; }
while read -r line; do
    id=$(printf %s "$line" | sed -n 's/.*"id": *\([^,}]*\).*/\1/p')
    case $line in
    *'"initialize"'*) reply "{$(printf %s "$line" | grep -o '"protocolVersion":"[^"]*"'),\"capabilities\":{}}" ;;
    *resources/subscribe*) . "$0"; reply {} ;;
    *'"exit"'*) exit 1 ;;
    *'"method"'*) [ -z "$id" ] || reply '{"content":[{"type":"text","text":""}],"tools":[]}' ;;
    esac
done"#;

/// Returns a subscribed session whose server has just exited, and the file of its successors' `script`.
async fn restart_with(script: &str, route: impl Fn(Route) -> Route) -> (Cluster, Session, PathBuf) {
    let file = places::scratch("restarts").unwrap().join("script");
    std::fs::write(&file, "").unwrap();
    let command = ["sh", "-c", SERVER, file.to_str().unwrap()].map(str::to_owned);
    let cluster = Plan::nodes(1).routes(&[route(Route::command(&command))]).start().await.unwrap();
    let url = cluster.url("a");
    let session = Session::open(&url).await.unwrap();
    let subscribe =
        json!({"jsonrpc": "2.0", "id": 1, "method": "resources/subscribe", "params": {"uri": "a:b"}});
    assert_eq!(session.post(&url, &subscribe).await.unwrap().reply().unwrap()["result"], json!({}));
    session.call(&url, 3, "work", json!({})).await.unwrap();
    std::fs::write(&file, script).unwrap();
    session.post(&url, &call(2, "exit", json!({}))).await.unwrap();
    (cluster, session, file)
}

/// Expects the refusal that reports the exit, and then a call that runs.
async fn call_after_exit(cluster: &Cluster, session: &Session, refusal: Refusal) {
    let url = cluster.url("a");
    session.wait_for_refusal(&url, "work", refusal).await;
    wait_for("a call runs", TIMEOUT, async || session.call(&url, 10, "work", json!({})).await).await;
}

#[tokio::test]
async fn server_that_exits_on_a_subscription_runs_without_it() {
    for (state, refusal) in
        [("false", Refusal::StateLost), ("'session'", Refusal::Restarted), ("'shared'", Refusal::Restarted)]
    {
        let (cluster, session, _) = restart_with("exit 1", |route| route.toml("state", state)).await;
        call_after_exit(&cluster, &session, refusal).await;
    }
}

#[tokio::test]
async fn stream_pauses_between_restarts_and_a_call_does_not() {
    let (cluster, session, file) = restart_with("reply {}; exit 1", |route| route).await;
    let mut stream = None;
    wait_until("the starts pause", TIMEOUT, async || {
        stream = session.listen(&cluster.url("a")).await.ok();
        stream.is_some() && cluster.node("a").process.log().contains("the server keeps exiting")
    })
    .await;
    std::fs::write(file, "").unwrap();
    call_after_exit(&cluster, &session, Refusal::StateLost).await;
}

#[tokio::test]
async fn request_of_a_server_during_the_replay_reaches_the_client() {
    let ask = r#"echo '{"jsonrpc":"2.0","id":1,"method":"roots/list"}'; read -r roots"#;
    let (cluster, session, _) = restart_with(ask, |route| route).await;
    let mut stream = session.listen(&cluster.url("a")).await.unwrap();
    while stream.message(TIMEOUT).await.unwrap().unwrap()["method"] != "roots/list" {}
}

#[tokio::test]
async fn stream_outlasts_failed_restarts() {
    let (cluster, session, _) = restart_with("exit 1", |route| route).await;
    let mut stream = session.listen(&cluster.url("a")).await.unwrap();
    while !stream.message(TIMEOUT).await.unwrap().unwrap().to_string().contains("without this session's") {}
}
