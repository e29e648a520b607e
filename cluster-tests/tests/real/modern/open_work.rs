//! Tests what happens to the tasks and request states of stdio servers when their node drains or dies.

use cluster_tests::real::mcp::{self, assert_error, call, initialize};
use cluster_tests::real::{Cluster, Plan, Refusal, Route, places, wait_for, wait_until};
use serde_json::{Value, json};
use std::time::Duration;
use tokio::net::TcpStream;

use super::{TIMEOUT, send};
use crate::prepare::api_keys;

/// A server, with or without sessions, that knows only the tasks and request states that it has issued.
const SERVER: &str = r#"
while read -r line; do
  case $line in *\"id\":*) id=${line#*\"id\":} ;; *) continue ;; esac
  task="\"taskId\":\"of-$$\",\"status\":"
  case $line in
    *\"initialize\"*) answer='"result":{"protocolVersion":"2025-11-25","capabilities":{},"serverInfo":{"name":"s","version":"1"}}' ;;
    *\"of-$$\"*) answer="\"result\":{\"resultType\":\"complete\",$task\"completed\"}" ;;
    *\"taskId\"* | *\"requestState\"*) answer='"error":{"code":-32602,"message":"unknown"}' ;;
    *\"ask\"*) answer="\"result\":{\"resultType\":\"input_required\",\"requestState\":\"of-$$\"}" ;;
    *\"work\"*) answer="\"result\":{\"resultType\":\"task\",$task\"working\"}" ;;
    *\"session_work\"*) answer="\"result\":{\"task\":{$task\"working\"}}" ;;
    *) answer='"result":{}' ;;
  esac
  echo "{\"jsonrpc\":\"2.0\",\"id\":${id%%,*},$answer}"
done
"#;

#[derive(Clone)]
struct Client {
    url: String,
    bearer: String,
}

impl Client {
    async fn open_session(&self) -> String {
        let opened = mcp::post(&self.url, &[("authorization", &self.bearer)], initialize(1)).await;
        opened.header("mcp-session-id").unwrap().to_owned()
    }

    async fn in_session(&self, session: &str, message: Value) -> Value {
        let headers = [("authorization", &*self.bearer), ("mcp-session-id", session)];
        mcp::post(&self.url, &headers, message).await.reply().unwrap()
    }

    async fn ask(&self, method: &str, params: Value) -> Value {
        send(&self.url, method, params, &self.bearer).await.reply().unwrap()
    }
}

/// Open work of one caller: a session's task, or else a task and a request state without a session.
struct Work {
    client: Client,
    session: Option<String>,
    task: Value,
    state: Value,
}

impl Work {
    async fn in_session(client: Client) -> Self {
        let session = client.open_session().await;
        let mut created = client.in_session(&session, call(2, "session_work", json!({}))).await;
        Self {
            client,
            session: Some(session),
            task: created["result"]["task"]["taskId"].take(),
            state: Value::Null,
        }
    }

    async fn without_session(client: Client) -> Self {
        let task = client.ask("tools/call", json!({"name": "work"})).await["result"]["taskId"].take();
        let state = client.ask("tools/call", json!({"name": "ask"})).await["result"]["requestState"].take();
        Self { client, session: None, task, state }
    }

    /// Fetches the task's result and answers the question.
    async fn finish(&self) -> Vec<Value> {
        let task = json!({"taskId": self.task});
        if let Some(session) = &self.session {
            let fetch = json!({"jsonrpc": "2.0", "id": "1", "method": "tasks/result", "params": task});
            return vec![self.client.in_session(session, fetch).await];
        }
        let retry = json!({"name": "ask", "requestState": self.state});
        vec![self.client.ask("tasks/get", task).await, self.client.ask("tools/call", retry).await]
    }
}

/// Starts work and an idle session while "a" is the only node, and then adds "b", where later requests enter.
async fn start(paths: &[&str]) -> (Cluster, Vec<Work>, String) {
    let script = places::scratch_file("tasks.sh", SERVER).unwrap();
    let (keys, file) = api_keys(["alice", "bob"]).await;
    let command = ["sh".to_owned(), script.to_str().unwrap().to_owned()];
    let route = || Route::command(&command).table("auth", &[("api_keys", &file)]);
    let saved = route().at("/saved").text("state", "caller").toml("sandbox", "false");
    let mut cluster = Plan::nodes(1).routes(&[route().principal_affinity(), saved]).start().await.unwrap();
    let client = |path, caller: usize| Client {
        url: cluster.node("a").url(path),
        bearer: format!("Bearer {}", keys[caller]),
    };
    let mut all = Vec::new();
    for path in paths {
        all.extend([Work::in_session(client(path, 0)).await, Work::without_session(client(path, 1)).await]);
    }
    let idle = client("/mcp", 0).open_session().await;
    cluster.join("b").await.unwrap();
    cluster.settled().await.unwrap();
    for Work { client, .. } in &mut all {
        client.url = client.url.replace(&cluster.node("a").url(""), &cluster.node("b").url(""));
    }
    (cluster, all, idle)
}

#[tokio::test]
async fn drain_keeps_children_until_their_work_is_done() {
    let (mut cluster, all, idle) = start(&["/mcp", "/saved"]).await;
    cluster.begin_drain("a", Duration::from_secs(3_600)).await.unwrap();
    wait_for("a session without work has moved", TIMEOUT, async || {
        anyhow::ensure!(cluster.owner("b", &idle).await? == "b");
        Ok(())
    })
    .await;

    // An idle node stops reporting what it waits for as soon as it has closed its client port.
    let is_closed = async || TcpStream::connect(cluster.listen("a")).await.is_err();
    wait_until("the client port is closed", TIMEOUT, is_closed).await;
    let report = async || cluster.admin_json("a", "/v1/drain").await.unwrap()["waits_for"].take();
    let earlier = report().await;
    wait_until("the drain's next report", TIMEOUT, async || report().await != earlier).await;
    let waits_for = report().await;
    assert!(waits_for["tasks"].as_u64() > Some(0) && waits_for["questions"] == 2, "{waits_for}");

    for work in &all {
        for reply in work.finish().await {
            assert_eq!(reply["result"]["status"], "completed", "{}: {reply}", work.client.url);
        }
    }
    assert!(cluster.take("a").process.wait(TIMEOUT).await.unwrap().success());
}

#[tokio::test]
async fn tasks_of_dead_child_are_reported_as_lost() {
    let (mut cluster, all, _) = start(&["/mcp"]).await;
    cluster.wait_for_metric("b", "ringway_session_backups", &[], |backups| backups == 2.0).await;
    cluster.kill_and_detect("a").await.unwrap();
    Refusal::StateLost.assert(&all[1].client.ask("tools/call", json!({"name": "work"})).await);
    for work in &all {
        for reply in work.finish().await {
            assert_error(&reply, "1", -31001);
            assert_eq!(reply["error"]["data"]["reason"], "no_upstream");
        }
    }
    assert_error(&all[1].client.ask("tasks/get", json!({"taskId": "made-up"})).await, "1", -32602);
}
