//! What sessions get when a shared server is replaced or dies.

use super::*;

/// Starts a hub whose server offers `capabilities`.
pub(super) async fn start_offering(is_serial: bool, capabilities: Value) -> (FrameLink, Arc<Actor>) {
    let (mut server, hub) = spawn_hub(policy(Scope::Everyone, |command| command.state.is_serial = is_serial));
    let id = next(&mut server).await["id"].take();
    send(&server, json!({ "id": id, "result": { "capabilities": capabilities } })).await;
    next(&mut server).await;
    (server, hub)
}

#[tokio::test(start_paused = true)]
async fn client_connects_and_lists_while_a_restart_waits_for_a_call() {
    for is_serial in [true, false] {
        let (mut server, hub) = start_offering(is_serial, json!({})).await;
        let ann = join(&hub, 1);
        let running = call(&ann, &mut server).await;
        hub.update(|machine| machine.leave(Leave::Retired));
        sleep(Duration::from_secs(120)).await;

        let mut bob = join(&hub, 2);
        send(&bob, initialize()).await;
        assert_eq!(next(&mut bob).await["id"], "init");
        let list = request(&bob, &mut server, "tools/list", json!({})).await;
        send(&server, json!({ "id": list, "result": {} })).await;
        assert_eq!(next(&mut bob).await["id"], 1);

        assert_eq!(call(&bob, &mut server).await, Value::Null);
        send(&server, json!({ "id": running, "result": {} })).await;
        assert_eq!(bob.from.recv().await, Some(Bytes::new()));
    }
}

#[tokio::test(start_paused = true)]
async fn restart_announces_changes_of_the_offered_lists() {
    let (_server, hub) = start_offering(true, json!({ "tools": {} })).await;
    let mut ann = join(&hub, 1);
    hub.update(|machine| machine.leave(Leave::Retired));
    assert_eq!(next(&mut ann).await["method"], "notifications/tools/list_changed");
    assert_eq!(ann.from.recv().await, Some(Bytes::new()));
}

#[tokio::test(start_paused = true)]
async fn crash_releases_only_sessions_whose_calls_have_not_started() {
    let ([mut server, mut ann, mut bob], _hub) = start(true).await;
    call(&ann, &mut server).await;
    send(&ann, json!({ "id": 2, "method": "tools/call" })).await;
    assert_eq!(call(&bob, &mut server).await, Value::Null);
    drop(server);
    assert_eq!([ann.from.recv().await, bob.from.recv().await], [None, Some(Bytes::new())]);
}

#[tokio::test(start_paused = true)]
async fn failed_start_is_reported_to_the_waiting_sessions() {
    for has_exited in [true, false] {
        let (server, hub) = spawn_hub(policy(Scope::Everyone, |_| {}));
        let _server = (!has_exited).then_some(server);
        assert_eq!(join(&hub, 1).from.recv().await, Some("not started: null".into()));
    }
}
