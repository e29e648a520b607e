//! Event ids that name the call that a stream still has to answer.
//!
//! A client resumes a stream by a GET that carries only the last event id. If that id names the call, any node can
//! answer the call with an error when the stream is lost. Otherwise the client would wait for its timeout, or forever.
//!
//! | id | meaning |
//! |---|---|
//! | `rwq<call>.<source id>` | the call is pending, and the stream can be resumed after the source's own id |
//! | `rwq<call>:<receipt>.<offset>` | the call is pending and [kept](crate::kept_calls), and the client has its response up to that byte |
//! | `rwq<call>:<receipt>.<offset>.<source id>` | the same. If the kept call is lost, the source may resume the stream |
//! | `rwq<call>.` | the call is pending, but its stream can't be resumed |
//! | `rwq.<number>` | the call is answered. The number is that of the request, and only makes the id unique |
//!
//! `<call>` is the JSON-RPC id in base64url. It needs no seal: it only addresses an error to the client that sent it.

use bytes::Bytes;
use data_encoding::BASE64URL_NOPAD;
use hyper::header::HeaderValue;
use ringway_mcp::{Calls, IdPrefixer, priming_event, split_events};
use ringway_text::strip_bom;

const TAG: &str = "rwq";
/// Calls with a longer JSON-RPC id keep their source's event ids, because the id is sent back in a header.
const CALL_ID_LEN_MAX: usize = 256;

/// Returns whether one of the events has an id that [`CallIds`] has written.
pub(super) fn has_call_id(events: &[u8]) -> bool {
    ids(events).any(|id| id.starts_with(TAG.as_bytes()))
}

pub(super) fn has_id(events: &[u8]) -> bool {
    ids(events).next().is_some()
}

/// Returns the rest of `events` from the start of each id.
fn ids(events: &[u8]) -> impl Iterator<Item = &[u8]> {
    let line_starts = std::iter::once(0).chain(memchr::memchr2_iter(b'\n', b'\r', events).map(|end| end + 1));
    let ids = line_starts.filter_map(|start| events[start..].strip_prefix(b"id:"));
    ids.map(|id| id.strip_prefix(b" ").unwrap_or(id))
}

/// The id of a response that has none. The TypeScript SDK 1 resumes a stream even after an error response.
#[derive(Clone, Copy, Debug, Default)]
pub struct AnsweredId {
    /// The request's number, if it is known.
    pub(super) request: Option<u64>,
}

impl AnsweredId {
    /// Returns the line that precedes the response.
    pub(super) fn line(self) -> Vec<u8> {
        let number = self.request.map(|uid| format!("{uid:x}")).unwrap_or_default();
        format!("id: {TAG}.{number}\n").into()
    }
}

/// Which events of a stream get an id that names the call.
#[derive(Clone, Copy, Debug)]
pub struct IdMarking {
    /// Whether to send an empty event if the source has sent no id. Clients accept such events since MCP 2025-11-25.
    pub primes: bool,
    /// Whether to prefix the source's own event ids.
    pub wraps: bool,
}

/// Writes the event ids of one call's stream.
#[derive(Debug)]
pub struct CallIds {
    prefix: String,
    /// Precedes the offset in the ids of a kept call.
    kept_prefix: Option<String>,
    /// See [`KeptCalls::prefers_receipt`](crate::kept_calls::KeptCalls::prefers_receipt).
    prefers_receipt: bool,
    answered: AnsweredId,
    wrapper: Option<IdPrefixer>,
    primes: bool,
    /// Whether the client's last event id marks the call as pending.
    has_marked: bool,
}

impl CallIds {
    /// Returns `None` for a batch, and for a call whose id is too long.
    pub fn new(calls: &Calls, marking: IdMarking) -> Option<Self> {
        let Calls::One(id) = calls else { return None };
        if id.get().len() > CALL_ID_LEN_MAX {
            return None;
        }
        let mut prefix = TAG.to_owned();
        BASE64URL_NOPAD.encode_append(id.get().as_bytes(), &mut prefix);
        prefix.push('.');
        let wrapper = marking.wraps.then(|| IdPrefixer::new(&prefix));
        Some(Self {
            prefix,
            kept_prefix: None,
            prefers_receipt: false,
            answered: AnsweredId::default(),
            wrapper,
            primes: marking.primes,
            has_marked: false,
        })
    }

