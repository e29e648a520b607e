//! Sessions that start from the lists of earlier sessions.

use crate::world::{SECOND, Server, World, result, status, tool};
use hyper::header::{AUTHORIZATION, HeaderValue};
use proto::id::RouteId;
use ringway_merge::{Gateway, ListCache, ListPrefetches};
use ringway_runtime::MutexExt;
use serde_json::json;
use std::sync::Arc;
use tokio::time::{Instant, sleep};

pub(crate) const STDIO: &str = "command = ['server']\nsandbox = false";

/// Returns a node on which one session has opened the members.
async fn known(servers: impl IntoIterator<Item = Server>) -> Arc<World> {
    let world = World::new(servers);
    world.connect().await.messages_after(20).await;
    world
}

pub(crate) fn stdio(name: &str) -> Server {
    Server { settings: Some(STDIO), ..Server::with_tools("", &[name]) }
}

pub(crate) fn set_tool(world: &World, name: &str) {
    world.server("/a", |server| server.lists.insert("tools", vec![tool(name)]));
}

#[tokio::test(start_paused = true)]
async fn cached_lists_avoid_opening_uncalled_members() {
    let world = known([stdio("slow").delay("initialize", 15), stdio("other")]).await;
    let began = Instant::now();
    let mut session = world.connect_anew().await;
    session.request("logging/setLevel", json!({ "level": "error" })).await;
    assert_eq!(session.tools().await, ["slow", "other"]);
    assert!(began.elapsed() < SECOND / 100);
    assert_eq!(session.call("slow").await["result"]["member"], "/a");
    assert_eq!(world.received("/a", "logging/setLevel").len(), 1);
    assert!(session.messages_after(7_200).await.is_empty());
    assert_eq!(["/a", "/b"].map(|path| world.received(path, "initialize").len()), [2, 1]);
}

#[tokio::test(start_paused = true)]
async fn caller_dependent_lists_are_cached_per_caller() {
    for setting in
        ["state = 'caller'", "tools = [{ name = '*', caller = 'ann' }]", "env = { K = '${header:X-Key}' }"]
    {
        let auth = "auth = { header = 'X-User' }";
        let world = World::new([stdio("first")]);
        world.server("/a", |server| server.settings = Some(format!("{STDIO}\n{auth}\n{setting}").leak()));
        world.configure(&["/a"], auth);
        world.connect().await;
        set_tool(&world, "second");
        assert_eq!(world.connect_anew().await.tools().await, ["first"]);
        world.caller.locked().principal = 2;
        assert_eq!(world.connect_anew().await.tools().await, ["second"], "{setting}");
    }
}

#[tokio::test(start_paused = true)]
async fn cached_list_is_not_reused_for_another_token() {
    let world = known([Server::with_tools("", &["old"]).delay("initialize", 4)]).await;
    let mut session = world.connect_anew().await;
    set_tool(&world, "new");
    Arc::make_mut(&mut session.headers).insert(AUTHORIZATION, HeaderValue::from_static("Bearer other"));
    assert_eq!(session.tools().await, ["new"]);
}

#[tokio::test(start_paused = true)]
async fn reload_affects_only_changed_members() {
    let world = known([stdio("old"), stdio("same"), stdio("removed")]).await;
    let mut session = world.connect_anew().await;
    set_tool(&world, "new");
    world.server("/a", |server| server.settings = Some("command = ['newer']\nsandbox = false"));
    world.configure(&["/a", "/b"], "");
    session.request("ping", json!({})).await;
    assert_eq!(session.notifications_after(1).await, ["tools/list_changed"; 2]);
    assert_eq!(session.tools().await, ["new", "same"]);
    assert_eq!(world.received("/b", "initialize").len(), 1);
    assert_eq!(world.record.locked().len(), 2);
}

