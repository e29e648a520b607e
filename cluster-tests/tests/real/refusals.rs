//! Tests the refusal of tool calls after a used server was replaced: who gets it, how often, and who does not.

use std::time::Duration;

use cluster_tests::real::mcp::{self, call, result_text};
use cluster_tests::real::system::kill;
use cluster_tests::real::{Plan, Refusal, Route, Session, Upstream, upstream, wait_for};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::prepare::open_owned_by;

const TIMEOUT: Duration = Duration::from_secs(60);

async fn stdio_route() -> Route {
    Route::command(&upstream::fixture_stdio().await.unwrap())
}

async fn restart(server: &mut Upstream) {
    let address = server.address().unwrap().to_string();
    server.process.kill().await.unwrap();
    *server = Upstream::fixture_at(&[], &address).await.unwrap();
}

async fn server_pid(session: &Session, url: &str, tool: &str) -> libc::pid_t {
    let name = session.call(url, 99, tool, json!({})).await.unwrap();
    name.split(':').next().unwrap().parse().unwrap()
}

/// Lists the tools as soon as the session has a server.
async fn list_tools(session: &Session, url: &str) {
    wait_for("the tools are listed", TIMEOUT, async || {
        let reply =
            session.post(url, &json!({"jsonrpc": "2.0", "id": 0, "method": "tools/list"})).await?.reply()?;
        anyhow::ensure!(reply["result"]["tools"].is_array(), "{reply}");
        Ok(())
    })
    .await;
}

async fn count(session: &Session, url: &str, id: u64) -> Value {
    session.post(url, &call(id, "count", json!({}))).await.unwrap().reply().unwrap()
}

#[tokio::test]
async fn parallel_calls_are_all_refused() {
    let mut server = Upstream::fixture().await.unwrap();
    let routes = [
        Route::upstream(&server.url),
        stdio_route().await.at("/own"),
        stdio_route().await.at("/shared").text("state", "shared"),
    ];
    let cluster = Plan::nodes(1).routes(&routes).start().await.unwrap();
    for (path, refusal) in
        [("/mcp", Refusal::StateLost), ("/own", Refusal::StateLost), ("/shared", Refusal::Restarted)]
    {
        let url = cluster.node("a").url(path);
        let session = Session::open(&url).await.unwrap();
        assert_eq!(session.count(&url, 1).await.unwrap(), 1);
        if path == "/mcp" {
            restart(&mut server).await;
        } else {
            let pid = server_pid(&session, &url, "whoami").await;
            kill(pid);
            wait_for("the server has ended", TIMEOUT, async || {
                anyhow::ensure!(!std::path::Path::new(&format!("/proc/{pid}")).exists());
                Ok(())
            })
            .await;
        }
        list_tools(&session, &url).await;

        let (first, second, third) =
            tokio::join!(count(&session, &url, 2), count(&session, &url, 3), count(&session, &url, 4));
        for reply in [first, second, third] {
            refusal.assert(&reply);
        }
        assert_eq!(session.count(&url, 5).await.unwrap(), 1, "{path}");
    }
}

#[tokio::test]
async fn call_that_began_before_a_refusal_is_refused_too() {
    let cluster =
        Plan::nodes(2).config(format!("body_timeout = '5m'\n{}", stdio_route().await)).start().await.unwrap();
    let url = cluster.url("a");
    let session = open_owned_by(&cluster, "a", "/mcp").await;
    assert_eq!(session.count(&url, 1).await.unwrap(), 1);
    let pid = server_pid(&session, &url, "whoami").await;

    // The other node asks for the body once it has the request's head.
    let body = call(2, "count", json!({})).to_string();
    let head = format!(
        "POST /mcp HTTP/1.1\r\nhost: 127.0.0.1\r\nmcp-session-id: {}\r\ncontent-type: application/json\r\n\
         accept: application/json, text/event-stream\r\nexpect: 100-continue\r\nconnection: close\r\n\
         content-length: {}\r\n\r\n",
        session.id,
        body.len()
    );
    let mut held_up = TcpStream::connect(cluster.listen("b")).await.unwrap();
    held_up.write_all(head.as_bytes()).await.unwrap();
    held_up.read_u8().await.unwrap();

    kill(pid);
    session.wait_for_refusal(&url, "count", Refusal::StateLost).await;
    assert_eq!(session.count(&url, 3).await.unwrap(), 1);
    let mut response = String::new();
    held_up.write_all(body.as_bytes()).await.unwrap();
    held_up.read_to_string(&mut response).await.unwrap();
    assert!(response.contains("ringway/stateLost"), "{response}");
    assert_eq!(session.count(&url, 4).await.unwrap(), 2);
}

