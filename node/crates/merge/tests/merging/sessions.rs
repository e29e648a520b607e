//! Opening, keeping, resuming and losing the members' sessions.

use crate::world::{SECOND, Server, World, events, result, status, tool};
use ringway_http::headers::{PROTOCOL_VERSION, SESSION_ID};
use ringway_merge::MemberEvent;
use serde_json::json;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

fn dead() -> Server {
    Server::with_tools("dead_", &["t"]).script(|_| Some(status(503)))
}

#[tokio::test(start_paused = true)]
async fn initialize_and_lists_tolerate_slow_and_dead_members() {
    let slow = Server::with_tools("", &["slow"]).delay("initialize", 25);
    let world = World::new([slow, dead(), Server::with_tools("", &["fast"])]);
    let began = Instant::now();
    let mut session = world.connect().await;
    assert!(
        session.initialize_response["result"]["capabilities"]["prompts"].is_object(),
        "a late member may have prompts"
    );
    for _ in 0..3 {
        assert_eq!(session.tools().await, ["fast"]);
        assert_eq!(session.call("fast").await["result"]["member"], "/c");
    }
    assert!(began.elapsed() < 9 * SECOND);
    assert_eq!(session.call("dead_t").await["error"]["data"]["member"], "/b");
    session.messages_after(3_600).await;
    assert!(world.received("/b", "initialize").len() < 30);
    assert_eq!(world.count("/b", MemberEvent::OpenFailed), 1);
}

#[tokio::test(start_paused = true)]
async fn initialize_waits_for_one_member_and_fails_without_any() {
    let world = World::new([dead(), Server::with_tools("", &["slow"]).delay("initialize", 25)]);
    assert_eq!(world.connect().await.tools().await, ["slow"]);
    let session = World::new([dead()]).initialize().await;
    let message = session.initialize_response["error"]["message"].as_str().unwrap();
    assert_eq!(message, "No member is available. /a: refused with 503 Service Unavailable");
}

#[tokio::test(start_paused = true)]
async fn slow_member_joins_later_and_gets_log_level() {
    let world =
        World::new([Server::with_tools("", &["slow"]).delay("initialize", 60), Server::with_tools("", &[])]);
    let mut session = world.connect().await;
    session.request("logging/setLevel", json!({ "level": "error" })).await;
    assert_eq!(session.notifications_after(60).await, ["tools/list_changed"]);
    assert_eq!(session.tools().await, ["slow"]);
    for method in ["initialize", "notifications/initialized", "logging/setLevel"] {
        assert_eq!(world.received("/a", method).len(), 1, "{method}");
    }
    assert_eq!(world.record.lock().unwrap().len(), 2);
}

#[tokio::test(start_paused = true)]
async fn first_list_includes_member_that_starts_in_five_seconds() {
    let mut slow = Server::with_tools("s_", &["t"]).delay("initialize", 5);
    slow.initialize_result["instructions"] = "Be patient.".into();
    let mut session = World::new([Server::with_tools("", &["fast"]), slow]).connect().await;
    assert_eq!(session.tools().await, ["fast", "s_t"]);
    let instructions = session.initialize_response["result"]["instructions"].as_str().unwrap();
    assert!(instructions.contains("s_") && instructions.ends_with("Be patient."), "{instructions}");
}