    pub(super) fn answering_with(self, answered: AnsweredId) -> Self {
        Self { answered, ..self }
    }

    pub fn preferring_receipt(self, prefers_receipt: bool) -> Self {
        Self { prefers_receipt, ..self }
    }

    pub(super) fn prefers_receipt(&self) -> bool {
        self.prefers_receipt
    }

    /// Lets the ids name a kept call.
    pub fn set_receipt(&mut self, receipt: &str) {
        self.kept_prefix = Some(format!("{}:{receipt}.", self.prefix.trim_end_matches('.')));
    }

    pub(super) fn has_receipt(&self) -> bool {
        self.kept_prefix.is_some()
    }

    /// Returns whether [`Self::take_priming_event`] would return an event for a source without ids.
    pub(super) fn will_prime(&self) -> bool {
        self.primes
    }

    /// Records that the client resumed the stream with one of these ids.
    pub(super) fn mark_resumed(&mut self) {
        self.has_marked = true;
    }

    /// Records that the response has begun with one of these ids.
    pub(super) fn mark_primed(&mut self) {
        self.has_marked = true;
        self.primes = false;
    }

    pub(super) fn has_marked(&self) -> bool {
        self.has_marked
    }

    /// Returns a priming event unless this response has had an id. A resumed stream needs one too, because the
    /// TypeScript SDK forgets the id with which it has resumed. `offset` is the client's position in a kept response.
    pub(super) fn take_priming_event(&mut self, source_id: &[u8], offset: Option<u64>) -> Option<Bytes> {
        if !std::mem::take(&mut self.primes) {
            return None;
        }
        let prefix = match self.kept_prefix.as_ref().zip(offset) {
            Some((prefix, offset)) => &offset_id(prefix, offset, source_id),
            None if self.wrapper.is_none() && !source_id.is_empty() => return None,
            None => &self.prefix,
        };
        self.has_marked = true;
        Some(priming_event(prefix, source_id))
    }

    /// Writes the ids of complete events that leave the call pending. `start` is their offset in a kept response, with the
    /// source's last id before them.
    pub(super) fn mark_pending(&mut self, events: Bytes, start: Option<(u64, &[u8])>) -> Bytes {
        if let Some((prefix, (offset, source_id))) = self.kept_prefix.as_ref().zip(start) {
            return with_offset_ids(&events, prefix, offset, source_id);
        }
        let Some(wrapper) = &mut self.wrapper else { return events };
        let len = events.len();
        let wrapped = wrapper.advance(events);
        if wrapped.len() != len {
            self.has_marked = true;
            self.primes = false;
        }
        wrapped
    }

    /// Adds an event id to a response without one, if the client's last id marks the call as pending.
    pub(super) fn mark_response(&self, response: Bytes) -> Bytes {
        if self.has_marked { [&self.answered.line(), strip_bom(&response)].concat().into() } else { response }
    }
}

/// Returns the part of a kept call's id that precedes `source_id`.
fn offset_id(prefix: &str, offset: u64, source_id: &[u8]) -> String {
    let separator = if source_id.is_empty() { "" } else { "." };
    format!("{prefix}{offset}{separator}")
}

