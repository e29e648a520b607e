//! Gate tests, which act as both the client and the server.

use super::*;
use crate::machine::Policy;
use proto::id::Principal;
use ringway_config::{StatePolicy, StateTools, ToolCall};
use ringway_mcp::Message;
use ringway_mcp::channel::{Channel, ServerBoundMessage};
use ringway_state::DiskSpace;
use ringway_state::test_util::{Cluster, ROUTE, ThisProcess, file};
use serde_json::{Value, json};
use std::fs;
use std::path::PathBuf;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

struct GateHarness {
    client: Channel,
    stdin: mpsc::Receiver<ServerBoundMessage>,
    stdout: mpsc::Sender<Message>,
    file: PathBuf,
    settings: watch::Sender<Arc<ChildCommand>>,
    actor: Arc<Actor>,
}

/// Reports a full disk while a marker exists beside the folder.
fn measure_space(folder: &Path) -> Option<DiskSpace> {
    Some(DiskSpace { total: 1 << 30, free: if folder.with_extension("full").exists() { 0 } else { 1 << 29 } })
}

impl GateHarness {
    async fn start(cluster: &Cluster, offers_state: bool) -> Self {
        Self::start_with(cluster, offers_state, Arc::default()).await
    }

    async fn start_with(cluster: &Cluster, offers_state: bool, command: Arc<ChildCommand>) -> Self {
        let checkout = cluster.check_out('a').await.expect("open");
        let (to, stdin) = mpsc::channel(8);
        let (stdout, from) = mpsc::channel(8);
        let control = ChildControl {
            processes: Arc::new(ThisProcess),
            activity: Arc::new(Default::default),
            ended: CancellationToken::new(),
            overrun: Arc::default(),
            caller: Arc::default(),
        };
        control.ended.cancel();
        let file = file(&checkout);
        let (settings, configured) = watch::channel(command.clone());
        let hooks =
            crate::actor::Hooks { lease_changes: Some(Box::new(checkout.lease_changes())), on_ending: None };
        let actor = Actor::new(Policy { command, ..Policy::default() }, Saving::Unloaded, hooks);
        let client = actor.attach(Principal::ANYONE).expect("new").channel;
        actor.update(|machine| machine.gate.offers_state = offers_state);
        let process = SavedProcess { actor: actor.clone(), control, configured, measure: measure_space };
        actor.clone().spawn(Channel { to, from }, process.save(None, boxed(async { Some(checkout) })));
        Self { client, stdin, stdout, file, settings, actor }
    }

    /// Sends a call, and returns what the server receives (null if nothing).
    async fn call(&mut self, id: u64) -> Value {
        let call = Message::request(id, "tools/call", "{}");
        self.client.to.send(call.into()).await.expect("a gate");
        self.next_request().await
    }

    /// Answers the pings that precede overlapping calls.
    async fn next_request(&mut self) -> Value {
        while let Ok(Some(message)) = timeout(Duration::from_millis(10), self.stdin.recv()).await {
            let request: Value = serde_json::from_slice(&message.message).expect("JSON");
            if request["method"] != "ping" {
                return request;
            }
            self.respond(&request["id"], "result", json!({})).await;
        }
        Value::Null
    }

    async fn respond(&self, id: &Value, key: &str, value: Value) {
        let response = json!({ "jsonrpc": "2.0", "id": id, key: value });
        self.stdout.send(Message::parse(response.to_string().into()).expect("valid")).await.expect("a gate");
    }

    async fn complete(&self, id: u64, content: Option<&str>) {
        if let Some(content) = content {
            fs::write(&self.file, content).expect("written");
        }
        self.respond(&id.into(), "result", json!({})).await;
    }

    async fn fill_disk_briefly(&self) {
        let marker = self.file.parent().expect("a folder").with_extension("full");
        fs::write(&marker, "").expect("written");
        sleep(Duration::from_millis(200)).await;
        fs::remove_file(marker).expect("removed");
        sleep(Duration::from_millis(200)).await;
    }

    async fn truncate_and_fail(&self, id: u64, error: &str) {
        fs::write(&self.file, "f").expect("truncated");
        let content = json!([{ "type": "text", "text": error }]);
        self.respond(&id.into(), "result", json!({ "content": content, "isError": true })).await;
    }

    /// Waits for the next result, and returns "ok" or the error's text.
    async fn result(&mut self) -> String {
        let response =
            timeout(Duration::from_secs(60), self.client.from.recv()).await.ok().flatten().expect("a result");
        let response: Value = serde_json::from_slice(&response).expect("JSON");
        response["result"]["content"][0]["text"].as_str().unwrap_or("ok").to_owned()
    }

    async fn run(&mut self, id: u64, content: Option<&str>) -> String {
        assert_eq!(self.call(id).await["id"], id);
        self.complete(id, content).await;
        self.result().await
    }
}

