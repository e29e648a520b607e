//! The sessions of one caller share a process.

use super::*;
use crate::timers::{LINGER, QUESTION_TIMEOUT, SERVE_TIME_MIN};

/// Starts a hub, and returns the links of its server and of two initialized sessions.
async fn start_hub() -> ([FrameLink; 3], Arc<Actor>) {
    let (mut server, hub) = spawn_hub(policy(Scope::Caller, |_| {}));
    assert!(admit(&hub, json!({})).0);
    let [mut one, mut two] = [join(&hub, 1), join(&hub, 1)];
    send(&one, json!({ "id": "one", "method": "initialize" })).await;
    send(&two, json!({ "id": "two", "method": "initialize" })).await;
    respond_to_next(&mut server).await;

    for (session, id) in [(&mut one, "one"), (&mut two, "two")] {
        assert_eq!(next(session).await["id"], id);
        send(session, json!({ "method": "notifications/initialized" })).await;
    }
    assert_eq!(next(&mut server).await["method"], "notifications/initialized");
    assert_eq!(next(&mut server).await, Value::Null, "the server sees one handshake");
    ([server, one, two], hub)
}

/// Returns whether the process suits a new session, and the policy of its successor.
fn admit(hub: &Actor, capabilities: Value) -> (bool, Policy) {
    let profile = json!({ "revision": "2025-11-25", "capabilities": capabilities, "env": {} });
    let join = json!({ "caller": Principal::ANYONE, "profile": profile, "is_passive": false });
    let (join, mut next) = (serde_json::from_value(join).expect("valid"), policy(Scope::Caller, |_| {}));
    (hub.update(|machine| machine.admit(&mut next, &join)), next)
}

#[tokio::test(start_paused = true)]
async fn draining_hub_reopens_for_a_task_and_closes_after_it() {
    let ([mut server, mut one, mut two], hub) = start_hub().await;
    send(&one, json!({ "id": 1, "method": "tools/call" })).await;
    let id = next(&mut server).await["id"].take();
    hub.update(|machine| machine.leave(Leave::Retired));
    sleep(Duration::from_secs(1)).await;
    send(&two, json!({ "id": 1, "method": "prompts/get" })).await;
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
    let ([mut server, mut one, _two], hub) = start_hub().await;
    send(&one, json!({ "id": 1, "method": "tools/call" })).await;
    next(&mut server).await;
    send(&server, json!({ "id": 7, "method": "elicitation/create" })).await;
    assert_eq!(next(&mut one).await["id"], 7);
    send(&one, json!({ "method": "notifications/cancelled", "params": { "requestId": 1 } })).await;
    next(&mut server).await;
    hub.update(|machine| machine.leave(Leave::Retired));
    assert_eq!(timeout(Duration::from_secs(1), one.from.recv()).await, Ok(Some(Bytes::new())));
}

#[tokio::test(start_paused = true)]
async fn sessions_may_use_the_same_ids() {
    let ([mut server, mut one, mut two], _hub) = start_hub().await;
    let call = json!({ "id": 1, "method": "prompts/get", "params": { "_meta": { "progressToken": "t" } } });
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
    let ([mut server, mut one, mut two], _hub) = start_hub().await;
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
    let ([mut server, mut one, mut two], _hub) = start_hub().await;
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
    let ([mut server, _one, mut two], _hub) = start_hub().await;
    send(&server, json!({ "id": 7, "method": "ping" })).await;
    assert_eq!(next(&mut server).await, json!({ "jsonrpc": "2.0", "id": 7, "result": {} }));
    assert_eq!(next(&mut two).await, Value::Null);
}

#[tokio::test(start_paused = true)]
async fn pings_of_a_server_that_may_sleep_reach_no_client() {
    let (mut server, hub) =
        spawn_hub(policy(Scope::Session, |command| command.sleep_after = Some(Duration::from_secs(3_600))));
    let mut session = join(&hub, 1);
    send(&server, json!({ "id": 7, "method": "ping" })).await;
    assert_eq!([next(&mut server).await["id"].take(), next(&mut session).await], [json!(7), Value::Null]);
}

#[tokio::test(start_paused = true)]
async fn server_request_fails_without_sessions() {
    let (mut server, _hub) = spawn_hub(policy(Scope::Caller, |_| {}));
    send(&server, json!({ "id": 7, "method": "roots/list" })).await;
    assert_eq!(next(&mut server).await["error"]["code"], mcp::NOT_SERVED);
}

