//! The test plays both the client and the server.

use super::*;
use crate::config::StatePolicy;
use crate::state::tests::{Cluster, ROUTE, file};
use crate::upstream::pipe::Told;
use bytes::Bytes;
use serde_json::{Value, json};
use std::{fs, path::PathBuf, sync::Arc, time::Duration};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

struct Ends {
    client: Pipe,
    stdin: mpsc::Receiver<Told>,
    stdout: mpsc::Sender<Bytes>,
    file: PathBuf,
}

impl Ends {
    async fn start(cluster: &Cluster, offers_state: bool) -> Self {
        let checkout = cluster.check_out('a').await.expect("open");
        let (to, stdin) = mpsc::channel(8);
        let (stdout, from) = mpsc::channel(8);
        let control = Control {
            pause: Arc::new(|| Box::new(())),
            kill: Box::new(|| {}),
            ended: CancellationToken::new(),
        };
        control.ended.cancel();
        let file = file(&checkout);
        let server = Server { pipe: Pipe::new(to, from), control, saved_by: None, offers_state };
        Self { client: guard(server, async { Ok(checkout) }), stdin, stdout, file }
    }

    /// Returns what the server gets for it.
    async fn call(&mut self, id: u64) -> Value {
        let call = json!({ "jsonrpc": "2.0", "id": id, "method": "tools/call" });
        self.client.to.send(Bytes::from(call.to_string()).into()).await.expect("a gate");
        self.request().await
    }

    async fn request(&mut self) -> Value {
        let told = timeout(Duration::from_millis(10), self.stdin.recv()).await.ok().flatten();
        told.map_or(Value::Null, |told| serde_json::from_slice(&told.json).expect("JSON"))
    }

    async fn respond(&self, id: &Value, member: &str, value: Value) {
        self.stdout
            .send(json!({ "jsonrpc": "2.0", "id": id, member: value }).to_string().into())
            .await
            .expect("a gate");
    }

    async fn answer(&self, id: u64, content: Option<&str>) {
        content.iter().for_each(|content| fs::write(&self.file, content).expect("written"));
        self.respond(&id.into(), "result", json!({})).await;
    }

    /// "ok", or the error's text.
    async fn result(&mut self) -> String {
        let response =
            timeout(Duration::from_secs(60), self.client.from.recv()).await.ok().flatten().expect("a result");
        let response: Value = serde_json::from_slice(&response).expect("JSON");
        response["result"]["content"][0]["text"].as_str().unwrap_or("ok").to_owned()
    }

    async fn run(&mut self, id: u64, content: Option<&str>) -> String {
        assert_eq!(self.call(id).await["id"], id);
        self.answer(id, content).await;
        self.result().await
    }
}

async fn started(policy: StatePolicy) -> (Cluster, Ends) {
    let cluster = Cluster::of("ab");
    cluster.node('a').set_policy(ROUTE, policy);
    let mut ends = Ends::start(&cluster, false).await;
    assert_eq!(ends.run(0, Some("first")).await, "ok");
    assert_eq!(cluster.changes('b'), 1);
    (cluster, ends)
}

#[tokio::test(start_paused = true)]
async fn only_a_change_needs_another_node() {
    let (cluster, mut ends) = started(StatePolicy::default()).await;
    cluster.world().silent.push('b');
    assert_eq!(ends.run(1, None).await, "ok");
    assert!(ends.run(2, Some("second")).await.contains("not saved"));
    assert!(ends.run(3, None).await.contains("not saved"), "it may have seen the unsaved change");
    cluster.world().silent.clear();
    assert_eq!(ends.run(4, None).await, "ok");
    drop(ends);
    assert_eq!(cluster.read('b').await, "second");
}

