//! Tests that act as the server and as the clients of one process, over the links between nodes.

mod caller;
mod hangs;
mod late_messages;
mod lifetimes;
mod losses;
mod reads;
mod restarts;
mod stops;
mod turns;

use super::*;
use crate::actor::Actor;
use crate::link;
use crate::timers::*;
use bytes::Bytes;
use ringway_mcp as mcp;
use ringway_state::FrameLink;
use serde_json::{Value, json};
use std::time::Duration;
use tokio::time::{sleep, timeout};

fn policy(scope: Scope, adjust: impl FnOnce(&mut ChildCommand)) -> Policy {
    let mut command = ChildCommand { start_timeout: Duration::from_secs(60), ..ChildCommand::default() };
    command.state.is_serial = true;
    adjust(&mut command);
    Policy { scope, command: command.into(), ..Policy::default() }
}

/// Runs a hub without a state, and returns its server's link.
fn spawn_hub(policy: Policy) -> (FrameLink, Arc<Actor>) {
    let ((server, stdio), hub) = (FrameLink::pair(), Actor::new(policy, Saving::Off, Default::default()));
    hub.clone().spawn(link::attach(None, stdio, None).channel, Box::pin(async {}));
    (server, hub)
}

fn allow_lag(actor: &Actor) {
    actor.update(|machine| {
        machine.gate.saving = Saving::On;
        machine.gate.may_lag_until = Some(Instant::now() + LINGER);
    });
}

fn join(hub: &Actor, caller: u8) -> FrameLink {
    let (ours, theirs) = FrameLink::pair();
    tokio::spawn(link::serve(theirs, hub.attach(Principal([caller; 16])).expect("running"), None));
    ours
}

async fn send(link: &FrameLink, mut message: Value) {
    message["jsonrpc"] = "2.0".into();
    link.send_json(&message).await.expect("open");
}

async fn next(link: &mut FrameLink) -> Value {
    let message = timeout(Duration::from_secs(1), link.receive_json()).await;
    message.map_or(Value::Null, |message| message.expect("JSON"))
}

async fn respond_to_next(server: &mut FrameLink) {
    let id = next(server).await["id"].take();
    send(server, json!({ "id": id, "result": {} })).await;
}

/// Answers the request with which the host asks whether the server hangs.
async fn answer_ping(server: &mut FrameLink) {
    let ping = next(server).await;
    assert_eq!(ping["method"], "ping");
    send(server, json!({ "id": ping["id"], "result": {} })).await;
}

fn initialize() -> Value {
    let capabilities = json!({ "elicitation": {}, "sampling": {}, "roots": {} });
    json!({ "id": "init", "method": "initialize", "params": { "capabilities": capabilities } })
}

/// Starts a hub, and returns the links of its server and of two callers' sessions.
async fn start(is_serial: bool) -> ([FrameLink; 3], Arc<Actor>) {
    start_hub(policy(Scope::Everyone, |command| command.state.is_serial = is_serial)).await
}

async fn start_hub(policy: Policy) -> ([FrameLink; 3], Arc<Actor>) {
    let (mut server, hub) = spawn_hub(policy);
    let [mut ann, mut bob] = [join(&hub, 1), join(&hub, 2)];
    respond_to_next(&mut server).await;
    assert_eq!(next(&mut server).await["method"], "notifications/initialized");
    for session in [&mut ann, &mut bob] {
        send(session, initialize()).await;
        assert_eq!(next(session).await["id"], "init");
    }
    ([server, ann, bob], hub)
}

/// Sends a request with the id 1. Returns its id at the server, or null if the server does not get it.
async fn request(session: &FrameLink, server: &mut FrameLink, method: &str, params: Value) -> Value {
    send(session, json!({ "id": 1, "method": method, "params": params })).await;
    next(server).await["id"].clone()
}

async fn call(session: &FrameLink, server: &mut FrameLink) -> Value {
    request(session, server, "tools/call", json!({})).await
}

/// Like [`call`], but skips the hub's own requests for lists.
async fn first_call(session: &FrameLink, server: &mut FrameLink) -> Value {
    let mut id = call(session, server).await;
    while id.is_string() {
        id = next(server).await["id"].take();
    }
    id
}

fn question(id: u64) -> Value {
    json!({ "id": id, "method": "elicitation/create" })
}

