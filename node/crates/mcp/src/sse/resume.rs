//! Follows an event stream across HTTP responses (2025-11-25, transports, "Resumability and Redelivery").

use super::reader::{EventReader, ReadEventError};
use bytes::Bytes;
use hyper::header::HeaderValue;
use ringway_runtime::Backoff;
use std::time::Duration;

/// Reads the messages of one HTTP response for a [`ResumableStream`].
pub trait MessageSource {
    /// Returns the next message, or `None` at the end of the response.
    fn next_message(&mut self) -> impl Future<Output = Result<Option<SourceMessage>, ReadEventError>> + Send;
}

/// A message with its position in the stream.
#[derive(Debug)]
pub struct SourceMessage {
    /// Empty for an event without data.
    pub json: Bytes,
    /// `None` keeps the stream's position, and an empty id clears it.
    pub event_id: Option<HeaderValue>,
}

impl MessageSource for EventReader {
    async fn next_message(&mut self) -> Result<Option<SourceMessage>, ReadEventError> {
        let to_header = |id: Bytes| HeaderValue::from_bytes(&id).unwrap_or(HeaderValue::from_static(""));
        let event = self.next().await?;
        Ok(event.map(|event| SourceMessage { json: event.data, event_id: event.id.map(to_header) }))
    }
}

/// The result of one read from a [`ResumableStream`].
#[derive(Debug)]
pub enum StreamStep {
    Message(Bytes),
    /// The current response has ended, or failed with this error.
    Ended(Option<ReadEventError>),
    /// The caller must now send a GET with [`ResumableStream::last_event_id`]. Unless it attaches the response, the
    /// next read pauses and asks again.
    Connect,
}

/// Tracks the position in a stream, and paces the attempts to resume it. The caller decides when to give up.
pub struct ResumableStream<S> {
    /// The position after the latest returned message.
    pub last_event_id: Option<HeaderValue>,
    source: Option<S>,
    /// The shortest and the longest pause.
    pauses: (Duration, Duration),
    backoff: Backoff,
    needs_pause: bool,
    retries: u32,
}

impl<S: MessageSource> ResumableStream<S> {
    /// Creates a stream whose pauses between attempts double from `pause_min` to `pause_max`.
    pub fn new(pause_min: Duration, pause_max: Duration) -> Self {
        let backoff = Backoff::new(pause_min, pause_max);
        let pauses = (pause_min, pause_max);
        Self { last_event_id: None, source: None, pauses, backoff, needs_pause: false, retries: 0 }
    }

    /// Continues with the messages of a response.
    pub fn attach(&mut self, source: S) {
        self.source = Some(source);
        self.needs_pause = true;
    }

    /// Closes the current response, and keeps the position.
    pub fn detach(&mut self) {
        self.source = None;
    }

    pub fn is_attached(&self) -> bool {
        self.source.is_some()
    }

    /// Returns the unread rest of the current response.
    pub fn into_source(self) -> Option<S> {
        self.source
    }

    /// Returns the number of pauses since the backoff was reset.
    pub fn retries(&self) -> u32 {
        self.retries
    }

    pub fn reset_backoff(&mut self) {
        self.backoff = Backoff::new(self.pauses.0, self.pauses.1);
        self.retries = 0;
    }

    /// Forgets the position, and skips the next pause.
    pub fn restart(&mut self) {
        self.last_event_id = None;
        self.needs_pause = false;
    }

    pub async fn next(&mut self) -> StreamStep {
        let Some(source) = &mut self.source else {
            if self.needs_pause {
                tokio::time::sleep(self.backoff.next_delay()).await;
                self.retries = self.retries.saturating_add(1);
            }
            self.needs_pause = true;
            return StreamStep::Connect;
        };

        match source.next_message().await {
            Ok(Some(SourceMessage { json, event_id })) => {
                if event_id.is_some() {
                    self.last_event_id = event_id.filter(|id| !id.is_empty());
                }
                StreamStep::Message(json)
            }
            end => {
                self.source = None;
                StreamStep::Ended(end.err())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringway_http::body::full;
    use tokio::time::Instant;

    const SECOND: Duration = Duration::from_secs(1);

    async fn next_pause(stream: &mut ResumableStream<EventReader>) -> Duration {
        let start = Instant::now();
        assert!(matches!(stream.next().await, StreamStep::Connect));
        start.elapsed()
    }

    #[tokio::test(start_paused = true)]
    async fn pauses_double_until_reset() {
        let mut stream = ResumableStream::new(SECOND, 3 * SECOND);
        for seconds in [0, 1, 2, 3, 3] {
            assert_eq!(next_pause(&mut stream).await, seconds * SECOND);
        }
        assert_eq!(stream.retries(), 4);

        stream.reset_backoff();
        assert_eq!((next_pause(&mut stream).await, stream.retries()), (SECOND, 1));
        stream.restart();
        assert_eq!(next_pause(&mut stream).await, Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn resumes_after_last_complete_event() {
        let mut stream = ResumableStream::new(SECOND, SECOND);
        for (body, position) in [
            ("id: 1\ndata: a\n\nid: 2\ndata: b", Some("1")),
            ("data: a\n\n", Some("1")),
            ("id:\ndata: a\n\n", None),
        ] {
            stream.attach(EventReader::new(full(body)));
            assert!(matches!(stream.next().await, StreamStep::Message(json) if json == "a"));
            assert!(matches!(stream.next().await, StreamStep::Ended(None)));
            assert_eq!(next_pause(&mut stream).await, SECOND);
            assert_eq!(stream.last_event_id, position.map(HeaderValue::from_static));
        }
    }
}
