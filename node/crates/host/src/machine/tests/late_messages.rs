//! A message from a call that has ended does not reach the next caller.

use super::*;

/// Lets the first caller make a call, and starts a call of the second. Returns that call's id at the server.
async fn start_second_call([server, ann, bob]: &mut [FrameLink; 3]) -> Value {
    let id = call(ann, server).await;
    send(server, json!({ "id": id, "result": {} })).await;
    next(ann).await;
    call(bob, server).await
}

#[tokio::test(start_paused = true)]
async fn second_caller_gets_one_notice_instead_of_logs() {
    let (mut links, _hub) = start(true).await;
    start_second_call(&mut links).await;
    let [server, _ann, mut bob] = links;
    for _ in 0..2 {
        send(&server, json!({ "method": "notifications/message", "params": { "data": "secret" } })).await;
    }
    assert_eq!(next(&mut bob).await["params"]["logger"], "ringway");
    assert_eq!(next(&mut bob).await, Value::Null);
}

#[tokio::test(start_paused = true)]
async fn request_outside_calls_gets_later_requests_rejected() {
    for is_idle in [true, false] {
        let (mut links, _hub) = start(true).await;
        let response = json!({ "id": start_second_call(&mut links).await, "result": {} });
        let [mut server, _ann, mut bob] = links;
        for message in if is_idle { [response, question(7)] } else { [question(7), response] } {
            send(&server, message).await;
        }
        assert_eq!(next(&mut bob).await["id"], 1);
        assert_eq!(next(&mut server).await["error"]["code"], mcp::NOT_SERVED);

        call(&bob, &mut server).await;
        send(&server, question(8)).await;
        assert_eq!(next(&mut server).await["error"]["code"], mcp::NOT_SERVED);
        assert_eq!(next(&mut bob).await, Value::Null);
    }
}

#[tokio::test(start_paused = true)]
async fn refuses_request_during_second_callers_call() {
    let (mut links, _hub) =
        start_hub(policy(Scope::Everyone, |command| command.refuses_unattributed = true)).await;
    start_second_call(&mut links).await;
    send(&links[0], question(7)).await;
    assert_eq!(next(&mut links[0]).await["error"]["code"], mcp::NOT_SERVED);
    assert_eq!(next(&mut links[2]).await, Value::Null);
}