#[tokio::test(start_paused = true)]
async fn question_reaches_its_caller_while_others_list_and_wait() {
    let ([mut server, mut ann, mut bob], _hub) = start(true).await;
    let running = call(&ann, &mut server).await;
    let list = request(&bob, &mut server, "tools/list", json!({})).await;
    send(&server, question(7)).await;
    assert_eq!(next(&mut ann).await, Value::Null, "the list may have asked");
    send(&server, json!({ "id": list, "result": {} })).await;
    assert_eq!([next(&mut ann).await["id"].take(), next(&mut bob).await["id"].take()], [7, 1]);

    assert_eq!(call(&bob, &mut server).await, Value::Null);
    sleep(QUESTION_TIMEOUT).await;
    assert_eq!(next(&mut server).await["error"]["code"], mcp::NOT_SERVED);
    send(&server, json!({ "id": running, "result": {} })).await;
    assert_eq!(next(&mut server).await["method"], "tools/call");
}

#[tokio::test(start_paused = true)]
async fn cancelled_read_keeps_its_turn_and_then_prevents_attribution() {
    let ([mut server, ann, mut bob], _hub) = start(true).await;
    request(&ann, &mut server, "resources/read", json!({})).await;
    drop(ann);
    assert_eq!(call(&bob, &mut server).await, Value::Null);
    sleep(CANCEL_DELAY).await;
    assert_eq!(next(&mut server).await["method"], "notifications/cancelled");
    answer_ping(&mut server).await;
    assert_eq!(next(&mut server).await["method"], "tools/call");

    send(&server, question(7)).await;
    assert_eq!(next(&mut server).await["error"]["code"], mcp::NOT_SERVED);
    sleep(CANCELLED_WRITES + CANCELLED_LINGER).await;
    send(&server, question(8)).await;
    assert_eq!(next(&mut bob).await["id"], 8);
}

#[tokio::test(start_paused = true)]
async fn url_elicitation_needs_its_own_capability() {
    let ([mut server, ann, _bob], hub) = start(true).await;
    let mut browser = join(&hub, 3);
    let mut handshake = initialize();
    handshake["params"]["capabilities"]["elicitation"]["url"] = json!({});
    send(&browser, handshake).await;
    next(&mut browser).await;
    let mut question = question(7);
    question["params"]["mode"] = json!("url");

    let id = call(&ann, &mut server).await;
    send(&server, question.clone()).await;
    assert_eq!(next(&mut server).await["error"]["code"], mcp::INVALID_PARAMS);
    send(&server, json!({ "id": id, "result": {} })).await;

    call(&browser, &mut server).await;
    send(&server, question).await;
    assert_eq!(next(&mut browser).await["id"], 7);
}

#[tokio::test(start_paused = true)]
async fn task_with_the_field_names_of_both_revisions_belongs_to_its_caller() {
    let ([mut server, mut ann, _bob], _hub) = start(true).await;
    let id = call(&ann, &mut server).await;
    let task = json!({ "taskId": "a", "ttl": 9_000, "ttlMs": 9_000, "pollInterval": 5, "pollIntervalMs": 5 });
    send(&server, json!({ "id": id, "result": { "task": task } })).await;
    next(&mut ann).await;
    assert!(request(&ann, &mut server, "tasks/get", json!({ "taskId": "a" })).await.is_number());
}

#[tokio::test(start_paused = true)]
async fn each_session_has_its_own_log_level() {
    let ([mut server, mut ann, _bob], hub) = start(true).await;
    let mut other_session = join(&hub, 1);
    send(&ann, json!({ "id": 1, "method": "logging/setLevel", "params": { "level": "error" } })).await;
    let setting = next(&mut server).await;
    assert_eq!(setting["params"]["level"], "debug");
    send(&server, json!({ "id": setting["id"], "result": {} })).await;
    next(&mut ann).await;

    for (session, gets_log) in [(&mut ann, false), (&mut other_session, true)] {
        let id = call(session, &mut server).await;
        send(&server, json!({ "method": "notifications/message", "params": { "level": "info" } })).await;
        send(&server, json!({ "id": id, "result": {} })).await;
        assert_eq!(next(session).await["method"].is_string(), gets_log);
    }
}

