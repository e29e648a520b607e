//! Tests the death of a child process or its node. Calls in flight get a result or an error with `mayHaveRun`, and the
//! session continues or ends according to `on_loss`.

use std::time::Duration;

use cluster_tests::real::mcp::{self, PROTOCOL, call, result_text};
use cluster_tests::real::system::{freeze, kill};
use cluster_tests::real::{Cluster, Plan, Refusal, Route, Session, marked, upstream, wait_for, wait_until};
use serde_json::{Value, json};

use super::frozen_owner::{FAILOVER_TIMEOUT, other_than};
use super::prepare::{StdioSetup, counting_children, counting_children_with};

const TIMEOUT: Duration = Duration::from_secs(15);

#[tokio::test]
async fn child_death_fails_calls_as_may_have_run() {
    let StdioSetup { cluster, .. } = counting_children(3).await;
    let session = Session::open(&cluster.url("a")).await.unwrap();
    assert_eq!(session.count(&cluster.url("b"), 1).await.unwrap(), 1);
    let child = child_of(&cluster, &session).await;
    let calls = [(json!(7), "a"), (json!("7"), "b"), (json!(8), "c")].map(|(id, node)| {
        let session = session.clone();
        let url = cluster.url(node);
        tokio::spawn(async move {
            let slow = call(id.clone(), "slow", json!({"ms": 600_000}));
            let mut stream = session.post_stream(&url, &slow).await.unwrap();
            assert_eq!(stream.status, 200);
            let primed = stream.event(TIMEOUT).await.unwrap().expect("the stream ends");
            assert!(primed.data.trim().is_empty(), "{primed:?}");
            let reply = stream.message(TIMEOUT).await.unwrap().expect("the stream ends without an answer");
            assert_eq!((&reply["id"], &reply["error"]["code"]), (&id, &json!(-31001)), "{reply}");
            assert_eq!(reply["error"]["data"]["mayHaveRun"], true, "{reply}");
            assert_eq!(stream.event(TIMEOUT).await.unwrap(), None);
        })
    });
    cluster.wait_for_total("ringway_streams", &[], |open| open >= calls.len() as f64).await;
    kill(child);
    for call in calls {
        call.await.unwrap();
    }
    // The child's state is lost, but the session continues.
    session.expect_refusal(&cluster.url("a"), "count", Refusal::StateLost).await;
    session.assert_counts(&cluster.urls(), 1).await;
    assert_ne!(child_of(&cluster, &session).await, child);
}

#[tokio::test]
async fn node_death_retries_streaming_call_only_if_safe() {
    let StdioSetup { mut cluster, .. } = counting_children(3).await;
    let session = Session::open(&cluster.url("a")).await.unwrap();
    let owner = cluster.owner("a", &session.id).await.unwrap();
    let url = cluster.url(if owner == "b" { "c" } else { "b" });
    assert_eq!(session.count(&url, 1).await.unwrap(), 1);
    freeze(child_of(&cluster, &session).await).unwrap();
    let read = json!({"jsonrpc": "2.0", "id": 2, "method": "tools/list"});
    let mut safe = session.post_stream(&url, &read).await.unwrap();
    let mut other = session.post_stream(&url, &call(8, "count", json!({}))).await.unwrap();
    for stream in [&mut safe, &mut other] {
        assert!(stream.event(TIMEOUT).await.unwrap().expect("a priming event").data.trim().is_empty());
    }
    cluster.kill(&owner).await.unwrap();
    let reply = safe.message(TIMEOUT).await.unwrap().expect("a result");
    assert!(reply["result"]["tools"].is_array(), "{reply}");
    let reply = other.message(TIMEOUT).await.unwrap().expect("an error");
    assert_eq!(reply["error"]["data"]["mayHaveRun"], true, "{reply}");
    session.expect_refusal(&url, "count", Refusal::StateLost).await;
    assert_eq!(session.count(&url, 9).await.unwrap(), 1);
}

#[tokio::test]
async fn partitioned_owner_fails_call_with_pending_elicitation() {
    let route = Route::command(&upstream::fixture_stdio().await.unwrap());
    let cluster = Plan::nodes(3).routes(&[route]).default_takeover_after().start().await.unwrap();
    let session =
        Session::open_with_capabilities(&cluster.url("a"), json!({"elicitation": {}})).await.unwrap();
    let owner = cluster.owner("a", &session.id).await.unwrap();
    let request = call(7, "test_elicitation", json!({"message": "Who?"}));
    let mut call_stream = session.post_stream(&cluster.url(&owner), &request).await.unwrap();
    assert_eq!(
        call_stream.message(TIMEOUT).await.unwrap().expect("a question")["method"],
        "elicitation/create"
    );
    for other in cluster.names().iter().filter(|name| **name != owner) {
        cluster.freeze(other).unwrap();
    }
    let reply = call_stream.message(4 * TIMEOUT).await.unwrap().expect("a reply");
    assert!(reply["id"] == 7 && reply.to_string().contains("can't be reached"), "{reply}");
}

