//! Tests of what a client receives when its stream breaks, on tokio's paused clock.

mod call_ids;
mod client;
mod notifications;

use super::router_resumer::make_resume_request;
use super::*;
use crate::front::response::events::BUFFERED_LEN_MAX;
use crate::routed_request::Affinity;
use client::{Client, ScriptedResult, StreamEnd, scripted_body};
use hyper::header::{HeaderName, HeaderValue};
use hyper::{Method, header};
use proto::wire::GoneReason;
use ringway_config::Route;
use ringway_config::test_util::route_without_upstreams;
use ringway_http::headers::{Headers, LAST_EVENT_ID, SESSION_ID};
use ringway_mcp::{self as mcp, Calls};
use ringway_runtime::MutexExt;

const PRIMING: &str = "id: 1\ndata: \n\n";
const ANSWER: &str = "data: {\"jsonrpc\":\"2.0\",\"id\":7,\"result\":{}}\n\n";
const ERROR: &str = "event: message\ndata: {\"jsonrpc\":\"2.0\",\"id\":7,\"error\"";
const RECONNECT_HINT: &str = "retry: 1000\n\n";

fn calls() -> Calls {
    mcp::peek(br#"{"jsonrpc":"2.0","id":7,"method":"tools/call"}"#, false).expect("a request").calls
}

/// Returns what a client receives of a stream that can't be resumed, and whether it was reset.
async fn received(chunks: &[&str], calls: Calls, end: Option<BodyError>) -> (String, bool) {
    let end = end.map_or(StreamEnd::Clean, StreamEnd::BodyError);
    Client::new(calls, scripted_body(chunks, end), &[]).read_for(LONG).await
}

const LOST: StreamEnd = StreamEnd::BodyError(BodyError::Hop);
const UNDELIVERED: ScriptedResult =
    ScriptedResult::Rejection(Refusal::Undelivered { reason: Reason::OwnerUnreachable, may_have_run: false });
const LONG: Duration = Duration::from_secs(120);
const SHORT: Duration = Duration::from_secs(10);

#[tokio::test(start_paused = true)]
async fn call_broken_before_response_gets_error() {
    let (text, reset) = received(&[PRIMING, "data: {\"jsonrpc\":"], calls(), Some(BodyError::Hop)).await;
    assert!(!reset);
    assert!(text.starts_with(&format!("{PRIMING}{ERROR}")), "{text}");
    assert!(text.contains("\"mayHaveRun\":true") && text.contains("owner_broke"), "{text}");
}

#[tokio::test(start_paused = true)]
async fn clean_end_without_response_gets_error() {
    let (text, reset) = received(&["data: {}\n\n"], calls(), None).await;
    assert!(!reset && text.contains("upstream_broke"), "{text}");
}

#[tokio::test(start_paused = true)]
async fn client_that_can_resume_gets_no_error() {
    let script = [ScriptedResult::Stream(&[ANSWER], StreamEnd::Clean)];
    let mut client = Client::new(calls(), scripted_body(&[PRIMING], StreamEnd::Clean), &script);
    assert_eq!(client.read_for(LONG).await, (PRIMING.to_owned(), false));
    assert!(client.attempts().is_empty());
}

#[tokio::test(start_paused = true)]
async fn call_whose_upstream_breaks_gets_its_result_or_an_error() {
    let lost = ScriptedResult::Rejection(Refusal::maybe_run(Reason::OwnerLost));
    for (scripted, expected) in
        [(ScriptedResult::Stream(&[ANSWER], StreamEnd::Clean), ANSWER), (lost, "upstream_broke")]
    {
        let broken = scripted_body(&[PRIMING], StreamEnd::BodyError(BodyError::Upstream));
        let mut client = Client::new(calls(), broken, &[scripted]);
        let (text, reset) = client.read_for(LONG).await;
        assert!(!reset && text.contains(expected), "{text}");
    }
}

#[tokio::test(start_paused = true)]
async fn completed_call_gets_no_second_response() {
    let (head, tail) = ANSWER.split_at(20);
    for chunks in [[ANSWER, ""], [head, tail], [ANSWER, ": ping\n\n"], [PRIMING, ANSWER]] {
        for end in [StreamEnd::Clean, LOST, StreamEnd::BodyError(BodyError::Upstream)] {
            let mut client = Client::new(calls(), scripted_body(&chunks, end), &[UNDELIVERED]);
            assert_eq!(client.read_for(LONG).await, (chunks.concat(), false));
            assert!(client.attempts().is_empty());
        }
    }
}

#[tokio::test(start_paused = true)]
async fn broken_standalone_stream_ends_with_retry_hint() {
    let (text, reset) = received(&["data: 1\n\n"], Calls::None, Some(BodyError::Hop)).await;
    assert_eq!((text, reset), (format!("data: 1\n\n{RECONNECT_HINT}"), false));
}

#[tokio::test(start_paused = true)]
async fn stream_broken_in_oversized_event_is_reset() {
    let long = format!("data: {}", "x".repeat(BUFFERED_LEN_MAX + 1));
    let mut client = Client::new(calls(), scripted_body(&[PRIMING, &long, "yy"], LOST), &[UNDELIVERED]);
    let (text, reset) = client.read_for(LONG).await;
    assert_eq!((text.len(), reset), (PRIMING.len() + long.len() + 2, true));
    let mut standalone = Client::new(Calls::None, scripted_body(&[PRIMING, &long], LOST), &[UNDELIVERED]);
    assert!(standalone.read_for(LONG).await.1);
    assert!(client.attempts().is_empty() && standalone.attempts().is_empty());
}

#[tokio::test(start_paused = true)]
async fn oversized_response_is_not_followed_by_error() {
    let response = format!("data: {{\"id\":7,\"result\":\"{}\"}}", "x".repeat(BUFFERED_LEN_MAX + 1));
    for chunks in [
        [PRIMING, &response, "\n\n"],
        ["", &response, "\n\n: ping\n\n"],
        ["", "", &format!("{response}\n\n")],
    ] {
        assert_eq!(received(&chunks, calls(), None).await, (chunks.concat(), false));
    }
    let (text, reset) = received(&[&response, "\n\n"], calls(), Some(BodyError::Hop)).await;
    assert_eq!((text, reset), (format!("{response}\n\n"), false));
    let (_, reset) = received(&[ANSWER, &response, "\n\n"], calls(), Some(BodyError::Hop)).await;
    assert!(!reset, "the answer had come before");
}

#[tokio::test(start_paused = true)]
async fn call_gets_one_answer_after_oversized_notification() {
    let long = format!("data: {{\"method\":\"m\",\"params\":\"{}\"}}", "x".repeat(BUFFERED_LEN_MAX));
    for error in [None, Some(BodyError::Upstream), Some(BodyError::Hop)] {
        for (rest, errors) in [("x", 1), ("\n\n", 1), (&format!("\n\n{ANSWER}"), 0)] {
            let (text, reset) = received(&[&long, rest], calls(), error).await;
            assert_eq!((text.matches("-31001").count(), reset), (errors, false), "{rest:?} {error:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn stream_resumes_after_last_complete_event() {
    let first = scripted_body(&["id: 1\ndata: a\n\nid: 2\nda"], LOST);
    let script = ScriptedResult::Stream(&["id: 2\ndata: b\n\n", "id: 3\ndata: c\n\n"], StreamEnd::Open);
    let mut client = Client::new(Calls::None, first, &[script]);
    let (text, reset) = client.read_for(SHORT).await;
    assert_eq!(text, "id: 1\ndata: a\n\nid: 2\ndata: b\n\nid: 3\ndata: c\n\n");
    assert!(!reset && !client.has_ended());
    assert_eq!((client.attempts(), client.outcome_count("resumed")), (vec!["1".to_owned()], 1));
}

#[tokio::test(start_paused = true)]
async fn stream_survives_repeated_breaks() {
    let script = [
        ScriptedResult::Stream(&["id: 2\ndata: b\n\n"], LOST),
        ScriptedResult::Stream(&[], LOST),
        ScriptedResult::Stream(&["id: 2\ndata: b\n\n", "id: 3\ndata: c\n\n"], LOST),
        ScriptedResult::Stream(&[], StreamEnd::Open),
    ];
    let mut client = Client::new(Calls::None, scripted_body(&["id: 1\ndata: a\n\n"], LOST), &script);
    let (text, _) = client.read_for(SHORT).await;
    assert_eq!(text, "id: 1\ndata: a\n\nid: 2\ndata: b\n\nid: 3\ndata: c\n\n");
    assert_eq!(client.attempts(), ["1", "2", "2", "3"]);
    assert!(!client.has_ended());
}

#[tokio::test(start_paused = true)]
async fn stream_without_ids_is_reopened() {
    let script = ScriptedResult::Stream(&["data: b\n\n"], StreamEnd::Open);
    let mut client = Client::new(Calls::None, scripted_body(&["data: a\n\n"], LOST), &[script]);
    assert_eq!(client.read_for(SHORT).await.0, "data: a\n\ndata: b\n\n");
    assert_eq!(client.attempts(), [""]);
}

#[tokio::test(start_paused = true)]
async fn temporary_rejection_is_retried_with_backoff() {
    let script = [
        UNDELIVERED,
        ScriptedResult::Status(409),
        ScriptedResult::Status(503),
        ScriptedResult::Stream(&["data: b\n\n"], StreamEnd::Open),
    ];
    let mut client = Client::new(Calls::None, scripted_body(&[PRIMING], LOST), &script);
    assert_eq!(client.read_for(SHORT).await.0, format!("{PRIMING}data: b\n\n"));
    let attempt_log = client.attempts.locked();
    let pauses: Vec<_> = attempt_log.windows(2).map(|two| two[1].1.duration_since(two[0].1)).collect();
    assert_eq!(pauses.iter().map(Duration::as_millis).collect::<Vec<_>>(), [250, 500, 1000]);
}

#[tokio::test(start_paused = true)]
async fn permanent_rejection_ends_stream_at_once() {
    let lost = Refusal::not_run(Reason::OwnerLost);
    for scripted in [
        ScriptedResult::Rejection(Refusal::Gone(GoneReason::LostOwner)),
        ScriptedResult::Rejection(lost),
        ScriptedResult::Status(404),
        ScriptedResult::Status(405),
        ScriptedResult::Status(401),
        ScriptedResult::Status(200),
        ScriptedResult::Stream(&[], StreamEnd::Clean),
    ] {
        let since = Instant::now();
        let mut client = Client::new(Calls::None, scripted_body(&[PRIMING], LOST), &[scripted]);
        assert_eq!(client.read_for(LONG).await, (format!("{PRIMING}{RECONNECT_HINT}"), false));
        assert!(since.elapsed() < REATTACH_PAUSE_MIN && client.has_ended());
        assert_eq!(client.outcome_count("given_up"), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn unresumable_stream_ends_at_deadline() {
    const EVENT: &str = "id: 1\ndata: a\n\n";
    for scripted in [UNDELIVERED, ScriptedResult::Hang, ScriptedResult::Stream(&[], LOST)] {
        let since = Instant::now();
        let mut client = Client::new(Calls::None, scripted_body(&[EVENT], LOST), &[scripted]);
        let (text, reset) = client.read_for(LONG).await;
        assert_eq!((text.replace(": \n\n", ""), reset), (format!("{EVENT}{RECONNECT_HINT}"), false));
        assert!(since.elapsed() <= STANDALONE_OUTAGE_MAX);
        assert!(since.elapsed() > STANDALONE_OUTAGE_MAX - REATTACH_PAUSE_MAX * 2);
        assert_eq!(client.outcome_count("given_up"), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn keep_alive_comments_are_sent_between_events_only() {
    let duration = Duration::from_secs(40);
    let mut client = Client::new(Calls::None, scripted_body(&["data: a\n\ndata:"], StreamEnd::Open), &[]);
    assert_eq!(client.read_for(duration).await.0, "data: a\n\n: \n\n: \n\n");
    let mut reattaching =
        Client::new(Calls::None, scripted_body(&["data: a\n\n"], LOST), &[ScriptedResult::Hang]);
    assert_eq!(reattaching.read_for(duration).await.0, "data: a\n\n: \n\n: \n\n");
    let long = format!("data: {}", "x".repeat(BUFFERED_LEN_MAX + 1));
    let mut client = Client::new(Calls::None, scripted_body(&[&long], StreamEnd::Open), &[]);
    assert_eq!(client.read_for(duration).await.0, long);
    let mut client = Client::new(calls(), scripted_body(&[PRIMING], StreamEnd::Open), &[]);
    assert_eq!(client.read_for(duration).await.0, format!("{PRIMING}: \n\n: \n\n"), "a call may take long");
}

#[tokio::test(start_paused = true)]
async fn drain_ends_standalone_streams() {
    for (first, script) in
        [(StreamEnd::Open, ScriptedResult::Hang), (LOST, ScriptedResult::Hang), (LOST, UNDELIVERED)]
    {
        let mut client = Client::new(Calls::None, scripted_body(&[PRIMING], first), &[script]);
        assert_eq!(client.read_for(Duration::from_secs(3)).await.0, PRIMING);
        client.start_drain();
        assert_eq!(client.read_for(SHORT).await, (format!("id: 1\n{RECONNECT_HINT}"), false));
        assert!(client.has_ended());
    }

    let mut unnumbered =
        Client::new(Calls::None, scripted_body(&["data: a\n\ndata: b"], StreamEnd::Open), &[]);
    assert_eq!(unnumbered.read_for(SHORT).await.0, "data: a\n\n");
    unnumbered.start_drain();
    assert_eq!(unnumbered.read_for(SHORT).await, (RECONNECT_HINT.to_owned(), false));
}

#[tokio::test(start_paused = true)]
async fn call_outlasting_drain_resumes_or_gets_error() {
    for (first, expected_first, expected_last) in [
        (PRIMING, PRIMING, format!("id: 1\n{RECONNECT_HINT}")),
        ("id: 1\ndata: \n\ndata: {", PRIMING, format!("id: 1\n{RECONNECT_HINT}")),
        ("data: {}\n\n", "data: {}\n\n", ERROR.to_owned()),
        ("", "", ERROR.to_owned()),
    ] {
        let mut client = Client::new(calls(), scripted_body(&[first], StreamEnd::Open), &[]);
        client.start_drain();
        let early = client.read_for(SHORT).await;
        assert_eq!(early, (expected_first.to_owned(), false), "before the last moment");
        client.drain_signal.abort_requests();
        let (last, reset) = client.read_for(SHORT).await;
        assert!(!reset && last.starts_with(&expected_last) && client.has_ended(), "{last}");
    }

    let mut answered = Client::new(calls(), scripted_body(&[PRIMING, ANSWER], StreamEnd::Open), &[]);
    assert_eq!(answered.read_for(SHORT).await.0, format!("{PRIMING}{ANSWER}"));
    answered.drain_signal.abort_requests();
    assert_eq!(answered.read_for(SHORT).await, (String::new(), false));
}

#[tokio::test(start_paused = true)]
async fn call_gets_response_from_resumed_stream() {
    let script = [
        UNDELIVERED,
        ScriptedResult::Status(400),
        ScriptedResult::Stream(&[], StreamEnd::Clean),
        ScriptedResult::Stream(&[PRIMING, "id: 2\ndata: {}\n\n", ANSWER], StreamEnd::Clean),
    ];
    let mut client = Client::new(calls(), scripted_body(&[PRIMING, "id: 2\nda"], LOST), &script);
    let (text, reset) = client.read_for(LONG).await;
    assert_eq!((text, reset), (format!("{PRIMING}{PRIMING}id: 2\ndata: {{}}\n\n{ANSWER}"), false));
    assert_eq!((client.attempts(), client.outcome_count("resumed")), (vec!["1".to_owned(); 4], 1));
    assert_eq!(client.outcome_count("given_up"), 0);
}

#[tokio::test(start_paused = true)]
async fn unresumable_call_gets_exactly_one_error() {
    let gone = ScriptedResult::Rejection(Refusal::Gone(GoneReason::LostUpstream));
    let cases = [
        (gone, 0),
        (ScriptedResult::Status(405), 0),
        (ScriptedResult::Status(400), 5),
        (ScriptedResult::Stream(&[], StreamEnd::Clean), 5),
        (ScriptedResult::Stream(&[], StreamEnd::BodyError(BodyError::Upstream)), 5),
        (UNDELIVERED, 5),
        (ScriptedResult::Hang, 15),
    ];
    for (scripted, seconds) in cases {
        let since = Instant::now();
        let mut client = Client::new(calls(), scripted_body(&[PRIMING], LOST), &[scripted]);
        let (text, reset) = client.read_for(LONG).await;
        let text = text.replace("\n: \n", ""); // keep-alive comments
        assert!(text.starts_with(&format!("{PRIMING}{ERROR}")), "{text}");
        assert!(text.contains("\"mayHaveRun\":true") && text.contains("owner_broke"), "{text}");
        assert_eq!((text.matches("\"error\"").count(), reset), (1, false), "{text}");
        assert!(
            since.elapsed() <= Duration::from_secs(seconds) + REATTACH_PAUSE_MIN,
            "{:?}",
            since.elapsed()
        );
        assert_eq!((client.outcome_count("resumed"), client.outcome_count("given_up")), (0, 1));
    }
}

#[tokio::test(start_paused = true)]
async fn displaced_stream_idles_before_reconnect_hint() {
    let displaced = StreamEnd::BodyError(BodyError::Displaced);
    let mut client =
        Client::new(Calls::None, scripted_body(&[PRIMING, "data: half"], displaced), &[ScriptedResult::Hang]);
    assert_eq!(client.read_for(SHORT).await, (PRIMING.to_owned(), false));
    assert!(!client.has_ended());
    let (rest, reset) = client.read_for(LONG).await;
    assert_eq!((rest.replace(": \n\n", ""), reset), (RECONNECT_HINT.to_owned(), false));
    assert!(client.has_ended() && client.attempts().is_empty());
    assert_eq!((client.outcome_count("resumed"), client.outcome_count("given_up")), (0, 0));
}

#[tokio::test(start_paused = true)]
async fn displaced_call_ends_without_error() {
    let displaced = StreamEnd::BodyError(BodyError::Displaced);
    let mut client = Client::new(calls(), scripted_body(&[PRIMING], displaced), &[ScriptedResult::Hang]);
    assert_eq!(client.read_for(SHORT).await, (PRIMING.to_owned(), false));
    assert!(client.has_ended() && client.attempts().is_empty());
}

#[tokio::test(start_paused = true)]
async fn call_without_event_id_is_not_resumed() {
    let mut client = Client::new(calls(), scripted_body(&["data: {}\n\n"], LOST), &[ScriptedResult::Hang]);
    let (text, _) = client.read_for(LONG).await;
    assert!(text.contains("owner_broke") && client.attempts().is_empty(), "{text}");
}

#[tokio::test(start_paused = true)]
async fn client_disconnect_cancels_attempt() {
    let mut client = Client::new(Calls::None, scripted_body(&[PRIMING], LOST), &[ScriptedResult::Hang]);
    assert_eq!(client.read_for(SHORT).await.0, PRIMING);
    let Client { stream, attempts, .. } = client;
    assert_eq!(Arc::strong_count(&attempts), 2, "an attempt is running");
    drop(stream);
    assert_eq!(Arc::strong_count(&attempts), 1);
}

#[test]
fn resume_request_is_get_with_last_event_id() {
    let route = Route { idle_timeout: LONG, ..route_without_upstreams() };
    let headers = [
        (header::CONTENT_TYPE, "application/json"),
        (header::CONTENT_LENGTH, "9"),
        (header::ACCEPT, "application/json, text/event-stream"),
        (header::AUTHORIZATION, "Bearer x"),
        (SESSION_ID.into(), "rw1.x"),
    ];
    let headers = headers.map(|(name, value)| (name, HeaderValue::from_static(value)));
    let mut request = RoutedRequest {
        affinity: Affinity::Anyone,
        headers: Headers::from_iter(headers),
        ..RoutedRequest::for_test(Arc::new(route))
    };
    for id in ["1", "2"] {
        make_resume_request(&mut request, ResumePoint::After(HeaderValue::from_static(id)), 2);
        assert_eq!(request.method, Method::GET);
        assert_eq!(request.headers[LAST_EVENT_ID], id);
    }

    make_resume_request(&mut request, ResumePoint::NewStream, 3);
    let expected = [
        (header::ACCEPT, "text/event-stream"),
        (header::AUTHORIZATION, "Bearer x"),
        (SESSION_ID.into(), "rw1.x"),
        (LAST_EVENT_ID.into(), "2"),
    ];
    let expected = expected.map(|(name, value)| (name, HeaderValue::from_static(value)));
    assert_eq!(request.headers, Headers::from_iter(expected));
}

#[test]
fn shrink_to_fit_preserves_headers() {
    let mut headers = Headers::new();
    for (name, value) in [("a", "1"), ("b", ""), ("a", "22")] {
        headers.append(HeaderName::from_static(name), HeaderValue::from_static(value));
    }
    let before = headers.clone();
    headers.shrink_to_fit();
    assert_eq!(headers, before);
}