/// Gives each message the id of the offset at which it ends. `events` begins at `offset`, after the source's `last_id`.
fn with_offset_ids<'a>(events: &'a Bytes, prefix: &str, offset: u64, mut last_id: &'a [u8]) -> Bytes {
    let mut marked = Vec::with_capacity(events.len());
    let mut len = 0;
    for event in split_events(events) {
        len += event.text.len();
        last_id = event.id.unwrap_or(last_id);
        let id = offset_id(prefix, offset + len as u64, last_id);
        if event.id.is_some_and(|id| !id.is_empty()) {
            marked.extend_from_slice(&IdPrefixer::new(&id).advance(events.slice_ref(event.text)));
            continue;
        }

        // The id goes last, so that it precedes no byte-order mark.
        let empty_line_len = if event.text.ends_with(b"\r\n") { 2 } else { 1 };
        let (fields, empty_line) = event.text.split_at(event.text.len() - empty_line_len);
        marked.extend_from_slice(fields);
        if !event.data.is_empty() {
            marked.extend_from_slice(&[b"id: ", id.as_bytes(), last_id, b"\n"].concat());
        }
        marked.extend_from_slice(empty_line);
    }
    marked.extend_from_slice(&events[len..]);
    marked.into()
}

/// The meaning of a `Last-Event-ID` that [`CallIds`] has written.
#[derive(Debug)]
pub enum Resumption {
    Answered,
    Pending { calls: Calls, source_id: Option<HeaderValue> },
    Kept { calls: Calls, position: KeptPosition },
}

/// How far a client has got in a kept response.
#[derive(Debug)]
pub struct KeptPosition {
    pub(super) receipt: String,
    pub(super) offset: u64,
    pub(super) source_id: Option<HeaderValue>,
}

impl KeptPosition {
    pub(super) fn source_id(&self) -> &[u8] {
        self.source_id.as_ref().map_or(b"", HeaderValue::as_bytes)
    }
}

impl Resumption {
    /// Returns `None` for any other id.
    pub fn parse(id: &[u8]) -> Option<Self> {
        let marked = id.strip_prefix(TAG.as_bytes())?;
        let (call, position) = split_at_byte(marked, b'.')?;
        if call.is_empty() {
            return position.iter().all(u8::is_ascii_hexdigit).then_some(Self::Answered);
        }

        let (call, receipt) =
            split_at_byte(call, b':').map_or((call, None), |(call, rest)| (call, Some(rest)));
        let call = BASE64URL_NOPAD.decode(call).ok()?;
        // The id goes into an event, so it must be a number or a string on one line.
        let call: Box<serde_json::value::RawValue> = serde_json::from_slice(&call).ok()?;
        if !call.get().starts_with(|first: char| first == '"' || first == '-' || first.is_ascii_digit()) {
            return None;
        }
        let calls = Calls::One(call);
        let parse_source_id = |id| HeaderValue::from_bytes(id).ok().filter(|id| !id.is_empty());
        let Some(receipt) = receipt else {
            return Some(Self::Pending { calls, source_id: parse_source_id(position) });
        };

        // The receipt goes into an event too.
        let receipt =
            str::from_utf8(receipt).ok().filter(|text| text.bytes().all(|byte| byte.is_ascii_graphic()))?;
        let (offset, source_id) = split_at_byte(position, b'.').unwrap_or((position, b""));
        let offset = str::from_utf8(offset).ok()?.parse().ok()?;
        let position =
            KeptPosition { receipt: receipt.to_owned(), offset, source_id: parse_source_id(source_id) };
        Some(Self::Kept { calls, position })
    }
}

