//! Tests which stdio servers are stopped, and what their clients are told.

use std::time::Duration;

use cluster_tests::real::mcp::{call, result_text};
use cluster_tests::real::system::{freeze, kill, signal};
use cluster_tests::real::{Cluster, Plan, Refusal, Route, Session, upstream, wait_for, wait_until};
use serde_json::{Value, json};

use super::prepare::open_owned_by;
use super::stdio_permits::call_sessionless;

const TIMEOUT: Duration = Duration::from_secs(120);

async fn fixture() -> Route {
    Route::command(&upstream::fixture_stdio().await.unwrap())
}

async fn start(nodes: usize, routes: &[Route]) -> Cluster {
    Plan::nodes(nodes).routes(routes).start().await.unwrap()
}

/// Calls a tool until it has run. Returns its text, and the one refusal that may have come before.
async fn run(session: Option<&Session>, url: &str, tool: &str) -> (String, Option<Refusal>) {
    let mut replies = Vec::<Value>::new();
    wait_until("a call has run", TIMEOUT, async || {
        let reply = match session {
            Some(session) => {
                session.post(url, &call(replies.len(), tool, json!({}))).await.unwrap().reply().unwrap()
            }
            None => call_sessionless(url, "Bearer a", tool).await,
        };
        let has_run = reply["result"].is_object() && Refusal::of(&reply).is_none();
        replies.push(reply);
        has_run
    })
    .await;
    let refusals = Vec::from_iter(replies.iter().filter_map(Refusal::of));
    assert!(refusals.len() <= 1, "two refusals for one event: {replies:?}");
    let result = replies.last().unwrap();
    assert!(!result.to_string().contains("ringway/"), "a call has run with a mark: {result}");
    (result_text(result).unwrap().to_owned(), refusals.first().copied())
}

/// Calls a read-only tool, and returns the server's process and any refusal.
async fn whoami(session: Option<&Session>, url: &str) -> (libc::pid_t, Option<Refusal>) {
    let (name, refusal) = run(session, url, "whoami").await;
    (name.split(':').next().unwrap().parse().unwrap(), refusal)
}

/// Changes what the server holds in memory, and returns its process.
async fn use_server(session: Option<&Session>, url: &str) -> libc::pid_t {
    assert_eq!(run(session, url, "count").await.1, None);
    whoami(session, url).await.0
}

async fn kill_and_wait(process: libc::pid_t) {
    kill(process);
    wait_until("the process is gone", TIMEOUT, async || signal(process, 0).is_err()).await;
}

#[tokio::test]
async fn hung_server_is_replaced_within_its_session() {
    let cluster = start(1, &[fixture().await.text("call_timeout", "3s")]).await;
    let url = cluster.url("a");
    let session = Session::open(&url).await.unwrap();
    let hung = use_server(Some(&session), &url).await;
    freeze(hung).unwrap();
    let (next, told) = whoami(Some(&session), &url).await;
    assert_ne!(next, hung);
    assert_eq!(told, Some(Refusal::StateLost));
}

#[tokio::test]
async fn crash_is_reported_once() {
    let mut routes = vec![fixture().await.at("/unsaved").principal_affinity()];
    for scope in ["session", "shared"] {
        let route = fixture().await.text("state", scope).principal_affinity();
        routes.push(route.clone().at(&format!("/{scope}")));
        routes.push(route.at(&format!("/{scope}-pinned")).toml("rebalance", "false"));
    }
    let cluster = start(1, &routes).await;
    for path in ["/unsaved", "/session", "/session-pinned", "/shared", "/shared-pinned"] {
        let url = cluster.node("a").url(path);
        let session = Session::open(&url).await.unwrap();
        for client in [Some(&session), None] {
            kill_and_wait(use_server(client, &url).await).await;
            let refusals = [whoami(client, &url).await.1, whoami(client, &url).await.1];
            let expected = if ["/session", "/shared"].contains(&path) {
                Some(Refusal::Restarted)
            } else {
                Some(Refusal::StateLost)
            };
            assert_eq!(refusals, [expected, None], "{path}, with a session: {}", client.is_some());
        }
        assert_eq!(whoami(Some(&Session::open(&url).await.unwrap()), &url).await.1, None, "{path}");
    }
}

#[tokio::test]
async fn takeover_is_reported_only_if_the_process_is_new() {
    let check = async |rebalance, if_new| {
        let route = fixture().await.text("state", "shared").toml("rebalance", rebalance);
        let mut cluster = start(3, &[route]).await;
        for owner in ["a", "b"] {
            let (session, url) = (open_owned_by(&cluster, owner, "/mcp").await, cluster.url("c"));
            let before = use_server(Some(&session), &url).await;
            cluster.drain(owner, TIMEOUT).await.unwrap();
            let (after, told) = whoami(Some(&session), &url).await;
            assert_eq!(told, if after == before { None } else { if_new });
        }
    };
    check("false", Some(Refusal::StateLost)).await;
    check("true", Some(Refusal::Restarted)).await;
}

