//! What sessions get when a process is stopped for a limit, or to move.

use super::*;
use crate::timers::STOP_TIMEOUT;

/// Starts a process that a session reaches through a stub. Returns the links of the server and of the session.
pub(super) async fn start_with_stub(scope: Scope) -> (FrameLink, FrameLink, Arc<Actor>) {
    let (mut server, actor) =
        spawn_hub(Policy { has_stub: scope == Scope::Session, ..policy(scope, |_| {}) });
    let mut session = join(&actor, 1);
    send(&session, initialize()).await;
    respond_to_next(&mut server).await;
    next(&mut session).await;
    send(&session, json!({ "method": "notifications/initialized" })).await;
    next(&mut server).await;
    (server, session, actor)
}

/// Returns whether the process may be stopped once its changes are saved.
fn is_idle(actor: &Actor) -> bool {
    actor.update(|machine| machine.gate.lagging_since = None);
    actor.read(|machine| machine.idle_time(Instant::now()).is_some())
}

fn kill(server: FrameLink, actor: &Actor, overrun: Overrun) {
    actor.read(|machine| machine.policy.overrun.set(overrun)).expect("the first cause");
    drop(server);
}

#[tokio::test(start_paused = true)]
async fn overrun_answers_the_running_call_once_with_its_cause() {
    for (scope, overrun, reason) in [
        (Scope::Session, Overrun::RouteMemory { max: 64 << 20 }, "out_of_memory"),
        (Scope::Caller, Overrun::NodeDisk { used: 64 << 20 }, "out_of_disk"),
    ] {
        let (mut server, mut session, actor) = start_with_stub(scope).await;
        call(&session, &mut server).await;
        kill(server, &actor, overrun);

        let response = next(&mut session).await;
        assert_eq!(response["id"], 1);
        assert_eq!(response["error"]["data"], json!({ "reason": reason, "mayHaveRun": true }));
        assert!(response["error"]["message"].to_string().contains("64 MiB"));
        assert_eq!(session.from.recv().await, None);
        assert!(actor.read(|machine| machine.calls.is_writing()), "the saver must discard the call's writes");
    }
}

#[tokio::test(start_paused = true)]
async fn overrun_leaves_waiting_calls_to_the_next_process() {
    let ([mut server, mut ann, mut bob], hub) = start(true).await;
    call(&ann, &mut server).await;
    assert_eq!(call(&bob, &mut server).await, Value::Null);
    kill(server, &hub, Overrun::NodeMemory { used: 1 });
    assert_eq!(next(&mut ann).await["error"]["data"]["reason"], "out_of_memory");
    assert_eq!(bob.from.recv().await, Some(Bytes::new()));
}

#[tokio::test(start_paused = true)]
async fn overrun_during_the_start_answers_initialize() {
    for scope in [Scope::Session, Scope::Caller, Scope::Everyone] {
        let (server, actor) = spawn_hub(policy(scope, |_| {}));
        let mut session = join(&actor, 1);
        send(&session, initialize()).await;
        assert_eq!(next(&mut session).await, Value::Null);
        kill(server, &actor, Overrun::RouteMemory { max: 1 });
        assert_eq!(next(&mut session).await["error"]["data"]["reason"], "out_of_memory", "{scope:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn question_and_task_prevent_a_move() {
    for scope in [Scope::Session, Scope::Caller] {
        let (mut server, mut session, actor) = start_with_stub(scope).await;
        allow_lag(&actor);
        send(&server, question(7)).await;
        next(&mut session).await;
        assert!(!is_idle(&actor), "{scope:?}");
        send(&session, json!({ "id": 7, "result": {} })).await;
        next(&mut server).await;
        assert!(is_idle(&actor), "{scope:?}");

        let id = request(&session, &mut server, "tools/call", json!({ "task": {} })).await;
        send(&server, json!({ "id": id, "result": { "task": { "taskId": "a", "status": "working" } } }))
            .await;
        next(&mut session).await;
        assert!(!is_idle(&actor), "{scope:?}");
        let id = request(&session, &mut server, "tasks/result", json!({ "taskId": "a" })).await;
        send(&server, json!({ "id": id, "result": {} })).await;
        next(&mut session).await;
        assert!(is_idle(&actor), "{scope:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn drain_finishes_a_stubs_call_and_reports_lost_state() {
    for is_saved in [true, false] {
        let (mut server, mut session, actor) = start_with_stub(Scope::Session).await;
        if is_saved {
            allow_lag(&actor);
        }
        let id = call(&session, &mut server).await;
        actor.update(|machine| machine.leave(Leave::Retired));
        sleep(STOP_TIMEOUT * 2).await;
        send(&server, json!({ "id": id, "result": {} })).await;
        assert_eq!(next(&mut session).await["id"], 1);
        assert_eq!(session.from.recv().await, is_saved.then(Bytes::new));
    }
}