/// Splits at the first `separator`, and leaves it out.
fn split_at_byte(bytes: &[u8], separator: u8) -> Option<(&[u8], &[u8])> {
    let index = memchr::memchr(separator, bytes)?;
    Some((&bytes[..index], &bytes[index + 1..]))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use ringway_mcp as mcp;
    use serde_json::value::to_raw_value;
    use serde_json::{Value, json};

    const ALL: IdMarking = IdMarking { primes: true, wraps: true };

    fn pending(event: &[u8]) -> (Value, Option<HeaderValue>) {
        let id = mcp::split_events(event).next().and_then(|event| event.id).expect("an id");
        let Some(Resumption::Pending { calls, source_id }) = Resumption::parse(id) else { panic!("{id:?}") };
        (serde_json::from_str(calls.ids()[0].get()).expect("JSON"), source_id)
    }

    fn kept(id: &[u8]) -> (String, u64, Option<HeaderValue>) {
        let Some(Resumption::Kept { position, .. }) = Resumption::parse(id) else { panic!("{id:?}") };
        (position.receipt, position.offset, position.source_id)
    }

    proptest! {
        #[test]
        fn ids_round_trip(text in ".{0,30}", number: i64, source_id in "[!-~]{1,20}") {
            for call in [json!(text), json!(number)] {
                let calls = Calls::One(to_raw_value(&call).expect("JSON"));
                let mut ids = CallIds::new(&calls, ALL).expect("a short id");
                prop_assert_eq!(pending(&ids.take_priming_event(b"", None).expect("an event")), (call.clone(), None));
                let event = ids.mark_pending(format!("id: {source_id}\ndata: {{}}\n\n").into(), None);
                prop_assert_eq!(pending(&event), (call, HeaderValue::from_str(&source_id).ok()));
            }
        }
    }

    #[test]
    fn event_id_format_is_stable() {
        let calls = Calls::One(to_raw_value(&7).expect("JSON"));
        let mut ids = CallIds::new(&calls, ALL).expect("a short id");
        assert_eq!(ids.take_priming_event(b"", None).expect("an event"), "id: rwqNw.\ndata: \n\n");
        assert_eq!(ids.mark_response("data: {}\n\n".into()), "id: rwq.\ndata: {}\n\n");
        assert!(matches!(Resumption::parse(b"rwq."), Some(Resumption::Answered)));
    }

    #[test]
    fn kept_call_ids_name_the_end_of_each_message() {
        let calls = Calls::One(to_raw_value(&7).expect("JSON"));
        let answered = AnsweredId { request: Some(31) };
        let mut ids = CallIds::new(&calls, ALL).expect("a short id").answering_with(answered);
        ids.set_receipt("r");
        assert_eq!(ids.take_priming_event(b"", Some(5)).expect("an event"), "id: rwqNw:r.5\ndata: \n\n");
        let events = ids.mark_pending("data: 1\n\n: ping\n\ndata: 2\n\n".into(), Some((5, b"")));
        assert_eq!(events, "data: 1\nid: rwqNw:r.14\n\n: ping\n\ndata: 2\nid: rwqNw:r.31\n\n");
        assert_eq!(ids.mark_response("data: {}\n\n".into()), "id: rwq.1f\ndata: {}\n\n");

        assert_eq!(kept(b"rwqNw:r.14"), ("r".into(), 14, None));
        assert!(matches!(Resumption::parse(b"rwq.1f"), Some(Resumption::Answered)));
    }

    #[test]
    fn kept_call_ids_carry_the_last_id_of_the_source() {
        let calls = Calls::One(to_raw_value(&7).expect("JSON"));
        let mut ids = CallIds::new(&calls, ALL).expect("a short id");
        ids.set_receipt("r");
        assert_eq!(ids.take_priming_event(b"a", Some(5)).expect("an event"), "id: rwqNw:r.5.a\ndata: \n\n");
        let events = ids.mark_pending("data: 1\n\nid: b.c\ndata: 2\n\ndata: 3\n\n".into(), Some((5, b"a")));
        assert_eq!(
            events,
            "data: 1\nid: rwqNw:r.14.a\n\nid: rwqNw:r.31.b.c\ndata: 2\n\ndata: 3\nid: rwqNw:r.40.b.c\n\n"
        );
        assert_eq!(kept(b"rwqNw:r.31.b.c"), ("r".into(), 31, Some(HeaderValue::from_static("b.c"))));
    }

    #[test]
    fn other_ids_are_not_parsed() {
        let object = format!("rwq{}.", BASE64URL_NOPAD.encode(b"{\n\n}"));
        for id in [
            "",
            "7",
            "rw0c1f.7",
            "rwq",
            "rwqNw",
            "rwq.x",
            "rwqNw:r.",
            "rwqNw:r.x",
            "rwqNw:r\n.0",
            "rwq!.7",
            "rwqeA.7",
            &object,
        ] {
            assert!(Resumption::parse(id.as_bytes()).is_none(), "{id}");
        }
    }
}
