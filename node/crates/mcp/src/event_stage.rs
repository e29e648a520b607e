//! Splits an event stream into messages for the stages that rewrite them.

use crate::EVENT_LEN_MAX;
use crate::modern::EventRewriter;
use bytes::Bytes;
use ringway_http::body::{BodyError, BodyStream, NextChunk, Stage, StageEffect, full};
use std::task::{Context, Poll};

/// The default size limit of a buffered event. The Python SDK's client rejects larger events.
const DEFAULT_BUFFERED_LEN_MAX: usize = 1024 * 1024;

/// Rewrites the messages of an event stream. [`EventAdapter`] makes a [`Stage`] of it.
pub trait EventStage: Send + Unpin + 'static {
    /// Larger events pass unchanged unless [`Self::must_read`] holds, as do events that exceed the memory budget.
    const BUFFERED_LEN_MAX: usize = DEFAULT_BUFFERED_LEN_MAX;

    /// Returns the replacement for a message, or `None` to keep it.
    fn rewrite(&mut self, message: &[u8]) -> Option<Vec<u8>>;

    /// Returns whether an event that starts with these bytes must never pass unread.
    fn must_read(&self, _beginning: &[u8]) -> bool {
        false
    }

    /// Returns the stream's last event, in place of one that must be read but can't be buffered.
    fn on_overflow(&mut self, _overflow: EventOverflow) -> Result<Bytes, BodyError> {
        Err(BodyError::Response)
    }

    /// Called before each poll of the stream. Returns an event to insert, but only if `is_between_events`.
    fn poll_event(&mut self, _cx: &mut Context<'_>, _is_between_events: bool) -> Poll<Bytes> {
        Poll::Pending
    }
}

impl<F: FnMut(&[u8]) -> Option<Vec<u8>> + Send + Unpin + 'static> EventStage for F {
    fn rewrite(&mut self, message: &[u8]) -> Option<Vec<u8>> {
        self(message)
    }
}

/// Why an event can't be buffered.
#[derive(Clone, Copy, Debug)]
pub enum EventOverflow {
    /// It exceeds [`EVENT_LEN_MAX`].
    TooLarge,
    BudgetExceeded,
}

/// Feeds the messages of a body to an [`EventStage`]. All other bytes pass unchanged.
pub struct EventAdapter<S> {
    events: EventRewriter,
    stage: S,
}

impl<S: EventStage> EventAdapter<S> {
    pub fn new(stage: S) -> Self {
        Self { events: EventRewriter::default(), stage }
    }
}

impl<S: EventStage> Stage for EventAdapter<S> {
    const EFFECT: StageEffect = StageEffect::Rewrites;

    fn poll_interrupt(&mut self, cx: &mut Context<'_>) -> Poll<NextChunk> {
        self.stage.poll_event(cx, self.events.is_between_events()).map(|event| Some(Ok(event)))
    }

    fn on_chunk(&mut self, chunk: Bytes, rest: &mut BodyStream) -> Result<Bytes, BodyError> {
        let Self { events, stage } = self;
        let previous_len = events.partial().len();
        let output = events.push(&chunk, |message| stage.rewrite(message));
        let partial_len = events.partial().len();

        // A large event is examined once, when it exceeds the buffer limit.
        let is_newly_large =
            partial_len > S::BUFFERED_LEN_MAX && (previous_len <= S::BUFFERED_LEN_MAX || !output.is_empty());
        let fits = events.reserve(EVENT_LEN_MAX);
        if (is_newly_large || !fits) && !stage.must_read(events.partial()) {
            return Ok([output, events.take_partial()].concat().into());
        }

        if !fits {
            let overflow = if partial_len > EVENT_LEN_MAX {
                EventOverflow::TooLarge
            } else {
                EventOverflow::BudgetExceeded
            };
            *rest = full(stage.on_overflow(overflow)?);
            *events = EventRewriter::default();
        }
        Ok(output)
    }

    /// Some clients accept a final event without its blank line.
    fn on_end(&mut self) -> Option<Bytes> {
        let partial = self.events.partial();
        (!partial.is_empty() && !self.stage.must_read(partial)).then(|| self.events.take_partial())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Replaces every `a` with `bb`; `None` if there is no `a`.
    fn double(message: &[u8]) -> Option<Vec<u8>> {
        let text = String::from_utf8_lossy(message);
        text.contains('a').then(|| text.replace('a', "bb").into_bytes())
    }

    fn advance(adapter: &mut impl Stage, chunk: &[u8]) -> Bytes {
        adapter.on_chunk(Bytes::copy_from_slice(chunk), &mut full("")).expect("no event must be read")
    }

    #[test]
    fn rewrites_events_split_at_any_byte() {
        for (stream, expected) in [
            (": ka\n\nid: a\ndata: [\"a\"]\n\ndata:x\n\n", ": ka\n\nid: a\ndata: [\"bb\"]\n\ndata:x\n\n"),
            ("event: a\r\ndata:a\r\n\r\ndata: a\r\n\r\n", "event: a\r\ndata:bb\r\n\r\ndata: bb\r\n\r\n"),
            (
                "data: {\ndata: a}\nid: 7\n\ndata: {\ndata: }\n\n",
                "data: { bb}\nid: 7\n\ndata: {\ndata: }\n\n",
            ),
            ("\u{feff}data: a\n\n\u{feff}: a\n\n", "data: bb\n\n\u{feff}: a\n\n"),
            ("data: a", "data: a"),
        ] {
            for cut in 0..=stream.len() {
                let mut adapter = EventAdapter::new(double);
                let (head, tail) = stream.as_bytes().split_at(cut);
                let mut out = advance(&mut adapter, head).to_vec();
                out.extend(advance(&mut adapter, tail));
                out.extend(adapter.on_end().unwrap_or_default());
                assert_eq!(String::from_utf8_lossy(&out), expected, "{stream:?} cut at {cut}");
            }
        }
    }

    #[test]
    fn complete_events_are_forwarded_immediately() {
        let mut adapter = EventAdapter::new(double);
        let mut pass = |chunk: &str| advance(&mut adapter, chunk.as_bytes());
        assert_eq!(pass("data: a\n\ndata: "), "data: bb\n\n");
        assert_eq!(pass("a\n"), "");
        assert_eq!(pass("\n"), "data: bb\n\n");
    }

    #[test]
    fn only_oversized_event_is_left_unchanged() {
        let long = format!("data: a{}", "x".repeat(DEFAULT_BUFFERED_LEN_MAX));
        let mut adapter = EventAdapter::new(double);
        let mut pass = |chunk: &str| advance(&mut adapter, chunk.as_bytes());
        assert_eq!(pass(&long), long);
        assert_eq!(pass("a"), "a");
        assert_eq!(pass("a\n\ndata: a\n\ndata: a"), "a\n\ndata: bb\n\n");
        assert_eq!(pass("a\n\n"), "data: bbbb\n\n");
    }
}