async fn start_with_saved_file(policy: StatePolicy) -> (Cluster, GateHarness) {
    let cluster = Cluster::new("ab");
    cluster.node('a').set_policy(ROUTE, policy);
    let mut harness = GateHarness::start(&cluster, false).await;
    assert_eq!(harness.run(0, Some("first")).await, "ok");
    assert_eq!(cluster.changes('b'), 1);
    (cluster, harness)
}

#[tokio::test(start_paused = true)]
async fn result_waits_for_standby_only_if_state_changed() {
    let (cluster, mut harness) = start_with_saved_file(StatePolicy::default()).await;
    cluster.network_state().silent.push('b');
    assert_eq!(harness.run(1, None).await, "ok");
    assert!(harness.run(2, Some("second")).await.contains("not saved"));
    assert!(harness.run(3, None).await.contains("not saved"), "the call may have seen the unsaved change");
    cluster.network_state().silent.clear();
    assert_eq!(harness.run(4, None).await, "ok");
    drop(harness);
    assert_eq!(cluster.read('b').await, "second");
}

#[tokio::test(start_paused = true)]
async fn result_outwaits_a_silent_standby() {
    let (cluster, mut harness) = start_with_saved_file(StatePolicy::default()).await;
    cluster.network_state().silent.push('b');
    harness.call(1).await;
    harness.complete(1, Some("second")).await;
    sleep(SILENCE_WAIT - FOLDER_POLL).await;
    cluster.network_state().silent.clear();
    assert_eq!(harness.result().await, "ok");
    drop(harness);
    assert_eq!(cluster.read('b').await, "second");
}

#[tokio::test(start_paused = true)]
async fn server_leaves_a_hanging_disk_only_for_a_call() {
    let (_cluster, mut harness) = start_with_saved_file(StatePolicy::default()).await;
    let actor = harness.actor.clone();
    actor.update(|machine| machine.policy.has_stub = true);
    let (advice, should_move) = watch::channel(true);
    let mut moving = Box::pin(wait_for_move(&actor, should_move));
    let mut moves = async || timeout(FOLDER_POLL, &mut moving).await.is_ok();
    assert!(!moves().await);
    advice.send_replace(false);
    assert!(!moves().await);
    assert_eq!(harness.run(1, None).await, "ok");

    advice.send_replace(true);
    assert!(!moves().await);
    assert_eq!(harness.call(2).await, Value::Null, "the next process gets the call");
    assert!(moves().await);
}

#[tokio::test(start_paused = true)]
async fn concurrent_calls_share_a_save() {
    let (cluster, mut harness) = start_with_saved_file(StatePolicy::default()).await;
    for id in 1..=5 {
        harness.call(id).await;
    }
    for id in 1..=5 {
        harness.complete(id, Some(&"x".repeat(id as usize))).await;
        sleep(Duration::from_millis(5)).await;
    }
    for _ in 1..=5 {
        assert_eq!((harness.result().await.as_str(), cluster.changes('b')), ("ok", 2));
    }
}

#[tokio::test(start_paused = true)]
async fn long_call_blocks_others_only_in_serial_mode() {
    let (_cluster, mut harness) = start_with_saved_file(StatePolicy::default()).await;
    harness.call(1).await;
    assert_eq!(harness.run(2, Some("second")).await, "ok");

    let (_cluster, mut harness) =
        start_with_saved_file(StatePolicy { is_serial: true, ..StatePolicy::default() }).await;
    harness.call(1).await;
    assert_eq!(harness.call(2).await, Value::Null);
    harness.complete(1, None).await;
    assert_eq!(harness.next_request().await["id"], 2);
}

#[tokio::test(start_paused = true)]
async fn saves_changes_made_outside_calls() {
    let (cluster, harness) = start_with_saved_file(StatePolicy::default()).await;
    fs::write(&harness.file, "second").expect("written");
    sleep(Duration::from_secs(2)).await;
    assert_eq!(cluster.changes('b'), 2);
}

#[tokio::test(start_paused = true)]
async fn changes_of_an_interrupted_server_are_not_saved_after_its_exit() {
    let (cluster, harness) = start_with_saved_file(StatePolicy::default()).await;
    let GateHarness { client, mut stdin, stdout, file, actor, .. } = harness;
    actor.update(|machine| machine.life.is_interrupted = true);
    drop(client);
    assert!(stdin.recv().await.is_none());
    fs::write(&file, "").expect("truncated");
    drop(stdout);
    assert_eq!(cluster.read('b').await, "first");
}

