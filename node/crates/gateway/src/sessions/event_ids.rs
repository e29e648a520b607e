//! Prefixes upstream event ids with their stream: `rw2s.` on the standalone stream, `rw2c1f.` on the response to call
//! 0x1f. The session's next owner reads the stream from the id, so no node has to remember it. The first number counts
//! reinitializations, since earlier upstream sessions may have used the same ids.
//!
//! A bridge's ids need no prefix, because they already name their stream.
//!
//! Ringway's [own ids](own_id) on the standalone stream have a number of reinitializations that no session reaches. An
//! owner of any release therefore opens a new stream for them.

use super::stream_readers::SessionStream;
use super::table::live::LiveSession;
use crate::routed_request::{Affinity, RoutedRequest};
use http_body_util::BodyExt;
use hyper::Method;
use hyper::header::HeaderValue;
use proto::wire::{Reason, Refusal, RequestKind};
use ringway_bridge::EventId;
use ringway_config::Endpoint;
use ringway_http::body::{BodyStream, IntoBodyStream, full};
use ringway_http::headers::{Headers, LAST_EVENT_ID};
use ringway_http::response::Response;
use ringway_mcp as mcp;
use ringway_mcp::IdPrefixer;
use std::fmt;

const OWN_MARK: EventIdMark = EventIdMark { renewals: u32::MAX, stream: SessionStream::Standalone };

/// Returns whether a request opens or resumes a session's standalone stream over Streamable HTTP.
#[inline]
pub(crate) fn opens_notification_stream(request: &RoutedRequest) -> bool {
    request.method == Method::GET
        && request.kind != RequestKind::Resumes
        && matches!(request.affinity, Affinity::Session(_))
        && request.endpoint() == Endpoint::Mcp
        && request.headers.get(LAST_EVENT_ID).is_none_or(|id| is_standalone_id(id.as_bytes()))
}

fn is_standalone_id(id: &[u8]) -> bool {
    id.is_empty()
        || EventIdMark::parse(id).is_some_and(|(mark, _)| mark.stream == SessionStream::Standalone)
        || EventId::parse(id).is_some_and(EventId::is_standalone)
}

/// Returns an id for the standalone stream that `number` makes unique. `position` is the source's last id, if any.
pub(crate) fn own_id(number: u64, position: &[u8]) -> Vec<u8> {
    [format!("{OWN_MARK}{number:x}.").as_bytes(), position].concat()
}

/// Returns the `Last-Event-ID` that tells an owner of a gap in a stream without ids.
pub(crate) fn gap_id() -> HeaderValue {
    HeaderValue::from_bytes(&own_id(0, b"")).expect("visible ASCII")
}

/// Returns the source's id that `id` stands for, which is empty if the source has sent none.
pub(crate) fn position_of(id: &[u8]) -> &[u8] {
    match EventIdMark::parse(id) {
        Some((OWN_MARK, rest)) => rest.splitn(2, |byte| *byte == b'.').nth(1).unwrap_or_default(),
        Some(_) | None => id,
    }
}

/// Returns the stream that a request opens or resumes, or `None` if its `Last-Event-ID` does not say. Rewrites that
/// header to the upstream's own id.
pub(super) fn requested_stream(
    live: &LiveSession,
    request: &RoutedRequest,
    headers: &mut Headers,
) -> Result<Option<SessionStream>, Refusal> {
    if request.method != Method::GET {
        headers.remove(LAST_EVENT_ID); // a new stream has no last event
        return Ok(Some(SessionStream::Call(request.uid)));
    }

    let Some(id) = headers.get(LAST_EVENT_ID) else { return Ok(Some(SessionStream::Standalone)) };
    if live.is_bridged() {
        return Ok(is_standalone_id(id.as_bytes()).then_some(SessionStream::Standalone));
    }

    let parsed = EventIdMark::parse(id.as_bytes());
    let stream = parsed.map(|(mark, _)| mark.stream);
    let upstream_id = match parsed {
        Some((mark, id)) if mark.renewals == live.renewals => HeaderValue::from_bytes(id).ok(),
        None if live.renewals == 0 && !id.is_empty() => return Ok(None),
        Some(_) | None => None,
    };
    if let Some(upstream_id) = upstream_id {
        headers.insert(LAST_EVENT_ID, upstream_id);
        return Ok(stream);
    }
    if matches!(stream, Some(SessionStream::Call(_))) || request.kind == RequestKind::Resumes {
        // The stream belonged to an upstream session that is gone.
        return Err(Refusal::maybe_run(Reason::OwnerLost));
    }
    headers.remove(LAST_EVENT_ID);
    Ok(Some(SessionStream::Standalone))
}

