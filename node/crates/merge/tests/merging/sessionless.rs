//! Clients without sessions: the cases that the differential checker does not generate.

use crate::modern_client::{Node, next_message};
use crate::world::{Received, SECOND, Server, World, events, result, status, tool};
use bytes::Bytes;
use hyper::header::{HeaderValue, WWW_AUTHENTICATE};
use ringway_http::body::{pending_body, with_guard, with_prefix};
use ringway_http::response::Response;
use ringway_merge::{ListCache, MemberEvent};
use ringway_runtime::MutexExt;
use serde_json::{Value, json};
use std::sync::Arc;
use tokio::time::sleep;

fn notification(method: &str, params: &Value) -> String {
    format!(
        "data: {}\n\n",
        json!({ "jsonrpc": "2.0", "method": format!("notifications/{method}"), "params": params })
    )
}

fn endless(text: String) -> Response {
    events(String::new()).map(|_| with_prefix(Bytes::from(text), pending_body()))
}

fn respond(name: &str, request: &Received) -> Response {
    let params = &request.json["params"];
    let mut tool = tool(name);
    tool["outputSchema"] = json!({ "type": "array" });
    let capabilities = json!({ "tools": {}, "extensions": { "io.modelcontextprotocol/events": {} } });
    let answer = match request.method.as_str() {
        "server/discover" => json!({ "supportedVersions": ["2026-07-28"], "capabilities": capabilities }),
        "tools/list" => json!({ "tools": [tool] }),
        "events/list" => json!({ "events": [{ "name": name, "delivery": ["poll"] }, { "name": 7 }] }),
        "events/poll" => json!({ "events": [{ "name": params["name"] }] }),
        "events/stream" => return events(notification("events/event", params)),
        "subscriptions/listen" => {
            let task = params["notifications"]["taskIds"]
                .get(0)
                .map(|id| notification("tasks", &json!({ "taskId": id })));
            return endless(notification("subscriptions/acknowledged", params) + &task.unwrap_or_default());
        }
        _ => json!({ "taskId": "1" }),
    };
    result(request, answer)
}

/// A server with one tool and one event of this name.
fn modern(prefix: &'static str, name: &'static str) -> Server {
    Server { prefix, ..Server::default() }.script(move |request| Some(respond(name, request)))
}

fn refusing(code: u16) -> Server {
    Server::default().script(move |_| Some(status(code)))
}

async fn is_offered(node: &Node) -> bool {
    node.post("server/discover", json!({}), &[]).await.is_some()
}

#[tokio::test(start_paused = true)]
async fn sessionless_is_not_offered_if_a_member_may_need_a_session() {
    let with = |settings| Server { settings: Some(settings), ..modern("", "y") };
    for member in [
        refusing(404),
        refusing(503),
        modern("", "y").delay("server/discover", 3_600),
        with("command = ['s']\nsandbox = false"),
        with("upstream = 'http://127.0.0.1:1/mcp'\nprotocol = 'mcp'\naffinity = { header = 'x-user' }"),
    ] {
        let node = Node::new(World::new([modern("", "x"), member]));
        assert!(!is_offered(&node).await);

        node.world.configure(&["/a", "/b"], "sessionless = true");
        assert!(is_offered(&node).await);
        let (listed, _) = node.request("tools/list", json!({})).await;
        assert_eq!(listed["result"]["tools"].as_array().unwrap().len(), 1);
        assert_eq!(listed["result"]["cacheScope"], "private");

        node.world.configure(&["/a"], "sessionless = false");
        assert!(!is_offered(&node).await);
    }
}

#[tokio::test(start_paused = true)]
async fn member_that_lacks_its_affinity_key_needs_a_session() {
    let settings = Some("command = ['s']\nsandbox = false\naffinity = { principal = true }");
    let node = Node::new(World::new([Server { settings, ..modern("", "x") }]));
    let called = node.post("tools/call", json!({ "name": "x" }), &[("authorization", "Bearer ann")]).await;
    assert!(called.is_none() && node.world.server("/a", |server| server.received.is_empty()));
    assert!(is_offered(&node).await);
}

