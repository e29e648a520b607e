//! Parses server-sent events (WHATWG HTML, 9.2.6). A byte-order mark is ignored before any line, since the start of a
//! server's stream may end up in the middle of a client's.
//!
//! Only [`lines`] knows how lines end. On top of it, [`fields`] works without a buffer, [`framer`] cuts a stream into
//! events, [`reader`] reads the events of a body, and [`resume`] continues in the next body.

mod fields;
mod framer;
mod lines;
mod oversized;
mod reader;
mod resume;

pub use fields::IdPrefixer;
pub(crate) use fields::{DataChunk, DataLines};
pub use framer::{EventBoundary, EventFramer, FramedChunk};
pub(crate) use lines::take_line;
pub use oversized::{OversizedEvent, TRUNCATION};
pub use reader::{EventAssembler, EventReader, OwnedEvent, ReadEventError};
pub use resume::{MessageSource, ResumableStream, SourceMessage, StreamStep};

use bytes::Bytes;
use ringway_http::headers::{Headers, name};
use ringway_text::strip_bom;
use std::borrow::Cow;

/// Returns whether the content type is `text/event-stream`.
#[inline]
pub fn is_event_stream(headers: &Headers) -> bool {
    const EVENTS: &[u8] = b"text/event-stream";
    let media_type = headers.get(name::CONTENT_TYPE).map(|value| value.as_bytes().trim_ascii_start());
    let prefix = media_type.and_then(|value| value.get(..EVENTS.len()));
    prefix.is_some_and(|prefix| prefix == EVENTS || prefix.eq_ignore_ascii_case(EVENTS))
}

/// Formats `json`, which must have no line breaks, as a `message` event.
pub fn format_event(json: &[u8]) -> Bytes {
    Bytes::from([b"event: message\ndata: ".as_slice(), json, b"\n\n"].concat())
}

/// Formats a priming event, which has no data and only sets the id that a client resumes with (SEP-1699).
pub fn priming_event(id_prefix: &str, id: &[u8]) -> Bytes {
    Bytes::from([b"id: ", id_prefix.as_bytes(), id, b"\ndata: \n\n"].concat())
}

/// An event with the fields that a gateway needs.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct SseEvent<'a> {
    /// The raw text, including the terminating empty line.
    pub text: &'a [u8],
    /// The event type; `None` means `message`.
    pub name: Option<&'a [u8]>,
    /// The id after which the stream can be resumed.
    pub id: Option<&'a [u8]>,
    /// The data lines, joined with newlines.
    pub data: Cow<'a, [u8]>,
}

/// Iterates over the complete events in `chunk`.
pub fn split_events(chunk: &[u8]) -> impl Iterator<Item = SseEvent<'_>> {
    let mut rest = chunk;
    std::iter::from_fn(move || {
        let start = rest;
        let mut event = SseEvent::default();
        while !rest.is_empty() {
            let (line, _) = take_line(&mut rest);
            if line.is_empty() {
                event.text = &start[..start.len() - rest.len()];
                return Some(event);
            }

            let line = strip_bom(line);
            if let Some(data) = field_value(line, b"data") {
                if event.data.is_empty() {
                    event.data = Cow::Borrowed(data);
                } else {
                    let joined = event.data.to_mut();
                    joined.push(b'\n');
                    joined.extend_from_slice(data);
                }
            } else if let Some(id) = field_value(line, b"id") {
                event.id = Some(id);
            } else if let Some(name) = field_value(line, b"event") {
                event.name = Some(name);
            }
        }
        None
    })
}

/// Returns the value of `line` if it is the field `name`. A bare name has an empty value.
#[inline]
fn field_value<'a>(line: &'a [u8], name: &[u8]) -> Option<&'a [u8]> {
    let value = line.strip_prefix(name)?;
    if value.is_empty() {
        return Some(value);
    }
    let value = value.strip_prefix(b":")?;
    Some(value.strip_prefix(b" ").unwrap_or(value))
}

#[cfg(test)]
mod tests;