#[tokio::test]
async fn due_refusal_moves_with_its_session() {
    let mut server = Upstream::fixture().await.unwrap();
    let routes = [Route::upstream(&server.url), stdio_route().await.at("/own")];
    let mut cluster = Plan::nodes(3).routes(&routes).start().await.unwrap();
    let mut sessions = Vec::new();
    for path in ["/mcp", "/own"] {
        let session = open_owned_by(&cluster, "a", path).await;
        assert_eq!(session.count(&cluster.node("a").url(path), 1).await.unwrap(), 1);
        sessions.push((path, session));
    }
    let reader = open_owned_by(&cluster, "a", "/mcp").await;
    list_tools(&reader, &cluster.url("a")).await;
    server_pid(&reader, &cluster.url("a"), "whoami").await;

    restart(&mut server).await;
    list_tools(&sessions[0].1, &cluster.url("a")).await;
    assert!(cluster.drain("a", TIMEOUT).await.unwrap().success());
    for (path, session) in &sessions {
        list_tools(session, &cluster.node("b").url(path)).await;
    }
    assert!(cluster.drain("b", TIMEOUT).await.unwrap().success());

    for (path, session) in &sessions {
        let url = cluster.node("c").url(path);
        session.wait_for_refusal(&url, "count", Refusal::StateLost).await;
        assert_eq!(session.count(&url, 2).await.unwrap(), 1, "{path}");
    }
    assert_eq!(reader.count(&cluster.url("c"), 1).await.unwrap(), 1, "a session that has only read");
}

/// The other nodes can't tell a frozen owner from one that is cut off, and serves the session's first write.
#[tokio::test]
async fn unused_session_is_refused_only_after_its_owner_fell_silent() {
    let mut cluster = Plan::nodes(5).routes(&[stdio_route().await]).start().await.unwrap();
    let (of_killed, of_frozen) =
        (open_owned_by(&cluster, "a", "/mcp").await, open_owned_by(&cluster, "b", "/mcp").await);
    let url = cluster.url("c");

    cluster.kill("a").await.unwrap();
    list_tools(&of_killed, &url).await;
    assert_eq!(of_killed.count(&url, 1).await.unwrap(), 1);

    cluster.freeze("b").unwrap();
    list_tools(&of_frozen, &url).await;
    Refusal::StateLost.assert(&count(&of_frozen, &url, 1).await);
    assert_eq!(of_frozen.count(&url, 2).await.unwrap(), 1);
}

#[tokio::test]
async fn nothing_is_refused_where_nothing_is_lost() {
    let mut server = Upstream::fixture().await.unwrap();
    let (http, stdio) = (|| Route::upstream(&server.url), stdio_route);
    let cases = [
        (http(), "/unused", None, false),
        (http(), "/read", Some("whoami"), false),
        (http().toml("trust_annotations", "false"), "/distrusted", Some("whoami"), true),
        (http().toml("stateless", "true"), "/stateless", Some("count"), false),
        (stdio().await, "/unused-process", None, false),
        (stdio().await.toml("trust_annotations", "false"), "/distrusted-process", Some("whoami"), true),
        (stdio().await.toml("stateless", "true"), "/stateless-process", Some("count"), false),
        (stdio().await.text("sleep_after", "1h"), "/sleeping-process", Some("count"), false),
    ];
    let (routes, cases): (Vec<_>, Vec<_>) = cases
        .into_iter()
        .map(|(route, path, tool, is_refused)| (route.at(path), (path, tool, is_refused)))
        .unzip();
    let mut cluster = Plan::nodes(1).routes(&routes).start().await.unwrap();
    let mut sessions = Vec::new();
    for (path, tool, _) in &cases {
        let url = cluster.node("a").url(path);
        let session = Session::open(&url).await.unwrap();
        list_tools(&session, &url).await;
        if let Some(tool) = tool {
            session.call(&url, 1, tool, json!({})).await.unwrap();
        }
        sessions.push(session);
    }

    cluster.join("b").await.unwrap();
    cluster.settled().await.unwrap();
    assert!(cluster.drain("a", TIMEOUT).await.unwrap().success());
    restart(&mut server).await;
    for ((path, _, is_refused), session) in cases.iter().zip(&sessions) {
        let reply = count(session, &cluster.node("b").url(path), 2).await;
        assert_eq!(Refusal::of(&reply).is_some(), *is_refused, "{path}: {reply}");
        assert_eq!(result_text(&reply) == Some("1"), !is_refused, "{path}: {reply}");
    }
}