#[tokio::test(start_paused = true)]
async fn sessionless_support_changes_on_upgrade_but_not_on_outage() {
    let node = Node::new(World::new([modern("", "x"), refusing(404)]));
    node.request("tools/list", json!({})).await;
    assert_eq!(node.world.count("/b", MemberEvent::ItemOmitted), 1);
    for (member, expected, asked) in
        [(refusing(404), false, 1), (modern("", "y"), true, 2), (refusing(503), true, 3)]
    {
        node.world.server("/b", |server| *server = member);
        sleep(3_600 * SECOND).await;
        assert_eq!(is_offered(&node).await, expected);
        assert_eq!(node.world.received("/a", "server/discover").len(), asked);
    }
}

#[tokio::test(start_paused = true)]
async fn challenge_passes_only_if_the_member_gets_the_token() {
    let passing = Some("upstream = 'http://127.0.0.1:1/mcp'\nauthorization = 'pass'");
    for (settings, refused, expected) in
        [(passing, "tools/call", 401), (passing, "server/discover", 401), (None, "tools/call", 200)]
    {
        let member = Server { settings, prefix: "b_", ..Server::default() }.script(move |request| {
            let mut denial = status(401);
            denial.headers_mut().insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
            Some(if request.method == refused { denial } else { respond("y", request) })
        });
        let node = Node::new(World::new([modern("", "x"), member]));
        for (name, expected) in [("b_y", expected), ("x", 200)] {
            let response = node
                .post("tools/call", json!({ "name": name }), &[("authorization", "Bearer t")])
                .await
                .unwrap();
            assert_eq!(response.status(), expected);
            assert_eq!(response.headers().contains_key(WWW_AUTHENTICATE), expected == 401);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn mcp_headers_are_validated_and_sent_only_with_the_call() {
    let node = Node::new(World::new([modern("", "x"), modern("b_", "y")]));
    for (header, expected) in [(("mcp-name", "x"), 400), (("mcp-param-region", "eu"), 200)] {
        assert_eq!(
            node.post("tools/call", json!({ "name": "b_y" }), &[header]).await.unwrap().status(),
            expected
        );
    }
    assert_eq!(node.world.received("/b", "tools/call").len(), 1);
    for request in ["/a", "/b"].map(|path| node.world.server(path, |server| server.received.clone())).concat()
    {
        assert_eq!(request.headers.contains_key("mcp-param-region"), request.method == "tools/call");
    }
}

#[tokio::test(start_paused = true)]
async fn disconnect_closes_the_members_stream() {
    let streams = Arc::new(());
    let guard = Arc::downgrade(&streams);
    let member = Server::default().script(move |request| {
        Some(match request.method.as_str() {
            "tools/call" => {
                endless(notification("progress", &json!({}))).map(|body| with_guard(body, guard.upgrade()))
            }
            _ => respond("x", request),
        })
    });
    let node = Node::new(World::new([member]));
    let response = node.post("tools/call", json!({ "name": "x" }), &[]).await;
    assert_eq!(Arc::strong_count(&streams), 2);
    drop(response);
    assert_eq!(Arc::strong_count(&streams), 1);
}

#[tokio::test(start_paused = true)]
async fn event_names_get_their_members_prefix() {
    let node = Node::new(World::new([modern("", "b_x"), modern("b_", "y"), refusing(503)]));
    let (listed, _) = node.request("events/list", json!({})).await;
    assert!(
        listed["result"]["events"].as_array().unwrap().iter().map(|event| &event["name"]).eq(["b_y", "b_x"])
    );
    for (name, path, own) in [("b_x", "/a", "b_x"), ("b_y", "/b", "y")] {
        assert_eq!(
            node.request("events/poll", json!({ "name": name })).await.0["result"]["events"][0]["name"],
            name
        );
        assert_eq!(node.world.received(path, "events/poll")[0].json["params"]["name"], own);
        // The stream ends after its event, without an error.
        assert_eq!(node.request("events/stream", json!({ "name": name })).await.0["params"]["name"], name);
    }
}

#[tokio::test(start_paused = true)]
async fn subscription_includes_slow_and_newly_added_members() {
    let node = Node::new(World::new([
        modern("", "x"),
        modern("", "y").delay("server/discover", 15),
        modern("", "z"),
    ]));
    node.world.configure(&["/a", "/b"], "");
    let filter = json!({ "toolsListChanged": true });
    let mut stream =
        node.post("subscriptions/listen", json!({ "notifications": filter }), &[]).await.unwrap();
    assert_eq!(next_message(&mut stream).await.unwrap()["params"]["notifications"], filter);
    for path in ["/b", "/c"] {
        assert_eq!(next_message(&mut stream).await.unwrap()["method"], "notifications/tools/list_changed");
        assert_eq!(node.world.received(path, "subscriptions/listen").len(), 1);
        node.world.configure(&["/a", "/b", "/c"], "");
    }
}

#[tokio::test(start_paused = true)]
async fn late_list_reaches_only_its_callers_subscription_at_another_node() {
    announce_across_nodes("tools/list").await;
    announce_across_nodes("server/discover").await;
}

async fn announce_across_nodes(slow_method: &'static str) {
    let [lister, other] = [15, 0]
        .map(|delay| Node::new(World::new([modern("", "x"), modern("", "y").delay(slow_method, delay)])));
    *lister.world.peer.locked() = Some(other.world.clone());
    let listen = async || {
        let params = json!({ "notifications": { "toolsListChanged": true } });
        let mut stream = other.post("subscriptions/listen", params, &[]).await.unwrap();
        next_message(&mut stream).await.unwrap();
        stream
    };
    let mut own = listen().await;
    other.world.caller.locked().principal += 1;
    let mut foreign = listen().await;

    assert_eq!(
        lister.request("tools/list", json!({})).await.0["result"]["tools"].as_array().unwrap().len(),
        1
    );
    assert_eq!(next_message(&mut own).await.unwrap()["method"], "notifications/tools/list_changed");
    assert_eq!(next_message(&mut foreign).await, None);
}

#[tokio::test(start_paused = true)]
async fn task_subscription_reaches_only_its_member() {
    let node = Node::new(World::new([modern("", "x"), modern("", "y")]));
    let id = node.request("tools/call", json!({ "name": "y" })).await.0["result"]["taskId"].take();
    let (status, before) =
        node.request("subscriptions/listen", json!({ "notifications": { "taskIds": [id, "1"] } })).await;
    assert_eq!(before[0]["params"]["notifications"], json!({ "taskIds": [id] }));
    assert_eq!(status["params"]["taskId"], id);
    assert!(node.world.received("/a", "subscriptions/listen").is_empty());
}

#[tokio::test(start_paused = true)]
async fn event_poll_fails_while_best_matching_member_is_down() {
    let node =
        Node::new(World::new([modern("", "b_y"), Server { prefix: "b_", ..refusing(503) }, modern("", "z")]));
    let (listed, _) = node.request("events/list", json!({})).await;
    assert_eq!(listed["result"]["events"], json!([{ "name": "z", "delivery": ["poll"] }]));
    let (polled, _) = node.request("events/poll", json!({ "name": "b_y" })).await;
    assert_eq!(polled["error"]["data"]["member"], "/b");
    assert!(node.world.received("/a", "events/poll").is_empty());
}

#[tokio::test(start_paused = true)]
async fn full_cache_drops_the_oldest_callers_lists() {
    let mut node = Node::new(World::new([modern("", "x".repeat(20_000).leak())]));
    Arc::get_mut(&mut node.world).unwrap().list_cache = ListCache::with_capacity(120_000);
    for (principal, opened) in [(1, 1), (2, 2), (3, 3), (2, 3), (1, 4)] {
        node.world.caller.locked().principal = principal;
        node.request("tools/list", json!({})).await;
        sleep(SECOND).await;
        assert_eq!(node.world.received("/a", "server/discover").len(), opened);
    }
}

#[tokio::test(start_paused = true)]
async fn copied_discovery_result_avoids_a_second_probe() {
    let settings = Some("command = ['s']\nsandbox = false\naffinity = { principal = true }");
    let first = Node::new(World::new([Server { settings, ..refusing(404) }]));
    assert!(!is_offered(&first).await);
    let second = Node::new(first.world.new_node());
    for entry in first.world.list_cache.export(None).map(|entry| entry.whole()) {
        assert_eq!(
            serde_json::from_slice::<Value>(&entry).unwrap()["greeting"],
            "needs_session",
            "the released encoding"
        );
        second.world.list_cache.import(&entry).unwrap();
    }
    for asked in [1, 2] {
        assert!(!is_offered(&second).await);
        assert_eq!(second.world.received("/a", "server/discover").len(), asked);
        sleep(3_600 * SECOND).await;
    }
}

#[tokio::test(start_paused = true)]
async fn call_for_absent_member_is_not_sent_to_another() {
    for (absent, members) in [(modern("", "y"), &["/a"][..]), (refusing(404), &["/a", "/b"])] {
        let node = Node::new(World::new([modern("", "x"), absent]));
        node.request("tools/list", json!({})).await;
        node.world.configure(members, "");
        assert_eq!(node.request("tools/call", json!({ "name": "y" })).await.0["error"]["code"], -32602);
        node.request("tools/call", json!({ "name": "x" })).await;
        assert_eq!(node.world.received("/a", "tools/call").len(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn starting_member_is_asked_again() {
    let started = tokio::time::Instant::now() + 15 * SECOND;
    let settings = Some("command = ['s']\nsandbox = false\naffinity = { principal = true }");
    let starting = Server { settings, ..Server::default() }.script(move |request| {
        let refusal = r#"{"error":{"code":-32601,"data":{"ringway/starting":true}}}"#;
        let refusal = ringway_mcp::json_with_status(hyper::StatusCode::NOT_FOUND, refusal);
        Some(if started.elapsed().is_zero() { refusal } else { respond("y", request) })
    });
    let node = Node::new(World::new([modern("", "x"), starting]));
    node.request("tools/call", json!({ "name": "y" })).await;
    assert_eq!(["/a", "/b"].map(|path| node.world.received(path, "tools/call").len()), [0, 1]);
}

#[tokio::test(start_paused = true)]
async fn only_a_refusal_of_the_clients_token_ends_a_subscription() {
    for settings in [None, Some("upstream = 'http://127.0.0.1:1/mcp'\nauthorization = 'pass'")] {
        let brief = Server { settings, ..Server::default() }.script(|request| {
            Some(match request.method.as_str() {
                "subscriptions/listen" => {
                    events(notification("subscriptions/acknowledged", &request.json["params"]))
                }
                _ => respond("y", request),
            })
        });
        let node = Node::new(World::new([modern("", "x"), brief]));
        let params = json!({ "notifications": { "toolsListChanged": true } });
        let mut stream = node.post("subscriptions/listen", params, &[]).await.unwrap();
        for method in ["notifications/subscriptions/acknowledged", "notifications/tools/list_changed"] {
            assert_eq!(next_message(&mut stream).await.unwrap()["method"], method);
        }

        node.world.server("/b", |server| *server = refusing(401));
        assert_eq!(next_message(&mut stream).await, None);
        node.world.server("/b", |server| *server = modern("", "y"));
        assert_eq!(next_message(&mut stream).await.is_some(), settings.is_none());
    }
}

#[tokio::test(start_paused = true)]
async fn uri_is_subscribed_once_its_member_recovers() {
    let owner = Server::default().script(|request| {
        let discover_result =
            json!({ "supportedVersions": ["2026-07-28"], "capabilities": { "resources": {} } });
        Some(if request.method == "server/discover" {
            result(request, discover_result)
        } else {
            respond("y", request)
        })
    });
    let node = Node::new(World::new([refusing(503), owner]));
    let filter = json!({ "resourceSubscriptions": ["b:1"] });
    let mut stream =
        node.post("subscriptions/listen", json!({ "notifications": filter }), &[]).await.unwrap();
    assert_eq!(next_message(&mut stream).await.unwrap()["params"]["notifications"], filter);

    node.world.server("/a", |server| *server = modern("", "x"));
    assert_eq!(next_message(&mut stream).await.unwrap()["params"]["uri"], "b:1");
    assert_eq!(node.world.received("/b", "subscriptions/listen")[0].json["params"]["notifications"], filter);
}

#[tokio::test(start_paused = true)]
async fn input_response_reaches_only_the_requesting_member() {
    check_answer(json!({ "resultType": "input_required", "requestState": "s" })).await;
    check_answer(json!({ "resultType": "input_required" })).await;
}

async fn check_answer(question: Value) {
    let own_state = question.get("requestState").cloned();
    let asking = Server::default().script(move |request| {
        Some(if request.method == "tools/call" {
            result(request, question.clone())
        } else {
            respond("x", request)
        })
    });
    let node = Node::new(World::new([asking, modern("", "x"), modern("c_", "x")]));
    node.world.configure(&["/a"], "");
    let state = node.request("tools/call", json!({ "name": "x" })).await.0["result"]["requestState"].take();
    // The last request tries to use the rule for another member's prefix.
    for (members, rules, name) in [
        (["/a", "/b"], "", "x"),
        (["/b", "/c"], "", "x"),
        (["/a", "/c"], "tools = [{ name = 'c_*' }]", "c_x"),
    ] {
        node.world.configure(&members, rules);
        node.request("tools/call", json!({ "name": name, "requestState": state })).await;
        assert_eq!(["/a", "/b", "/c"].map(|path| node.world.received(path, "tools/call").len()), [2, 0, 0]);
    }
    assert_eq!(
        node.world.received("/a", "tools/call")[1].json["params"].get("requestState"),
        own_state.as_ref()
    );
}

#[tokio::test(start_paused = true)]
async fn announced_change_causes_no_work_at_other_members() {
    let (announce, announcements) = tokio::sync::mpsc::channel(1);
    let announcements = std::sync::Mutex::new(Some(ringway_http::body::channel_body(announcements)));
    let loud = Server::default().script(move |request| {
        if request.method != "subscriptions/listen" {
            return Some(respond("x", request));
        }
        let first = notification("subscriptions/acknowledged", &request.json["params"]);
        Some(events(String::new()).map(|_| with_prefix(first.into(), announcements.locked().take().unwrap())))
    });
    let node = Node::new(World::new([loud, modern("", "y")]));
    let params = json!({ "notifications": { "toolsListChanged": true } });
    let mut stream = node.post("subscriptions/listen", params, &[]).await.unwrap();
    next_message(&mut stream).await.unwrap();
    node.request("tools/list", json!({})).await;

    announce.send(notification("tools/list_changed", &json!({})).into()).await.unwrap();
    next_message(&mut stream).await.unwrap();
    for expected in [[2, 1], [3, 2]] {
        node.request("tools/list", json!({})).await;
        assert_eq!(["/a", "/b"].map(|path| node.world.received(path, "tools/list").len()), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn cache_keeps_a_thousand_callers() {
    let node = Node::new(World::new([modern("", "x")]));
    for caller in (0..1_000).chain(0..1_000) {
        let token = &*format!("Bearer {caller}").leak();
        node.post("tools/list", json!({}), &[("authorization", token)]).await.unwrap();
    }
    assert_eq!(node.world.received("/a", "server/discover").len(), 1_000);
}

#[tokio::test(start_paused = true)]
async fn idle_callers_lists_are_dropped() {
    let node = Node::new(World::new([modern("", "x")]));
    node.request("tools/list", json!({})).await;
    for (seconds, is_cached) in [(590, true), (20, false)] {
        sleep(seconds * SECOND).await;
        assert_eq!(Arc::strong_count(&node.world) > 1, is_cached);
    }
}

#[tokio::test(start_paused = true)]
async fn callers_do_not_evict_the_lists_of_sessions() {
    let stdio =
        Server { settings: Some("command = ['s']\nsandbox = false"), ..Server::with_tools("", &["t"]) };
    let mut node = Node::new(World::new([stdio]));
    Arc::get_mut(&mut node.world).unwrap().list_cache = ListCache::with_capacity(40_000);
    node.world.connect().await.messages_after(1).await;
    for principal in 1..20 {
        node.world.caller.locked().principal = principal;
        node.post("server/discover", json!({}), &[]).await;
        sleep(SECOND).await;
    }
    node.world.caller.locked().principal = 0;
    assert_eq!(node.world.connect_anew().await.tools().await, ["t"]);
    assert_eq!(node.world.received("/a", "initialize").len(), 1);
}

#[tokio::test(start_paused = true)]
async fn refusal_of_one_caller_does_not_count_for_another() {
    let server = Server::default().delay("server/discover", 2).script(|request| {
        Some(if request.principal.0[0] == 0 { status(400) } else { respond("t", request) })
    });
    let node = Node::new(World::new([server]));
    assert!(!is_offered(&node).await);
    node.world.caller.locked().principal = 2;
    assert!(is_offered(&node).await);
}

#[tokio::test(start_paused = true)]
async fn lists_do_not_reopen_a_member_whose_key_is_missing() {
    let settings = Some("upstream = 'http://127.0.0.1:1/mcp'\nheaders = { K = '${header:X-Token}' }");
    let node = Node::new(World::new([Server { settings, ..refusing(401) }, modern("", "t")]));
    for _ in 0..5 {
        let (listed, _) = node.request("tools/list", json!({})).await;
        assert_eq!(listed["result"]["_meta"]["ringway/incompleteMembers"], json!(["/a"]));
        sleep(10 * SECOND).await;
    }
    assert_eq!(node.world.received("/a", "server/discover").len(), 1);
}

#[tokio::test(start_paused = true)]
async fn full_node_fails_a_list_without_a_session() {
    for (refused, method) in
        [("server/discover", "tools/list"), ("tools/list", "tools/list"), ("events/list", "events/list")]
    {
        let server = Server::default().script(move |request| {
            Some(if request.method == refused {
                crate::memory::overloaded(request, "node")
            } else {
                respond("x", request)
            })
        });
        let (listed, _) = Node::new(World::new([server, modern("", "t")])).request(method, json!({})).await;
        assert_eq!(listed["error"]["data"]["reason"], "overloaded", "{refused}");
    }
}

#[tokio::test(start_paused = true)]
async fn subscription_does_not_restart_a_callers_failed_server() {
    let settings = Some("command = ['s']\naffinity.principal = true\nenv.K = '${header:X-Key}'");
    let node = Node::new(World::new([Server { settings, ..refusing(503) }, modern("", "t")]));
    let filter = json!({ "notifications": { "toolsListChanged": true } });
    node.request("subscriptions/listen", filter).await; // for ten minutes
    assert_eq!(node.world.received("/a", "server/discover").len(), 1);
    node.request("tools/list", json!({})).await;
    assert!(node.world.received("/a", "server/discover").len() > 1);
}

#[tokio::test(start_paused = true)]
async fn member_that_needs_a_session_is_named_while_it_is_asked_again() {
    let node = Node::new(World::new([refusing(404).delay("server/discover", 1), modern("", "t")]));
    let (listed, _) = node.request("tools/list", json!({})).await;
    assert_eq!(listed["result"]["_meta"]["ringway/incompleteMembers"], json!(["/a"]));
}

#[tokio::test(start_paused = true)]
async fn name_of_an_apps_tool_is_ambiguous_for_a_client_with_apps() {
    let with_app = Server { prefix: "map_", ..Server::default() }.script(|request| {
        let list = json!({ "tools": [crate::world::app_tool("zoom", "ui://map")] });
        Some(if request.method == "tools/list" { result(request, list) } else { respond("zoom", request) })
    });
    let node = Node::new(World::new([modern("", "zoom"), with_app]));
    let with_apps = json!({ "extensions": { "io.modelcontextprotocol/ui": {} } });
    for (capabilities, reason) in [(json!({}), json!(null)), (with_apps, json!("name_conflict"))] {
        node.world.caller.locked().initialize["capabilities"] = capabilities;
        let (response, _) = node.request("tools/call", json!({ "name": "zoom" })).await;
        assert_eq!(response["error"]["data"]["reason"], reason, "{response}");
    }
    assert_eq!(["/a", "/b"].map(|path| node.world.received(path, "tools/call").len()), [1, 0]);
}
