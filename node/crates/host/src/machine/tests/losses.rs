//! Tests that also act as a client's record.

use super::*;
use mcp::loss::{REFUSAL_HOLD, RESTARTED, STATE_LOST};

const GENERATION: u64 = 7;
const FORMER: &str = r#"{"generation":6,"node":1,"loss":null,"has_helpers":false}"#;
const NONE: &str = r#"{"generation":0,"node":null,"loss":null,"has_helpers":false}"#;

/// Starts a caller's process with a saved folder, and returns the links of its server and of a session with a record.
async fn start_recorded(adjust: impl FnOnce(&mut ChildCommand)) -> (FrameLink, FrameLink, Arc<Actor>) {
    let generation = Some((GENERATION, Tag(1)));
    let (mut server, hub) = spawn_hub(Policy { generation, ..policy(Scope::Caller, adjust) });
    allow_lag(&hub);
    let mut session = join(&hub, 1);
    session.send(r#""memory is recorded""#).await.expect("open");
    send(&session, initialize()).await;
    respond_to_next(&mut server).await;
    next(&mut session).await;
    (server, session, hub)
}

async fn send_call(session: &FrameLink, id: u64) {
    send(session, json!({ "id": id, "method": "tools/call", "params": { "name": "t" } })).await;
}

async fn answer_question(session: &mut FrameLink, used: &str) {
    assert!(session.from.recv().await.expect("open").starts_with(b"memory before: "));
    session.send(format!("memory used: {used}")).await.expect("open");
}

async fn reported_generation(session: &mut FrameLink) -> u64 {
    let frame = session.from.recv().await.expect("open");
    let used: MemoryUse =
        serde_json::from_slice(frame.strip_prefix(b"memory: ").expect("a report")).expect("JSON");
    used.generation
}

#[tokio::test(start_paused = true)]
async fn calls_within_the_hold_share_one_refusal() {
    let (mut server, mut session, _hub) = start_recorded(|_| {}).await;
    send_call(&session, 1).await;
    answer_question(&mut session, FORMER).await;
    sleep(REFUSAL_HOLD / 2).await;
    send_call(&session, 2).await;
    for id in [1, 2] {
        let refusal = next(&mut session).await;
        assert_eq!((&refusal["id"], &refusal["result"]["isError"]), (&json!(id), &json!(true)));
        assert!(refusal["result"]["_meta"][RESTARTED].is_object());
    }
    assert_eq!(reported_generation(&mut session).await, 0);

    send_call(&session, 3).await;
    respond_to_next(&mut server).await;
    assert_eq!(reported_generation(&mut session).await, GENERATION);
    assert_eq!(next(&mut session).await["id"], 3);
    assert!(next(&mut server).await.is_null(), "the server gets one call");
}

#[tokio::test(start_paused = true)]
async fn refusal_waits_for_a_tool_call_that_is_awaited() {
    let (mut server, mut session, _hub) = start_recorded(|_| {}).await;
    send_call(&session, 1).await;
    answer_question(&mut session, FORMER).await;
    send(&session, json!({ "method": "notifications/cancelled", "params": { "requestId": 1 } })).await;
    send_call(&session, 2).await;
    session.send(mcp::call_signal::CallSignal::ClientLeft.to_message(2).into_bytes()).await.expect("open");
    assert_eq!(next(&mut session).await["id"], 2);

    send(&session, json!({ "id": 3, "method": "vendor/write" })).await;
    respond_to_next(&mut server).await;
    assert_eq!(next(&mut session).await["result"], json!({}), "and no report");

    send_call(&session, 4).await;
    assert_eq!(next(&mut session).await["result"]["isError"], true);
}

#[tokio::test(start_paused = true)]
async fn replaced_state_and_its_restart_cause_one_refusal() {
    let (mut server, mut session, hub) = start_recorded(|_| {}).await;
    hub.update(|machine| machine.gate.is_replacement_unreported = true);
    send_call(&session, 1).await;
    answer_question(&mut session, FORMER).await;
    let refusal = next(&mut session).await;
    assert!(refusal.to_string().contains("An operator has replaced"));
    assert_eq!(refusal["result"]["_meta"][STATE_LOST], true);
    assert!(call(&session, &mut server).await.is_number());
}

#[tokio::test(start_paused = true)]
async fn declared_servers_refuse_nothing() {
    let declarations: [fn(&mut ChildCommand); 2] = [
        |command| command.is_stateless = true,
        |command| command.sleep_after = Some(Duration::from_secs(60)),
    ];
    for declare in declarations {
        let (mut server, mut session, hub) = start_recorded(declare).await;
        send_call(&session, 1).await;
        answer_question(&mut session, FORMER).await;
        respond_to_next(&mut server).await;
        assert_eq!(reported_generation(&mut session).await, 0);
        assert!(!hub.read(Machine::is_relied_on));
    }
}

#[tokio::test(start_paused = true)]
async fn client_relies_on_a_server_only_after_a_write() {
    let (mut server, mut session, hub) = start_recorded(|command| command.trusts_read_only = true).await;
    send_call(&session, 1).await;
    answer_question(&mut session, NONE).await;
    respond_to_next(&mut server).await;
    assert_eq!(reported_generation(&mut session).await, GENERATION, "until the annotations are known");
    next(&mut session).await;

    let id = next(&mut server).await["id"].take();
    let tools = json!([{ "name": "t", "annotations": { "readOnlyHint": true } }]);
    send(&server, json!({ "id": id, "result": { "tools": tools } })).await;
    assert_eq!(reported_generation(&mut session).await, 0);
    assert!(!hub.read(Machine::is_relied_on));

    request(&session, &mut server, "tools/call", json!({ "name": "write" })).await;
    assert_eq!(reported_generation(&mut session).await, GENERATION);
    assert!(hub.read(Machine::is_relied_on));
}
