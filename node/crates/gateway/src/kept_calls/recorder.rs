//! Writes the response of a running call to its log.

use super::log::{Abandonment, Head, LogEnd, LogReader, ResponseLog};
use super::store::Finished;
use super::store::Purpose;
use super::unattended::{Reservation, UnattendedCall};
use super::{CallKey, Delivery, KeptCalls, User};
use crate::timers::RESUME_TIME;
use bytes::Bytes;
use futures_util::FutureExt;
use proto::wire::Refusal;
use ringway_http::body::{BodyError, BodyStream, NextChunk};
use ringway_http::budget::UNCOUNTED_LEN_MAX;
use ringway_runtime::MutexExt;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::{Arc, OnceLock};
use tokio::time::{Instant, timeout};

/// A running call. Dropping it ends the call's log.
#[derive(Debug)]
pub(crate) struct Recorder {
    calls: Arc<KeptCalls>,
    key: CallKey,
    user: User,
    log: Arc<ResponseLog>,
    /// `None` if nothing is kept of the call after its end.
    delivery: Option<Delivery>,
    /// The size with which the store counts the log.
    counted_size: usize,
    /// How large the log may grow without a reader.
    read_ahead_max: usize,
    /// The memory for the call's other buffers, from the moment at which it loses its reader.
    reservation: Option<Arc<OnceLock<Reservation>>>,
    is_at_entry: bool,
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
    pub(super) fn new(
        calls: Arc<KeptCalls>,
        key: CallKey,
        user: User,
        log: Arc<ResponseLog>,
        delivery: Option<Delivery>,
    ) -> Self {
        let read_ahead_max = UNCOUNTED_LEN_MAX;
        Self {
            calls,
            key,
            user,
            log,
            delivery,
            counted_size: 0,
            read_ahead_max,
            reservation: None,
            is_at_entry: false,
        }
    }

    /// Records that this is the call's entry node, which may leave the call to the node that serves it.
    pub(crate) fn at_entry(mut self) -> Self {
        self.is_at_entry = true;
        self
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
    pub(crate) fn abandoned(&mut self) -> impl Future<Output = ()> + use<> {
        self.abandoned_by(None).map(drop)
    }

    fn abandoned_by(&mut self, expires_at: Option<Instant>) -> impl Future<Output = Abandonment> + use<> {
        let Self { key, user, is_at_entry, .. } = *self;
        let reservation = self.reservation.get_or_insert_default().clone();
        let call =
            UnattendedCall { calls: self.calls.clone(), key, user, log: self.log.clone(), is_at_entry };
        async move { call.wait_until_abandoned(&reservation, expires_at).await }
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
                // Small responses are not counted while they run, which spares most calls a contended lock.
                if self.log.append(chunk, is_sent) >= UNCOUNTED_LEN_MAX {
                    self.fit_into_store();
                }
            }
            Some(Err(BodyError::Upstream | BodyError::Client | BodyError::Response)) => {
                self.log.finish(LogEnd::Broken);
            }
            Some(Err(BodyError::Withdrawn)) => self.log.finish(LogEnd::Withdrawn),
            Some(Err(_)) => self.log.finish(LogEnd::Lost),
            None => self.log.finish(LogEnd::Complete),
        }
    }

    fn fit_into_store(&mut self) {
        let mut store = self.calls.store.locked();
        let size =
            self.log.trim(UNCOUNTED_LEN_MAX.max(self.counted_size + store.room(self.user, Purpose::Replay)));
        store.resize(self.user, self.counted_size, size);
        self.counted_size = size;
        self.read_ahead_max = UNCOUNTED_LEN_MAX.max(size + store.room(self.user, Purpose::ReadAhead));
    }

    /// Records that the connection to the entry node has broken, so that nothing sent so far is known to have arrived.
    pub(crate) fn record_broken_hop(&mut self) {
        self.log.mark_unread();
        self.delivery = Some(Delivery::Unsent);
    }

    /// Records the rest of the body for the log's readers, until the body ends or the call is abandoned. A call without
    /// a reader also ends at `expires_at`.
    pub(crate) async fn record_rest(mut self, mut body: BodyStream, expires_at: Option<Instant>) {
        let log = self.log.clone();
        let mut abandoned = pin!(self.abandoned_by(expires_at));
        while !log.is_finished() {
            let reading = async {
                log.wait_for_room(self.read_ahead_max).await;
                poll_fn(|cx| body.poll_chunk(cx)).await
            };
            tokio::select! {
                biased;
                next = reading => self.record(next, false),
                why = &mut abandoned => match why {
                    Abandonment::Released => log.finish(LogEnd::Lost),
                    Abandonment::Delegated => return,
                    Abandonment::Unattended => log.clear(),
                    Abandonment::TimedOut => log.finish(LogEnd::TimedOut),
                },
            }
        }
        drop(body);

        // A drain waits for this task, and so lets a reader finish.
        let _ = timeout(RESUME_TIME, log.wait_until_read()).await;
        if log.is_read() { self.keep_sent() } else { self.delivery = Some(Delivery::Unsent) }
    }

    /// Keeps a response that has been sent.
    pub(crate) fn keep_sent(mut self) {
        self.delivery.get_or_insert(Delivery::Sent);
    }

    /// Records a failure after which the call may have run.
    pub(crate) fn refuse(mut self, refusal: Refusal) {
        self.log.finish(LogEnd::Refused(refusal));
        self.delivery = Some(Delivery::Unsent);
    }

    /// Records that the call has certainly not run, so that its next copy may.
    pub(crate) fn forget(mut self) {
        self.delivery = None;
    }
}

impl Drop for Recorder {
    fn drop(&mut self) {
        self.log.finish(LogEnd::Lost);
        let finished = self.delivery.map(|delivery| {
            self.log.compact();
            Finished { user: self.user, since: Instant::now(), delivery, size: self.log.size() }
        });
        let mut store = self.calls.store.locked();
        if self.counted_size > 0 {
            store.resize(self.user, self.counted_size, 0);
        }
        store.end(self.key, &self.log, finished);
    }
}
