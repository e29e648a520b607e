use super::run::SERVE_TIME_MIN;
use super::*;
use ringway_mcp::channel::Channel;
use ringway_mcp::channel::ServerBoundMessage;
use serde_json::Value;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

/// Starts a hub, and returns the links of its server and of two initialized sessions.
async fn start_hub() -> ([FrameLink; 3], mpsc::UnboundedSender<NewSession>) {
    start_hub_with(CancellationToken::new()).await
}

async fn start_hub_with(draining: CancellationToken) -> ([FrameLink; 3], mpsc::UnboundedSender<NewSession>) {
    let (mut server, joins) = spawn_hub(Hub { draining, ..Hub::new(Profile::default(), true) });
    let [mut one, mut two] = [join(&joins, 1), join(&joins, 1)];
    send(&one, json!({ "id": "one", "method": "initialize" })).await;
    send(&two, json!({ "id": "two", "method": "initialize" })).await;
    respond_to_next(&mut server).await;

    for (session, id) in [(&mut one, "one"), (&mut two, "two")] {
        assert_eq!(next(session).await["id"], id);
        send(session, json!({ "method": "notifications/initialized" })).await;
    }
    assert_eq!(next(&mut server).await["method"], "notifications/initialized");
    assert_eq!(next(&mut server).await, Value::Null, "the server sees one handshake");
    ([server, one, two], joins)
}

/// Runs a hub, and returns its server's link.
pub(super) fn spawn_hub(hub: Hub) -> (FrameLink, mpsc::UnboundedSender<NewSession>) {
    let (server, FrameLink { to: stdin, from }) = FrameLink::pair();
    let (output, typed) = mpsc::channel(8);
    tokio::spawn(crate::remote::pipe(from, output, crate::typed));
    let from = typed;
    let (to, mut input) = mpsc::channel::<ServerBoundMessage>(8);
    tokio::spawn(async move {
        while let Some(input) = input.recv().await {
            let _ = stdin.send(input.message.into_bytes()).await;
        }
    });

    let (joins, joining) = mpsc::unbounded_channel();
    tokio::spawn(hub.run(Channel { to, from }, joining, Duration::from_secs(60)));
    (server, joins)
}

pub(super) fn join(joins: &mpsc::UnboundedSender<NewSession>, caller: u8) -> FrameLink {
    let (ours, link) = FrameLink::pair();
    joins.send(NewSession { link, caller: Principal([caller; 16]) }).expect("open");
    ours
}

pub(super) async fn send(link: &FrameLink, mut message: Value) {
    message["jsonrpc"] = "2.0".into();
    link.send_json(&message).await.expect("open");
}

pub(super) async fn next(link: &mut FrameLink) -> Value {
    timeout(Duration::from_secs(1), link.receive_json())
        .await
        .map_or(Value::Null, |message| message.expect("JSON"))
}

pub(super) async fn respond_to_next(server: &mut FrameLink) {
    let id = next(server).await["id"].take();
    send(server, json!({ "id": id, "result": {} })).await;
}

#[tokio::test(start_paused = true)]
async fn draining_hub_reopens_for_a_task_and_closes_after_it() {
    let draining = CancellationToken::new();
    let ([mut server, mut one, mut two], _joins) = start_hub_with(draining.clone()).await;
    send(&one, json!({ "id": 1, "method": "tools/call" })).await;
    let id = next(&mut server).await["id"].take();
    draining.cancel();
    sleep(Duration::from_secs(1)).await;
    send(&two, json!({ "id": 1, "method": "tools/list" })).await;
    assert_eq!(next(&mut server).await, Value::Null, "a closing hub holds requests");

    send(&server, json!({ "id": id, "result": { "task": { "taskId": "t" } } })).await;
    next(&mut one).await;
    respond_to_next(&mut server).await;
    assert_eq!(next(&mut two).await["id"], 1);
    sleep(Duration::from_secs(120)).await;
    send(&one, json!({ "id": 2, "method": "tasks/result", "params": { "taskId": "t" } })).await;
    respond_to_next(&mut server).await;
    assert_eq!(next(&mut one).await["id"], 2);
    assert_eq!(timeout(Duration::from_secs(1), one.from.recv()).await, Ok(Some(Bytes::new())));
}

#[tokio::test(start_paused = true)]
async fn server_request_of_cancelled_call_does_not_delay_drain() {
    let draining = CancellationToken::new();
    let ([mut server, mut one, _two], _joins) = start_hub_with(draining.clone()).await;
    send(&one, json!({ "id": 1, "method": "tools/call" })).await;
    next(&mut server).await;
    send(&server, json!({ "id": 7, "method": "elicitation/create" })).await;
    assert_eq!(next(&mut one).await["id"], 7);
    send(&one, json!({ "method": "notifications/cancelled", "params": { "requestId": 1 } })).await;
    next(&mut server).await;
    draining.cancel();
    assert_eq!(timeout(Duration::from_secs(1), one.from.recv()).await, Ok(Some(Bytes::new())));
}

#[tokio::test(start_paused = true)]
async fn sessions_may_use_the_same_ids() {
    let ([mut server, mut one, mut two], _joins) = start_hub().await;
    let call = json!({ "id": 1, "method": "tools/call", "params": { "_meta": { "progressToken": "t" } } });
    send(&one, call.clone()).await;
    let first = next(&mut server).await["id"].take();
    send(&two, call).await;
    let second = next(&mut server).await["id"].take();
    send(&two, json!({ "method": "notifications/cancelled", "params": { "requestId": 1 } })).await;
    assert_eq!(next(&mut server).await["params"]["requestId"], second);

    send(&server, json!({ "method": "notifications/progress", "params": { "progressToken": first } })).await;
    send(&server, json!({ "id": 9, "method": "elicitation/create" })).await;
    send(&server, json!({ "id": first, "result": {} })).await;
    assert_eq!(next(&mut one).await["params"]["progressToken"], "t");
    assert_eq!(next(&mut one).await["id"], 9);
    assert_eq!(next(&mut one).await["id"], 1);
    assert_eq!(next(&mut two).await, Value::Null);
}

