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
async fn crash_fails_only_the_calls_that_have_started() {
    let ([mut server, mut ann, mut bob], _hub) = start(true).await;
    call(&ann, &mut server).await;
    send(&ann, json!({ "id": 2, "method": "tools/call" })).await;
    assert_eq!(call(&bob, &mut server).await, Value::Null);
    drop(server);
    let response = next(&mut ann).await;
    assert_eq!((&response["id"], &response["error"]["data"]["mayHaveRun"]), (&json!(1), &json!(true)));
    assert_eq!([ann.from.recv().await, bob.from.recv().await], [Some(Bytes::new()), Some(Bytes::new())]);
}

#[tokio::test(start_paused = true)]
async fn dead_process_takes_no_call_while_a_result_waits_for_its_save() {
    let (mut server, stdio) = FrameLink::pair();
    let actor = Actor::new(policy(Scope::Session, |_| {}), Saving::On, Default::default());
    let mut session = actor.attach(Principal::ANYONE).expect("running").channel;
    actor.clone().spawn(link::attach(None, stdio, None).channel, Box::pin(std::future::pending()));
    session.to.send(Message::request(1, "tools/call", "{}").into()).await.expect("open");
    respond_to_next(&mut server).await;
    drop(server);

    timeout(LINGER, session.to.closed()).await.expect("closed");
    actor.update(|machine| machine.release(1, None));
    assert!(session.from.recv().await.is_some_and(|response| !response.is_error()));
}

#[tokio::test(start_paused = true)]
async fn failed_start_is_reported_to_the_waiting_sessions() {
    for has_exited in [true, false] {
        let (server, hub) = spawn_hub(policy(Scope::Everyone, |_| {}));
        let _server = (!has_exited).then_some(server);
        assert_eq!(join(&hub, 1).from.recv().await, Some("not started: null".into()));
    }
}
