//! Names, pages, and slow members in lists.

use crate::world::{SECOND, Server, World, result, status, tool};
use hyper::header::{ACCEPT_LANGUAGE, AUTHORIZATION, HeaderValue};
use ringway_merge::MemberEvent;
use serde_json::json;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

#[tokio::test(start_paused = true)]
async fn names_get_only_configured_prefixes_and_are_never_cut() {
    let long = "x".repeat(62);
    let world =
        World::new([Server::with_tools("", &["one", &long]), Server::with_tools("gh_", &["two", &long])]);
    let mut session = world.connect().await;
    for _ in 0..2 {
        assert_eq!(session.tools().await, ["one", &long, "gh_two", &format!("gh_{long}")]);
    }
    assert_eq!(["/a", "/b"].map(|path| world.count(path, MemberEvent::NameTooLong)), [0, 1]);
}

#[tokio::test(start_paused = true)]
async fn added_member_renames_nothing_and_removed_member_is_deleted() {
    let world = World::new([Server::with_tools("", &["one"]), Server::with_tools("b_", &["one"])]);
    world.configure(&["/a"], "");
    let mut session = world.connect().await;
    assert_eq!(session.tools().await, ["one"]);
    world.configure(&["/b", "/a"], "");
    assert_eq!(session.call("one").await["result"]["member"], "/a");
    assert_eq!(session.notifications_after(1).await, ["tools/list_changed"]);
    assert_eq!(session.tools().await, ["b_one", "one"]);
    assert_eq!(world.received("/a", "initialize").len(), 1);

    world.configure(&["/b"], "");
    assert_eq!(session.tools().await, ["b_one"]);
    assert_eq!(session.notifications_after(1).await, ["tools/list_changed"]);
    assert!(world.server("/a", |server| server.sessions.is_empty()));
    assert_eq!(world.record.lock().unwrap().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn paged_tools_arrive_in_one_page() {
    let names: Vec<_> = (0..1_500).map(|number| format!("t{number}")).collect();
    let paged = Server::with_tools("", &names.iter().map(String::as_str).collect::<Vec<_>>());
    let world = World::new([Server { page_len: Some(100), ..paged }]);
    assert_eq!(world.connect().await.tools().await, names);
}

#[tokio::test(start_paused = true)]
async fn duplicates_across_pages_are_found() {
    let paged = Server { page_len: Some(1), ..Server::with_tools("", &["x", "same", "x", "c_own"]) };
    let world = World::new([Server::with_tools("", &["same"]), paged, Server::with_tools("c_", &[])]);
    let mut session = world.connect().await;
    assert_eq!(session.tools().await, ["same", "x", "c_own"]);
    assert_eq!(world.count("/b", MemberEvent::NameConflict), 1);
    assert_eq!(session.call("same").await["error"]["message"], "Ambiguous tool: same exists at /a and /b");
    assert_eq!(session.call("other").await["error"]["message"], "Unknown tool: other");
    assert!(world.received("/a", "tools/call").is_empty() && world.received("/b", "tools/call").is_empty());
}

#[tokio::test(start_paused = true)]
async fn cursor_that_never_advances_ends_the_list() {
    let stuck = Server::with_tools("", &[]).script(|request| {
        let page = json!({ "tools": [tool("one")], "nextCursor": "same" });
        (request.method == "tools/list").then(|| result(request, page))
    });
    let world = World::new([stuck]);
    assert_eq!(world.connect().await.tools().await, ["one"]);
    assert_eq!(world.received("/a", "tools/list").len(), 2 + 2, "for the cache, and for the client");
    assert_eq!(world.count("/a", MemberEvent::ListFailed), 1);
}

#[tokio::test(start_paused = true)]
async fn prefixing_leaves_other_tool_fields_unchanged() {
    let tool = |name| {
        json!({
            "annotations": { "readOnlyHint": false }, "_meta": { "name": "kept" }, "name": name,
            "inputSchema": { "type": "object", "properties": { "name": {} } }, "unknown": [1.5, null],
        })
    };
    let mut server = Server::with_tools("a_", &[]);
    server.lists.insert("tools", vec![tool("one")]);
    let response = World::new([server]).connect().await.request("tools/list", json!({})).await;
    assert_eq!(response["result"], json!({ "tools": [tool("a_one")] }));
}

#[tokio::test(start_paused = true)]
async fn members_are_listed_in_parallel() {
    let world = World::new(
        ["a_", "b_", "c_"].map(|prefix| Server::with_tools(prefix, &["t"]).delay("tools/list", 1)),
    );
    let mut session = world.connect().await;
    let began = Instant::now();
    assert_eq!(session.tools().await, ["a_t", "b_t", "c_t"]);
    assert_eq!(began.elapsed(), SECOND);
}

#[tokio::test(start_paused = true)]
async fn hanging_member_delays_only_one_list_and_keeps_its_tools() {
    let world = World::new([Server::with_tools("", &["one"]), Server::with_tools("", &["two"])]);
    let mut session = world.connect().await;
    session.tools().await;
    world.server("/a", |server| server.delays.insert("tools/list", 3_600 * SECOND));
    for expected in [2 * SECOND, Duration::ZERO, Duration::ZERO, Duration::ZERO] {
        let began = Instant::now();
        assert_eq!(session.tools().await, ["one", "two"]);
        assert_eq!(session.call("two").await["result"]["member"], "/b");
        assert_eq!(began.elapsed(), expected);
        session.messages_after(100).await;
    }
    assert_eq!(world.count("/a", MemberEvent::ListSlow), 1);
}

#[tokio::test(start_paused = true)]
async fn failing_list_delays_only_one_call_of_another_member() {
    let failing = Server::with_tools("", &["one"])
        .delay("tools/list", 1)
        .script(|request| (request.method == "tools/list").then(|| status(503)));
    let world = World::new([failing, Server::with_tools("", &["two"])]);
    let mut session = world.connect().await;
    for expected in [SECOND, Duration::ZERO] {
        let began = Instant::now();
        assert_eq!(session.call("two").await["result"]["member"], "/b");
        assert_eq!(began.elapsed(), expected);
    }
    world.server("/a", |server| server.script = None);
    assert_eq!(session.call("one").await["result"]["member"], "/a");
}

#[tokio::test(start_paused = true)]
async fn slow_first_list_is_omitted_and_announced_once() {
    let slow = Server::with_tools("", &["slow"]).delay("tools/list", 20);
    let world = World::new([slow, Server::with_tools("", &["fast"])]);
    let mut session = world.connect().await;
    assert_eq!(session.tools().await, ["fast"]);
    assert_eq!(session.notifications_after(15).await, ["message", "tools/list_changed"]);
    assert_eq!(session.tools().await, ["slow", "fast"]);
    assert_eq!(session.notifications_after(60).await, [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn announced_change_updates_the_routing_of_names() {
    let world = World::new([Server::with_tools("", &["moving"]), Server::with_tools("", &[])]);
    let mut session = world.connect().await;
    assert_eq!(session.call("moving").await["result"]["member"], "/a");
    assert_eq!(session.call("moving").await["result"]["member"], "/a");
    assert_eq!(world.received("/a", "tools/list").len(), 1 + 1, "for the cache, and for the first call");
    let tools = world.server("/a", |server| std::mem::take(&mut server.lists));
    world.server("/b", |server| server.lists = tools);
    world.emit("/a", json!({ "method": "notifications/tools/list_changed" }));
    assert_eq!(session.notifications_after(1).await, ["tools/list_changed"]);
    assert_eq!(session.call("moving").await["result"]["member"], "/b");
}

#[tokio::test(start_paused = true)]
async fn unusable_tool_is_reported_and_can_still_be_called() {
    for (field, value) in [
        ("inputSchema", json!(null)),
        ("inputSchema", json!({ "anyOf": [] })),
        ("inputSchema", json!({ "type": "object", "required": true })),
        ("inputSchema", json!({ "type": "object", "properties": { "x": "string" } })),
        ("outputSchema", json!({ "type": "array" })),
        ("annotations", json!({ "readOnlyHint": "yes" })),
        ("icons", json!([{}])),
        ("execution", json!({ "taskSupport": "required" })),
    ] {
        let world = World::new([Server::with_tools("", &["odd", "fine"]), Server::with_tools("", &[])]);
        world.server("/a", |server| server.lists.get_mut("tools").unwrap()[0][field] = value.clone());
        let mut session = world.connect().await;
        for _ in 0..2 {
            assert_eq!(session.tools().await, ["fine"], "{value}");
        }
        assert_eq!(world.count("/a", MemberEvent::ItemOmitted), 1);
        assert_eq!(session.call("odd").await["result"]["member"], "/a");
    }
}

#[tokio::test(start_paused = true)]
async fn null_fields_and_boolean_schemas_are_normalized() {
    let mut server = Server::with_tools("", &[]);
    let schema = json!({ "type": "object", "properties": { "x": true }, "required": null });
    server.lists.insert("tools", vec![json!({ "name": "t", "description": null, "inputSchema": schema })]);
    let mut expected = tool("t");
    expected["inputSchema"]["properties"] = json!({ "x": {} });
    let response = World::new([server]).connect().await.request("tools/list", json!({})).await;
    assert_eq!(response["result"]["tools"], json!([expected]));
}

#[tokio::test(start_paused = true)]
async fn prefix_rule_does_not_allow_other_members_tools() {
    let world = World::new([Server::with_tools("web_", &["get"]), Server::with_tools("", &["web_search"])]);
    let mut session = world.connect().await;
    assert_eq!(session.call("web_search").await["result"]["member"], "/b");
    world.configure(&["/a", "/b"], "tools = [{ name = 'web_*' }]");
    assert_eq!(session.call("web_search").await["result"]["member"], "/a");
    assert_eq!(session.tools().await, ["web_get"]);
}

#[tokio::test(start_paused = true)]
async fn output_schema_that_may_not_compile_is_removed() {
    let (wide, deep) = ("a|".repeat(16_000), "(".repeat(16_000));
    let valid = [
        r"^(?!\.)([a-z0-9_'+\-\.]*)@(?:\w{2,}|[^\u0000-\x1f-]+?){1,3}$",
        "",
        r"\p{Lu}\P{Script=Greek}",
        r"(?<x>a)\k<x>\1",
        r"[\t-\r\b(?i:{-|]\u{1F600}\ud83d\ude00\0\f\b",
        &wide,
    ];
    let invalid = [
        r"[a-z\_]",
        "(?P<x>a)",
        "(?i)a",
        r"a\Z",
        r"a\-b",
        r"[\w-.]",
        "[z-a]",
        "a{,2}",
        "a++",
        "(a",
        "[a",
        "{x}",
        r"\p{Nope}",
        r"\2(a)",
        r"\b+",
        "a|*",
        "(?i:a)",
        "(?<x>a)|(?<x>b)",
        &deep,
    ];
    let mut cases = vec![
        (json!({ "$ref": "#" }), true),
        (json!({ "type": ["string", "null"], "default": { "type": "int" } }), true),
        (json!({ "type": ["string", "number"], "nullable": true }), true),
        (json!({ "$ref": "#/properties/id/$defs/A%3CB%3E", "$defs": { "A<B>": {} } }), true),
        (json!({ "$ref": "#a", "$defs": { "A": { "$anchor": "a" }, "unused": { "type": "int" } } }), true),
        (json!({ "$id": "Tree", "items": { "$ref": "Tree" } }), true),
        (json!({ "$id": "urn:a:b", "items": { "$ref": "#/$defs/A" }, "$defs": { "A": {} } }), true),
        (json!({ "$ref": "http://json-schema.org/draft-07/schema#" }), true),
        (json!({ "$ref": "https://example.test/schema" }), false),
        (json!({ "$ref": "#/properties/id/other", "other": { "type": "int" } }), false),
        (json!({ "type": "null", "nullable": false }), false),
        (json!({ "$ref": "#/$defs/Missing" }), false),
        (json!({ "items": { "type": "int" } }), false),
        (json!({ "required": true }), false),
        (json!({ "nullable": true }), false),
        (json!({ "enum": [] }), false),
    ];
    cases.extend(
        valid.iter().chain(&invalid).map(|pattern| (json!({ "pattern": pattern }), valid.contains(pattern))),
    );

    for (property, is_kept) in cases {
        let mut own = tool("t");
        own["outputSchema"] = json!({ "type": "object", "properties": { "id": property } });
        let world = World::new([Server::with_tools("", &[])]);
        world.server("/a", |server| server.lists.insert("tools", vec![own.clone()]));
        let listed = world.connect().await.request("tools/list", json!({})).await;
        assert_eq!(listed["result"]["tools"][0], if is_kept { own } else { tool("t") });
        assert_eq!(world.count("/a", MemberEvent::ItemOmitted), usize::from(!is_kept));
    }
}

#[tokio::test(start_paused = true)]
async fn invalid_resource_timestamp_and_size_are_removed() {
    for (zone, size, is_kept) in [
        ("Z", json!(1), true),
        (".123-05:30", json!(0), true),
        (".100+00:00", json!(0), true),
        ("", json!(1.5), false),
        ("+0100", json!("1"), false),
        ("Z[UTC]", json!("1"), false),
    ] {
        let annotations = json!({ "lastModified": format!("2026-01-01T10:00:00{zone}") });
        let own = json!({ "name": "r", "uri": "r:1", "size": size, "annotations": annotations });
        let mut server = Server::with_tools("", &[]).resources("", &[], &[]);
        server.lists.insert("resources", vec![own.clone()]);
        let listed = World::new([server]).connect().await.request("resources/list", json!({})).await;
        let reduced = json!({ "name": "r", "uri": "r:1", "annotations": {} });
        assert_eq!(listed["result"]["resources"][0], if is_kept { own } else { reduced });
    }
}

#[tokio::test(start_paused = true)]
async fn announced_change_causes_no_work_at_other_members() {
    let world = World::new([Server::with_tools("", &["loud"]), Server::with_tools("", &["quiet"])]);
    let mut session = world.connect().await;
    session.tools().await;
    let counts = || ["/a", "/b"].map(|path| world.received(path, "tools/list").len());
    for (event, quiet_lists) in
        [("nothing", 0), ("call", 1), ("token", 1), ("header", 1), ("minute", 1), ("nothing", 0)]
    {
        match event {
            "call" => drop(session.call("quiet").await),
            "token" => {
                Arc::make_mut(&mut session.headers).insert(AUTHORIZATION, HeaderValue::from_static("new"))
            }
            "header" => {
                Arc::make_mut(&mut session.headers).insert(ACCEPT_LANGUAGE, HeaderValue::from_static("de"))
            }
            "minute" => tokio::time::sleep(60 * SECOND).await,
            _ => {}
        }
        let [loud, quiet] = counts();
        world.emit("/a", json!({ "method": "notifications/tools/list_changed" }));
        assert_eq!(session.notifications_after(1).await, ["tools/list_changed"]);
        assert_eq!(session.tools().await, ["loud", "quiet"]);
        assert_eq!(counts(), [loud + 1, quiet + quiet_lists], "{event}");
    }

    let before = counts();
    session.tools().await;
    assert_eq!(counts(), before.map(|count| count + 1), "the client's own request reaches all members");
}

#[tokio::test(start_paused = true)]
async fn member_that_missed_a_short_deadline_gets_a_longer_one() {
    let slow = Server::with_tools("", &["slow"]).delay("initialize", 3);
    let world = World::new([slow, Server::with_tools("", &["quick"])]);
    world.configure(&["/a", "/b"], "list_timeout = '1s'");
    let mut first = world.connect().await;
    assert_eq!(first.tools().await, ["quick"]);
    first.messages_after(1).await;
    world.configure(&["/a", "/b"], "list_timeout = '20s'");
    assert_eq!(world.connect_anew().await.tools().await, ["slow", "quick"]);
}

#[tokio::test(start_paused = true)]
async fn list_waits_until_one_member_has_answered() {
    let slow = |name, seconds| Server::with_tools("", &[name]).delay("tools/list", seconds);
    let mut session = World::new([slow("slower", 50), slow("slow", 20)]).connect().await;
    assert_eq!(session.tools().await, ["slow"]);
}