#[tokio::test]
async fn dead_child_is_replaced_and_stream_continues() {
    let StdioSetup { cluster, mark } = counting_children(3).await;
    let session = Session::open(&cluster.url("a")).await.unwrap();
    let mut stream = session.listen(&cluster.url("b")).await.unwrap();
    session.count(&cluster.url("a"), 0).await.unwrap();
    for round in 1..=3u64 {
        kill(child_of(&cluster, &session).await);
        wait_for_child_exit(&cluster, &mark).await;
        session.expect_refusal(&cluster.url("c"), "count", Refusal::StateLost).await;
        assert_eq!(session.count(&cluster.url("c"), round).await.unwrap(), 1);
        let announce = call(10 + round, "announce", json!({"n": round, "after_ms": 300}));
        let reply = session.post(&cluster.url("a"), &announce).await.unwrap().reply().unwrap();
        assert_eq!(result_text(&reply), Some("To be announced"), "{reply}");
        loop {
            let message = stream.message(TIMEOUT).await.unwrap().expect("the stream stays open");
            if message["params"]["data"]["announced"] == round {
                break;
            }
            // A new child also triggers `list_changed` notifications.
            assert!(message["method"].is_string(), "{message}");
        }
    }
    assert_eq!(marked::all(&mark).len(), 1);
}

#[tokio::test]
async fn child_death_ends_session_with_on_loss_expire() {
    let StdioSetup { cluster, mark } =
        counting_children_with(3, |route| route.text("on_loss", "expire")).await;
    let session = Session::open(&cluster.url("a")).await.unwrap();
    assert_eq!(session.count(&cluster.url("b"), 1).await.unwrap(), 1);
    kill(child_of(&cluster, &session).await);
    wait_until("the child is gone", TIMEOUT, async || marked::all(&mark).is_empty()).await;
    for url in cluster.urls() {
        // Until the node notices the exit, a call may go to the dead child and fail.
        let send_call = async || {
            let response = session.post(&url, &call(2, "count", json!({}))).await?;
            let error = &response.reply()?["error"];
            assert!([-32001, -31001].map(Value::from).contains(&error["code"]), "{}", response.text());
            anyhow::ensure!(response.status == 404, "{}", response.status);
            Ok(())
        };
        wait_for("the session is gone", TIMEOUT, send_call).await;
        assert_eq!(session.listen(&url).await.unwrap().status, 404);
    }
    assert_eq!(marked::all(&mark), []);
}

#[tokio::test]
async fn crashing_child_restarts_only_once_per_request() {
    // The first child accepts the subscription. Later children exit when it is replayed.
    let subscribed = r#"read subscribe
        if [ "$start" -eq 1 ]; then echo '{"jsonrpc":"2.0","id":2,"result":{}}'; fi"#;
    let flaky = FlakySetup::new(PROTOCOL, subscribed).await;
    let session = Session::open(&flaky.url()).await.unwrap();
    let subscribe =
        json!({"jsonrpc": "2.0", "id": 2, "method": "resources/subscribe", "params": {"uri": "a:b"}});
    let reply = session.post(&flaky.url(), &subscribe).await.unwrap().reply().unwrap();
    assert_eq!(reply["result"], json!({}), "{reply}");
    flaky.wait_for_child_exit().await;
    for starts in 2..=3 {
        let reply = session.post(&flaky.url(), &call(3, "count", json!({}))).await.unwrap().reply().unwrap();
        mcp::assert_error(&reply, 3, -31001);
        assert_eq!(reply["error"]["data"]["mayHaveRun"], false, "{reply}");
        assert_eq!(flaky.starts(), starts, "one for each request");
    }
}

#[tokio::test]
async fn failed_reinitialization_leaves_no_child() {
    // The second child negotiates a different protocol version than the session has.
    let stays = r#"if [ "$start" -gt 1 ]; then while read -r message; do :; done; fi"#;
    let flaky = FlakySetup::new("2025-06-18", stays).await;
    let session = Session::open(&flaky.url()).await.unwrap();
    flaky.wait_for_child_exit().await;
    let response = session.post(&flaky.url(), &call(2, "count", json!({}))).await.unwrap();
    assert_eq!((response.status, flaky.starts()), (404, 2), "{}", response.text());
    flaky.wait_for_child_exit().await;
}

#[tokio::test]
async fn slow_starting_child_serves_the_next_request() {
    let serves = r#"while [ "$start" -gt 1 ] && read -r message; do
        echo '{"jsonrpc":"2.0","id":3,"result":{}}'; done"#;
    // Longer than the 10 s for which a request waits for a remote server.
    let flaky = FlakySetup::new(&format!("$(sleep 12; echo {PROTOCOL})"), serves).await;
    let session = Session::open(&flaky.url()).await.unwrap();
    flaky.wait_for_child_exit().await;
    let list = json!({"jsonrpc": "2.0", "id": 3, "method": "tools/list"});
    let reply = session.post(&flaky.url(), &list).await.unwrap().reply().unwrap();
    assert_eq!((&reply["result"], flaky.starts()), (&json!({}), 2), "{reply}");
}

