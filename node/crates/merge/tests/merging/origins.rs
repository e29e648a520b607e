//! URIs and tasks lead back to the member that they came from.

use crate::world::{Server, World, app_tool, result};
use serde_json::json;

#[tokio::test(start_paused = true)]
async fn only_ambiguous_links_get_a_member_suffix() {
    let linking =
        Server::with_tools("b_", &[]).resources("", &[], &["both:{x}", "b:{x}"]).script(|request| {
            let link = json!({ "type": "resource_link", "uri": request.json["params"].get("link")? });
            Some(result(request, json!({ "content": [link] })))
        });
    let world = World::new([Server::with_tools("a_", &[]).resources("", &[], &["both:{y}"]), linking]);
    let mut session = world.connect().await;
    for (own, mark) in [("b:1", ""), ("both:1", "#ringway-member=/b"), ("both:1#top", ";ringway-member=/b")] {
        let response = session.request("tools/call", json!({ "name": "b_t", "link": own })).await;
        let uri = format!("{own}{mark}");
        assert_eq!(response["result"]["content"][0]["uri"], uri);
        let response = session.request("tools/call", json!({ "name": "b_t", "arguments": [uri] })).await;
        assert_eq!(response["result"]["params"]["arguments"][0], own);
    }
    assert_eq!(session.read("both:1#ringway-member=/gone").await["error"]["code"], -32002);
}

#[tokio::test(start_paused = true)]
async fn mcp_apps_with_same_uri_get_distinct_uris() {
    let world = World::new(["a_", "b_"].map(|prefix| {
        let mut server = Server::with_tools(prefix, &[]).resources("ui:", &[], &[]);
        server.lists.insert("tools", vec![app_tool("show", "ui://view")]);
        server
    }));
    let mut session = world.connect().await;
    let listed = session.request("tools/list", json!({})).await;
    for (at, path) in ["/a", "/b"].into_iter().enumerate() {
        let uri = listed["result"]["tools"][at]["_meta"]["ui"]["resourceUri"].as_str().unwrap();
        assert_eq!(session.read(uri).await["result"]["member"], path);
    }
}

#[tokio::test(start_paused = true)]
async fn elicitation_response_carries_members_original_task_id() {
    let related = |id| json!({ "_meta": { "io.modelcontextprotocol/related-task": { "taskId": id } } });
    let world = World::new([Server::with_tools("", &[])]);
    let mut session = world.connect().await;
    world.emit("/a", json!({ "id": 1, "method": "elicitation/create", "params": related("7") }));
    let question = session.messages_after(1).await.remove(0);
    assert_eq!(question["params"], related(r#"/a "7""#));
    session.send(json!({ "id": question["id"], "result": question["params"] }));
    session.messages_after(1).await;
    assert_eq!(world.received("/a", "POST")[0].json["result"], related("7"));
}

#[tokio::test(start_paused = true)]
async fn clients_task_is_shown_only_to_the_member_that_asked_for_it() {
    let world = World::new([Server::with_tools("", &[]), Server::with_tools("", &[])]);
    let mut session = world.connect().await;
    let task = json!({ "taskId": "7" });
    session.send(json!({ "id": "/b 1", "result": { "task": task } }));
    session.send(json!({ "method": "notifications/tasks/status", "params": task }));
    for (path, tasks) in [("/a", vec![]), ("/b", vec![&task])] {
        session.send(json!({ "id": format!("{path} 2"), "result": { "tasks": [task] } }));
        session.messages_after(1).await;
        assert_eq!(world.received(path, "POST").pop().unwrap().json["result"]["tasks"], json!(tasks));
        assert_eq!(world.received(path, "notifications/tasks/status").len(), tasks.len());
    }
}

#[tokio::test(start_paused = true)]
async fn member_cannot_notify_about_other_members_calls_or_resources() {
    let world = World::new(["a_", "b_"].map(|prefix| {
        Server::with_tools(prefix, &[]).resources("", &["memo:x"], &[]).delay("tools/call", 60)
    }));
    let mut session = world.connect().await;
    session.request("resources/subscribe", json!({ "uri": "memo:x" })).await;
    let progress = json!({ "progressToken": 7 });
    session
        .send(json!({ "id": "x", "method": "tools/call", "params": { "name": "a_t", "_meta": progress } }));
    session.messages_after(1).await;
    for (path, count, uri) in [("/a", 2, "memo:x"), ("/b", 1, "memo:x#ringway-member=/b")] {
        world.emit(
            path,
            json!({ "method": "notifications/resources/updated", "params": { "uri": "memo:x" } }),
        );
        world.emit(path, json!({ "method": "notifications/progress", "params": progress }));
        let messages = session.messages_after(1).await;
        assert_eq!(messages[0]["params"]["uri"], uri);
        assert_eq!(messages.len(), count);
    }
}

#[tokio::test(start_paused = true)]
async fn uri_keeps_its_member_when_earlier_member_lists_it_too() {
    let world =
        World::new([&[][..], &["memo:x"]].map(|uris| Server::with_tools("", &[]).resources("", uris, &[])));
    let mut session = world.connect().await;
    let own = session.request("resources/list", json!({})).await["result"]["resources"][0].take();
    world.server("/a", |server| server.lists.insert("resources", vec![own.clone()]));
    let listed = session.request("resources/list", json!({})).await;
    assert_eq!(
        listed["result"]["resources"],
        json!([{ "name": "r", "uri": "memo:x#ringway-member=/a" }, own])
    );
    assert_eq!(session.read("memo:x").await["result"]["member"], "/b");
}
