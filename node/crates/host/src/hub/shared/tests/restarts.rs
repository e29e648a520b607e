//! What sessions get when a shared server is replaced or dies.

use super::*;
use tokio_util::sync::CancellationToken;

/// Starts a hub whose server offers `capabilities`, and also returns the token that drains the hub.
pub(super) async fn start_drainable(
    is_serial: bool,
    capabilities: Value,
) -> (FrameLink, UnboundedSender<NewSession>, CancellationToken) {
    let hub = Hub::new_shared("/mcp", is_serial, false);
    let draining = hub.draining.clone();
    let (mut server, joins) = spawn_hub(hub);
    let id = next(&mut server).await["id"].take();
    send(&server, json!({ "id": id, "result": { "capabilities": capabilities } })).await;
    next(&mut server).await;
    (server, joins, draining)
}

#[tokio::test(start_paused = true)]
async fn client_connects_and_lists_while_a_restart_waits_for_a_call() {
    for is_serial in [true, false] {
        let (mut server, joins, draining) = start_drainable(is_serial, json!({})).await;
        let ann = join(&joins, 1);
        let running = call(&ann, &mut server).await;
        draining.cancel();
        sleep(Duration::from_secs(120)).await;

        let mut bob = join(&joins, 2);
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
    let (_server, joins, draining) = start_drainable(true, json!({ "tools": {} })).await;
    let mut ann = join(&joins, 1);
    draining.cancel();
    assert_eq!(next(&mut ann).await["method"], "notifications/tools/list_changed");
    assert_eq!(ann.from.recv().await, Some(Bytes::new()));
}

#[tokio::test(start_paused = true)]
async fn crash_releases_only_sessions_whose_calls_have_not_started() {
    let ([mut server, mut ann, mut bob], _joins) = start(true).await;
    call(&ann, &mut server).await;
    send(&ann, json!({ "id": 2, "method": "tools/call" })).await;
    assert_eq!(call(&bob, &mut server).await, Value::Null);
    drop(server);
    assert_eq!([ann.from.recv().await, bob.from.recv().await], [None, Some(Bytes::new())]);
}

#[tokio::test(start_paused = true)]
async fn failed_start_returns_the_waiting_sessions() {
    for has_exited in [true, false] {
        let (to, _input) = tokio::sync::mpsc::channel(1);
        let (output, from) = tokio::sync::mpsc::channel(1);
        let _output = (!has_exited).then_some(output);
        let (joins, joining) = tokio::sync::mpsc::unbounded_channel();
        let _ann = join(&joins, 1);
        let hub = Hub::new_shared("/mcp", true, false);
        let unserved = hub.run(mcp::channel::Channel { to, from }, joining, Duration::from_secs(60)).await;
        assert_eq!(unserved.len(), 1);
    }
}
