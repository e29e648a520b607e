//! Tracks the replies delivered on this node's HTTP+SSE streams. A reply travels on the client's stream, and its
//! confirmation travels separately to the node that accepted the POST. If the owner dies between the two, only the
//! stream shows whether the client has its reply or needs an error.

use bytes::Bytes;
use proto::id::Nonce;
use ringway_http::body::{BodyError, BodyStream, Stage, StageEffect};
use ringway_mcp::{BodyFormat, Calls, IdHash, Summarizer};
use ringway_runtime::MutexExt;
use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use tokio::sync::watch;

/// Pending replies by session, for sessions with a stream or a pending message on this node.
#[derive(Debug, Default)]
pub(crate) struct ReplyTracker(Mutex<HashMap<Nonce, SessionReplies>>);

#[derive(Debug, Default)]
struct SessionReplies {
    streams: usize,
    waiting: Vec<ReplyWaiter>,
}

#[derive(Debug)]
struct ReplyWaiter {
    unanswered: Calls,
    /// Also notified when a stream of the session ends.
    is_delivered: watch::Sender<bool>,
}

/// A registration for a message's replies; removed on drop.
#[derive(Debug)]
pub(in crate::front) struct ExpectedReplies {
    replies: Arc<ReplyTracker>,
    session: Nonce,
    is_delivered: watch::Sender<bool>,
}

impl ReplyTracker {
    /// Registers the calls of a message in `session`.
    pub(in crate::front) fn expect(self: &Arc<Self>, session: Nonce, calls: &Calls) -> ExpectedReplies {
        let is_delivered = watch::Sender::new(false);
        let waiting = ReplyWaiter { unanswered: calls.clone(), is_delivered: is_delivered.clone() };
        self.0.locked().entry(session).or_default().waiting.push(waiting);
        ExpectedReplies { replies: self.clone(), session, is_delivered }
    }

    /// Wraps the client's stream of `session`, to record the replies that it delivers.
    pub(in crate::front) fn observe(self: &Arc<Self>, session: Nonce, body: BodyStream) -> BodyStream {
        self.0.locked().entry(session).or_default().streams += 1;
        let summarizer = Summarizer::new(BodyFormat::Events);
        body.through(ReplyObserver { replies: self.clone(), session, summarizer })
    }

    fn mark_delivered(&self, session: Nonce, id: IdHash) {
        let mut all = self.0.locked();
        for waiting in all.get_mut(&session).into_iter().flat_map(|entry| &mut entry.waiting) {
            waiting.unanswered.remove(id);
            if matches!(waiting.unanswered, Calls::None) {
                waiting.is_delivered.send_replace(true);
            }
        }
    }

    fn update(&self, session: Nonce, change: impl FnOnce(&mut SessionReplies)) {
        let mut all = self.0.locked();
        let Some(entry) = all.get_mut(&session) else { return };
        change(entry);
        if entry.streams == 0 && entry.waiting.is_empty() {
            all.remove(&session);
        }
    }
}

impl ExpectedReplies {
    /// Returns whether all replies to the message have been delivered.
    pub(in crate::front) fn is_delivered(&self) -> bool {
        *self.is_delivered.borrow()
    }

    /// Waits until all replies have been delivered, or this node does not serve the client's stream.
    pub(in crate::front) async fn wait_for_local_delivery(&self) {
        let mut changes = self.is_delivered.subscribe();
        while !self.is_delivered() && self.is_stream_local() && changes.changed().await.is_ok() {}
    }

    /// Returns whether this node serves the client's stream, and so sees its replies.
    fn is_stream_local(&self) -> bool {
        self.replies.0.locked().get(&self.session).is_some_and(|entry| entry.streams > 0)
    }
}

impl Drop for ExpectedReplies {
    fn drop(&mut self) {
        let is_this = |waiting: &ReplyWaiter| waiting.is_delivered.same_channel(&self.is_delivered);
        self.replies.update(self.session, |entry| entry.waiting.retain(|waiting| !is_this(waiting)));
    }
}

