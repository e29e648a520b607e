//! What becomes of calls whose clients have left, and of calls that time out.

use super::stops::start_with_stub;
use super::*;
use ringway_mcp::call_signal::CallSignal::{self, ClientLeft, ClientReturned, TimedOut};
use ringway_os::sys::Activity;

async fn signal(session: &FrameLink, signal: CallSignal) {
    session.to.send(signal.to_message(1).into_bytes()).await.expect("open");
    sleep(Duration::from_millis(1)).await;
}

async fn may_have_run(session: &mut FrameLink) -> Value {
    next(session).await["error"]["data"]["mayHaveRun"].take()
}

#[tokio::test(start_paused = true)]
async fn call_is_cancelled_only_if_its_client_is_gone_and_another_waits() {
    for (signals, has_waiter, is_cancelled) in [
        (&[ClientLeft][..], true, true),
        (&[ClientLeft], false, false),
        (&[ClientLeft, ClientReturned], true, false),
        (&[], true, false),
    ] {
        let ([mut server, mut ann, bob], hub) = start(true).await;
        call(&ann, &mut server).await;
        if has_waiter {
            call(&bob, &mut server).await;
        }
        for sent in signals {
            signal(&ann, *sent).await;
        }
        sleep(RESUME_WINDOW / 2).await;
        assert_eq!(next(&mut ann).await, Value::Null);

        sleep(RESUME_WINDOW * 100).await;
        assert_eq!(may_have_run(&mut ann).await == true, is_cancelled, "{signals:?}");
        assert_eq!(hub.read(|machine| machine.life.is_ending()), is_cancelled, "{signals:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn unattended_call_continues_at_a_server_that_serves_others() {
    for is_blocked in [false, true] {
        let (mut server, mut gone, actor) = start_with_stub(Scope::Caller).await;
        actor.update(|machine| machine.gate.is_serial = false);
        call(&gone, &mut server).await;
        signal(&gone, ClientLeft).await;
        sleep(RESUME_WINDOW).await;

        let mut other = join(&actor, 1);
        send(&other, json!({ "id": 1, "method": "tools/call" })).await;
        sleep(SILENCE_POLL / 2).await;
        if !is_blocked {
            answer_ping(&mut server).await;
            assert_eq!(next(&mut server).await["method"], "tools/call");
        }
        for _ in 0..20 {
            sleep(SILENCE_POLL).await;
            actor.update(|machine| machine.examine(Activity::default()));
        }
        assert_eq!(may_have_run(&mut gone).await == true, is_blocked);
        assert_eq!(
            timeout(SILENCE_POLL, other.from.recv()).await.ok().flatten(),
            is_blocked.then(Bytes::new)
        );
    }
}

#[tokio::test(start_paused = true)]
async fn timeout_says_whether_the_call_was_sent() {
    let ([mut server, mut ann, mut bob], _hub) = start(true).await;
    let running = call(&ann, &mut server).await;
    call(&bob, &mut server).await;
    for (session, was_sent) in [(&mut bob, false), (&mut ann, true)] {
        signal(session, TimedOut).await;
        assert_eq!(may_have_run(session).await, was_sent);
    }
    send(&server, json!({ "id": running, "result": {} })).await;
    assert_eq!([next(&mut server).await, next(&mut ann).await], [Value::Null, Value::Null]);
}

#[tokio::test(start_paused = true)]
async fn call_that_waits_at_a_crash_has_not_run() {
    let (mut server, mut session, _actor) = start_with_stub(Scope::Session).await;
    call(&session, &mut server).await;
    send(&session, json!({ "id": 2, "method": "tools/call" })).await;
    assert_eq!(next(&mut server).await, Value::Null);
    drop(server);
    assert_eq!(may_have_run(&mut session).await, false);
}

#[tokio::test(start_paused = true)]
async fn call_that_arrives_before_the_client_leaves_is_not_sent() {
    let (mut server, mut leaving, actor) = start_with_stub(Scope::Caller).await;
    actor.update(|machine| machine.gate.is_serial = false);
    call(&leaving, &mut server).await;
    sleep(SILENCE_POLL * 2).await;
    let mut other = join(&actor, 1);
    send(&other, json!({ "id": 1, "method": "tools/call" })).await;
    assert_eq!(next(&mut server).await["method"], "ping");

    signal(&leaving, ClientLeft).await;
    for _ in 0..40 {
        sleep(SILENCE_POLL).await;
        actor.update(|machine| machine.examine(Activity::default()));
    }
    assert_eq!(may_have_run(&mut leaving).await, true);
    assert_eq!(other.from.recv().await, Some(Bytes::new()), "the call goes to the next process");
}

#[tokio::test(start_paused = true)]
async fn removed_callers_queued_call_never_starts() {
    let ([mut server, mut ann, _], hub) = start(true).await;
    let running = call(&ann, &mut server).await;
    let mut removed = join(&hub, 9);
    call(&removed, &mut server).await;
    hub.update(|machine| machine.dismiss(|caller| caller == Principal([9; 16])));
    assert_eq!(may_have_run(&mut removed).await, false);

    send(&server, json!({ "id": running, "result": {} })).await;
    assert!(next(&mut ann).await["result"].is_object());
    assert_eq!(next(&mut server).await, Value::Null);
}

#[tokio::test(start_paused = true)]
async fn call_waits_for_a_ping_behind_its_own_sessions_slow_call() {
    let (mut server, session, actor) = start_with_stub(Scope::Session).await;
    actor.update(|machine| machine.gate.is_serial = false);
    call(&session, &mut server).await;
    sleep(SILENCE_POLL * 2).await;
    send(&session, json!({ "id": 2, "method": "tools/call" })).await;
    answer_ping(&mut server).await;
    assert_eq!(next(&mut server).await["method"], "tools/call");
}

#[tokio::test(start_paused = true)]
async fn call_waits_for_a_ping_behind_the_call_of_an_ended_session() {
    let ([mut server, ann, bob], _hub) = start(false).await;
    call(&ann, &mut server).await;
    sleep(SILENCE_POLL * 2).await;
    drop(ann);
    sleep(Duration::from_millis(1)).await;
    send(&bob, json!({ "id": 1, "method": "tools/call" })).await;
    assert_eq!(next(&mut server).await["method"], "ping");
}