#[tokio::test(start_paused = true)]
async fn file_truncated_before_crash_is_not_saved() {
    let (cluster, mut harness) = start_with_saved_file(StatePolicy::default()).await;
    harness.call(1).await;
    fs::write(&harness.file, "").expect("truncated");
    sleep(Duration::from_secs(20)).await;
    drop(harness);
    assert_eq!(cluster.read('b').await, "first");
}

#[tokio::test(start_paused = true)]
async fn result_waits_for_background_rewrite() {
    let (cluster, mut harness) = start_with_saved_file(StatePolicy::default()).await;
    fs::write(&harness.file, "").expect("truncated");
    std::thread::sleep(Duration::from_millis(30)); // file times follow the real clock
    harness.call(1).await;
    harness.complete(1, None).await;
    sleep(Duration::from_millis(200)).await;
    assert_eq!(cluster.changes('b'), 1);
    fs::write(&harness.file, "second").expect("written");
    assert_eq!((harness.result().await.as_str(), cluster.changes('b')), ("ok", 2));
}

#[tokio::test(start_paused = true)]
async fn truncation_by_call_is_saved_without_delay() {
    let (cluster, mut harness) = start_with_saved_file(StatePolicy::default()).await;
    let began = tokio::time::Instant::now();
    assert_eq!((harness.run(1, Some("")).await.as_str(), cluster.changes('b')), ("ok", 2));
    assert!(began.elapsed() < Duration::from_millis(50));
}

#[tokio::test(start_paused = true)]
async fn possibly_torn_version_is_reported_after_crash() {
    for crashes_in_call in [true, false] {
        let (cluster, mut harness) = start_with_saved_file(StatePolicy::default()).await;
        harness.call(1).await;
        fs::write(&harness.file, "").expect("truncated");
        assert_eq!(harness.run(2, None).await, "ok");
        sleep(Duration::from_secs(5)).await;
        if !crashes_in_call {
            harness.complete(1, None).await;
            assert_eq!(harness.result().await, "ok");
        }
        drop(harness);
        let mut harness = GateHarness::start(&cluster, false).await;
        assert_eq!(harness.call(1).await.is_null(), crashes_in_call);
    }
}

fn with_save_tool(name: &str) -> Arc<ChildCommand> {
    let tool = ToolCall { tool: name.to_owned(), arguments: serde_json::Map::new() };
    let state_tools = Some(StateTools { save: tool.clone(), load: tool });
    Arc::new(ChildCommand { state_tools, ..ChildCommand::default() })
}

#[tokio::test(start_paused = true)]
async fn reload_updates_save_tool_of_running_server() {
    let cluster = Cluster::new("a");
    let mut harness = GateHarness::start_with(&cluster, false, with_save_tool("sav")).await;
    harness.call(1).await;
    harness.settings.send_replace(with_save_tool("save"));
    harness.complete(1, None).await;
    assert_eq!(harness.next_request().await["params"]["name"], "save");
}

#[tokio::test(start_paused = true)]
async fn call_exceeding_max_state_bytes_is_rolled_back() {
    let (cluster, mut harness) =
        start_with_saved_file(StatePolicy { len_max: 1_000, ..StatePolicy::default() }).await;
    assert!(harness.run(1, Some(&"x".repeat(10_000))).await.contains("max_state_bytes"));
    assert_eq!(cluster.read('a').await, "first");
}

#[tokio::test(start_paused = true)]
async fn idle_servers_rollback_is_a_loss_only_if_it_undoes_a_change() {
    let grow = |file: &Path| fs::write(file, "x".repeat(10_000));
    let vanish = |file: &Path| fs::remove_dir_all(file.parent().expect("a folder"));
    for (fault, is_loss) in [(grow as fn(&Path) -> _, true), (vanish, false)] {
        let (cluster, harness) =
            start_with_saved_file(StatePolicy { len_max: 1_000, ..StatePolicy::default() }).await;
        fault(&harness.file).expect("changed");
        sleep(Duration::from_secs(10)).await;
        drop(harness);

        let checkout = cluster.check_out('b').await.expect("open");
        assert_eq!(checkout.is_incomplete, is_loss);
        assert_eq!(fs::read_to_string(file(&checkout)).expect("restored"), "first");
    }
}

#[tokio::test(start_paused = true)]
async fn loss_within_max_state_lag_is_reported_once() {
    let (cluster, mut harness) =
        start_with_saved_file(StatePolicy { lag: Duration::from_secs(2), ..StatePolicy::default() }).await;
    assert_eq!((harness.run(1, Some("second")).await.as_str(), cluster.changes('b')), ("ok", 1));
    harness.call(2).await;
    drop(harness);

    let mut harness = GateHarness::start(&cluster, false).await;
    assert_eq!(harness.call(1).await, Value::Null);
    assert!(harness.result().await.contains("may be missing"));
    assert_eq!(harness.run(2, Some("third")).await, "ok");
    assert_eq!(harness.run(3, Some("fourth")).await, "ok");

    sleep(Duration::from_secs(3)).await;
    harness.call(4).await;
    drop(harness);
    assert_eq!(cluster.read('b').await, "fourth");
}