/// Forwards a stream unchanged while recording the replies in it.
struct ReplyObserver {
    replies: Arc<ReplyTracker>,
    session: Nonce,
    summarizer: Summarizer,
}

impl Drop for ReplyObserver {
    fn drop(&mut self) {
        self.replies.update(self.session, |entry| {
            entry.streams -= 1;
            for waiting in &entry.waiting {
                waiting.is_delivered.send_modify(|_| {});
            }
        });
    }
}

impl Stage for ReplyObserver {
    const EFFECT: StageEffect = StageEffect::Observes;

    fn on_chunk(&mut self, chunk: Bytes, _: &mut BodyStream) -> Result<Bytes, BodyError> {
        self.summarizer.feed(&chunk, |summary| {
            if let Some(id) = summary.response_id() {
                self.replies.mark_delivered(self.session, id);
            }
        });
        Ok(chunk)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use http_body_util::BodyExt;
    use ringway_http::body::full;
    use ringway_mcp as mcp;
    use std::time::Duration;
    use tokio::time::timeout;

    fn calls(json: &str) -> Calls {
        mcp::peek(json.as_bytes(), true).expect("a message").calls
    }

    #[tokio::test]
    async fn reply_is_delivered_once_its_event_is_complete() {
        let (replies, session) = (Arc::<ReplyTracker>::default(), Nonce([1; 12]));
        let one = replies.expect(session, &calls(r#"{"jsonrpc":"2.0","id":1,"method":"ping"}"#));
        let two = replies.expect(session, &calls(r#"{"jsonrpc":"2.0","id":2,"method":"ping"}"#));
        let other = replies.expect(Nonce([2; 12]), &calls(r#"{"jsonrpc":"2.0","id":1,"method":"ping"}"#));
        let event = "event: message\ndata: {\"jsonrpc\":\"2.0\",\"id\":1,\"result\":{}}\n\n";
        for cut in [event.len() - 1, 20] {
            let (head, tail) = event.split_at(cut);
            let stream = ringway_http::body::with_prefix(Bytes::from(head), full(tail));
            let mut stream = replies.observe(session, stream);
            assert!(one.is_stream_local() && !other.is_stream_local());
            let is_first = !one.is_delivered();
            let frame = stream.frame().await.expect("the head").expect("an open stream");
            assert_eq!(frame.into_data().expect("data"), head, "the chunk is unchanged");
            assert_eq!(one.is_delivered(), !is_first);
            let received = stream.frame().await.expect("the tail").expect("data").into_data().expect("data");
            assert_eq!(received, tail);
            assert!(one.is_delivered() && !two.is_delivered() && !other.is_delivered());
        }
        assert!(!one.is_stream_local());
        drop((one, two, other));
        assert!(replies.0.locked().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn wait_ends_with_the_reply_or_the_stream() {
        let (replies, session) = (Arc::<ReplyTracker>::default(), Nonce([1; 12]));
        let one = replies.expect(session, &calls(r#"{"jsonrpc":"2.0","id":1,"method":"ping"}"#));
        let two = replies.expect(session, &calls(r#"{"jsonrpc":"2.0","id":2,"method":"ping"}"#));
        let stream = replies.observe(session, full(""));
        let mut first = std::pin::pin!(one.wait_for_local_delivery());
        let mut second = std::pin::pin!(two.wait_for_local_delivery());
        assert!(timeout(Duration::ZERO, &mut first).await.is_err());

        let event = "event: message\ndata: {\"jsonrpc\":\"2.0\",\"id\":1,\"result\":{}}\n\n";
        let mut replying = replies.observe(session, full(event));
        replying.frame().await.expect("a frame").expect("data");
        assert!(timeout(Duration::ZERO, first).await.is_ok());
        assert!(timeout(Duration::ZERO, &mut second).await.is_err());

        drop((stream, replying));
        assert!(timeout(Duration::ZERO, second).await.is_ok());
    }
}
