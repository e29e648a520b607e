//! Members that are down, hang or change, also across takeovers.

use crate::client::Session;
use crate::world::{SECOND, Server, World, events, status};
use ringway_http::body::full;
use ringway_http::response::Response;
use ringway_mcp::EVENT_LEN_MAX;
use serde_json::{Value, json};
use std::time::Duration;
use tokio::time::Instant;

fn set_down(world: &World, path: &str) {
    world.server(path, |server| server.script = Some(Box::new(|_| Some(status(503)))));
}

fn assert_fails_at(response: &Value, member: &str) {
    let error = &response["error"];
    assert_eq!((&error["code"], &error["data"]["member"]), (&json!(-31001), &json!(member)), "{response}");
}

async fn subscribe(session: &mut Session, uri: &str) -> Value {
    session.request("resources/subscribe", json!({ "uri": uri })).await
}

#[tokio::test(start_paused = true)]
async fn duplicate_tool_name_is_still_rejected_after_takeover() {
    let world = World::new([Server::with_tools("", &["write"]), Server::with_tools("", &["write", "own"])]);
    world.connect().await.tools().await;
    set_down(&world, "/a");
    let mut session = world.connect().await;
    assert_fails_at(&session.call("write").await, "/a");
    assert!(world.received("/b", "tools/call").is_empty());
    assert_eq!(session.call("own").await["result"]["member"], "/b");
}

#[tokio::test(start_paused = true)]
async fn uri_fails_while_an_earlier_members_list_is_unknown() {
    let server = || Server::with_tools("", &[]).resources("", &["memo:x"], &["db://{x}"]);
    let world = World::new([server(), server()]);
    drop(world.connect().await);
    set_down(&world, "/a");
    for _ in ["takeover", "new session"] {
        let mut session = world.connect().await;
        for uri in ["memo:x", "db://1", "other:1"] {
            assert_fails_at(&session.read(uri).await, "/a");
            assert_fails_at(&subscribe(&mut session, uri).await, "/a");
        }
        world.record.lock().unwrap().clear();
    }
    assert!(world.received("/b", "resources/read").is_empty());
}

#[tokio::test(start_paused = true)]
async fn read_tries_earlier_member_even_if_its_list_failed() {
    let unlisting = Server::with_tools("", &[])
        .resources("both:", &[], &[])
        .script(|request| (request.method == "resources/list").then(|| status(500)));
    let world = World::new([unlisting, Server::with_tools("", &[]).resources("", &["both:x", "b:x"], &[])]);
    let mut session = world.connect().await;
    assert_eq!(session.read("both:x").await["result"]["member"], "/a");
    assert_eq!(session.read("b:x").await["result"]["member"], "/b");
}

#[tokio::test(start_paused = true)]
async fn hanging_member_does_not_delay_others_after_a_takeover() {
    let server = |tool, uri| Server::with_tools("", &[tool]).resources(uri, &[uri], &[]);
    let world = World::new([server("one", "a:x"), server("two", "b:x")]);
    world.connect().await.tools().await;
    for method in ["tools/list", "resources/list", "resources/templates/list"] {
        world.server("/b", |server| server.delays.insert(method, 3_600 * SECOND));
    }
    let mut session = world.connect().await;
    let began = Instant::now();
    assert_eq!(session.call("one").await["result"]["member"], "/a");
    assert_eq!(session.read("a:x").await["result"]["member"], "/a");
    assert_eq!(began.elapsed(), Duration::ZERO);
    assert_fails_at(&session.call("two").await, "/b");
}

#[tokio::test(start_paused = true)]
async fn timed_out_read_is_not_sent_to_later_members() {
    let server = |readable| Server::with_tools("", &[]).resources(readable, &[], &[]);
    let world = World::new([server("a:").delay("resources/read", 500), server("b:")]);
    let mut session = world.connect().await;
    assert_fails_at(&session.read("b:x").await, "/a");
    session.messages_after(1).await;
    assert_eq!(world.received("/a", "notifications/cancelled").len(), 1);
}

#[tokio::test(start_paused = true)]
async fn member_session_resumes_once_new_owner_has_its_route() {
    let world = World::new([Server::with_tools("a_", &["t"]), Server::with_tools("b_", &["t"])]);
    let first = world.connect().await.call("b_t").await["result"]["session"].take();
    world.configure(&["/a"], "");
    let mut session = world.connect().await;
    assert_eq!(session.tools().await, ["a_t"]);
    assert_eq!(world.record.lock().unwrap().len(), 2);
    world.configure(&["/a", "/b"], "");
    assert_eq!(session.call("b_t").await["result"]["session"], first);
    assert_eq!(session.notifications_after(1).await, ["tools/list_changed"]);
}

