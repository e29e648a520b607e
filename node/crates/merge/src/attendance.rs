//! Tells stdio members whether the client of a merged session has an open stream.
//!
//! A merger always listens to its members, so a member's own stream does not show that a client is still there. While
//! the client has no stream, the merger states a preference (RFC 7240) in its request for the member's stream.

use hyper::header::{HeaderName, HeaderValue};
use ringway_config::EVICTABLE_AFTER;
use ringway_http::headers::Headers;
use tokio::sync::watch;
use tokio::time::timeout;

const PREFER: HeaderName = HeaderName::from_static("prefer");
const UNATTENDED: &str = "ringway-unattended";

/// Counts the open streams of a merged session's client.
#[derive(Default)]
pub struct Attendance(watch::Sender<usize>);

struct StreamGuard(watch::Sender<usize>);

impl Attendance {
    /// Counts a stream until the result is dropped.
    pub fn attend(&self) -> impl Send + Unpin + use<> {
        self.0.send_modify(|count| *count += 1);
        StreamGuard(self.0.clone())
    }

    /// Waits until `is_attended` is no longer right. A client gets time to open its first stream, or to reconnect.
    pub(crate) async fn changed_from(&self, is_attended: bool) {
        let mut streams = self.0.subscribe();
        loop {
            drop(streams.wait_for(|count| (*count > 0) != is_attended).await);
            if !is_attended || timeout(EVICTABLE_AFTER, streams.changed()).await.is_err() {
                return;
            }
        }
    }
}

impl Drop for StreamGuard {
    fn drop(&mut self) {
        self.0.send_modify(|count| *count -= 1);
    }
}

pub(crate) fn mark_unattended(headers: &mut Headers) {
    headers.insert(PREFER, HeaderValue::from_static(UNATTENDED));
}

/// Returns whether a request asks for a stream that no client reads.
pub fn is_unattended(headers: &Headers) -> bool {
    headers.get(PREFER).is_some_and(|value| value == UNATTENDED)
}
