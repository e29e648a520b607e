use super::super::stream::FramedMessage;
use super::retention::{EVICTED_MAX, PENDING_LEN_MAX, RETAINED_LEN_MAX};
use super::*;
use crate::timers::{CANCEL_GRACE, LISTENER_TIMEOUT, STALL_TIMEOUT};
use ringway_mcp as mcp;
use ringway_mcp::CALL_RETENTION;
use serde_json::json;
use std::time::Duration;

/// A session's streams with a manual clock, driven as both client and server.
struct Harness {
    streams: Streams,
    now: Instant,
}

/// A client that is attached to a stream.
#[derive(Clone, Copy)]
struct Attachment {
    stream: StreamNo,
    reader: ReaderId,
}

impl Harness {
    fn new() -> Self {
        let now = Instant::now();
        let mut streams = Streams::new(0xab, now);
        streams.set_version("2025-11-25", true);
        Self { streams, now }
    }

    fn open(&mut self, format: ResponseFormat) -> Attachment {
        let (stream, reader) = self.streams.open_stream(format, self.now);
        Attachment { stream, reader }
    }

    fn detach(&mut self, client: Attachment) {
        self.streams.detach(client.stream, client.reader);
    }

    /// Adds a call on a new stream.
    fn call(&mut self, id: &str, token: Option<&str>, format: ResponseFormat) -> Attachment {
        let attachment = self.open(format);
        self.streams
            .add_call(attachment.stream, raw(id), token.map(|token| Id::from_raw(raw(token))))
            .expect("a new call");
        self.streams.finish_adding_calls(attachment.stream, self.now);
        attachment
    }

    fn server_sends(&mut self, message: &str) {
        let message = Bytes::copy_from_slice(message.as_bytes());
        self.streams.handle_message(&Message::validate(&message).expect("JSON-RPC"), self.now);
    }

