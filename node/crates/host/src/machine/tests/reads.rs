//! Which calls leave a server unchanged.

use super::*;
use ringway_mcp::channel::Usage;

#[tokio::test(start_paused = true)]
async fn only_listed_read_only_tools_leave_a_server_unchanged() {
    for (hint, expected) in [("readOnlyHint", Usage::OnlyRead), ("idempotentHint", Usage::Changed)] {
        let (mut server, actor) =
            spawn_hub(policy(Scope::Session, |command| command.trusts_read_only = true));
        let (mut session, usage) = (join(&actor, 1), || actor.read(Machine::facts).usage);
        let id = request(&session, &mut server, "tools/call", json!({ "name": "a" })).await;
        send(&server, json!({ "id": id, "result": {} })).await;
        next(&mut session).await;

        let last_page = json!({ "tools": [{ "name": "a", "annotations": { hint: true } }] });
        for page in [json!({ "tools": [], "nextCursor": "2" }), last_page] {
            let id = next(&mut server).await["id"].take();
            assert_eq!(usage(), Usage::Changed, "the annotations are unknown");
            send(&server, json!({ "id": id, "result": page })).await;
        }
        assert_eq!((next(&mut session).await, usage()), (Value::Null, expected));

        send(&server, json!({ "method": "notifications/tools/list_changed" })).await;
        next(&mut session).await;
        assert_eq!(usage(), Usage::Changed);
    }
}
