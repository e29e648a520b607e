//! Tests which stdio servers are stopped, and what their clients are told.

use std::time::Duration;

use cluster_tests::real::mcp::{call, result_text};
use cluster_tests::real::system::{kill, signal};
use cluster_tests::real::{Cluster, Plan, Route, Session, upstream, wait_for, wait_until};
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

/// What a client hears about its server, in a log message or in a result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Told {
    Nothing,
    Restart,
    Loss,
}

/// Calls a read-only tool until it succeeds. Returns the server's process, and what was reported.
async fn whoami(session: Option<&Session>, url: &str) -> (libc::pid_t, Told) {
    let mut received = Vec::<Value>::new();
    wait_until("a call succeeds", TIMEOUT, async || {
        received.extend(match session {
            Some(session) => {
                let request = call(received.len(), "whoami", json!({}));
                session.post(url, &request).await.unwrap().messages().unwrap()
            }
            None => vec![call_sessionless(url, "Bearer a", "whoami").await],
        });
        received.last().and_then(result_text).is_some()
    })
    .await;
    let name = received.last().and_then(result_text).unwrap();
    let is_loss = |message: &Value| {
        message["params"]["level"] == "warning" || message["result"]["_meta"]["ringway/stateLost"] == true
    };
    let is_restart = |message: &Value| message["result"]["_meta"]["ringway/restarted"].is_object();
    let told = match (received.iter().any(is_loss), received.iter().any(is_restart)) {
        (false, false) => Told::Nothing,
        (false, true) => Told::Restart,
        (true, false) => Told::Loss,
        (true, true) => panic!("two notices of one event: {received:?}"),
    };
    (name.split(':').next().unwrap().parse().unwrap(), told)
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
    let (hung, _) = whoami(Some(&session), &url).await;
    signal(hung, libc::SIGSTOP).unwrap();
    let (next, told) = whoami(Some(&session), &url).await;
    assert!(next != hung && told == Told::Loss);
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
        session.count(&url, 1).await.unwrap();
        call_sessionless(&url, "Bearer a", "count").await;
        for client in [Some(&session), None] {
            let (process, _) = whoami(client, &url).await;
            kill_and_wait(process).await;
            let notices = [whoami(client, &url).await.1, whoami(client, &url).await.1];
            let expected = if ["/session", "/shared"].contains(&path) { Told::Restart } else { Told::Loss };
            assert_eq!(notices, [expected, Told::Nothing], "{path}, with a session: {}", client.is_some());
        }
        assert_eq!(whoami(Some(&Session::open(&url).await.unwrap()), &url).await.1, Told::Nothing, "{path}");
    }
}

#[tokio::test]
async fn takeover_is_reported_only_if_the_process_is_new() {
    let check = async |rebalance, if_new| {
        let route = fixture().await.text("state", "shared").toml("rebalance", rebalance);
        let mut cluster = start(3, &[route]).await;
        for owner in ["a", "b"] {
            let (session, url) = (open_owned_by(&cluster, owner, "/mcp").await, cluster.url("c"));
            let (before, _) = whoami(Some(&session), &url).await;
            cluster.drain(owner, TIMEOUT).await.unwrap();
            let (after, told) = whoami(Some(&session), &url).await;
            assert_eq!(told, if after == before { Told::Nothing } else { if_new });
        }
    };
    check("false", Told::Loss).await;
    check("true", Told::Restart).await;
}

#[tokio::test]
async fn merged_session_is_told_once_of_a_members_restart() {
    let check = async |scope| {
        let routes = [fixture().await.text("state", scope), Route::merge(&[("/mcp", "")]).at("/all")];
        let cluster = start(1, &routes).await;
        let url = cluster.node("a").url("/all");
        let session = Session::open(&url).await.unwrap();
        kill_and_wait(whoami(Some(&session), &url).await.0).await;
        for expected in [Told::Restart, Told::Nothing] {
            assert_eq!(whoami(Some(&session), &url).await.1, expected, "{scope}");
        }
    };
    tokio::join!(check("session"), check("shared"));
}

#[tokio::test]
async fn saved_session_is_told_after_the_end_of_its_node() {
    let mut cluster = start(3, &[fixture().await.text("state", "session")]).await;
    let session = open_owned_by(&cluster, "a", "/mcp").await;
    whoami(Some(&session), &cluster.url("b")).await;
    cluster.kill_and_detect("a").await.unwrap();
    for expected in [Told::Restart, Told::Nothing] {
        assert_eq!(whoami(Some(&session), &cluster.url("b")).await.1, expected);
    }
}

#[tokio::test]
async fn session_from_disk_is_told_of_the_restart() {
    let check = async |scope| {
        let mut cluster = start(1, &[fixture().await.text("state", scope)]).await;
        let session = Session::open(&cluster.url("a")).await.unwrap();
        whoami(Some(&session), &cluster.url("a")).await;
        cluster.drain("a", TIMEOUT).await.unwrap();
        cluster.join("a").await.unwrap();
        for expected in [Told::Restart, Told::Nothing] {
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
            assert_eq!(told, if is_kept { Told::Nothing } else { Told::Restart }, "{path}");
        }
    };
    tokio::join!(check("/mcp"), check("/all"));
}

#[tokio::test]
async fn caller_without_a_session_is_told_of_a_move() {
    let mut cluster = start(1, &[fixture().await.principal_affinity()]).await;
    let url = cluster.url("a");
    let count = async |caller| call_sessionless(&url, &format!("Bearer {caller}"), "count").await;
    let is_told = |reply: &Value| reply["result"]["_meta"]["ringway/stateLost"] == true;
    for caller in 0..24 {
        assert!(!is_told(&count(caller).await));
    }
    cluster.join("b").await.unwrap();
    let mut moves = 0;
    for caller in 0..24 {
        let reply = count(caller).await;
        let has_moved = result_text(&reply).unwrap() == "1";
        moves += usize::from(has_moved);
        assert_eq!(is_told(&reply), has_moved);
        assert!(!is_told(&count(caller).await));
    }
    assert!(moves > 0);
}

#[tokio::test]
async fn only_a_session_that_has_called_a_tool_is_told() {
    let mut cluster = start(3, &[fixture().await]).await;
    let url = cluster.url("c");
    let (used, unused) =
        (open_owned_by(&cluster, "a", "/mcp").await, open_owned_by(&cluster, "a", "/mcp").await);
    used.count(&url, 1).await.unwrap();
    cluster.kill_and_detect("a").await.unwrap();
    assert_eq!(whoami(Some(&used), &url).await.1, Told::Loss);
    assert_eq!(whoami(Some(&unused), &url).await.1, Told::Nothing);
}

#[tokio::test]
async fn caller_without_a_session_is_told_after_a_restart_of_all_nodes() {
    let mut cluster = start(1, &[fixture().await.principal_affinity()]).await;
    assert_eq!(whoami(None, &cluster.url("a")).await.1, Told::Nothing);
    cluster.drain("a", TIMEOUT).await.unwrap();
    cluster.join("a").await.unwrap();
    let url = cluster.url("a");
    assert_eq!([whoami(None, &url).await.1, whoami(None, &url).await.1], [Told::Loss, Told::Nothing]);
}