#[tokio::test]
async fn merged_route_refuses_only_for_the_replaced_member() {
    let mut servers = Upstream::replicas(2, Upstream::fixture).await.unwrap();
    let routes = [
        Route::upstream(&servers[0].url).at("/lost"),
        Route::upstream(&servers[1].url).at("/kept"),
        Route::merge(&[("/lost", "lost_"), ("/kept", "kept_")]),
    ];
    let cluster = Plan::nodes(1).routes(&routes).start().await.unwrap();
    let url = cluster.url("a");
    let session = Session::open(&url).await.unwrap();
    let count = async |tool| session.call(&url, 1, tool, json!({})).await.unwrap();
    assert_eq!([count("lost_count").await, count("kept_count").await], ["1", "1"]);

    restart(&mut servers[0]).await;
    assert_eq!(count("kept_count").await, "2");
    session.expect_refusal(&url, "lost_count", Refusal::StateLost).await;
    assert_eq!(count("lost_count").await, "1");
}

#[tokio::test]
async fn translated_session_is_told_of_a_lost_replica() {
    let mut replicas = Upstream::replicas(2, Upstream::fixture).await.unwrap();
    let urls = Vec::from_iter(replicas.iter().map(|replica| format!("{}-modern", replica.url)));
    let cluster = Plan::nodes(1).upstreams(&urls).start().await.unwrap();
    let url = cluster.url("a");
    let session = Session::open(&url).await.unwrap();
    let pid = server_pid(&session, &url, "whoami").await;
    session.count(&url, 1).await.unwrap();

    let own = replicas.iter_mut().find(|replica| replica.process.pid() == pid);
    own.unwrap().process.kill().await.unwrap();
    session.expect_refusal(&url, "count", Refusal::StateLost).await;
    assert_ne!(server_pid(&session, &url, "whoami").await, pid);
}

#[tokio::test]
async fn caller_without_a_session_is_refused_unless_it_was_away() {
    let route = async |path| stdio_route().await.at(path).principal_affinity();
    let routes = [route("/present").await, route("/away").await.text("idle_timeout", "1s")];
    let mut cluster = Plan::nodes(1).routes(&routes).start().await.unwrap();
    let count = async |url: String| {
        let mut request = call(1, "count", json!({}));
        mcp::add_sessionless_meta(&mut request, json!({}));
        let mut headers = Vec::from_iter(mcp::mirrored_headers(&request));
        headers.push(("mcp-protocol-version", mcp::SESSIONLESS));
        mcp::post(&url, &headers, &request).await.reply().unwrap()
    };
    for path in ["/present", "/away"] {
        assert_eq!(result_text(&count(cluster.node("a").url(path)).await), Some("1"));
    }
    let absence = tokio::time::sleep(Duration::from_secs(2));
    cluster.join("b").await.unwrap();
    cluster.settled().await.unwrap();
    assert!(cluster.drain("a", TIMEOUT).await.unwrap().success());
    absence.await;

    let refusal = count(cluster.node("b").url("/present")).await;
    Refusal::StateLost.assert(&refusal);
    assert_eq!(refusal["result"]["resultType"], "complete");
    for path in ["/present", "/away"] {
        assert_eq!(result_text(&count(cluster.node("b").url(path)).await), Some("1"), "{path}");
    }
}