#[tokio::test(start_paused = true)]
async fn calls_fail_until_server_loads_its_state() {
    let cluster = Cluster::new("a");
    let mut harness = GateHarness::start(&cluster, true).await;
    harness.call(1).await;
    harness.complete(1, None).await;
    let save = harness.next_request().await;
    assert!(harness.client.from.is_empty());

    harness.respond(&save["id"], "result", json!({ "state": [7] })).await;
    assert_eq!(harness.result().await, "ok");
    drop(harness);

    let mut harness = GateHarness::start(&cluster, true).await;
    let load = harness.call(1).await;
    harness.respond(&load["id"], "error", json!({ "code": 1, "message": "not now" })).await;
    assert!(harness.result().await.contains("not now"));
    sleep(Duration::from_secs(20)).await;
    let load = harness.call(2).await;
    assert_eq!(load["params"]["state"], json!([7]));

    harness.respond(&load["id"], "result", json!({})).await;
    assert_eq!(harness.next_request().await["id"], 2);
    drop(harness);

    // After a reload, a server that can't load its state is stopped.
    let mut harness = GateHarness::start(&cluster, false).await;
    harness.settings.send_replace(with_save_tool("save"));
    assert_eq!(harness.call(1).await, Value::Null);
    assert!(harness.result().await.contains("failed to load"));
    assert!(harness.stdin.recv().await.is_none());
}

#[tokio::test(start_paused = true)]
async fn next_server_reclaims_the_state_after_fencing() {
    let (cluster, mut harness) = start_with_saved_file(StatePolicy::default()).await;
    // A killed server holds the state until its processes have exited.
    let exiting_server = cluster.fence('a', 'b').await;
    assert!(harness.client.from.recv().await.is_none(), "the gate stops its server");

    let exit = async {
        sleep(Duration::from_millis(100)).await;
        drop(exiting_server);
    };
    let (mut next, ()) = tokio::join!(GateHarness::start(&cluster, false), exit);
    assert_eq!(next.run(1, Some("second")).await, "ok");
}

#[tokio::test(start_paused = true)]
async fn file_truncated_on_a_briefly_full_disk_is_not_saved() {
    for lag in [Duration::ZERO, Duration::from_secs(2)] {
        let (cluster, mut harness) =
            start_with_saved_file(StatePolicy { lag, ..StatePolicy::default() }).await;
        assert_eq!(harness.run(1, None).await, "ok");
        harness.call(2).await;
        harness.fill_disk_briefly().await;
        harness.truncate_and_fail(2, "can't write").await;

        assert!(harness.result().await.contains("back at its last saved state"));
        drop(harness);
        assert_eq!(cluster.read('b').await, if lag.is_zero() { "first" } else { "first, incomplete" });
    }
}

#[tokio::test(start_paused = true)]
async fn error_about_another_disk_undoes_nothing() {
    let (cluster, mut harness) = start_with_saved_file(StatePolicy::default()).await;
    harness.call(1).await;
    harness.fill_disk_briefly().await;
    harness.complete(1, Some("fir")).await;
    assert_eq!(harness.result().await, "ok", "a successful call has written all of its file");

    let error = "build host: ENOSPC: no space left on device";
    harness.call(2).await;
    harness.truncate_and_fail(2, error).await;
    assert_eq!(harness.result().await, error);
    drop(harness);
    assert_eq!(cluster.read('b').await, "f");
}

#[tokio::test(start_paused = true)]
async fn call_that_expects_a_task_gets_a_notice_as_an_error() {
    let cluster = Cluster::new("a");
    let checkout = cluster.check_out('a').await.expect("open");
    checkout.begin_save().await.commit(None, true).await.expect("saved");
    drop(checkout);

    let mut harness = GateHarness::start(&cluster, false).await;
    let call = Message::request(1, "tools/call", json!({ "task": {} }));
    harness.client.to.send(call.into()).await.expect("a gate");
    let response = harness.client.from.recv().await.expect("a response");
    assert!(response.raw(&["error", "message"]).expect("an error").contains("may be missing"));
}

#[tokio::test(start_paused = true)]
async fn call_after_a_lapse_waits_until_the_ownership_is_confirmed() {
    let (cluster, mut harness) = start_with_saved_file(StatePolicy::default()).await;
    cluster.network_state().silent.push('b');
    cluster.network_state().lapsed.push('a');
    assert_eq!(harness.call(1).await, Value::Null);
    cluster.network_state().silent.clear();
    sleep(SILENCE_WAIT).await;
    assert_eq!(harness.next_request().await["id"], 1);
}