#[tokio::test(start_paused = true)]
async fn closing_hub_finishes_only_running_calls() {
    let ([mut server, mut one, mut two], hub) = start_hub().await;
    send(&one, json!({ "id": 1, "method": "tools/call" })).await;
    sleep(SERVE_TIME_MIN).await;
    hub.update(|machine| machine.leave(Leave::Displaced));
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
    let ([mut server, mut one, two], _hub) = start_hub().await;
    for session in [&one, &two] {
        send(session, json!({ "id": 1, "method": "tools/call" })).await;
        next(&mut server).await;
    }
    send(&server, json!({ "id": 9, "method": "elicitation/create" })).await;
    assert_eq!(next(&mut one).await["id"], 9);
    sleep(QUESTION_TIMEOUT).await;
    assert_eq!(next(&mut server).await["error"]["code"], mcp::NOT_SERVED);
}

#[tokio::test(start_paused = true)]
async fn session_makes_its_call_at_a_slow_server_while_another_client_waits() {
    let (mut server, hub) = spawn_hub(policy(Scope::Caller, |_| {}));
    let mut session = join(&hub, 1);
    hub.update(|machine| machine.leave(Leave::Displaced));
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
    for why in [Leave::Retired, Leave::Displaced] {
        let (mut server, hub) = spawn_hub(policy(Scope::Caller, |_| {}));
        hub.update(|machine| machine.leave(why));
        assert_eq!(timeout(Duration::from_secs(1), server.from.recv()).await, Ok(None));
    }
}

#[tokio::test(start_paused = true)]
async fn process_outlives_its_last_session() {
    for sleep_after in [None, Some(LINGER * 3)] {
        let (mut server, hub) = spawn_hub(policy(Scope::Caller, |command| command.sleep_after = sleep_after));
        let linger = sleep_after.unwrap_or(LINGER);
        for _ in 0..3 {
            let mut session = join(&hub, 1);
            let id = call(&session, &mut server).await;
            assert_eq!(hub.read(|machine| machine.idle_time(Instant::now())), None);
            send(&server, json!({ "id": id, "result": {} })).await;
            assert_eq!(next(&mut session).await["id"], 1);
            drop(session);
            sleep(linger * 3 / 4).await;
            assert_eq!(hub.read(|machine| machine.idle_time(Instant::now())), Some(linger * 3 / 4));
        }
        assert_eq!(timeout(linger / 2, server.from.recv()).await, Ok(None));
    }
}

#[tokio::test(start_paused = true)]
async fn process_with_a_session_serves_both_eras_until_a_client_needs_more() {
    let ([mut server, mut one, _two], hub) = start_hub().await;
    let mut client = join(&hub, 1);
    assert_eq!(request(&client, &mut server, "server/discover", json!({})).await, Value::Null);
    assert_eq!(next(&mut client).await["result"]["supportedVersions"][0], "2026-07-28");
    let id = call(&client, &mut server).await;
    send(&server, json!({ "id": id, "result": {} })).await;
    assert_eq!(next(&mut client).await["result"]["resultType"], "complete");

    send(&client, json!({ "id": 2, "method": "subscriptions/listen" })).await;
    assert_eq!([one.from.recv().await, client.from.recv().await], [Some(Bytes::new()), Some(Bytes::new())]);
    let (_, successor) = admit(&hub, json!({}));
    let (mut server, hub) = spawn_hub(successor);
    let mut session = join(&hub, 1);
    let id = request(&session, &mut server, "initialize", json!({})).await;
    send(&server, json!({ "id": id, "result": { "supportedVersions": ["2026-07-28"] } })).await;
    assert_eq!(
        next(&mut session).await["error"]["code"],
        mcp::UNSUPPORTED_VERSION,
        "the session is translated"
    );

    assert!(admit(&hub, json!({})).0);
    let (is_admitted, successor) = admit(&hub, json!({ "elicitation": {} }));
    assert!(!is_admitted, "a tool may be unable to ask a translated session");
    let (mut server, hub) = spawn_hub(successor);
    let [session, client] = [join(&hub, 1), join(&hub, 1)];
    assert_eq!(call(&client, &mut server).await, Value::Null);
    send(&session, initialize()).await;
    assert_eq!(next(&mut server).await["method"], "initialize");
}