#[tokio::test(start_paused = true)]
async fn subscription_goes_to_the_member_that_serves_the_uri() {
    let server = |readable, templates| Server::with_tools("", &[]).resources(readable, &[], templates);
    let mut silent = server("c:", &[]);
    silent.initialize_result["capabilities"]["resources"] = json!({});
    let world = World::new([server("a:", &["b:{x}"]), server("b:", &["b:{x}", "job:{x}"]), silent]);
    let mut session = world.connect().await;
    for uri in ["b:1", "job:future"] {
        assert_eq!(subscribe(&mut session, uri).await["result"]["member"], "/b");
    }
    assert_eq!(subscribe(&mut session, "c:1").await["error"]["message"], "Member /c has no subscriptions");
    assert_eq!(subscribe(&mut session, "nobody:1").await["error"]["code"], -32002);
    assert!(world.received("/a", "resources/subscribe").is_empty());
}

#[tokio::test(start_paused = true)]
async fn oversized_response_names_the_limit() {
    let server = Server::with_tools("", &[]).script(|request| {
        let name = request.json["params"]["name"].as_str()?;
        let text = "x".repeat(EVENT_LEN_MAX + 1);
        Some(if name == "json" { Response::new(full(text)) } else { events(text) })
    });
    let mut session = World::new([server]).connect().await;
    for name in ["json", "events"] {
        let response = session.call(name).await;
        assert!(response["error"]["message"].as_str().unwrap().contains("16 MiB"), "{response}");
    }
}

#[tokio::test(start_paused = true)]
async fn client_is_notified_when_a_failed_list_recovers() {
    let failing = Server::with_tools("", &["t"])
        .script(|request| (request.method == "tools/list").then(|| status(500)));
    let world = World::new([failing]);
    let mut session = world.connect().await;
    assert!(session.tools().await.is_empty());
    assert!(session.messages_after(5).await.is_empty());
    world.server("/a", |server| server.script = None);
    assert_eq!(session.notifications_after(5).await, ["tools/list_changed"]);
}

#[tokio::test(start_paused = true)]
async fn changed_prefix_is_announced() {
    let world = World::new([Server::with_tools("old_", &["t"]), Server::with_tools("same_", &[])]);
    let mut session = world.connect().await;
    world.server("/a", |server| server.prefix = "new_");
    world.configure(&["/a", "/b"], "");
    session.request("ping", json!({})).await;
    assert_eq!(session.notifications_after(1).await, ["tools/list_changed"]);
}

#[tokio::test(start_paused = true)]
async fn removed_member_finishes_its_running_call() {
    let world = World::new(["a_", "b_"].map(|prefix| Server::with_tools(prefix, &[]).delay("tools/call", 6)));
    let mut session = world.connect().await;
    session.send(json!({ "id": "x", "method": "tools/call", "params": { "name": "b_slow" } }));
    session.messages_after(1).await;
    world.configure(&["/a"], "");
    session.request("ping", json!({})).await;
    assert_eq!(session.messages_after(10).await.last().unwrap()["result"]["member"], "/b");
    assert!(world.server("/b", |server| server.sessions.is_empty()));
}

#[tokio::test(start_paused = true)]
async fn missed_log_level_is_sent_before_next_call() {
    let world = World::new([Server::with_tools("", &[])]);
    let mut session = world.connect().await;
    set_down(&world, "/a");
    session.request("logging/setLevel", json!({ "level": "error" })).await;
    world.server("/a", |server| {
        server.script = None;
        server.received.clear();
    });
    for _ in 0..2 {
        session.call("t").await;
    }
    let received = world.server("/a", |server| server.received.clone());
    assert_eq!(received.len(), 3);
    assert_eq!(received[0].json["params"]["level"], "error");
}

#[tokio::test(start_paused = true)]
async fn warning_of_a_members_route_names_the_member() {
    let world = World::new([Server::with_tools("", &[])]);
    let mut session = world.connect().await;
    for (logger, expected) in [("ringway", "Member /a: restarted"), ("server", "restarted")] {
        let params = json!({ "level": "warning", "logger": logger, "data": "restarted" });
        world.emit("/a", json!({ "method": "notifications/message", "params": params }));
        assert_eq!(session.messages_after(1).await[0]["params"]["data"], expected);
    }
}

#[tokio::test(start_paused = true)]
async fn only_calls_to_a_lost_member_are_refused() {
    let world = World::new(["a_", "b_", "c_"].map(|prefix| Server::with_tools(prefix, &["t"])));
    let mut session = world.connect().await;
    session.tools().await;
    for tool in ["a_t", "b_t"] {
        session.call(tool).await;
    }
    for member in ["/a", "/c"] {
        world.server(member, |server| server.sessions.clear());
    }
    for (tool, is_refused) in [("b_t", false), ("c_t", false), ("a_t", true), ("a_t", false)] {
        let result = &session.call(tool).await["result"];
        assert_eq!(result["_meta"]["ringway/stateLost"] == true, is_refused, "{tool}: {result}");
        assert_eq!(result["member"].is_null(), is_refused, "{tool}: {result}");
    }
}