#[tokio::test(start_paused = true)]
async fn failed_member_is_opened_for_its_next_call() {
    let world = World::new([dead(), Server::with_tools("", &[])]);
    let mut session = world.connect().await;
    session.messages_after(1_000).await;
    world.server("/a", |server| server.script = None);
    let began = Instant::now();
    assert_eq!(session.call("dead_t").await["result"]["member"], "/a");
    assert_eq!(began.elapsed(), Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn member_without_get_stream_is_kept_alive_by_pings() {
    let world = World::new([
        Server::with_tools("", &[]).script(|request| (request.method == "GET").then(|| status(405)))
    ]);
    world.configure(&["/a"], "idle_timeout = '60s'");
    let mut session = world.connect().await;
    assert!(session.messages_after(70).await.is_empty());
    assert_eq!(["GET", "ping"].map(|method| world.received("/a", method).len()), [1, 3]);
}

#[tokio::test(start_paused = true)]
async fn merger_answers_pings_on_every_stream() {
    let world = World::new([Server::with_tools("", &["t"]).script(|request| {
        let result = json!({ "protocolVersion": "2025-11-25", "capabilities": { "tools": {} } });
        let ping = json!({ "jsonrpc": "2.0", "id": request.method, "method": "ping" });
        let response = json!({ "jsonrpc": "2.0", "id": request.json["id"], "result": result });
        let mut response = events(format!("data: {ping}\n\ndata: {response}\n\n"));
        response.headers_mut().insert(SESSION_ID, hyper::header::HeaderValue::from_static("s"));
        matches!(&*request.method, "initialize" | "tools/call").then_some(response)
    })]);
    world.server("/a", |server| server.sessions.insert("s".into()));
    let mut session = world.connect().await;
    session.call("t").await;
    world.emit("/a", json!({ "id": "GET", "method": "ping" }));

    assert!(session.messages_after(1).await.is_empty());
    let pongs: Vec<_> = world.received("/a", "POST").into_iter().map(|pong| pong.json).collect();
    assert_eq!(
        pongs,
        ["initialize", "tools/call", "GET"].map(|id| json!({ "jsonrpc": "2.0", "id": id, "result": {} }))
    );
}

#[tokio::test(start_paused = true)]
async fn lost_stream_is_reported_and_reopened() {
    let world = World::new([Server::with_tools("", &[])]);
    let mut session = world.connect().await;
    world.server("/a", |server| server.stream = None);
    assert!(session.messages_after(1).await.is_empty(), "servers may end their streams");
    world.server("/a", |server| {
        server.stream = None;
        server.script = Some(Box::new(|_| Some(status(503))));
    });
    assert_eq!(session.notifications_after(600).await, ["message"]);
    assert_eq!(world.count("/a", MemberEvent::StreamLost), 1);
    assert!(world.received("/a", "GET").len() < 30);
    world.server("/a", |server| server.script = None);
    assert_eq!(session.notifications_after(31).await, ["tools/list_changed"]);
    assert!(world.received("/a", "ping").is_empty(), "a ping would wake a sleeping server");
}

#[tokio::test(start_paused = true)]
async fn members_keep_their_own_protocol_versions() {
    let mut old = Server::with_tools("", &["old"]);
    old.initialize_result["protocolVersion"] = "2024-11-05".into();
    let modern_only = Server::with_tools("", &["modern"]).script(|_| Some(status(400)));
    let sessionless = Server::with_tools("", &[]).script(|request| {
        assert!(!request.headers.contains_key(SESSION_ID));
        let initialize_result = json!({ "protocolVersion": "2025-11-25", "capabilities": { "tools": {} } });
        Some(match request.method.as_str() {
            "initialize" => result(request, initialize_result),
            "tools/list" => result(request, json!({ "tools": [tool("sessionless")] })),
            _ => status(202),
        })
    });
    let world = World::new([old, modern_only, sessionless]);
    let mut session = world.connect().await;
    assert_eq!(session.initialize_response["result"]["protocolVersion"], "2025-06-18");
    assert_eq!(session.tools().await, ["old", "sessionless"]);
    for (path, revision) in [("/a", "2024-11-05"), ("/c", "2025-11-25")] {
        assert_eq!(world.received(path, "tools/list")[0].headers.get(PROTOCOL_VERSION).unwrap(), revision);
    }
}

#[tokio::test(start_paused = true)]
async fn member_sessions_persist_across_calls_and_takeovers() {
    let world = World::new([Server::with_tools("", &["page"]), dead().delay("initialize", 25)]);
    let mut session = world.connect().await;
    let first = session.call("page").await["result"]["session"].take();
    session.messages_after(3_600).await;
    assert_eq!(session.call("page").await["result"]["session"], first);
    drop(session);
    sleep(SECOND).await;
    let began = Instant::now();
    assert_eq!(world.connect().await.call("page").await["result"]["session"], first);
    assert!(began.elapsed() < SECOND);
    let counts = ["initialize", "notifications/initialized", "DELETE"]
        .map(|method| world.received("/a", method).len());
    assert_eq!(counts, [1, 1, 0]);
}

#[tokio::test(start_paused = true)]
async fn hanging_member_does_not_delay_a_takeover() {
    let world =
        World::new([Server::with_tools("", &[]).resources("", &[], &[]).delay("resources/subscribe", 300)]);
    drop(world.connect().await);
    let began = Instant::now();
    let mut session = world.initialize().await;
    session.request("resources/subscribe", json!({ "uri": "memo:x" })).await;
    assert_eq!(began.elapsed(), Duration::ZERO);
    assert!(session.messages_after(400).await.is_empty());
    assert_eq!(world.received("/a", "resources/subscribe").len(), 1);
}

#[tokio::test(start_paused = true)]
async fn unrecorded_sessions_are_deleted_when_the_merger_stops() {
    let world =
        World::new([Server::with_tools("", &[]), Server::with_tools("", &[]).delay("initialize", 60)]);
    drop(world.initialize().await);
    sleep(100 * SECOND).await;
    for path in ["/a", "/b"] {
        assert_eq!(world.received(path, "DELETE").len(), 1);
        assert!(world.server(path, |server| server.sessions.is_empty()));
    }
}

#[tokio::test(start_paused = true)]
async fn lost_member_session_is_replaced_with_a_warning() {
    let world = World::new([Server::with_tools("", &["t"]).resources("", &[], &[])]);
    let mut session = world.connect().await;
    session.request("resources/subscribe", json!({ "uri": "memo:x" })).await;
    world.server("/a", |server| server.sessions.clear());
    let second = session.call("t").await["result"]["session"].take();
    let ids: Vec<_> = world.record.lock().unwrap().iter().map(|member| json!(member.id)).collect();
    assert_eq!(ids, [second]);
    assert_eq!(
        session.notifications_after(1).await,
        ["message", "tools/list_changed", "resources/list_changed"]
    );
    assert_eq!(world.received("/a", "resources/subscribe").len(), 2);
}

#[tokio::test(start_paused = true)]
async fn on_loss_expire_ends_merged_session_when_member_is_lost() {
    let world = World::new([Server::with_tools("", &["t"])]);
    world.configure(&["/a"], "on_loss = 'expire'");
    let mut session = world.connect().await;
    world.server("/a", |server| server.sessions.clear());
    session.send(json!({ "id": 9, "method": "tools/call", "params": { "name": "t" } }));
    timeout(SECOND, session.merger.stopped()).await.unwrap();
    assert_eq!(world.received("/a", "initialize").len(), 1);
}

#[tokio::test(start_paused = true)]
async fn stalled_member_delays_only_the_first_session() {
    for (method, first_wait) in [("initialize", 8), ("tools/list", 8)] {
        let world =
            World::new([Server::with_tools("", &["late"]).delay(method, 30), Server::with_tools("", &["t"])]);
        for seconds in [first_wait, 0, 0] {
            let began = Instant::now();
            assert_eq!(world.connect_anew().await.tools().await, ["t"]);
            assert_eq!(began.elapsed().as_secs(), seconds, "{method}");
        }
        world.server("/a", |server| server.delays.clear());
        assert_eq!(world.connect_anew().await.tools().await, ["late", "t"]);
    }
}