/// A node whose stdio server exits soon after it starts.
struct FlakySetup {
    cluster: Cluster,
    mark: String,
}

impl FlakySetup {
    /// Every child but the first negotiates `version`, a shell expression. `then` runs after initialization and may use
    /// `$start`, the child's sequence number.
    async fn new(version: &str, then: &str) -> FlakySetup {
        let mark = marked::new("frail");
        let script = format!(
            r#"start=${{RINGWAY_SESSION#child-}}
            version={PROTOCOL}; if [ "$start" -gt 1 ]; then version={version}; fi
            read hello
            echo '{{"jsonrpc":"2.0","id":1,"result":{{"protocolVersion":"'$version'","capabilities":{{}},"serverInfo":{{"name":"frail","version":"1"}}}}}}'
            read initialized
            {then}"#
        );
        let command = ["sh".to_owned(), "-c".to_owned(), script];
        let route = Route::command(&command).env(&[(marked::VARIABLE, &mark)]);
        FlakySetup { cluster: Plan::nodes(1).routes(&[route]).start().await.unwrap(), mark }
    }

    fn url(&self) -> String {
        self.cluster.url("a")
    }

    fn starts(&self) -> usize {
        let log = self.cluster.node("a").process.log();
        log.lines().filter(|line| line.contains("a child has started") && !line.contains("probe")).count()
    }

    async fn wait_for_child_exit(&self) {
        wait_for_child_exit(&self.cluster, &self.mark).await;
    }
}

#[tokio::test]
async fn killed_nodes_sessions_get_new_children_elsewhere() {
    let StdioSetup { mut cluster, mark } = counting_children(3).await;
    let mut sessions = Vec::new();
    for name in ["a", "b", "c", "a", "b", "c"] {
        let session = Session::open(&cluster.url(name)).await.unwrap();
        assert_eq!(session.count(&cluster.url("b"), 1).await.unwrap(), 1);
        sessions.push((cluster.owner("b", &session.id).await.unwrap(), session));
    }
    let killed = sessions[0].0.clone();
    let entry = other_than(&cluster, &killed);
    cluster.kill(&killed).await.unwrap();
    for (owner, session) in &sessions {
        // The counter restarts only if the session's owner was killed.
        let first = if *owner == killed { 1 } else { 2 };
        if *owner == killed {
            session.wait_for_refusal(&cluster.url(&entry), "count", Refusal::StateLost).await;
        }
        let counting = async || session.count(&cluster.url(&entry), 2).await;
        assert_eq!(wait_for("a node serves the session", FAILOVER_TIMEOUT, counting).await, first);
        for (number, url) in (first + 1..).zip(cluster.urls()) {
            assert_eq!(session.count(&url, number).await.unwrap(), number);
        }
    }
    wait_until("one child per session", TIMEOUT, async || marked::all(&mark).len() == sessions.len()).await;
}

#[tokio::test]
async fn drain_moves_sessions_and_stops_old_children() {
    let StdioSetup { mut cluster, mark } = counting_children(3).await;
    let mut sessions = Vec::new();
    for url in cluster.urls().iter().cycle().take(6) {
        let session = Session::open(url).await.unwrap();
        assert_eq!(session.count(url, 1).await.unwrap(), 1);
        sessions.push(session);
    }
    let drained = cluster.owner("b", &sessions[0].id).await.unwrap();
    let mut its_children = Vec::new();
    for session in &sessions {
        if cluster.owner("b", &session.id).await.unwrap() == drained {
            its_children.push(child_of(&cluster, session).await);
        }
    }
    assert!(cluster.drain(&drained, Duration::from_secs(10)).await.unwrap().success());
    wait_for("its children are gone", TIMEOUT, async || {
        let alive = marked::all(&mark);
        let left = alive.iter().any(|child| its_children.contains(&child.pid));
        anyhow::ensure!(!left, "{}", marked::table(&alive));
        Ok(())
    })
    .await;
    for session in &sessions {
        let first = session.count_across_loss(&cluster.urls()[0], 1).await;
        assert_eq!(session.count(&cluster.urls()[1], 4).await.unwrap(), first + 1);
    }
}

/// Waits until no child is left and the owner has noticed. Earlier calls could fail as "may have run".
async fn wait_for_child_exit(cluster: &Cluster, mark: &str) {
    wait_until("the child is gone", TIMEOUT, async || marked::all(mark).is_empty()).await;
    cluster.wait_for_total("ringway_children", &[], |children| children == 0.0).await;
}

async fn child_of(cluster: &Cluster, session: &Session) -> libc::pid_t {
    let name = session.call(&cluster.urls()[0], 99, "whoami", json!({})).await.unwrap();
    name.split(':').next().unwrap().parse().unwrap()
}
