//! Writes the response of a running call to its log.

use super::log::{Abandonment, Head, LogEnd, LogReader, ResponseLog};
use super::{KeptCalls, Retention};
use crate::timers::RESUME_TIME;
use bytes::Bytes;
use futures_util::FutureExt;
use proto::wire::Refusal;
use ringway_http::body::{BodyError, BodyStream, NextChunk};
use ringway_http::budget::UNCOUNTED_LEN_MAX;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::time::{Instant, timeout};

/// A running call. Dropping it ends the call's log.
#[derive(Debug)]
pub(crate) struct Recorder {
    calls: Arc<KeptCalls>,
    uid: u64,
    log: Arc<ResponseLog>,
    retention: Retention,
    /// This call's part of [`KeptCalls::running_size`].
    counted_size: usize,
}

/// Tells a recorder that its client has the answer.
#[derive(Debug)]
pub(crate) struct AnswerSignal(Arc<ResponseLog>);

impl AnswerSignal {
    pub(crate) fn send(self) {
        self.0.mark_answered();
    }
}

impl Recorder {
    pub(super) fn new(calls: Arc<KeptCalls>, uid: u64, log: Arc<ResponseLog>, retention: Retention) -> Self {
        Self { calls, uid, log, retention, counted_size: 0 }
    }

    pub(crate) fn reader(&self) -> LogReader {
        LogReader::new(self.log.clone())
    }

    pub(crate) fn answer_signal(&self) -> AnswerSignal {
        AnswerSignal(self.log.clone())
    }

    pub(crate) fn has_had_reader(&self) -> bool {
        self.log.has_had_reader()
    }

    /// Completes when the call has had no reader for too long.
    pub(crate) fn abandoned(&self) -> impl Future<Output = ()> + use<> {
        self.abandoned_by(None).map(drop)
    }

    fn abandoned_by(&self, expires_at: Option<Instant>) -> impl Future<Output = Abandonment> + use<> {
        let calls = self.calls.clone();
        let log = self.log.clone();
        async move { log.wait_until_abandoned(&calls.unattended, expires_at).await }
    }

    /// Begins the response, whose body is recorded from `offset`. `may_have_ids` is whether the body is an event stream
    /// that its server could resume.
    pub(crate) fn begin(&mut self, head: Head, offset: u64, may_have_ids: bool) {
        self.log.begin(head, offset, may_have_ids);
    }

    /// Records a part of the body that the caller passes on by itself.
    pub(crate) fn record_sent(&mut self, next: &NextChunk) {
        self.record(next.clone(), true);
    }

    /// Records bytes that precede the first reader's offset.
    pub(crate) fn record_prefix(&mut self, prefix: &[u8]) {
        self.record(Some(Ok(Bytes::copy_from_slice(prefix))), true);
    }

    fn record(&mut self, next: NextChunk, is_sent: bool) {
        match next {
            Some(Ok(chunk)) => {
                let size = self.log.append(chunk, is_sent, self.calls.window());
                self.count_size(size);
            }
            Some(Err(BodyError::Upstream | BodyError::Client | BodyError::Response)) => {
                self.log.finish(LogEnd::Broken);
            }
            Some(Err(_)) => self.log.finish(LogEnd::Lost),
            None => self.log.finish(LogEnd::Complete),
        }
    }

    /// Small responses are not counted while they run, which spares most calls a contended counter.
    fn count_size(&mut self, size: usize) {
        let size = if size > UNCOUNTED_LEN_MAX { size } else { 0 };
        let before = std::mem::replace(&mut self.counted_size, size);
        if size > before {
            self.calls.running_size.fetch_add(size - before, Ordering::Relaxed);
        } else if size < before {
            self.calls.running_size.fetch_sub(before - size, Ordering::Relaxed);
        }
    }

    /// Records that the connection to the entry node has broken, so that nothing sent so far is known to have arrived.
    pub(crate) fn record_broken_hop(&mut self) {
        self.log.mark_unread();
        self.retention = Retention::Unsent;
    }

    /// Records the rest of the body for the log's readers, until the body ends or the call is abandoned. A call without
    /// a reader also ends at `expires_at`.
    pub(crate) async fn record_rest(mut self, mut body: BodyStream, expires_at: Option<Instant>) {
        let log = self.log.clone();
        let mut abandoned = pin!(self.abandoned_by(expires_at));
        while !log.is_finished() {
            let window = self.calls.window();
            let reading = async {
                log.wait_for_room(window).await;
                poll_fn(|cx| body.poll_chunk(cx)).await
            };
            tokio::select! {
                biased;
                next = reading => self.record(next, false),
                why = &mut abandoned => match why {
                    Abandonment::Released => log.finish(LogEnd::Lost),
                    Abandonment::Unattended => log.clear(),
                    Abandonment::TimedOut => log.finish(LogEnd::TimedOut),
                },
            }
        }
        drop(body);

        // A drain waits for this task, and so gives a client time to fetch its result.
        let _ = timeout(RESUME_TIME, log.wait_until_read()).await;
        if log.is_read() { self.keep_sent() } else { self.retention = Retention::Unsent }
    }

    /// Keeps a response that has been sent.
    pub(crate) fn keep_sent(mut self) {
        if self.retention == Retention::Nothing {
            self.retention = Retention::Sent;
        }
    }

    /// Records a failure after which the call may have run.
    pub(crate) fn refuse(mut self, refusal: Refusal) {
        self.log.finish(LogEnd::Refused(refusal));
        self.retention = Retention::Unsent;
    }

    /// Records that the call has certainly not run, so that its next copy may.
    pub(crate) fn forget(mut self) {
        self.retention = Retention::Nothing;
    }
}

impl Drop for Recorder {
    fn drop(&mut self) {
        self.log.finish(LogEnd::Lost);
        self.count_size(0);
        self.calls.finish(self.uid, &self.log, self.retention);
    }
}
