//! Reads a source's stream as complete events, so that events of several sources are never interleaved or cut.

use bytes::Bytes;
use http_body_util::BodyExt;
use ringway_http::body::{BodyError, BodyStream};
use ringway_http::response::Response;
use ringway_mcp::modern::{EventRewriter, SubscriptionMessage};
use ringway_mcp::{self as mcp, EVENT_LEN_MAX};

pub(super) struct SourceReader {
    body: BodyStream,
    /// Buffers the incomplete event, within the memory budget.
    framer: EventRewriter,
    complete: Bytes,
}

/// Returns whether a response is a successful, uncompressed event stream.
pub(super) fn is_readable_stream(response: &Response) -> bool {
    let headers = response.headers();
    response.status().is_success() && mcp::is_event_stream(headers) && !mcp::is_compressed(headers)
}

impl SourceReader {
    pub(super) fn new(body: BodyStream) -> Self {
        Self { body, framer: EventRewriter::default(), complete: Bytes::new() }
    }

    /// Returns the next event's text and type. The error is `None` at a clean end.
    pub(super) async fn next(&mut self) -> Result<(Bytes, SubscriptionMessage), Option<BodyError>> {
        loop {
            let event = mcp::split_events(&self.complete)
                .next()
                .map(|event| (event.text.len(), SubscriptionMessage::read(&event.data)));
            if let Some((len, message)) = event {
                return Ok((self.complete.split_to(len), message));
            }
            self.complete = Bytes::new(); // frees its buffer during the wait
            if !self.framer.reserve(EVENT_LEN_MAX) {
                tracing::warn!("dropped a subscription's event: it exceeds 16 MiB or max_buffered_bytes");
                return Err(Some(BodyError::Response));
            }
            let frame = self.body.frame().await.ok_or(None)?.map_err(Some)?;
            self.complete = self.framer.push(&frame.into_data().unwrap_or_default(), |_| None);
        }
    }

    /// Returns the bytes after the last complete event.
    pub(super) fn into_remainder(mut self) -> Bytes {
        self.framer.take_partial()
    }
}
