//! The event ids with which a client can resume a call at another node.

use super::*;

const PRIMED: &str = "id: rwqNw.\ndata: \n\n";
const WRAPPED: &str = "id: rwqNw.1\ndata: \n\n";
const ANSWERED: &str = "id: rwq.\n";

fn client(chunks: &[&str], end: End, met: &[Met]) -> Client {
    Client::of(calls(), said(chunks, end), met).marked(&calls(), true)
}

#[tokio::test(start_paused = true)]
async fn pending_call_gets_one_id() {
    assert_eq!(client(&[], End::Open, &[]).sees(SHORT).await.0, PRIMED);
    assert_eq!(
        client(&["data: {}\n\n"], End::Open, &[]).sees(SHORT).await.0,
        format!("data: {{}}\n\n{PRIMED}")
    );
    assert_eq!(client(&[PRIMING], End::Open, &[]).sees(SHORT).await.0, WRAPPED);
}

#[tokio::test(start_paused = true)]
async fn immediate_answer_is_unchanged() {
    assert_eq!(client(&[ANSWER], End::Open, &[]).sees(SHORT).await.0, ANSWER);
}

#[tokio::test(start_paused = true)]
async fn old_revision_gets_no_empty_event() {
    let mut client = Client::of(calls(), said(&[], End::Open), &[]).marked(&calls(), false);
    assert_eq!(client.sees(SHORT).await.0, "");
}

#[tokio::test(start_paused = true)]
async fn long_event_is_not_interrupted() {
    let long = format!("data: {}", "x".repeat(HELD_LEN_MAX + 1));
    assert_eq!(client(&[&long], End::Open, &[]).sees(SHORT).await.0, long);
}

#[tokio::test(start_paused = true)]
async fn id_of_the_answer_does_not_name_the_call() {
    let with_id = format!("id: 2\n{ANSWER}");
    for (answer, expected) in [(&*with_id, with_id.clone()), (ANSWER, format!("{ANSWERED}{ANSWER}"))] {
        for chunks in [&[PRIMING, answer][..], &[&format!("{PRIMING}{answer}")]] {
            assert_eq!(client(chunks, End::Clean, &[]).sees(SHORT).await.0, format!("{WRAPPED}{expected}"));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn byte_order_mark_does_not_follow_the_priming_event() {
    const MARKED: &str = "\u{feff}data: {}\n\n";
    let met = [UNDELIVERED, Met::Stream(&[MARKED, ANSWER], End::Clean)];
    let (text, _) = client(&[], LOST, &met).sees(LONG).await;
    assert_eq!(text, format!("{PRIMED}data: {{}}\n\n{ANSWERED}{ANSWER}"));
}

#[tokio::test(start_paused = true)]
async fn resumed_call_gets_its_result() {
    let met = [UNDELIVERED, Met::Status(409), Met::Stream(&[ANSWER], End::Clean)];
    let mut client = client(&[], End::Open, &met).resuming().await;
    assert_eq!(client.sees(LONG).await.0, format!("{WRAPPED}{ANSWERED}{ANSWER}"));
    assert_eq!(client.asked(), ["1", "1", "1"]);
    assert_eq!(client.counted("resumed"), 0);
}

#[tokio::test(start_paused = true)]
async fn resumed_call_that_is_lost_gets_an_error() {
    for met in [
        Met::Rejection(Refusal::perhaps_run(Reason::OwnerLost)),
        Met::Rejection(Refusal::Gone(GoneWhy::Deleted)),
        Met::Status(400),
        Met::Status(405),
        Met::Stream(&[], End::Clean),
        UNDELIVERED,
    ] {
        let (text, reset) = client(&[], End::Open, &[met]).resuming().await.sees(LONG).await;
        assert!(
            !reset && text.trim_start_matches(WRAPPED).starts_with(&format!("{ANSWERED}{ERROR}")),
            "{text}"
        );
        assert!(text.contains("\"mayHaveRun\":true"), "{text}");
    }
}

#[tokio::test(start_paused = true)]
async fn server_may_end_a_resumed_stream_again() {
    let met = [Met::Stream(&["id: 2\ndata: \n\n"], End::Clean)];
    let mut client = client(&[], End::Open, &met).resuming().await;
    assert_eq!(client.sees(LONG).await.0, "id: rwqNw.2\ndata: \n\n");
}

#[tokio::test(start_paused = true)]
async fn stranded_node_lets_the_client_resume_elsewhere() {
    let mut client = client(&[PRIMING], LOST, &[UNDELIVERED]);
    client.strand();
    assert_eq!(client.sees(LONG).await.0, format!("{WRAPPED}id: rwqNw.1\n{COME_BACK}"));
}

#[tokio::test(start_paused = true)]
async fn server_that_only_replays_is_asked_again() {
    const OF_ANOTHER_CALL: &str = "id: 2\ndata: {\"jsonrpc\":\"2.0\",\"id\":8,\"result\":{}}\n\n";
    let silent = Met::Stream(&[], End::Open);
    let met = [
        silent.clone(),
        Met::Stream(&[OF_ANOTHER_CALL], End::Open),
        silent,
        Met::Stream(&[ANSWER], End::Open),
    ];
    let mut client = client(&[], End::Open, &met).resuming().await;
    assert_eq!(client.sees(2 * SHORT).await.0, format!("{WRAPPED}{ANSWERED}{ANSWER}"));
    assert_eq!(client.asked(), ["1", "1", "2", "2"]);
}
