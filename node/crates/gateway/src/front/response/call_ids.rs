//! Event ids that name the call that a stream still has to answer.
//!
//! A client resumes a stream by a GET that carries only the last event id. If that id names the call, any node can
//! answer the call with an error when the stream is lost. Otherwise the client would wait for its timeout, or forever.
//!
//! | id | meaning |
//! |---|---|
//! | `rwq<call>.<source id>` | the call is pending, and the stream can be resumed after the source's own id |
//! | `rwq<call>.` | the call is pending, and the source has sent no id |
//! | `rwq.` | the call is answered |
//!
//! `<call>` is the JSON-RPC id in base64url. It needs no seal: it only addresses an error to the client that sent it.

use bytes::Bytes;
use data_encoding::BASE64URL_NOPAD;
use hyper::header::HeaderValue;
use ringway_mcp::{Calls, IdPrefixer, priming_event};
use ringway_text::strip_bom;

const TAG: &str = "rwq";
/// Precedes a response that has no event id. The TypeScript SDK 1 resumes a stream even after an error response.
pub(super) const ANSWERED_LINE: &[u8] = b"id: rwq.\n";
/// Calls with a longer JSON-RPC id keep their source's event ids, because the id is sent back in a header.
const CALL_ID_LEN_MAX: usize = 256;

/// Returns whether one of the events has an id that [`CallIds`] has written.
pub(super) fn has_call_id(events: &[u8]) -> bool {
    let mut line_starts =
        std::iter::once(0).chain(memchr::memchr2_iter(b'\n', b'\r', events).map(|end| end + 1));
    line_starts.any(|start| {
        let id = events[start..].strip_prefix(b"id:").unwrap_or_default();
        id.strip_prefix(b" ").unwrap_or(id).starts_with(TAG.as_bytes())
    })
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
        Some(Self { prefix, wrapper, primes: marking.primes, has_marked: false })
    }

    /// Records that the client resumed the stream with one of these ids.
    pub(super) fn mark_resumed(&mut self) {
        self.has_marked = true;
    }

    pub(super) fn has_marked(&self) -> bool {
        self.has_marked
    }

    /// Returns a priming event unless this response has had an id. A resumed stream needs one too, because the
    /// TypeScript SDK forgets the id with which it has resumed.
    pub(super) fn take_priming_event(&mut self, source_id: &[u8]) -> Option<Bytes> {
        if !std::mem::take(&mut self.primes) || (self.wrapper.is_none() && !source_id.is_empty()) {
            return None;
        }
        self.has_marked = true;
        Some(priming_event(&self.prefix, source_id))
    }

    /// Rewrites the ids of complete events that leave the call pending.
    pub(super) fn mark_pending(&mut self, events: Bytes) -> Bytes {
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
        if self.has_marked { [ANSWERED_LINE, strip_bom(&response)].concat().into() } else { response }
    }
}

/// The meaning of a `Last-Event-ID` that [`CallIds`] has written.
#[derive(Debug)]
pub enum Resumption {
    Answered,
    Pending { calls: Calls, source_id: Option<HeaderValue> },
}

impl Resumption {
    /// Returns `None` for any other id.
    pub fn parse(id: &[u8]) -> Option<Self> {
        let marked = id.strip_prefix(TAG.as_bytes())?;
        let (call, source_id) = marked.split_at(marked.iter().position(|byte| *byte == b'.')?);
        let source_id = &source_id[1..];
        if call.is_empty() {
            return source_id.is_empty().then_some(Self::Answered);
        }

        let call = BASE64URL_NOPAD.decode(call).ok()?;
        // The id goes into an event, so it must be a number or a string on one line.
        let call: Box<serde_json::value::RawValue> = serde_json::from_slice(&call).ok()?;
        if !call.get().starts_with(|first: char| first == '"' || first == '-' || first.is_ascii_digit()) {
            return None;
        }
        let source_id = HeaderValue::from_bytes(source_id).ok().filter(|id| !id.is_empty());
        Some(Self::Pending { calls: Calls::One(call), source_id })
    }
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

    proptest! {
        #[test]
        fn ids_round_trip(text in ".{0,30}", number: i64, source_id in "[!-~]{1,20}") {
            for call in [json!(text), json!(number)] {
                let calls = Calls::One(to_raw_value(&call).expect("JSON"));
                let mut ids = CallIds::new(&calls, ALL).expect("a short id");
                prop_assert_eq!(pending(&ids.take_priming_event(b"").expect("an event")), (call.clone(), None));
                let event = ids.mark_pending(format!("id: {source_id}\ndata: {{}}\n\n").into());
                prop_assert_eq!(pending(&event), (call, HeaderValue::from_str(&source_id).ok()));
            }
        }
    }

    #[test]
    fn event_id_format_is_stable() {
        let calls = Calls::One(to_raw_value(&7).expect("JSON"));
        let mut ids = CallIds::new(&calls, ALL).expect("a short id");
        assert_eq!(ids.take_priming_event(b"").expect("an event"), "id: rwqNw.\ndata: \n\n");
        assert_eq!(ids.mark_response("data: {}\n\n".into()), "id: rwq.\ndata: {}\n\n");
        assert!(matches!(Resumption::parse(b"rwq."), Some(Resumption::Answered)));
    }

    #[test]
    fn other_ids_are_not_parsed() {
        let object = format!("rwq{}.", BASE64URL_NOPAD.encode(b"{\n\n}"));
        for id in ["", "7", "rw0c1f.7", "rwq", "rwqNw", "rwq.7", "rwq!.7", "rwqeA.7", &object] {
            assert!(Resumption::parse(id.as_bytes()).is_none(), "{id}");
        }
    }
}