#[tokio::test(start_paused = true)]
async fn changed_list_is_announced_to_all_sessions() {
    for is_aged in [false, true] {
        let world = known([stdio("old").delay("initialize", 1)]).await;
        let bystander = world.connect_anew().await;
        set_tool(&world, "new");
        sleep(if is_aged { 3_600 } else { 0 } * SECOND).await;
        let mut finder = world.connect_anew().await;
        assert_eq!(finder.tools().await, ["old"]);
        if !is_aged {
            finder.call("old").await;
        }
        for mut session in [finder, bystander] {
            assert_eq!(session.notifications_after(2).await, ["tools/list_changed"]);
            assert_eq!(session.tools().await, ["new"]);
        }
        assert_eq!(world.received("/a", "initialize").len(), 2);
    }
}

#[tokio::test(start_paused = true)]
async fn list_fetched_after_client_message_is_not_shared() {
    for message in [
        json!({ "id": "x", "method": "tools/call", "params": { "name": "t" } }),
        json!({ "id": "/a 1", "result": { "roots": [] } }),
    ] {
        let world = World::new([stdio("private").delay("tools/list", 3)]);
        let mut first = world.connect().await;
        first.send(message);
        first.messages_after(10).await;
        set_tool(&world, "public");
        assert_eq!(world.connect_anew().await.tools().await, ["public"]);
    }
}

#[tokio::test(start_paused = true)]
async fn resources_are_listed_anew_after_a_tool_call() {
    let world = World::new([stdio("delete").resources("", &["note:1"], &[])]);
    world.connect().await.call("delete").await;
    world.server("/a", |server| server.lists.remove("resources"));
    let listed = world.connect_anew().await.request("resources/list", json!({})).await;
    assert_eq!(listed["result"]["resources"], json!([]));
}

#[tokio::test(start_paused = true)]
async fn first_call_waits_until_member_has_clients_roots() {
    let world = World::new([stdio("t")]);
    world.caller.locked().initialize["capabilities"] = json!({ "roots": {} });
    world.connect().await;
    let mut session = world.connect_anew().await;
    session.send(json!({ "id": "x", "method": "tools/call", "params": { "name": "t" } }));
    sleep(SECOND / 10).await;
    world.emit("/a", json!({ "id": 1, "method": "roots/list" }));
    let question = session.messages_after(1).await.remove(0);
    assert!(world.received("/a", "tools/call").is_empty());
    session.send(json!({ "id": question["id"], "result": { "roots": [] } }));
    assert_eq!(session.messages_after(1).await[0]["id"], "x");
}

#[tokio::test(start_paused = true)]
async fn unopened_members_tools_are_routed_after_takeover() {
    let world = known([stdio("write"), stdio("write"), stdio("slow").delay("initialize", 15)]).await;
    world.connect_anew().await;
    assert_eq!(world.record.locked()[0].route, "idle /a", "the released encoding");
    world.server("/a", |server| server.script = Some(Box::new(|_| Some(status(503)))));
    let mut session = world.new_node().connect().await;
    assert_eq!(session.call("slow").await["result"]["member"], "/c");
    assert_eq!(session.call("write").await["error"]["data"]["member"], "/a");
}

#[tokio::test(start_paused = true)]
async fn full_cache_drops_the_oldest_entry() {
    let mut server = Server::with_tools("", &[]);
    server.initialize_result["instructions"] = "x".repeat(10_000).into();
    let mut world = World::new([server]);
    Arc::get_mut(&mut world).unwrap().list_cache = ListCache::with_capacity(40_000);
    for (principal, opened) in [(1, 1), (2, 2), (3, 3), (4, 4), (2, 4), (1, 5)] {
        world.caller.locked().principal = principal;
        world.connect_anew().await;
        assert_eq!(world.received("/a", "initialize").len(), opened);
    }
}

#[tokio::test(start_paused = true)]
async fn list_fetched_after_takeover_is_not_shared() {
    let world = World::new([stdio("private").delay("tools/list", 3)]);
    drop(world.connect().await);
    world.new_node().connect().await.call("t").await;
    sleep(10 * SECOND).await;
    set_tool(&world, "public");
    assert_eq!(world.connect_anew().await.tools().await, ["public"]);
}