#[tokio::test]
async fn merged_session_is_told_once_of_a_members_restart() {
    let check = async |scope| {
        let routes = [fixture().await.text("state", scope), Route::merge(&[("/mcp", "")]).at("/all")];
        let cluster = start(1, &routes).await;
        let url = cluster.node("a").url("/all");
        let session = Session::open(&url).await.unwrap();
        kill_and_wait(use_server(Some(&session), &url).await).await;
        for expected in [Some(Refusal::Restarted), None] {
            assert_eq!(whoami(Some(&session), &url).await.1, expected, "{scope}");
        }
    };
    tokio::join!(check("session"), check("shared"));
}

#[tokio::test]
async fn saved_session_is_told_after_the_end_of_its_node() {
    let mut cluster = start(3, &[fixture().await.text("state", "session")]).await;
    let session = open_owned_by(&cluster, "a", "/mcp").await;
    use_server(Some(&session), &cluster.url("b")).await;
    cluster.kill_and_detect("a").await.unwrap();
    for expected in [Some(Refusal::Restarted), None] {
        assert_eq!(whoami(Some(&session), &cluster.url("b")).await.1, expected);
    }
}

#[tokio::test]
async fn session_from_disk_is_told_of_the_restart() {
    let check = async |scope| {
        let mut cluster = start(1, &[fixture().await.text("state", scope)]).await;
        let session = Session::open(&cluster.url("a")).await.unwrap();
        use_server(Some(&session), &cluster.url("a")).await;
        cluster.drain("a", TIMEOUT).await.unwrap();
        cluster.join("a").await.unwrap();
        for expected in [Some(Refusal::Restarted), None] {
            assert_eq!(whoami(Some(&session), &cluster.url("a")).await.1, expected, "{scope}");
        }
    };
    tokio::join!(check("session"), check("shared"));
}

#[tokio::test]
async fn only_a_reader_without_a_stream_gives_way() {
    let check = async |path| {
        let routes = [fixture().await.number("max_sessions", 3), Route::merge(&[("/mcp", "")]).at("/all")];
        let cluster = start(1, &routes).await;
        let url = cluster.node("a").url(path);
        let mut clients = Vec::new();
        // The listener and the writer are idle for longer than the reader, and would be stopped first.
        for (tool, listens) in [("whoami", true), ("count", false), ("whoami", false)] {
            let session = Session::open(&url).await.unwrap();
            let stream = listens.then_some(session.listen(&url).await.unwrap());
            let (process, _) = whoami(Some(&session), &url).await;
            session.call(&url, 1, tool, json!({})).await.unwrap();
            clients.push((session, process, stream));
        }

        let newcomer =
            wait_for("there is room", TIMEOUT, async || Session::open(&cluster.url("a")).await).await;
        newcomer.delete(&cluster.url("a")).await.unwrap();
        for ((session, process, _), is_kept) in clients.iter().zip([true, true, false]) {
            let (present, told) = whoami(Some(session), &url).await;
            assert_eq!(present == *process, is_kept, "{path}");
            assert_eq!(told, None, "{path}");
        }
    };
    tokio::join!(check("/mcp"), check("/all"));
}

#[tokio::test]
async fn caller_without_a_session_moves_only_with_a_drain_and_is_told() {
    let mut cluster = start(1, &[fixture().await.principal_affinity()]).await;
    let url = cluster.url("a");
    let count = async |url: &str, caller| call_sessionless(url, &format!("Bearer {caller}"), "count").await;
    for caller in 0..24 {
        assert_eq!(result_text(&count(&url, caller).await), Some("1"));
    }
    cluster.join("b").await.unwrap();
    for caller in 0..24 {
        assert_eq!(result_text(&count(&cluster.url("b"), caller).await), Some("2"));
    }

    cluster.drain("a", TIMEOUT).await.unwrap();
    let url = cluster.url("b");
    for caller in 0..8 {
        Refusal::StateLost.assert(&count(&url, caller).await);
        assert_eq!(result_text(&count(&url, caller).await), Some("1"));
    }
    cluster.join("a").await.unwrap();
    for caller in 0..8 {
        assert_eq!(result_text(&count(&cluster.url("a"), caller).await), Some("2"));
    }
}

#[tokio::test]
async fn only_a_session_that_has_called_a_tool_is_told() {
    let mut cluster = start(3, &[fixture().await]).await;
    let url = cluster.url("c");
    let (used, unused) =
        (open_owned_by(&cluster, "a", "/mcp").await, open_owned_by(&cluster, "a", "/mcp").await);
    used.count(&url, 1).await.unwrap();
    cluster.kill_and_detect("a").await.unwrap();
    assert_eq!(whoami(Some(&used), &url).await.1, Some(Refusal::StateLost));
    assert_eq!(whoami(Some(&unused), &url).await.1, None);
}

#[tokio::test]
async fn caller_without_a_session_is_told_after_a_restart_of_all_nodes() {
    let mut cluster = start(1, &[fixture().await.principal_affinity()]).await;
    use_server(None, &cluster.url("a")).await;
    cluster.drain("a", TIMEOUT).await.unwrap();
    cluster.join("a").await.unwrap();
    let url = cluster.url("a");
    assert_eq!([whoami(None, &url).await.1, whoami(None, &url).await.1], [Some(Refusal::StateLost), None]);
}
