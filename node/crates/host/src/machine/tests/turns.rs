//! Work that may write never overlaps a later call, and a busy server keeps no client from connecting.

use super::*;
use crate::timers::{CANCEL_DELAY, INPUT_TIMEOUT, RESTART_DELAY, RESULT_WAIT};

const TASK: &str = "t";
const HOUR: Duration = Duration::from_secs(3_600);

async fn start_task(session: &mut FrameLink, server: &mut FrameLink) {
    let id = first_call(session, server).await;
    send(server, json!({ "id": id, "result": { "task": { "taskId": TASK, "status": "working" } } })).await;
    next(session).await;
}

/// Answers polls with `status`. Returns the first other message, or `None` if the server is stopped.
async fn answer_polls(server: &mut FrameLink, status: &str) -> Option<Value> {
    loop {
        let message: Value = serde_json::from_slice(&server.from.recv().await?).expect("JSON");
        if message["method"] != "tasks/get" {
            return Some(message);
        }
        let result = json!({ "taskId": TASK, "status": status });
        server.send_json(&json!({ "jsonrpc": "2.0", "id": message["id"], "result": result })).await.ok()?;
    }
}

async fn queue_call(session: &FrameLink) {
    send(session, json!({ "id": 2, "method": "tools/call" })).await;
}

#[tokio::test(start_paused = true)]
async fn cancelled_call_keeps_its_turn_until_its_response() {
    let ([mut server, ann, bob], _hub) = start(true).await;
    let cancelled = call(&ann, &mut server).await;
    send(&ann, json!({ "method": "notifications/cancelled", "params": { "requestId": 1 } })).await;
    queue_call(&bob).await;
    assert!(timeout(RESTART_DELAY / 2, server.from.recv()).await.is_err());

    send(&server, question(7)).await;
    assert_eq!(next(&mut server).await["error"]["code"], mcp::NOT_SERVED, "no client would answer");
    send(&server, json!({ "id": cancelled, "result": {} })).await;
    assert_eq!(next(&mut server).await["method"], "tools/call");
}

#[tokio::test(start_paused = true)]
async fn cancelled_call_that_never_ends_restarts_the_server() {
    let ([mut server, ann, mut bob], _hub) = start(true).await;
    call(&ann, &mut server).await;
    drop(ann);
    queue_call(&bob).await;
    request(&bob, &mut server, "ping", json!({})).await; // unanswered, but harmless to repeat
    assert_eq!(server.from.recv().await, None);
    assert_eq!(bob.from.recv().await, Some(Bytes::new()), "the call goes to the next process");
}

#[tokio::test(start_paused = true)]
async fn cancelled_read_only_tool_needs_no_restart() {
    let (mut server, hub) = restarts::start_offering(true, json!({ "tools": {} })).await;
    let [ann, bob] = [join(&hub, 1), join(&hub, 2)];
    let list = request(&ann, &mut server, "tools/call", json!({ "name": "find" })).await;
    let tools = json!([{ "name": "find", "annotations": { "readOnlyHint": true } }]);
    send(&server, json!({ "id": list, "result": { "tools": tools } })).await;
    assert_eq!(next(&mut server).await["method"], "tools/call");
    drop(ann);
    queue_call(&bob).await;
    sleep(CANCEL_DELAY).await;
    assert_eq!(next(&mut server).await["method"], "notifications/cancelled");
    answer_ping(&mut server).await;
    assert_eq!(next(&mut server).await["method"], "tools/call");
}

#[tokio::test(start_paused = true)]
async fn unpolled_task_keeps_its_turn_until_it_ends() {
    let ([mut server, mut ann, mut bob], _hub) = start(true).await;
    start_task(&mut ann, &mut server).await;
    queue_call(&bob).await;
    assert!(timeout(INPUT_TIMEOUT * 2, answer_polls(&mut server, "working")).await.is_err());
    assert_eq!(answer_polls(&mut server, "completed").await.expect("a call")["method"], "tools/call");

    send(&server, question(7)).await;
    assert_eq!(next(&mut bob).await["id"], 7);
    assert_eq!(next(&mut ann).await, Value::Null, "the polls are the hub's own");
}

#[tokio::test(start_paused = true)]
async fn cancelled_or_neglected_task_restarts_the_server() {
    for status in ["cancelled", "input_required", "working"] {
        let (mut server, hub) = spawn_hub(policy(Scope::Everyone, |command| command.is_sessionless = true));
        let [mut ann, mut bob] = [join(&hub, 1), join(&hub, 2)];
        start_task(&mut ann, &mut server).await;
        queue_call(&bob).await;
        assert_eq!(timeout(HOUR, answer_polls(&mut server, status)).await, Ok(None), "{status}");
        assert_eq!(bob.from.recv().await, Some(Bytes::new()));
        assert!(hub.read(|machine| machine.life.is_interrupted));
    }
}

#[tokio::test(start_paused = true)]
async fn unpolled_task_does_not_block_questions_of_parallel_calls() {
    for status in ["completed", "input_required"] {
        let ([mut server, mut ann, mut bob], _hub) = start(false).await;
        start_task(&mut ann, &mut server).await;
        assert!(timeout(INPUT_TIMEOUT * 2, answer_polls(&mut server, status)).await.is_err());
        queue_call(&bob).await;
        answer_polls(&mut server, status).await;
        send(&server, question(7)).await;
        assert_eq!(next(&mut bob).await["id"], 7, "{status}");
    }
}

#[tokio::test(start_paused = true)]
async fn unfetched_result_delays_a_reload_only_briefly() {
    let (mut server, hub) = restarts::start_offering(true, json!({})).await;
    let mut ann = join(&hub, 1);
    start_task(&mut ann, &mut server).await;
    hub.update(|machine| machine.leave(Leave::Retired));
    assert!(timeout(RESULT_WAIT, answer_polls(&mut server, "completed")).await.is_err());
    assert_eq!(timeout(RESULT_WAIT, server.from.recv()).await, Ok(None));
}

#[tokio::test(start_paused = true)]
async fn busy_server_is_listed_from_cache_until_tools_change() {
    let (mut server, hub) = restarts::start_offering(true, json!({ "tools": {} })).await;
    let [ann, mut bob] = [join(&hub, 1), join(&hub, 2)];
    let list = call(&ann, &mut server).await;
    send(&server, json!({ "id": list, "result": { "tools": [{ "name": "write" }] } })).await;
    assert_eq!(next(&mut server).await["method"], "tools/call");

    assert_eq!(request(&bob, &mut server, "tools/list", json!({})).await, Value::Null);
    let listed = next(&mut bob).await;
    assert_eq!((&listed["id"], &listed["result"]["tools"][0]["name"]), (&json!(1), &json!("write")));
    assert!(request(&bob, &mut server, "tools/list", json!({ "cursor": "2" })).await.is_number());

    send(&server, json!({ "method": "notifications/tools/list_changed" })).await;
    next(&mut bob).await;
    assert!(request(&bob, &mut server, "tools/list", json!({})).await.is_number());
}