#[tokio::test(start_paused = true)]
async fn lists_that_may_depend_on_caller_values_are_not_shared() {
    let auth = "auth = { jwt = { issuer = 'a', audience = 'a', jwks = 'https://127.0.0.1:1' } }";
    for table in [&format!("{STDIO}\nenv"), "upstream = 'http://127.0.0.1:1/mcp'\nheaders"] {
        for (reference, key) in
            [("caller:name", "caller:name"), ("claim:team", "claim:team"), ("header:X-Key", "x-key")]
        {
            let settings = &*format!("{table} = {{ K = 'of ${{{reference}}}' }}\n{auth}").leak();
            let world = World::new([stdio("t")]);
            world.server("/a", |server| server.settings = Some(settings));
            world.configure(&["/a"], auth);
            for (principal, value, current, listed) in
                [(1, "x", "a", "a"), (2, "x", "b", "b"), (1, "y", "c", "c"), (1, "x", "d", "a")]
            {
                world.caller.locked().principal = principal;
                world.caller.locked().key = if key == "x-key" { value } else { "k" };
                *world.caller_values.locked() = Some(json!({ key: value }).to_string().leak());
                set_tool(&world, current);
                assert_eq!(world.connect_anew().await.tools().await, [listed], "{settings}");
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn replicated_lists_stay_per_caller_and_newest_wins() {
    let first = known([Server::with_tools("", &["old"])]).await;
    let old: Vec<_> = first.list_cache.export(None).map(|entry| entry.whole()).collect();
    let sent = *first.list_cache.watch().borrow();
    set_tool(&first, "new");
    first.connect_anew().await.call("new").await;
    let second = first.new_node();
    for entry in old
        .iter()
        .cloned()
        .chain(first.list_cache.export(Some(sent)).map(|entry| entry.whole()))
        .chain(old.clone())
    {
        second.list_cache.import(&entry).unwrap();
    }
    assert_eq!([Some(0), None].map(|since| second.list_cache.export(since).count()), [0, 1]);
    set_tool(&first, "own");
    assert_eq!(second.connect_anew().await.tools().await, ["new"]);
    second.caller.locked().principal = 2;
    assert_eq!(second.connect_anew().await.tools().await, ["own"]);
}

#[tokio::test(start_paused = true)]
async fn prefetched_lists_are_used_while_member_starts() {
    let world = World::new([stdio("slow").delay("initialize", 15), Server::with_tools("", &["http"])]);
    let gateway: Arc<dyn Gateway> = world.clone();
    let mut prefetches = ListPrefetches::default();
    for _ in 0..40 {
        prefetches.start(&gateway, &world.route(RouteId::from_path("/all")).unwrap());
        sleep(SECOND).await;
    }
    assert_eq!(["/a", "/b"].map(|path| world.received(path, "initialize").len()), [2, 0]);
    assert!(!prefetches.is_running());
    assert!(world.server("/a", |server| server.sessions.is_empty()));
    set_tool(&world, "own");
    world.caller.locked().initialize["capabilities"] = json!({ "experimental": { "x": {} } });
    let began = Instant::now();
    let mut session = world.connect().await;
    assert_eq!(session.tools().await, ["slow", "http"]);
    assert!(began.elapsed() < 2 * SECOND);
    assert_eq!(session.call("slow").await["result"]["member"], "/a");
    assert!(session.notifications_after(1).await.contains(&"tools/list_changed".to_owned()));
    assert_eq!(session.tools().await, ["own", "http"]);
}

#[tokio::test(start_paused = true)]
async fn first_session_waits_for_a_starting_process() {
    let world = World::new([stdio("slow").delay("initialize", 7), stdio("quick")]);
    let gateway: Arc<dyn Gateway> = world.clone();
    ListPrefetches::default().start(&gateway, &world.route(RouteId::from_path("/all")).unwrap());
    sleep(10 * SECOND).await;
    set_tool(&world, "own");
    assert_eq!(world.connect().await.tools().await, ["own", "quick"]);
}

#[tokio::test(start_paused = true)]
async fn one_deadline_holds_for_every_kind_of_member() {
    for (setting, seconds, tools) in [
        ("list_timeout = '1s'", 1, &["quick"][..]),
        ("", 8, &["quick"]),
        ("list_timeout = '20s'", 12, &["slow", "quick"]),
    ] {
        for slow in [stdio("slow"), Server::with_tools("", &["slow"])] {
            let world = World::new([slow.delay("initialize", 12), stdio("quick")]);
            world.configure(&["/a", "/b"], setting);
            let began = Instant::now();
            let mut session = world.connect().await;
            assert_eq!(session.tools().await, tools);
            assert_eq!(began.elapsed().as_secs(), seconds);
            assert_eq!(session.notifications_after(12).await.len(), 2 - tools.len());
        }
    }
}

/// Returns a server that lists a tool if the latest `initialize` had a value at `pointer`. A string names the tool.
fn depending_on(pointer: &'static str) -> Server {
    let params = std::sync::Mutex::new(json!({}));
    stdio("").script(move |request| {
        if request.method == "initialize" {
            *params.locked() = request.json["params"].clone();
        }
        let tool = params.locked().pointer(pointer).map(|value| tool(value.as_str().unwrap_or("extra")));
        (request.method == "tools/list").then(|| result(request, json!({ "tools": tool.as_slice() })))
    })
}

async fn prepared(servers: impl IntoIterator<Item = Server>) -> Arc<World> {
    let world = World::new(servers);
    let gateway: Arc<dyn Gateway> = world.clone();
    ListPrefetches::default().start(&gateway, &world.route(RouteId::from_path("/all")).unwrap());
    sleep(SECOND).await;
    world
}

#[tokio::test(start_paused = true)]
async fn new_client_opens_only_members_with_client_dependent_lists() {
    for (capabilities, tools, opened) in [
        (json!({}), &["same", "new"][..], [0, 0, 1]),
        (json!({ "sampling": {}, "roots": { "listChanged": false } }), &["same", "extra", "new"], [0, 1, 1]),
        (json!({ "experimental": { "x": {} } }), &["same", "new"], [1, 1, 1]),
    ] {
        let world = prepared([
            stdio("same"),
            depending_on("/capabilities/sampling"),
            depending_on("/clientInfo/name"),
        ])
        .await;
        world.caller.locked().initialize =
            json!({ "capabilities": capabilities, "clientInfo": { "name": "new" } });
        assert_eq!(world.connect().await.tools().await, tools);
        assert_eq!(["/a", "/b", "/c"].map(|path| world.received(path, "initialize").len() - 2), opened);
    }
}

#[tokio::test(start_paused = true)]
async fn new_client_does_not_get_an_outdated_prefetched_list() {
    let world = prepared([stdio("old")]).await;
    set_tool(&world, "new");
    world.connect().await.call("old").await;
    world.caller.locked().initialize["clientInfo"] = json!({ "name": "other" });
    assert_eq!(world.connect_anew().await.tools().await, ["new"]);
}

#[tokio::test(start_paused = true)]
async fn restarting_member_keeps_its_tools_after_a_takeover() {
    let world = World::new([stdio("slow"), stdio("quick")]);
    world.connect().await.call("slow").await;
    world.server("/a", |server| server.delays.insert("tools/list", 40 * SECOND));
    let mut session = world.connect().await;
    let began = tokio::time::Instant::now();
    assert_eq!(session.tools().await, ["slow", "quick"]);
    assert_eq!(began.elapsed().as_secs(), 2);
    assert_eq!(session.call("slow").await["result"]["member"], "/a");
}

#[tokio::test(start_paused = true)]
async fn newer_copy_replaces_a_doubtful_list() {
    let first = World::new([stdio("write").resources("", &["note:1"], &[])]);
    first.connect().await.call("write").await;
    let second = first.new_node();
    for _ in ["doubtful", "fetched anew"] {
        second.list_cache.import(&first.list_cache.export(None).next().unwrap().whole()).unwrap();
        first.connect_anew().await.request("resources/list", json!({})).await;
        sleep(SECOND).await;
    }
    second.connect_anew().await.request("resources/list", json!({})).await;
    assert_eq!(second.received("/a", "initialize").len(), 2);
}