#[tokio::test(start_paused = true)]
async fn subscription_lasts_until_last_unsubscribe() {
    let ([mut server, mut one, mut two], _joins) = start_hub().await;
    let params = json!({ "uri": "note://1" });
    for session in [&mut one, &mut two] {
        send(session, json!({ "id": 1, "method": "resources/subscribe", "params": params })).await;
        respond_to_next(&mut server).await;
        next(session).await;
    }

    send(&one, json!({ "id": 2, "method": "resources/unsubscribe", "params": params })).await;
    assert_eq!(next(&mut one).await["id"], 2);
    send(&server, json!({ "method": "notifications/resources/updated", "params": params })).await;
    assert_eq!(next(&mut two).await["params"], params);
    assert_eq!([next(&mut one).await, next(&mut server).await], [Value::Null, Value::Null]);
}

#[tokio::test(start_paused = true)]
async fn update_skips_subscriber_of_similar_uri() {
    let ([mut server, mut one, mut two], _joins) = start_hub().await;
    for (session, uri) in [(&mut one, "note://1"), (&mut two, "note://10")] {
        send(session, json!({ "id": 1, "method": "resources/subscribe", "params": { "uri": uri } })).await;
        respond_to_next(&mut server).await;
        next(session).await;
    }

    for uri in ["note://10", "note://1/title"] {
        send(&server, json!({ "method": "notifications/resources/updated", "params": { "uri": uri } })).await;
    }
    assert_eq!(next(&mut one).await["params"]["uri"], "note://1/title");
    assert_eq!(next(&mut two).await["params"]["uri"], "note://10");
    assert_eq!(next(&mut two).await, Value::Null);
}

#[tokio::test(start_paused = true)]
async fn hub_answers_pings() {
    let ([mut server, _one, mut two], _joins) = start_hub().await;
    send(&server, json!({ "id": 7, "method": "ping" })).await;
    assert_eq!(next(&mut server).await, json!({ "jsonrpc": "2.0", "id": 7, "result": {} }));
    assert_eq!(next(&mut two).await, Value::Null);
}

#[tokio::test(start_paused = true)]
async fn server_request_fails_without_sessions() {
    let (mut server, _joins) = spawn_hub(Hub::new(Profile::default(), true));
    send(&server, json!({ "id": 7, "method": "roots/list" })).await;
    assert_eq!(next(&mut server).await["error"]["code"], NOT_SERVED);
}

#[tokio::test(start_paused = true)]
async fn closing_hub_finishes_only_running_calls() {
    let ([mut server, mut one, mut two], joins) = start_hub().await;
    send(&one, json!({ "id": 1, "method": "tools/call" })).await;
    sleep(SERVE_TIME_MIN).await;
    drop(joins);
    sleep(SERVE_TIME_MIN).await;
    send(&two, json!({ "id": 2, "method": "tools/call" })).await;
    sleep(SERVE_TIME_MIN).await;
    respond_to_next(&mut server).await;
    assert_eq!(next(&mut one).await["id"], 1);
    assert_eq!(two.from.recv().await, Some(Bytes::new()));
    assert_eq!(server.from.recv().await, None);
}

#[tokio::test(start_paused = true)]
async fn server_request_goes_to_running_call_and_times_out() {
    let ([mut server, mut one, two], _joins) = start_hub().await;
    for session in [&one, &two] {
        send(session, json!({ "id": 1, "method": "tools/call" })).await;
        next(&mut server).await;
    }
    send(&server, json!({ "id": 9, "method": "elicitation/create" })).await;
    assert_eq!(next(&mut one).await["id"], 9);
    sleep(SERVER_REQUEST_TIMEOUT).await;
    assert_eq!(next(&mut server).await["error"]["code"], NOT_SERVED);
}

#[tokio::test(start_paused = true)]
async fn session_makes_its_call_at_a_slow_server_while_another_client_waits() {
    let (mut server, joins) = spawn_hub(Hub::new(Profile::default(), true));
    let mut session = join(&joins, 1);
    drop(joins);
    sleep(SERVE_TIME_MIN / 10).await;
    send(&session, json!({ "id": 1, "method": "initialize" })).await;
    sleep(Duration::from_secs(5)).await;
    send(&server, json!({ "method": "notifications/message", "params": { "data": "starting" } })).await;
    next(&mut session).await;
    sleep(Duration::from_secs(10)).await;
    respond_to_next(&mut server).await;
    assert_eq!(next(&mut session).await["id"], 1);

    send(&session, json!({ "id": 2, "method": "tools/call" })).await;
    respond_to_next(&mut server).await;
    assert_eq!(next(&mut session).await["id"], 2);
    assert_eq!(timeout(Duration::from_secs(1), session.from.recv()).await, Ok(Some(Bytes::new())));
}

#[tokio::test(start_paused = true)]
async fn server_that_got_no_request_delays_neither_a_drain_nor_another_client() {
    for is_drain in [true, false] {
        let (to, _input) = mpsc::channel(1);
        let (_output, from) = mpsc::channel(1);
        let (joins, joining) = mpsc::unbounded_channel();
        let hub = Hub::new(Profile::default(), true);
        if is_drain {
            hub.draining.cancel();
        } else {
            drop(joins);
        }
        let running = hub.run(Channel { to, from }, joining, Duration::from_secs(120));
        timeout(Duration::from_secs(1), running).await.expect("the hub closes");
    }
}