#[tokio::test(start_paused = true)]
async fn concurrent_calls_share_a_save() {
    let (cluster, mut ends) = started(StatePolicy::default()).await;
    for id in 1..=5 {
        ends.call(id).await;
    }
    for id in 1..=5 {
        ends.answer(id, Some(&"x".repeat(id as usize))).await;
        sleep(Duration::from_millis(5)).await;
    }
    for _ in 1..=5 {
        assert_eq!((ends.result().await.as_str(), cluster.changes('b')), ("ok", 2));
    }
}

#[tokio::test(start_paused = true)]
async fn a_long_call_holds_up_no_other_unless_calls_are_serial() {
    let (_cluster, mut ends) = started(StatePolicy::default()).await;
    ends.call(1).await;
    assert_eq!(ends.run(2, Some("second")).await, "ok");

    let (_cluster, mut ends) = started(StatePolicy { is_serial: true, ..StatePolicy::default() }).await;
    ends.call(1).await;
    assert_eq!(ends.call(2).await, Value::Null);
    ends.answer(1, None).await;
    assert_eq!(ends.request().await["id"], 2);
}

#[tokio::test(start_paused = true)]
async fn a_change_outside_calls_is_saved() {
    let (cluster, ends) = started(StatePolicy::default()).await;
    fs::write(&ends.file, "second").expect("written");
    sleep(Duration::from_secs(2)).await;
    assert_eq!(cluster.changes('b'), 2);
}

#[tokio::test(start_paused = true)]
async fn a_file_that_a_crash_has_left_half_written_is_not_saved() {
    let (cluster, mut ends) = started(StatePolicy::default()).await;
    ends.call(1).await;
    fs::write(&ends.file, "").expect("truncated");
    sleep(Duration::from_millis(1_500)).await;
    drop(ends);
    assert_eq!(cluster.read('b').await, "first");
}

#[tokio::test(start_paused = true)]
async fn a_call_beyond_the_limit_is_undone() {
    let (cluster, mut ends) = started(StatePolicy { len_max: 1_000, ..StatePolicy::default() }).await;
    assert!(ends.run(1, Some(&"x".repeat(10_000))).await.contains("max_state_bytes"));
    assert_eq!(cluster.read('a').await, "first");
}

#[tokio::test(start_paused = true)]
async fn a_loss_within_the_lag_is_told_once() {
    let (cluster, mut ends) =
        started(StatePolicy { lag: Duration::from_secs(2), ..StatePolicy::default() }).await;
    assert_eq!((ends.run(1, Some("second")).await.as_str(), cluster.changes('b')), ("ok", 1));
    ends.call(2).await;
    drop(ends);

    let mut ends = Ends::start(&cluster, false).await;
    assert_eq!(ends.call(1).await, Value::Null);
    assert!(ends.result().await.contains("may be missing"));
    assert_eq!(ends.run(2, Some("third")).await, "ok");
    assert_eq!(ends.run(3, Some("fourth")).await, "ok");
    sleep(Duration::from_secs(3)).await;
    ends.call(4).await;
    drop(ends);
    assert_eq!(cluster.read('b').await, "fourth");
}

#[tokio::test(start_paused = true)]
async fn a_server_that_refuses_its_state_gets_no_call() {
    let cluster = Cluster::of("a");
    let mut ends = Ends::start(&cluster, true).await;
    ends.call(1).await;
    ends.answer(1, None).await;
    let save = ends.request().await;
    assert!(ends.client.from.is_empty());
    ends.respond(&save["id"], "result", json!({ "state": [7] })).await;
    assert_eq!(ends.result().await, "ok");
    drop(ends);

    let mut ends = Ends::start(&cluster, true).await;
    let load = ends.call(1).await;
    ends.respond(&load["id"], "error", json!({ "code": 1, "message": "not now" })).await;
    assert!(ends.result().await.contains("not now"));
    sleep(Duration::from_secs(20)).await;
    let load = ends.call(2).await;
    assert_eq!(load["params"]["state"], json!([7]));
    ends.respond(&load["id"], "result", json!({})).await;
    assert_eq!(ends.request().await["id"], 2);
}
