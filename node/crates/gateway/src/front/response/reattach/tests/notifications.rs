//! Tests of the stream that lasts as long as its session.

use super::*;

const OWN_ID: &str = "id: rw4294967295s.7.";
const REOPENED: ScriptedResult = ScriptedResult::Stream(&["data: b\n\n"], StreamEnd::Open);

fn listener(first: &[&str], end: StreamEnd, script: &[ScriptedResult]) -> Client {
    Client::new(Calls::None, scripted_body(first, end), script).listening("", false)
}

async fn events_within(client: &mut Client, time: Duration) -> String {
    client.read_for(time).await.0.replace("\n\n: ", "").trim_start_matches(": \n\n").to_owned()
}

fn pauses_s(client: &Client) -> Vec<u64> {
    client.attempts.locked().array_windows().map(|[first, next]| (next.1 - first.1).as_secs()).collect()
}

#[tokio::test(start_paused = true)]
async fn outlasts_any_end_and_a_long_outage() {
    let failures =
        [UNDELIVERED, ScriptedResult::Status(409), ScriptedResult::Status(429), ScriptedResult::Status(503)];
    let script = Vec::from_iter(failures.into_iter().cycle().take(3_600).chain([REOPENED]));
    for end in [LOST, StreamEnd::Clean, StreamEnd::BodyError(BodyError::Upstream)] {
        let mut client = listener(&["data: a\n\ndata: half"], end, &script);
        assert_eq!(events_within(&mut client, Duration::from_secs(3_700)).await, "data: a\n\ndata: b\n\n");
        assert!(!client.has_ended());
    }
}

#[tokio::test(start_paused = true)]
async fn lasting_refusal_ends_the_stream() {
    let gone = ScriptedResult::Rejection(Refusal::Gone(GoneReason::Deleted));
    let withdrawn = ScriptedResult::Rejection(Refusal::not_run(Reason::AccessWithdrawn));
    for scripted in [401, 403, 404, 405, 501].map(ScriptedResult::Status).into_iter().chain([gone, withdrawn])
    {
        let mut client = listener(&[], StreamEnd::Clean, &[scripted]);
        assert_eq!(client.read_for(SHORT).await.0, format!("{OWN_ID}\n{RECONNECT_HINT}"));
        assert_eq!((client.has_ended(), client.attempts().len()), (true, 1));
    }
}

#[tokio::test(start_paused = true)]
async fn stranded_node_sends_its_client_elsewhere() {
    let mut client = listener(&[], LOST, &[UNDELIVERED]);
    client.strand();
    assert_eq!(client.read_for(SHORT).await.0, format!("{OWN_ID}\n{RECONNECT_HINT}"));
}

#[tokio::test(start_paused = true)]
async fn server_that_keeps_ending_streams_is_asked_less_often() {
    let fruitless = ScriptedResult::Stream(&["data: hello\n\n"], StreamEnd::Clean);
    let mut client = listener(&[], StreamEnd::Clean, &[fruitless]);
    client.read_for(Duration::from_secs(50)).await;
    assert_eq!(pauses_s(&client), [2, 4, 8, 15, 15]);
    assert_eq!(client.outcome_count("resumed"), 0, "no owner was lost");
}

#[tokio::test(start_paused = true)]
async fn polled_server_sets_the_pace() {
    let script = [
        ScriptedResult::Stream(&["id: 1\ndata: \n\n"], StreamEnd::Clean),
        ScriptedResult::Stream(&["id: 2\ndata: \n\n"], StreamEnd::Clean),
        ScriptedResult::Stream(&["id: 3\nretry: 7000\ndata: \n\n"], StreamEnd::Clean),
        REOPENED,
    ];
    let mut client = listener(&[], StreamEnd::Clean, &script);
    client.read_for(LONG).await;
    assert_eq!(pauses_s(&client), [1, 1, 7]);
    assert_eq!(client.attempts(), ["", "1", "2", "3"]);
}

#[tokio::test(start_paused = true)]
async fn each_stream_has_a_new_event_id() {
    for (presented, source, expected) in [
        ("", "", "rw4294967295s.7."),
        ("rw4294967295s.6.", "\u{feff}data: a\n\n", "rw4294967295s.7."),
        ("rw0s.1", "", "rw4294967295s.7.rw0s.1"),
        ("rw0s.1", "id: rw0s.1\ndata: \n\n", "rw4294967295s.7.rw0s.1"),
        ("rw4294967295s.6.rw0s.1", "", "rw0s.1"),
        ("rw0s.1", "id: rw0s.2\ndata: a\n\n", "rw0s.2"),
    ] {
        for accepts_priming in [true, false] {
            let body = scripted_body(&[source], StreamEnd::Open);
            let mut client = Client::new(Calls::None, body, &[]).listening(presented, accepts_priming);
            let (text, _) = client.read_for(SHORT).await;
            if accepts_priming {
                let last_id = text.lines().rev().find_map(|line| line.strip_prefix("id: "));
                assert_eq!(last_id, Some(expected), "{presented} {source:?}");
            } else {
                assert_eq!(text, source.trim_start_matches('\u{feff}'));
            }
            client.start_drain();
            assert_eq!(client.read_for(SHORT).await.0, format!("id: {expected}\n{RECONNECT_HINT}"));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn displaced_stream_does_not_come_back() {
    let mut client = listener(&[], StreamEnd::BodyError(BodyError::Displaced), &[REOPENED]);
    client.read_for(LONG).await;
    assert!(client.has_ended() && client.attempts().is_empty());
}
