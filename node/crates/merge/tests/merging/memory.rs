//! Equal lists are stored and copied once, and a full node does not shorten a list.

use crate::known_lists::stdio;
use crate::world::{Received, Server, World, result, tool};
use ringway_http::body::full;
use ringway_http::response::Response;
use ringway_merge::ListCache;
use ringway_runtime::MutexExt;
use serde_json::json;
use std::sync::Arc;

pub(crate) fn overloaded(request: &Received, scope: &str) -> Response {
    let error =
        json!({ "code": -31001, "message": "full", "data": { "reason": "overloaded", "scope": scope } });
    Response::new(full(json!({ "jsonrpc": "2.0", "id": request.json["id"], "error": error }).to_string()))
}

#[tokio::test(start_paused = true)]
async fn equal_lists_are_cached_and_copied_once() {
    let name = "x".repeat(10_000);
    let mut first = World::new([stdio(&name)]);
    Arc::get_mut(&mut first).unwrap().list_cache = ListCache::with_capacity(40_000);
    for principal in 0..10 {
        first.caller.locked().principal = principal;
        first.connect_anew().await;
    }

    let second = first.new_node();
    for (index, entry) in first.list_cache.export(None).enumerate() {
        assert!(entry.brief().len() < 1_000);
        assert_eq!(second.list_cache.import(&entry.brief()).is_some(), index > 0);
        if index == 0 {
            second.list_cache.import(&entry.whole()).unwrap();
        }
    }
    for principal in 0..10 {
        second.caller.locked().principal = principal;
        assert_eq!(second.connect_anew().await.tools().await, [&*name]);
    }
    assert_eq!(second.received("/a", "initialize").len(), 10);
}

#[tokio::test(start_paused = true)]
async fn full_node_fails_a_list_until_it_has_room() {
    for method in ["initialize", "tools/list"] {
        let refused = stdio("a")
            .delay(method, 1)
            .script(move |request| (request.method == method).then(|| overloaded(request, "node")));
        let world = World::new([refused, stdio("b")]);
        let mut session = world.connect().await;
        for _ in 0..2 {
            assert_eq!(
                session.request("tools/list", json!({})).await["error"]["data"]["reason"],
                "overloaded"
            );
        }
        world.server("/a", |server| server.script = None);
        assert_eq!(
            session.request("tools/list", json!({})).await["result"],
            json!({ "tools": [tool("a"), tool("b")] })
        );
    }
}

#[tokio::test(start_paused = true)]
async fn result_names_members_with_missing_items() {
    let endless = |request: &Received| {
        (request.method == "tools/list")
            .then(|| result(request, json!({ "tools": [], "nextCursor": "same" })))
    };
    let world = World::new([
        stdio("a").script(|request| Some(overloaded(request, "route"))),
        stdio("b").delay("tools/list", 100),
        stdio("c").script(endless),
        stdio("d"),
    ]);
    for _ in ["first session", "with cached lists"] {
        let listed = world.connect_anew().await.request("tools/list", json!({})).await;
        assert_eq!(listed["result"]["_meta"]["ringway/incompleteMembers"], json!(["/a", "/b", "/c"]));
    }
}

#[tokio::test(start_paused = true)]
async fn uris_of_a_long_list_keep_their_member() {
    let uris = Vec::from_iter((0..50).map(|number| &*format!("note:{number}").leak()));
    let world = World::new([&[][..], &uris].map(|uris| Server::with_tools("", &[]).resources("", uris, &[])));
    let mut session = world.connect().await;
    session.request("resources/list", json!({})).await;
    world.server("/a", |server| {
        server.lists.insert("resources", vec![json!({ "name": "r", "uri": "note:7" })])
    });
    session.request("resources/list", json!({})).await;
    assert_eq!(session.read("note:7").await["result"]["member"], "/b");
}