#[tokio::test(start_paused = true)]
async fn session_leaves_the_next_process_to_the_client_that_caused_the_restart() {
    let ([_server, mut one, _two], hub) = start_hub().await;
    let must_wait = |capabilities| {
        let (_, successor) = admit(&hub, capabilities);
        hub.read(|machine| machine.is_succession_reserved(&successor))
    };
    assert!(!must_wait(json!({ "elicitation": {} })));

    let client = join(&hub, 1);
    send(&client, json!({ "id": 1, "method": "subscriptions/listen" })).await;
    assert_eq!(one.from.recv().await, Some(Bytes::new()));
    assert!(must_wait(json!({ "elicitation": {} })));
    assert!(!must_wait(json!({})), "a translated session can share the process");
}

#[tokio::test(start_paused = true)]
async fn server_that_refuses_discovery_is_never_restarted_for_it() {
    let (mut server, hub) = spawn_hub(policy(Scope::Caller, |_| {}));
    let [mut client, mut session] = [join(&hub, 1), join(&hub, 1)];
    let params = json!({ "_meta": { "io.modelcontextprotocol/clientCapabilities": { "elicitation": {} } } });
    let id = request(&client, &mut server, "server/discover", params.clone()).await;
    send(&server, json!({ "id": id, "error": { "code": mcp::INVALID_PARAMS } })).await;
    next(&mut client).await;
    send(&session, initialize()).await;
    respond_to_next(&mut server).await;
    assert!(next(&mut session).await["result"].is_object());

    assert_eq!(request(&client, &mut server, "server/discover", params).await, Value::Null);
    assert_eq!(next(&mut client).await["error"]["code"], mcp::METHOD_NOT_FOUND);
}

#[tokio::test(start_paused = true)]
async fn process_that_answers_a_ping_outlives_a_cancelled_call() {
    let ([mut server, one, two], hub) = start_hub().await;
    let sessionless = join(&hub, 1);
    call(&one, &mut server).await;
    drop((one, two));
    assert_eq!(next(&mut server).await["method"], "notifications/cancelled");
    answer_ping(&mut server).await;
    drop(sessionless);
    sleep(LINGER / 2).await;
    assert!(admit(&hub, json!({})).0 && !server.from.is_closed());
}

#[tokio::test(start_paused = true)]
async fn open_question_reaches_the_session_and_bounds_the_wait_for_a_restart() {
    let ([mut server, mut one, _two], hub) = start_hub().await;
    let mut client = join(&hub, 1);
    for session in [&one, &client] {
        request(session, &mut server, "prompts/get", json!({})).await;
    }
    send(&server, question(7)).await;
    assert_eq!(next(&mut one).await["id"], 7);

    send(&client, json!({ "id": 2, "method": "subscriptions/listen" })).await;
    sleep(Duration::from_secs(60)).await;
    assert_eq!(next(&mut client).await["error"]["data"]["mayHaveRun"], false);
}

#[tokio::test(start_paused = true)]
async fn roots_and_log_level_end_with_their_session() {
    let (mut server, hub) = spawn_hub(policy(Scope::Caller, |_| {}));
    for expected in [
        ["initialize", "notifications/initialized"],
        ["notifications/roots/list_changed", "logging/setLevel"],
    ] {
        assert!(admit(&hub, json!({ "roots": {} })).0);
        let mut session = join(&hub, 1);
        send(&session, initialize()).await;
        for method in expected {
            if !next(&mut session).await.is_null() {
                send(&session, json!({ "method": "notifications/initialized" })).await;
            }
            let received = next(&mut server).await;
            assert_eq!(received["method"], method);
            send(&server, json!({ "id": received["id"], "result": {} })).await;
        }
        send(&session, json!({ "id": 1, "method": "logging/setLevel" })).await;
        respond_to_next(&mut server).await;
        next(&mut session).await;
        assert!(admit(&hub, json!({})).0);
        drop(session);
        sleep(Duration::from_secs(1)).await;
        assert!(!admit(&hub, json!({})).0);
    }
}

#[tokio::test(start_paused = true)]
async fn session_replaces_a_sessionless_process_only_before_its_first_call() {
    let (mut server, hub) = spawn_hub(policy(Scope::Caller, |_| {}));
    let mut client = join(&hub, 1);
    let params = json!({ "_meta": { "io.modelcontextprotocol/protocolVersion": "2026-07-28" } });
    for (method, is_kept) in [("server/discover", false), ("tools/call", true)] {
        let id = request(&client, &mut server, method, params.clone()).await;
        send(&server, json!({ "id": id, "result": { "supportedVersions": ["2026-07-28"] } })).await;
        next(&mut client).await;
        assert_eq!(admit(&hub, json!({})).0, is_kept);
    }
}