    fn respond(&mut self, id: &str) {
        self.server_sends(&format!(r#"{{"jsonrpc":"2.0","id":{id},"result":{{}}}}"#));
    }

    fn listen(&mut self, last_event: Option<&str>) -> Attachment {
        match self.streams.listen(last_event.map(str::as_bytes), self.now) {
            ListenOutcome::Stream(stream, reader) => Attachment { stream, reader },
            other @ (ListenOutcome::Over | ListenOutcome::Lost(_)) => panic!("{other:?}"),
        }
    }

    /// Drains a reader. The last entry says why it stopped.
    fn read(&mut self, client: Attachment) -> Vec<String> {
        let mut read = Vec::new();
        loop {
            match self.streams.take(client.stream, client.reader, self.now) {
                NextEvent::Event(FramedMessage::Whole(event)) => read.push(data(&event)),
                NextEvent::Event(FramedMessage::Parts { message, .. }) => {
                    read.push(format!("{} bytes", message.len()))
                }
                last @ (NextEvent::Nothing | NextEvent::End | NextEvent::Broken) => {
                    read.push(format!("{last:?}"));
                    return read;
                }
            }
        }
    }

    /// Whether the tracked memory equals the sum over all streams.
    fn is_usage_consistent(&self) -> bool {
        let usages = self.streams.streams.values().map(BridgedStream::usage);
        let sum = usages.fold(BufferUsage::default(), |sum, usage| BufferUsage {
            pending: sum.pending + usage.pending,
            retained: sum.retained + usage.retained,
        });
        sum == self.streams.usage
    }

    fn failed_request_ids(&mut self) -> Vec<String> {
        self.streams.take_effects().failed_requests.iter().map(|id| id.get().to_owned()).collect()
    }
}

fn raw(json: &str) -> &RawValue {
    serde_json::from_str(json).expect("JSON")
}

fn data(event: &Bytes) -> String {
    let text = std::str::from_utf8(event).expect("text");
    text.split_once("data: ").map_or(text, |(_, data)| data).trim().to_owned()
}

const LOG: &str = r#"{"jsonrpc":"2.0","method":"notifications/message","params":{"data":"x"}}"#;
const TOOLS: &str = r#"{"jsonrpc":"2.0","method":"notifications/tools/list_changed"}"#;

fn server_request(id: &str) -> String {
    format!(r#"{{"jsonrpc":"2.0","id":{id},"method":"roots/list"}}"#)
}

fn large_request(id: impl std::fmt::Display, len: usize) -> String {
    format!(r#"{{"jsonrpc":"2.0","id":{id},"method":"a","params":"{}"}}"#, "x".repeat(len))
}

fn progress(token: &str) -> String {
    format!(
        r#"{{"jsonrpc":"2.0","method":"notifications/progress","params":{{"progressToken":{token},"progress":1}}}}"#
    )
}

#[test]
fn each_message_goes_to_exactly_one_stream() {
    /// The streams that exist when the message arrives.
    #[derive(Clone, Copy)]
    struct Scenario {
        standalone_was_read: bool,
        /// Calls with ids 1, 2, ... and tokens "a", "b", ...
        calls: &'static [(&'static str, ResponseFormat, bool)],
    }

    const E: ResponseFormat = ResponseFormat::Events;
    let nothing = Scenario { standalone_was_read: false, calls: &[] };
    let listens = Scenario { standalone_was_read: true, calls: &[] };
    let one = Scenario { standalone_was_read: true, calls: &[("1", E, true)] };
    let one_as_json = Scenario { standalone_was_read: true, calls: &[("1", ResponseFormat::Json, true)] };
    let one_of_each =
        Scenario { standalone_was_read: true, calls: &[("1", E, true), ("2", ResponseFormat::Json, true)] };
    let two = Scenario { standalone_was_read: true, calls: &[("1", E, true), ("2", E, true)] };
    let two_without_listener =
        Scenario { standalone_was_read: false, calls: &[("1", E, true), ("2", E, true)] };
    let one_left = Scenario { standalone_was_read: true, calls: &[("1", E, false), ("2", E, true)] };
    let gone = Scenario { standalone_was_read: true, calls: &[("1", E, false)] };
    let gone_without_listener = Scenario { standalone_was_read: false, calls: &[("1", E, false)] };

    for (index, (scenario, message, expected)) in [
        (nothing, LOG.to_owned(), 0),
        (listens, LOG.to_owned(), 0),
        (one, LOG.to_owned(), 1),
        (one, server_request("1"), 1),
        (one, TOOLS.to_owned(), 0),
        (
            one,
            r#"{"jsonrpc":"2.0","method":"notifications/resources/updated","params":{"uri":"a:b"}}"#.into(),
            0,
        ),
        (one_as_json, LOG.to_owned(), 0),
        (one_as_json, progress("\"t1\""), 0),
        (one_of_each, LOG.to_owned(), 1),
        (two, LOG.to_owned(), 0),
        (two, server_request("\"x\""), 0),
        (two, progress("\"t1\""), 1),
        (two, progress("\"t2\""), 2),
        (two_without_listener, server_request("1"), 2),
        (two_without_listener, TOOLS.to_owned(), 0),
        (one_left, LOG.to_owned(), 2),
        (one_left, progress("\"t1\""), 1),
        (gone, LOG.to_owned(), 0),
        (gone_without_listener, LOG.to_owned(), 1),
    ]
    .into_iter()
    .enumerate()
    {
        let mut harness = Harness::new();
        if scenario.standalone_was_read {
            harness.listen(None);
        }
        for (id, format, is_read) in scenario.calls {
            let client = harness.call(id, Some(&format!("\"t{id}\"")), *format);
            if !is_read {
                harness.detach(client);
            }
        }
        harness.server_sends(&message);
        let streams = harness.streams.streams.values();
        let got: Vec<_> =
            streams.filter(|stream| stream.unread_cost() > 0).map(BridgedStream::number).collect();
        assert_eq!(got, [StreamNo(expected)], "case {index}: {message}");
        assert!(harness.is_usage_consistent());
    }
}

#[test]
fn only_tasks_get_progress_after_response() {
    let mut harness = Harness::new();
    let standalone = harness.listen(None);
    for id in ["1", "2"] {
        harness.call(id, Some(id), ResponseFormat::Events);
    }
    harness.respond("1");
    harness.server_sends(r#"{"jsonrpc":"2.0","id":2,"result":{"task":{"taskId":"a","status":"working"}}}"#);
    for token in ["1", "2", "3"] {
        harness.server_sends(&progress(token));
    }
    assert_eq!(harness.read(standalone), [progress("2"), "Nothing".into()]);
}

#[test]
fn string_and_number_ids_are_distinct() {
    let mut harness = Harness::new();
    let number = harness.call("1", Some("1"), ResponseFormat::Events);
    let text = harness.call("\"1\"", Some("\"1\""), ResponseFormat::Events);
    harness.server_sends(&progress("\"1\""));
    harness.respond("1");
    assert_eq!(harness.read(number), [r#"{"jsonrpc":"2.0","id":1,"result":{}}"#, "End"]);
    assert_eq!(harness.read(text), [progress("\"1\""), "Nothing".into()]);
    assert_eq!(harness.streams.add_call(text.stream, raw("\"1\""), None), Err(AddCallError::InProgress));
    assert_eq!(harness.streams.add_call(text.stream, raw("1"), None), Ok(()), "the id is free again");
}

#[test]
fn batch_stream_ends_after_last_response() {
    let mut harness = Harness::new();
    let attachment = harness.open(ResponseFormat::Events);
    harness.streams.add_call(attachment.stream, raw("1"), None).expect("a call");
    harness.respond("1"); // before the second call is added
    harness.streams.add_call(attachment.stream, raw("2"), None).expect("a call");
    harness.streams.finish_adding_calls(attachment.stream, harness.now);
    assert_eq!(harness.read(attachment).last().map(String::as_str), Some("Nothing"));
    harness.respond("2");
    harness.respond("2");
    assert_eq!(harness.read(attachment).len(), 2, "the answer and the end");
}

#[test]
fn server_cancellation_follows_its_request_stream() {
    let mut harness = Harness::new();
    harness.listen(None);
    let first = harness.call("1", None, ResponseFormat::Events);
    harness.server_sends(&server_request("7"));
    let second = harness.call("2", None, ResponseFormat::Events);
    let cancels = r#"{"jsonrpc":"2.0","method":"notifications/cancelled","params":{"requestId":7}}"#;
    harness.server_sends(cancels);
    assert_eq!(harness.read(first), [server_request("7"), cancels.into(), "Nothing".into()]);
    assert_eq!(harness.read(second), ["Nothing"]);
    assert!(!harness.streams.complete_server_request(raw("7")), "the request was withdrawn");
}

#[test]
fn bridge_answers_ping_only_without_reader() {
    let ping = r#"{"jsonrpc":"2.0","id":7,"method":"ping"}"#;
    let mut harness = Harness::new();
    harness.server_sends(ping);
    assert_eq!(harness.streams.take_effects().pings.len(), 1);

    let standalone = harness.listen(None);
    harness.server_sends(ping);
    assert!(harness.streams.take_effects().pings.is_empty());
    assert_eq!(harness.read(standalone), [ping, "Nothing"]);
}

#[test]
fn server_request_fails_if_client_never_listens() {
    let mut harness = Harness::new();
    harness.server_sends(&server_request("7"));
    harness.server_sends(TOOLS);
    harness.streams.handle_timeouts(harness.streams.deadline().expect("a deadline"));
    assert_eq!(harness.failed_request_ids(), ["7"]);

    harness.server_sends(&server_request("8"));
    let interrupted = harness.listen(None);
    harness.detach(interrupted);
    harness.server_sends(&server_request("9"));
    harness.streams.handle_timeouts(harness.now + 10 * LISTENER_TIMEOUT);
    let standalone = harness.listen(None);
    assert_eq!(harness.read(standalone), [TOOLS, &server_request("8"), &server_request("9"), "Nothing"]);
}

#[test]
fn waiting_request_moves_to_next_event_stream() {
    let mut harness = Harness::new();
    harness.server_sends(&server_request("7"));
    let calls = [("1", ResponseFormat::Json), ("2", ResponseFormat::Events)].map(|(id, format)| {
        let call = harness.call(id, None, format);
        harness.streams.move_waiting_requests(call.stream, harness.now);
        harness.read(call)
    });
    assert_eq!(calls.concat(), ["Nothing", &server_request("7"), "Nothing"]);

    harness.streams.handle_timeouts(harness.now + LISTENER_TIMEOUT);
    assert!(harness.is_usage_consistent() && harness.streams.complete_server_request(raw("7")));
    let standalone = harness.listen(None);
    assert_eq!(harness.read(standalone), ["Nothing"]);
}

#[test]
fn server_request_accepts_only_one_response() {
    let mut harness = Harness::new();
    harness.server_sends(&server_request("7"));
    assert!(!harness.streams.complete_server_request(raw("\"7\"")));
    assert!(harness.streams.complete_server_request(raw("7")));
    assert!(!harness.streams.complete_server_request(raw("7")));
}

#[test]
fn full_queue_drops_notifications_before_requests() {
    let mut harness = Harness::new();
    let long =
        format!(r#"{{"jsonrpc":"2.0","method":"notifications/message","params":"{}"}}"#, "x".repeat(400_000));
    harness.server_sends(&server_request("1"));
    for _ in 0..5 {
        harness.server_sends(&long);
    }

    harness.server_sends(&server_request("2"));
    assert!(harness.is_usage_consistent() && harness.streams.usage.retained <= QUEUE_LEN_MAX);
    assert!(harness.failed_request_ids().is_empty());
    let standalone = harness.listen(None);
    let held = format!("{} bytes", long.len());
    let expected = [server_request("1"), held.clone(), held, server_request("2"), "Nothing".into()];
    assert_eq!(harness.read(standalone), expected);
    harness.detach(standalone);

    harness.server_sends(&large_request(3, QUEUE_LEN_MAX));
    assert_eq!(harness.failed_request_ids(), ["3"]);

    for id in 4..8 {
        harness.server_sends(&large_request(id, 400_000));
    }
    assert_eq!(harness.failed_request_ids(), ["6", "7"], "requests are not dropped for one another");
    assert!(!harness.streams.complete_server_request(raw("6")));
    assert!(harness.streams.complete_server_request(raw("4")));
}

#[test]
fn new_listener_replaces_old_one_and_gets_unread_events() {
    let mut harness = Harness::new();
    let older = harness.listen(None);
    harness.server_sends(TOOLS);
    assert_eq!(harness.read(older), [TOOLS, "Nothing"]);
    harness.server_sends(LOG);
    let newer = harness.listen(None);
    assert_eq!(harness.read(older), ["End"]);

    harness.detach(older);
    assert_eq!(harness.read(newer), [LOG, "Nothing"]);
    let again = harness.listen(Some("ab-0-0"));
    assert_eq!(harness.read(again), [TOOLS, LOG, "Nothing"], "replay starts after the given event");
    for foreign in ["no id of ours", "cd-0-7", "rw1.ab-0-7"] {
        let listener = harness.listen(Some(foreign));
        assert_eq!(listener.stream, STANDALONE, "{foreign}");
        assert_eq!(harness.read(listener), ["Nothing"], "{foreign}");
    }
    let outcome = harness.streams.listen(Some(b"cd-1-0"), harness.now);
    assert_eq!(outcome, ListenOutcome::Over, "the call belongs to an earlier session");
}

#[test]
fn resuming_call_does_not_affect_standalone_stream() {
    let mut harness = Harness::new();
    let standalone = harness.listen(None);
    let call = harness.call("1", Some("1"), ResponseFormat::Events);
    let priming = harness.streams.priming_event(call.stream);
    assert_eq!(priming.as_deref(), Some(&b"id: ab-1-0\nretry: 1000\ndata: \n\n"[..]));

    harness.server_sends(&progress("1"));
    harness.detach(call);
    harness.respond("1");
    let resumed = harness.listen(Some("ab-1-0"));
    assert_eq!(harness.read(resumed).len(), 3, "progress, the answer, the end");

    let once_more = harness.listen(Some("ab-1-1"));
    assert_eq!(harness.read(resumed), ["End"], "the newest reader wins");
    assert_eq!(harness.read(once_more).len(), 2);
    assert_eq!(harness.streams.listen(Some(b"ab-1-2"), harness.now), ListenOutcome::Over);
    assert_eq!(harness.streams.listen(Some(b"ab-9-1"), harness.now), ListenOutcome::Over, "unknown stream");
    assert_eq!(harness.read(standalone), ["Nothing"]);
}

#[test]
fn resuming_evicted_response_returns_error() {
    let mut harness = Harness::new();
    let call = harness.call("\"x\"", None, ResponseFormat::Events);
    harness.respond("\"x\"");
    harness.detach(call);
    harness.now += CALL_RETENTION;
    assert_eq!(harness.streams.deadline(), Some(harness.now));

    harness.streams.handle_timeouts(harness.now);
    assert_eq!(harness.streams.usage, BufferUsage::default());
    let ListenOutcome::Lost(events) = harness.streams.listen(Some(b"ab-1-0"), harness.now) else {
        panic!("lost")
    };
    let event = mcp::split_events(&events).next().expect("an event");
    let error: serde_json::Value = serde_json::from_slice(&event.data).expect("JSON");
    assert_eq!((&error["id"], &error["error"]["data"]["mayHaveRun"]), (&json!("x"), &json!(true)));
    assert_eq!(event.id, Some(&b"ab-1-1"[..]));

    let outcome = harness.streams.listen(Some(b"ab-1-1"), harness.now);
    assert_eq!(outcome, ListenOutcome::Over, "the error is sent only once");
    for _ in 0..EVICTED_MAX {
        let client = harness.call("1", None, ResponseFormat::Events);
        harness.respond("1");
        harness.detach(client);
    }
    harness.streams.handle_timeouts(harness.now + CALL_RETENTION);
    assert_eq!(harness.streams.listen(Some(b"ab-1-0"), harness.now), ListenOutcome::Over);
}

#[test]
fn delivered_standalone_events_expire() {
    let mut harness = Harness::new();
    let standalone = harness.listen(None);
    harness.server_sends(LOG);
    harness.read(standalone);
    assert!(harness.streams.usage.retained > 0);
    harness.now += CALL_RETENTION;
    assert_eq!(harness.streams.deadline(), Some(harness.now));
    harness.streams.handle_timeouts(harness.now);
    assert_eq!((harness.streams.usage, harness.streams.deadline()), (BufferUsage::default(), None));
}

#[test]
fn reused_progress_token_belongs_to_later_call() {
    let mut harness = Harness::new();
    harness.call("1", Some("7"), ResponseFormat::Events);
    let later = harness.call("2", Some("7"), ResponseFormat::Events);
    harness.respond("1");
    harness.server_sends(&progress("7"));
    assert_eq!(harness.read(later), [progress("7"), "Nothing".into()]);
}

#[test]
fn retention_limit_evicts_oldest_ended_stream() {
    let mut harness = Harness::new();
    let response =
        |id: usize| format!(r#"{{"jsonrpc":"2.0","id":{id},"result":"{}"}}"#, "x".repeat(1_000_000));
    let waiting = harness.call("100", Some("1"), ResponseFormat::Events);
    harness.server_sends(&progress("1"));
    let attachments: Vec<_> =
        (1..=6).map(|id| harness.call(&id.to_string(), None, ResponseFormat::Events)).collect();

    for (id, client) in (1..=6).zip(&attachments) {
        harness.detach(*client);
        harness.server_sends(&response(id));
        assert!(harness.is_usage_consistent() && harness.streams.usage.retained <= RETAINED_LEN_MAX);
    }
    assert!(matches!(harness.streams.listen(Some(b"ab-3-0"), harness.now), ListenOutcome::Lost(_)));

    let kept = harness.listen(Some("ab-4-0"));
    assert_eq!(harness.read(kept).len(), 2);
    assert_eq!(harness.read(waiting), [progress("1"), "Nothing".into()]);
}

#[test]
fn evicted_server_requests_are_failed() {
    let mut harness = Harness::new();
    let client = harness.call("1", None, ResponseFormat::Events);
    harness.detach(client);

    for id in 1..=5 {
        harness.server_sends(&large_request(id, 1_000_000));
    }
    assert_eq!(harness.failed_request_ids(), ["1", "2", "3", "4", "5"]);
    assert!(harness.is_usage_consistent());

    harness.respond("1");
    let resumed = harness.listen(Some("ab-1-0"));
    assert_eq!(harness.read(resumed).len(), 2, "the answer and the end");
}

#[test]
fn stalled_reader_is_detached_when_buffer_is_full() {
    let mut harness = Harness::new();
    let slow = harness.call("1", Some("1"), ResponseFormat::Events);
    let quick = harness.call("2", None, ResponseFormat::Events);
    let long = format!(
        r#"{{"jsonrpc":"2.0","method":"notifications/progress","params":{{"progressToken":1,"x":"{}"}}}}"#,
        "x".repeat(PENDING_LEN_MAX)
    );
    assert_eq!(harness.streams.deadline(), None);

    harness.server_sends(&long);
    assert!(harness.streams.is_full());
    let due = harness.streams.deadline().expect("a time");
    assert_eq!(due, harness.now + STALL_TIMEOUT);
    harness.streams.handle_timeouts(harness.now);
    assert!(harness.streams.is_full());

    harness.now = due;
    harness.streams.take_effects();
    harness.streams.handle_timeouts(due);
    assert!(!harness.streams.is_full() && harness.is_usage_consistent());
    assert_eq!(harness.streams.take_effects().wake, [slow.reader]);
    assert_eq!(harness.read(slow), ["End"]);

    harness.respond("2");
    assert_eq!(harness.read(quick).len(), 2);
    let resumed = harness.listen(Some("ab-1-0"));
    assert_eq!(harness.read(resumed).len(), 2, "the stalled client can resume");
}

#[test]
fn cancelled_call_ends_without_server_response() {
    let mut harness = Harness::new();
    let silent = harness.call("1", None, ResponseFormat::Events);
    let answered = harness.call("2", None, ResponseFormat::Events);
    harness.streams.cancel(Id::from_raw(raw("1")), harness.now);
    harness.streams.cancel(Id::from_raw(raw("2")), harness.now);
    harness.streams.cancel(Id::from_raw(raw("3")), harness.now); // unknown id
    harness.streams.cancel(Id::from_raw(raw("1")), harness.now); // duplicate
    assert_eq!(harness.streams.cancelled.len(), 2);

    harness.respond("2");
    harness.now += CANCEL_GRACE;
    assert_eq!(harness.streams.deadline(), Some(harness.now));
    harness.streams.handle_timeouts(harness.now);
    let cancelled = r#"{"jsonrpc":"2.0","id":1,"error":{"code":-32800,"message":"Request cancelled"}}"#;
    assert_eq!(harness.read(silent), [cancelled, "End"]);
    assert_eq!(harness.read(answered), [r#"{"jsonrpc":"2.0","id":2,"result":{}}"#, "End"]);
    harness.respond("1");
    assert!(harness.is_usage_consistent());
}

#[test]
fn json_response_is_not_retained() {
    let mut harness = Harness::new();
    let read = harness.call("1", None, ResponseFormat::Json);
    harness.respond("1");
    assert_eq!(harness.read(read).len(), 2);
    assert_eq!(harness.streams.usage, BufferUsage::default());
    let left = harness.call("2", None, ResponseFormat::Json);
    harness.detach(left);
    harness.respond("2");
    assert_eq!(harness.streams.usage, BufferUsage::default());
    assert!(harness.streams.in_flight.is_empty());
}

#[test]
fn server_exit_breaks_only_streams_of_pending_calls() {
    let mut harness = Harness::new();
    let standalone = harness.listen(None);
    let done = harness.call("1", None, ResponseFormat::Events);
    harness.respond("1");
    let pending = harness.call("2", Some("2"), ResponseFormat::Events);
    harness.server_sends(&progress("2"));
    harness.server_sends(TOOLS);
    harness.streams.close_all();
    assert_eq!(harness.read(standalone), [TOOLS, "End"]);
    assert_eq!(harness.read(done).len(), 2);
    assert_eq!(harness.read(pending), [progress("2"), "Broken".into()]);
}

#[test]
fn older_clients_get_no_priming_events() {
    for (version, is_newer_client, primes) in [
        ("2024-11-05", false, false),
        ("2025-06-18", false, false),
        ("2025-06-18", true, true),
        ("2025-11-25", false, true),
    ] {
        let mut harness = Harness::new();
        harness.streams.set_version(version, is_newer_client);
        let stream = harness.call("1", None, ResponseFormat::Events).stream;
        assert_eq!(harness.streams.priming_event(stream).is_some(), primes, "{version}");
    }
}

#[test]
fn limits_in_flight_calls_and_server_requests() {
    let mut harness = Harness::new();
    let attachment = harness.open(ResponseFormat::Events);
    for id in 0..IN_FLIGHT_MAX {
        harness.streams.add_call(attachment.stream, raw(&id.to_string()), None).expect("room");
    }
    let added = harness.streams.add_call(attachment.stream, raw("\"one more\""), None);
    assert_eq!(added, Err(AddCallError::TooMany));

    for id in 0..=IN_FLIGHT_MAX {
        harness.server_sends(&server_request(&id.to_string()));
    }
    assert_eq!(harness.failed_request_ids(), [IN_FLIGHT_MAX.to_string()]);
}

/// A deterministic random number generator (Marsaglia's xorshift).
struct XorShift(u64);

impl XorShift {
    fn below(&mut self, end: usize) -> usize {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        usize::try_from(self.0 % end as u64).expect("below a usize")
    }
}

#[test]
fn random_operations_respect_limits_and_accounting() {
    for seed in 1..=8 {
        let mut harness = Harness::new();
        let mut random = XorShift(seed);
        let mut attachments: Vec<Attachment> = Vec::new();
        for step in 0..1_000 {
            let id = random.below(20).to_string();
            let padding = "x".repeat([0, 300, 20_000, 900_000][random.below(4)]);
            match random.below(12) {
                0 | 1 => {
                    let format =
                        if random.below(4) == 0 { ResponseFormat::Json } else { ResponseFormat::Events };
                    let attachment = harness.open(format);
                    let _in_progress =
                        harness.streams.add_call(attachment.stream, raw(&id), Some(Id::from_raw(raw(&id))));
                    harness.streams.finish_adding_calls(attachment.stream, harness.now);
                    attachments.push(attachment);
                }
                // A session does not read from its server while it is full.
                2..=6 if harness.streams.is_full() => {}
                2 | 3 => {
                    harness.server_sends(&format!(r#"{{"jsonrpc":"2.0","id":{id},"result":"{padding}"}}"#))
                }
                4 => harness.server_sends(&large_request(&id, padding.len())),
                5 => {
                    harness.server_sends(&format!(r#"{{"jsonrpc":"2.0","method":"a","params":"{padding}"}}"#))
                }
                6 => harness.server_sends(&progress(&id)),
                7 => {
                    let after = format!("ab-{}-{}", random.below(30), random.below(4));
                    let after = (random.below(2) == 0).then_some(after.as_bytes());
                    if let ListenOutcome::Stream(stream, reader) = harness.streams.listen(after, harness.now)
                    {
                        attachments.push(Attachment { stream, reader });
                    }
                }
                8 if !attachments.is_empty() => {
                    let client = attachments.swap_remove(random.below(attachments.len()));
                    harness.detach(client);
                }
                9 | 10 if !attachments.is_empty() => {
                    drop(harness.read(attachments[random.below(attachments.len())]))
                }
                _ => {
                    harness.streams.cancel(Id::from_raw(raw(&id)), harness.now);
                    harness.now += Duration::from_secs(random.below(20) as u64);
                    harness.streams.handle_timeouts(harness.now);
                    assert!(
                        harness.streams.deadline().is_none_or(|due| due > harness.now),
                        "a timeout is overdue"
                    );
                }
            }
            assert!(harness.is_usage_consistent(), "seed {seed}, step {step}");

            let BufferUsage { pending, retained } = harness.streams.usage;
            assert!(retained <= RETAINED_LEN_MAX, "seed {seed}, step {step}: {retained}");
            let sum_max = PENDING_LEN_MAX + RETAINED_LEN_MAX + 1_000_000;
            assert!(pending + retained < sum_max, "seed {seed}, step {step}: {pending}");
        }

        for client in attachments {
            harness.detach(client);
        }

        harness.now += CALL_RETENTION;
        harness.streams.handle_timeouts(harness.now);
        harness.now += CALL_RETENTION;
        harness.streams.handle_timeouts(harness.now);
        assert!(harness.streams.ended.is_empty(), "seed {seed}: ended streams must expire");
    }
}

#[test]
fn sessions_retain_one_copy_of_equal_lists() {
    let lists = [("1", "a"), ("22", "a"), ("1", "b")].map(|(id, letter)| {
        let mut session = Harness::new();
        let client = session.call(id, None, ResponseFormat::Events);
        let response =
            format!(r#"{{"jsonrpc":"2.0","id":{id},"result":{{"tools":["{}"]}}}}"#, letter.repeat(20_000));
        session.server_sends(&response);
        let event = session.streams.take(client.stream, client.reader, session.now);
        let NextEvent::Event(FramedMessage::Parts { prefix, message }) = event else { panic!("{event:?}") };
        assert!([&prefix[..], &message].concat().ends_with(format!("data: {response}").as_bytes()));
        message
    });
    assert_eq!(lists[0].as_ptr(), lists[1].as_ptr());
}
