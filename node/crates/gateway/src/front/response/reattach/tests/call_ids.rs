//! Tests of the event ids with which a client can resume a call at another node.

use super::*;

const PRIMED: &str = "id: rwqNw.\ndata: \n\n";
const WRAPPED: &str = "id: rwqNw.1\ndata: \n\n";
const ANSWERED: &str = "id: rwq.\n";

fn client(chunks: &[&str], end: StreamEnd, scripted: &[ScriptedResult]) -> Client {
    Client::new(calls(), scripted_body(chunks, end), scripted).with_call_ids(&calls(), true)
}

#[tokio::test(start_paused = true)]
async fn pending_call_gets_one_id() {
    assert_eq!(client(&[], StreamEnd::Open, &[]).read_for(SHORT).await.0, PRIMED);
    let received = client(&["data: {}\n\n"], StreamEnd::Open, &[]).read_for(SHORT).await.0;
    assert_eq!(received, format!("data: {{}}\n\n{PRIMED}"));
    assert_eq!(client(&[PRIMING], StreamEnd::Open, &[]).read_for(SHORT).await.0, WRAPPED);
}

#[tokio::test(start_paused = true)]
async fn immediate_response_is_unchanged() {
    assert_eq!(client(&[ANSWER], StreamEnd::Open, &[]).read_for(SHORT).await.0, ANSWER);
}

#[tokio::test(start_paused = true)]
async fn old_revision_gets_no_empty_event() {
    let mut client =
        Client::new(calls(), scripted_body(&[], StreamEnd::Open), &[]).with_call_ids(&calls(), false);
    assert_eq!(client.read_for(SHORT).await.0, "");
}

#[tokio::test(start_paused = true)]
async fn oversized_event_is_not_interrupted() {
    let long = format!("data: {}", "x".repeat(BUFFERED_LEN_MAX + 1));
    assert_eq!(client(&[&long], StreamEnd::Open, &[]).read_for(SHORT).await.0, long);
}

#[tokio::test(start_paused = true)]
async fn response_event_id_does_not_name_the_call() {
    let with_id = format!("id: 2\n{ANSWER}");
    for (answer, expected) in [(&*with_id, with_id.clone()), (ANSWER, format!("{ANSWERED}{ANSWER}"))] {
        for chunks in [&[PRIMING, answer][..], &[&format!("{PRIMING}{answer}")]] {
            let received = client(chunks, StreamEnd::Clean, &[]).read_for(SHORT).await.0;
            assert_eq!(received, format!("{WRAPPED}{expected}"));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn byte_order_mark_does_not_follow_the_priming_event() {
    const MARKED: &str = "\u{feff}data: {}\n\n";
    let scripted = [UNDELIVERED, ScriptedResult::Stream(&[MARKED, ANSWER], StreamEnd::Clean)];
    let (text, _) = client(&[], LOST, &scripted).read_for(LONG).await;
    assert_eq!(text, format!("{PRIMED}data: {{}}\n\n{ANSWERED}{ANSWER}"));
}

#[tokio::test(start_paused = true)]
async fn resumed_call_gets_its_result() {
    let scripted =
        [UNDELIVERED, ScriptedResult::Status(409), ScriptedResult::Stream(&[ANSWER], StreamEnd::Clean)];
    let mut client = client(&[], StreamEnd::Open, &scripted).resuming().await;
    assert_eq!(client.read_for(LONG).await.0, format!("{WRAPPED}{ANSWERED}{ANSWER}"));
    assert_eq!(client.attempts(), ["1", "1", "1"]);
    assert_eq!(client.outcome_count("resumed"), 0);
}

#[tokio::test(start_paused = true)]
async fn resumed_call_that_is_lost_gets_an_error() {
    for scripted in [
        ScriptedResult::Rejection(Refusal::maybe_run(Reason::OwnerLost)),
        ScriptedResult::Rejection(Refusal::Gone(GoneReason::Deleted)),
        ScriptedResult::Status(400),
        ScriptedResult::Status(405),
        ScriptedResult::Stream(&[], StreamEnd::Clean),
        UNDELIVERED,
    ] {
        let (text, reset) = client(&[], StreamEnd::Open, &[scripted]).resuming().await.read_for(LONG).await;
        let after_wrapped = text.trim_start_matches(WRAPPED);
        assert!(!reset && after_wrapped.starts_with(&format!("{ANSWERED}{ERROR}")), "{text}");
        assert!(text.contains("\"mayHaveRun\":true"), "{text}");
    }
}

#[tokio::test(start_paused = true)]
async fn server_may_end_a_resumed_stream_again() {
    let scripted = [ScriptedResult::Stream(&["id: 2\ndata: \n\n"], StreamEnd::Clean)];
    let mut client = client(&[], StreamEnd::Open, &scripted).resuming().await;
    assert_eq!(client.read_for(LONG).await.0, "id: rwqNw.2\ndata: \n\n");
}

#[tokio::test(start_paused = true)]
async fn stranded_node_lets_the_client_resume_elsewhere() {
    let mut client = client(&[PRIMING], LOST, &[UNDELIVERED]);
    client.strand();
    assert_eq!(client.read_for(LONG).await.0, format!("{WRAPPED}id: rwqNw.1\n{RECONNECT_HINT}"));
}

#[tokio::test(start_paused = true)]
async fn replay_only_server_is_polled_again() {
    const OF_ANOTHER_CALL: &str = "id: 2\ndata: {\"jsonrpc\":\"2.0\",\"id\":8,\"result\":{}}\n\n";
    let silent = ScriptedResult::Stream(&[], StreamEnd::Open);
    let scripted = [
        silent.clone(),
        ScriptedResult::Stream(&[OF_ANOTHER_CALL], StreamEnd::Open),
        silent,
        ScriptedResult::Stream(&[ANSWER], StreamEnd::Open),
    ];
    let mut client = client(&[], StreamEnd::Open, &scripted).resuming().await;
    assert_eq!(client.read_for(2 * SHORT).await.0, format!("{WRAPPED}{ANSWERED}{ANSWER}"));
    assert_eq!(client.attempts(), ["1", "1", "2", "2"]);
}