/// Returns whether a request resumes a merged call that a new merger can continue.
pub(super) fn has_ticket(request: &RoutedRequest) -> bool {
    request.route.is_merged()
        && request.headers.get(LAST_EVENT_ID).is_some_and(|id| EventId::ticket(id.as_bytes()).is_some())
}

/// Prefixes the event ids of a response that carries `stream`.
pub(super) fn with_id_marks(
    live: &LiveSession,
    stream: Option<SessionStream>,
    response: Response,
) -> Response {
    let needs_prefix = !live.is_bridged()
        && mcp::is_event_stream(response.headers())
        && !mcp::is_compressed(response.headers());
    let Some(stream) = stream.filter(|_| needs_prefix) else { return response };
    let mark = EventIdMark { renewals: live.renewals, stream };
    let mut prefix = IdPrefixer::new(&mark.to_string());
    let mut advance = move |data| prefix.advance(data);
    response.map(|body| match body {
        BodyStream::Full(events) => full(advance(events)),
        BodyStream::Boxed(_) => body.map_frame(move |frame| frame.map_data(&mut advance)).into_body_stream(),
    })
}

/// The prefix of an upstream's event id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EventIdMark {
    pub renewals: u32,
    pub stream: SessionStream,
}

impl EventIdMark {
    /// Splits an event id into its prefix and the upstream's id.
    pub fn parse(id: &[u8]) -> Option<(Self, &[u8])> {
        let end = id.iter().position(|byte| *byte == b'.')?;
        let text = std::str::from_utf8(&id[..end]).ok()?.strip_prefix("rw")?;
        let (renewals, stream) = match text.split_once('c') {
            Some((renewals, number)) => {
                (renewals, SessionStream::Call(u64::from_str_radix(number, 16).ok()?))
            }
            None => (text.strip_suffix('s')?, SessionStream::Standalone),
        };
        let mark = Self { renewals: renewals.parse().ok()?, stream };
        let (written, upstream_id) = id.split_at(end + 1);
        // Reject non-canonical numbers (`+1`, `01`), which a prefix never has.
        (mark.to_string().as_bytes() == written).then_some((mark, upstream_id))
    }
}

impl fmt::Display for EventIdMark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.stream {
            SessionStream::Standalone => write!(f, "rw{}s.", self.renewals),
            SessionStream::Call(number) => write!(f, "rw{}c{number:x}.", self.renewals),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn event_id_prefix_round_trips_with_upstream_id() {
        for (stream, text) in [
            (SessionStream::Standalone, "rw2s.a.b"),
            (SessionStream::Call(0), "rw2c0.a.b"),
            (SessionStream::Call(u64::MAX), "rw2cffffffffffffffff.a.b"),
        ] {
            let mark = EventIdMark { renewals: 2, stream };
            assert_eq!(format!("{mark}a.b"), text);
            assert_eq!(EventIdMark::parse(text.as_bytes()), Some((mark, b"a.b".as_slice())));
        }
    }

    #[test]
    fn own_id_keeps_the_position_and_names_the_standalone_stream() {
        for position in ["", "rw0s.a.b", "1f-0-7"] {
            let id = own_id(31, position.as_bytes());
            assert_eq!(id, format!("rw4294967295s.1f.{position}").as_bytes());
            assert_eq!(
                (position_of(&id), position_of(position.as_bytes())),
                (position.as_bytes(), position.as_bytes())
            );
            assert!(is_standalone_id(&id) && is_standalone_id(position.as_bytes()));
        }
        for id in ["rw0c1f.7", "1f-2-7", "7"] {
            assert!(!is_standalone_id(id.as_bytes()), "{id}");
        }
    }

    #[test]
    fn id_without_valid_mark_is_not_parsed() {
        for id in [
            "", ".", "7", "7/3", "rw", "rw1.x", "rws.x", "rw1c.x", "rw1cx.1", "rw1sx.1", "RW1s.1", "rw1s",
            "rw+1s.1", "rw01s.1", "rw1cA.1",
        ] {
            assert_eq!(EventIdMark::parse(id.as_bytes()), None, "{id}");
        }
    }
}