#[tokio::test(start_paused = true)]
async fn sessionless_client_uses_the_initialized_server() {
    let ([mut server, _ann, _bob], hub) = start(true).await;
    let mut client = join(&hub, 3);
    assert_eq!(request(&client, &mut server, "server/discover", json!({})).await, Value::Null);
    assert_eq!(next(&mut client).await["error"]["code"], mcp::METHOD_NOT_FOUND);

    let meta = json!({ "io.modelcontextprotocol/protocolVersion": "2026-07-28", "own": 1 });
    send(&client, json!({ "id": 2, "method": "tools/call", "params": { "_meta": meta } })).await;
    let call = next(&mut server).await;
    assert_eq!(call["params"]["_meta"], json!({ "own": 1 }));
    send(&server, question(7)).await;
    assert_eq!(next(&mut server).await["error"]["code"], mcp::METHOD_NOT_FOUND);
    send(&server, json!({ "id": call["id"], "result": {} })).await;
    assert_eq!(next(&mut client).await["result"]["resultType"], "complete");
}

#[tokio::test(start_paused = true)]
async fn sessionless_server_refuses_sessions_and_foreign_request_states() {
    for is_configured in [true, false] {
        let (mut server, hub) =
            spawn_hub(policy(Scope::Everyone, |command| command.is_sessionless = is_configured));
        let [mut ann, bob] = [join(&hub, 1), join(&hub, 2)];
        send(&ann, initialize()).await;
        if !is_configured {
            let id = next(&mut server).await["id"].take();
            send(&server, json!({ "id": id, "error": { "code": mcp::UNSUPPORTED_VERSION } })).await;
        }
        assert_eq!(next(&mut ann).await["error"]["code"], mcp::UNSUPPORTED_VERSION);

        let id = first_call(&ann, &mut server).await;
        send(&server, json!({ "id": id, "result": { "resultType": "input_required", "requestState": "s" } }))
            .await;
        for (session, is_served) in [(&bob, false), (&ann, true)] {
            let id = request(session, &mut server, "tools/call", json!({ "requestState": "s" })).await;
            assert_eq!(id.is_number(), is_served);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn ambiguous_messages_do_not_reach_the_server() {
    let ([mut server, mut ann, mut bob], _hub) = start(true).await;
    for (session, task) in [(&mut ann, "a"), (&mut bob, "b")] {
        let id = call(session, &mut server).await;
        send(&server, json!({ "id": id, "result": { "task": { "taskId": task, "status": "completed" } } }))
            .await;
        next(session).await;
    }

    for fields in [
        r#""id":1,"method":"tasks/get","params":{"taskId":"a","taskId":"b"}"#,
        r#""id":1,"method":"tasks/get","params":{"taskId":"b","\u0054askID":"a"}"#,
        r#""id":1,"method":"tasks/get","params":["a"]"#,
        r#""id":1,"method":"ping","Method":"tasks/list""#,
        r#""id":1,"ID":2,"method":"ping""#,
        r#""id":1,"method":"ping","params":{"_meta":{"progressToken":2,"progressToken":2}}"#,
        r#""id":1,"method":"notifications/cancelled","params":{"requestId":2}"#,
        r#""method":"notifications/cancelled","params":{"requestId":2,"requestId":2}"#,
        r#""method":"tasks/cancel","params":{"taskId":"a"}"#,
    ] {
        bob.send(format!(r#"{{"jsonrpc":"2.0",{fields}}}"#)).await.expect("open");
        assert_eq!(next(&mut server).await, Value::Null, "{fields}");
    }
    assert!(request(&bob, &mut server, "tasks/get", json!({ "taskId": "b" })).await.is_number());
}

#[tokio::test(start_paused = true)]
async fn only_known_users_get_a_notice_each() {
    for has_several_users in [false, true] {
        let policy = policy(Scope::Everyone, |command| command.state.has_several_users = has_several_users);
        let ([mut server, ann, bob], hub) = start_hub(policy).await;
        hub.update(|machine| machine.gate.is_replacement_unreported = true);
        assert!(call(&ann, &mut server).await.is_null());
        assert_eq!(call(&bob, &mut server).await.is_null(), has_several_users);
    }
}

#[tokio::test(start_paused = true)]
async fn notices_of_a_replaced_state_end() {
    let policy = policy(Scope::Everyone, |command| command.state.has_several_users = true);
    let ([mut server, ann, _bob], hub) = start_hub(policy).await;
    hub.update(|machine| machine.gate.replacement_notices = Some(proto::wire::ReplacementNotices::new(0)));
    assert!(call(&ann, &mut server).await.is_number());
    assert_eq!(hub.read(|machine| machine.gate.replacement_notices.clone()), None);
}
