//! Tests that with `on_loss = "expire"` no call of a session reaches the successor of a process that the session has used.

use std::time::Duration;

use cluster_tests::real::mcp::call;
use cluster_tests::real::system::{kill, signal};
use cluster_tests::real::{Cluster, Plan, Route, Session, wait_until};
use serde_json::json;

use super::prepare::open_owned_by;

const TIMEOUT: Duration = Duration::from_secs(120);

/// A server whose tool runs its argument `line`. One result serves as the response to every request.
const SHELL: &str = r#"
while read -r request; do
  [[ $request =~ \"id\":([^,}]+) ]] || continue
  id=${BASH_REMATCH[1]}
  [[ $request =~ \"line\":\"([^\"]*) ]] && text=$(eval "${BASH_REMATCH[1]}" </dev/null)
  server='"protocolVersion":"2025-06-18","capabilities":{"tools":{}},"serverInfo":{"name":"shell","version":"1"}'
  tools='"tools":[{"name":"run","inputSchema":{"type":"object"}}]'
  echo '{"jsonrpc":"2.0","id":'"$id"',"result":{'"$server,$tools"',"content":[{"type":"text","text":"'"$text"'"}]}}'
done"#;

fn shell(scope: &str) -> Route {
    let command = ["bash", "-c", SHELL].map(str::to_owned);
    Route::command(&command).text("state", scope).text("on_loss", "expire")
}

async fn run(session: &Session, url: &str, line: &str) -> String {
    session.call(url, 1, "run", json!({ "line": line })).await.unwrap()
}

async fn kill_server(session: &Session, url: &str) {
    let process = run(session, url, "echo $$").await.parse().unwrap();
    kill(process);
    wait_until("the process is gone", TIMEOUT, async || signal(process, 0).is_err()).await;
}

/// Calls until the session has ended, and checks that no call has run. The first ones may precede the news of the end.
async fn assert_ends_before_next_call(cluster: &Cluster, session: &Session, url: &str) {
    let trace = cluster.dir().join("has-run");
    let request = call(2, "run", json!({ "line": format!("touch {}", trace.display()) }));
    wait_until("the session has ended", TIMEOUT, async || {
        let response = session.post(url, &request).await.unwrap();
        assert!(!trace.exists(), "{url}: {}", response.text());
        response.status == 404
    })
    .await;
}

#[tokio::test]
async fn session_ends_with_its_server() {
    let check = async |scope| {
        let merged = Route::merge(&[("/mcp", "")]).at("/all").text("on_loss", "expire");
        let cluster = Plan::nodes(1).routes(&[shell(scope), merged]).start().await.unwrap();
        for path in ["/mcp", "/all"] {
            let url = cluster.node("a").url(path);
            let session = Session::open(&url).await.unwrap();
            kill_server(&session, &url).await;
            assert_ends_before_next_call(&cluster, &session, &url).await;
        }
    };
    tokio::join!(check("session"), check("shared"));
}

#[tokio::test]
async fn session_ends_with_the_drain_of_its_server() {
    let mut cluster = Plan::nodes(3).routes(&[shell("shared")]).start().await.unwrap();
    let url = cluster.url("a");
    let folder = run(&Session::open(&url).await.unwrap(), &url, "pwd -P").await;
    let is_host = |name: &String| folder.starts_with(cluster.state_home(name).to_str().unwrap());
    let (hosts, others): (Vec<_>, Vec<_>) = cluster.names().into_iter().partition(is_host);

    // The session belongs to another node than the server.
    let (session, url) = (open_owned_by(&cluster, &others[0], "/mcp").await, cluster.url(&others[0]));
    run(&session, &url, "echo saved >file").await;
    cluster.drain(&hosts[0], TIMEOUT).await.unwrap();

    assert_ends_before_next_call(&cluster, &session, &url).await;
    assert_eq!(run(&Session::open(&url).await.unwrap(), &url, "cat file").await, "saved");
}

#[tokio::test]
async fn session_ends_with_a_restart_of_all_nodes() {
    let mut cluster = Plan::nodes(1).routes(&[shell("shared")]).start().await.unwrap();
    let session = Session::open(&cluster.url("a")).await.unwrap();
    run(&session, &cluster.url("a"), "true").await;
    cluster.drain("a", TIMEOUT).await.unwrap();
    cluster.join("a").await.unwrap();
    assert_ends_before_next_call(&cluster, &session, &cluster.url("a")).await;
}
