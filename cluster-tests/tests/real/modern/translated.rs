//! Tests sessions in front of servers that have none.

use cluster_tests::real::mcp::{self, call, initialize};
use cluster_tests::real::{Plan, Refusal, Route, Session, Upstream, http, places, upstream};
use serde_json::{Value, json};
use std::time::Duration;

use super::TIMEOUT;
use super::raw_upstream::RawUpstream;

/// Refuses `initialize`, and otherwise runs the command in its arguments.
const MODERN_ONLY: &str = r#"
read -r line || exit
id=${line#*\"id\":}
case $line in
  *\"initialize\"*) echo "{\"jsonrpc\":\"2.0\",\"id\":${id%%,*},\"error\":{\"code\":-32601,\"message\":\"no\"}}" ;;
  *) { echo "$line"; cat; } | "$@" ;;
esac
"#;

async fn open(url: &str) -> Session {
    Session::open_with_capabilities(url, json!({"elicitation": {}})).await.unwrap()
}

/// A call that waits for the user's name, and then runs as a task.
struct Question {
    stream: http::Stream,
    id: Value,
}

impl Question {
    async fn trigger(session: &Session, url: &str) -> Self {
        let mut stream = session.post_stream(url, &call(2, "test_tool_with_task", json!({}))).await.unwrap();
        let id = read_until(&mut stream, |message| message.get("id").is_some()).await["id"].take();
        assert_ne!(id, 2, "{url} asks before it responds");
        Self { stream, id }
    }

    async fn answer(mut self, session: &Session, url: &str) {
        let answer = json!({"action": "accept", "content": {"name": "Ada"}});
        assert_eq!(session.post(url, &mcp::result(&self.id, answer)).await.unwrap().status, 202);
        let reply = read_until(&mut self.stream, |message| message["id"] == 2).await;
        assert!(mcp::result_text(&reply).is_some_and(|text| text.contains("Ada")), "{url}: {reply}");
    }
}

async fn read_until(stream: &mut http::Stream, is_wanted: impl Fn(&Value) -> bool) -> Value {
    loop {
        let message = stream.message(TIMEOUT).await.unwrap().unwrap();
        if is_wanted(&message) {
            return message;
        }
    }
}

#[tokio::test]
async fn translated_session_survives_drain_takeover_and_replica_loss() {
    let mut replicas = Upstream::replicas(2, Upstream::fixture).await.unwrap();
    let urls: Vec<_> = replicas.iter().map(|replica| format!("{}-modern", replica.url)).collect();
    let script = places::scratch_file("modern.sh", MODERN_ONLY).unwrap();
    let mut command = vec!["sh".to_owned(), script.to_str().unwrap().to_owned()];
    command.extend(upstream::fixture_stdio().await.unwrap());
    let routes = [Route::upstreams(&urls), Route::command(&command).at("/stdio")];
    let mut cluster = Plan::nodes(1).routes(&routes).start().await.unwrap();
    let mut sessions = Vec::new();
    for path in ["/mcp", "/stdio"] {
        sessions.push((path, open(&cluster.node("a").url(path)).await));
    }
    let idle = open(&cluster.url("a")).await;
    cluster.join("b").await.unwrap();
    cluster.settled().await.unwrap();

    let mut questions = Vec::new();
    for (path, session) in &sessions {
        questions.push(Question::trigger(session, &cluster.node("b").url(path)).await);
    }
    cluster.begin_drain("a", Duration::from_secs(3_600)).await.unwrap();
    cluster_tests::real::wait_for("handovers have begun", TIMEOUT, async || {
        anyhow::ensure!(cluster.owner("b", &idle.id).await? == "b");
        Ok(())
    })
    .await;
    for ((path, session), question) in sessions.iter().zip(questions) {
        question.answer(session, &cluster.node("b").url(path)).await;
    }
    assert!(cluster.take("a").process.wait(TIMEOUT).await.unwrap().success());
    idle.call(&cluster.url("b"), 2, "whoami", json!({})).await.unwrap();

    cluster.join("c").await.unwrap();
    cluster.settled().await.unwrap();
    cluster.wait_for_metric("c", "ringway_session_backups", &[], |backups| backups == 3.0).await;
    cluster.kill_and_detect("b").await.unwrap();
    let url = cluster.url("c");
    let mirrored = idle.post(&url, &call(3, "test_x_mcp_header", json!({"region": "süd"}))).await.unwrap();
    mcp::assert_result(&mirrored.reply().unwrap(), 3, "süd");
    assert_eq!(mirrored.messages().unwrap().len(), 1, "no state is reported as lost");
    sessions[1].1.expect_refusal(&cluster.node("c").url("/stdio"), "count", Refusal::StateLost).await;
    for (path, session) in &sessions {
        let url = cluster.node("c").url(path);
        Question::trigger(session, &url).await.answer(session, &url).await;
    }

    let server = idle.call(&url, 4, "whoami", json!({})).await.unwrap();
    let own = replicas.iter_mut().find(|replica| server.starts_with(&format!("{}:", replica.process.pid())));
    own.unwrap().process.kill().await.unwrap();
    idle.expect_refusal(&url, "count", Refusal::StateLost).await;
    Question::trigger(&idle, &url).await.answer(&idle, &url).await;
}

#[tokio::test]
async fn stateless_server_gets_a_session_only_in_a_merged_route() {
    let server = Upstream::fixture().await.unwrap();
    let routes =
        [Route::upstream(&format!("{}-stateless", server.url)).at("/own"), Route::merge(&[("/own", "")])];
    let cluster = Plan::nodes(1).routes(&routes).start().await.unwrap();
    let plain = mcp::post(&cluster.node("a").url("/own"), &[], initialize(1)).await;
    assert_eq!((plain.status, plain.header("mcp-session-id")), (200, None));

    let url = cluster.url("a");
    let session = open(&url).await;
    let mut stream = session.listen(&url).await.unwrap();
    Question::trigger(&session, &url).await.answer(&session, &url).await;
    session.call(&url, 3, "test_trigger_prompt_change", json!({})).await.unwrap();
    read_until(&mut stream, |message| message["method"] == "notifications/prompts/list_changed").await;
}

#[tokio::test]
async fn translator_handles_401_cancellation_and_server_downgrade() {
    let server = RawUpstream::bind().await;
    let cluster = Plan::nodes(1).routes(&[Route::upstream(&server.url("/mcp"))]).start().await.unwrap();
    let url = cluster.url("a");
    let respond = async |method: &str, head: &str, body: Value| {
        let mut request = tokio::time::timeout(TIMEOUT, server.accept()).await.expect(method);
        assert_eq!(serde_json::from_slice::<Value>(&request.body).unwrap()["method"], method);
        request.respond_with(head, "application/json", &body.to_string()).await;
        request.header("mcp-session-id")
    };
    let result = |id: u64, result| mcp::result(&id.into(), result);
    let unsupported = json!({"jsonrpc": "2.0", "id": null, "error": {"code": -32022, "message": "no"}});
    let (session, _) = tokio::join!(open(&url), async {
        respond("initialize", "400 Bad Request", unsupported.clone()).await;
        respond("server/discover", "200 OK", result(1, json!({"supportedVersions": ["2026-07-28"]}))).await
    });
    let post = async |id: u64| session.post(&url, &call(id, "t", json!({}))).await.unwrap();

    let (denied, id) = tokio::join!(
        post(2),
        respond("tools/call", "401 Unauthorized\r\nwww-authenticate: Bearer", json!({}))
    );
    assert_eq!((denied.status, denied.header("www-authenticate"), id), (401, Some("Bearer"), None));

    let slow = call(3, "t", json!({}));
    let (_stream, running) = tokio::join!(session.post_stream(&url, &slow), server.accept());
    let cancel = json!({"jsonrpc": "2.0", "method": "notifications/cancelled", "params": {"requestId": 3}});
    session.post(&url, &cancel).await.unwrap();
    running.wait_closed(TIMEOUT).await;

    let (refused, _) = tokio::join!(post(4), respond("tools/call", "400 Bad Request", unsupported.clone()));
    mcp::assert_error(&refused.reply().unwrap(), 4, -32022);
    let (served, id) = tokio::join!(post(5), async {
        respond("server/discover", "400 Bad Request", unsupported.clone()).await;
        respond(
            "initialize",
            "200 OK\r\nmcp-session-id: own",
            result(1, json!({"protocolVersion": mcp::PROTOCOL})),
        )
        .await;
        respond("notifications/initialized", "202 Accepted", json!({})).await;
        respond("tools/call", "200 OK", result(5, json!({}))).await
    });
    assert_eq!((served.reply().unwrap(), id.as_deref()), (result(5, json!({})), Some("own")));
}