#[tokio::test(start_paused = true)]
async fn member_that_replaces_a_used_one_refuses_once() {
    for is_used in [true, false] {
        let world = World::new(["kept", "moved", "moved"].map(|tool| Server::with_tools("", &[tool])));
        world.configure(&["/a", "/b"], "");
        let mut session = world.connect().await;
        session.tools().await;
        if is_used {
            session.call("moved").await;
        }
        world.configure(&["/a", "/c"], "");
        assert_eq!(session.call("kept").await["result"]["member"], "/a");
        assert_eq!(session.call("moved").await["result"]["_meta"]["ringway/stateLost"] == true, is_used);
        assert_eq!(session.call("moved").await["result"]["member"], "/c");
    }
}

#[tokio::test(start_paused = true)]
async fn next_merger_reports_only_an_unreported_loss() {
    let world = World::new([Server::with_tools("", &["one"])]);
    let mut session = world.connect().await;
    session.call("one").await;
    world.server("/a", |server| server.sessions.clear());
    session.request("logging/setLevel", json!({ "level": "error" })).await;
    session.messages_after(1).await;
    for expected in [json!(true), json!(null)] {
        drop(session);
        session = world.connect().await;
        assert_eq!(session.call("one").await["result"]["_meta"]["ringway/stateLost"], expected);
    }
}

#[tokio::test(start_paused = true)]
async fn members_session_limit_is_reported_as_overload() {
    let limited = Server::with_tools("", &[]).script(|request| {
        let error = json!({ "code": -31001, "message": "limit", "data": { "reason": "overloaded" } });
        let body = json!({ "jsonrpc": "2.0", "id": request.json["id"], "error": error }).to_string();
        Some(Response::new(full(body)))
    });
    let session = World::new([limited]).initialize().await;
    assert_eq!(session.initialize_response["error"]["data"]["reason"], "overloaded");
}

#[tokio::test(start_paused = true)]
async fn error_names_the_tool_and_all_absent_members() {
    let world = World::new(["one", "two", "three"].map(|tool| Server::with_tools("", &[tool])));
    set_down(&world, "/a");
    set_down(&world, "/c");
    let response = world.connect().await.call("three").await.to_string();
    assert!(response.contains("tool three") && response.contains("starting: /a, /c"), "{response}");
}

#[tokio::test(start_paused = true)]
async fn member_with_longest_prefix_owns_name_even_while_down() {
    let members = [("", "web_x_get"), ("web_x_", "get"), ("web_", "x_get")];
    let world = World::new(members.map(|(prefix, name)| Server::with_tools(prefix, &[name])));
    let mut session = world.connect().await;
    assert_eq!(session.tools().await, ["web_x_get"]);
    for name in ["web_x_get", "web_x_unlisted"] {
        assert_eq!(session.call(name).await["result"]["member"], "/b");
    }
    set_down(&world, "/b");
    assert_fails_at(&world.connect().await.call("web_x_get").await, "/b");
}

#[tokio::test(start_paused = true)]
async fn only_dead_members_uris_fail_after_takeover() {
    let server = |uri, template| Server::with_tools("", &[]).resources("", &[uri], &[template, "both:{x}"]);
    let world = World::new([server("memo:a", "a:{x}"), server("memo:b", "b:{x}")]);
    world.connect().await.read("b:1").await;
    set_down(&world, "/a");
    let mut session = world.new_node().connect().await;
    for uri in ["memo:b", "b:1"] {
        assert_eq!(session.read(uri).await["result"]["member"], "/b");
    }
    for uri in ["memo:a", "a:1", "both:1", "other:1"] {
        assert_fails_at(&session.read(uri).await, "/a");
    }
    world.server("/a", |server| server.script = None);
    set_down(&world, "/b");
    for uri in ["memo:b", "b:1"] {
        assert_fails_at(&world.new_node().connect().await.read(uri).await, "/b");
    }
}

#[tokio::test(start_paused = true)]
async fn tool_matching_a_slow_members_prefix_is_listed_later() {
    let mut late = Server::with_tools("web_", &[]).delay("initialize", 20);
    late.initialize_result["capabilities"] = json!({});
    let mut session = World::new([Server::with_tools("", &["web_search", "other"]), late]).connect().await;
    assert_eq!(session.tools().await, ["other"]);
    assert_eq!(session.call("web_search").await["result"]["member"], "/a");
    assert_eq!(session.notifications_after(1).await, ["tools/list_changed"]);
    assert_eq!(session.tools().await, ["web_search", "other"]);
}

#[tokio::test(start_paused = true)]
async fn call_for_removed_member_is_not_sent_to_another() {
    let world = World::new(
        [("", "kept"), ("", "gone"), ("c_", "gone")]
            .map(|(prefix, name)| Server::with_tools(prefix, &[name])),
    );
    let mut session = world.connect().await;
    session.tools().await;
    world.configure(&["/a"], "");
    for name in ["gone", "c_gone"] {
        assert_eq!(session.call(name).await["error"]["code"], -32602);
    }
    for name in ["kept", "unlisted"] {
        assert_eq!(session.call(name).await["result"]["member"], "/a");
    }
}
