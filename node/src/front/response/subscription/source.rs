//! One source of a subscription: forwards its events to the client, and resubscribes when its stream ends.

use super::reader::{SourceReader, is_readable_stream};
use crate::router::ReplicaLocation;
use bytes::Bytes;
use hyper::StatusCode;
use ringway_http::body::BodyError;
use ringway_http::response::Response;
use ringway_mcp::modern::SubscriptionMessage;
use ringway_mcp::{self as mcp, INTERNAL_ERROR, NOT_SERVED};
use ringway_os::random;
use ringway_runtime::Backoff;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

/// Backoff between attempts, before jitter.
const PAUSE_MIN: Duration = Duration::from_millis(100);
pub(super) const PAUSE_MAX: Duration = Duration::from_secs(2);
/// Timeout for an acknowledgement. A child process may have to start first.
const ATTEMPT_TIME_MAX: Duration = Duration::from_secs(30);
/// A stream that lasts this long resets the backoff.
pub(super) const STABLE_AFTER: Duration = Duration::from_secs(5);
/// A server that shuts down ends a subscription once. After this many early ends in a row, it is taken to want no
/// subscription.
pub(super) const EARLY_ENDS_MAX: u32 = 5;

/// The replica that a source subscribes to; `None` lets the router choose.
pub(super) type SourceTarget = Option<ReplicaLocation>;

/// Opens the streams of one subscription.
pub(super) trait Subscriber: Send + Sync + 'static {
    /// Returns the replicas to subscribe to, if the subscription covers all of them.
    fn replicas(&self) -> Option<watch::Receiver<Vec<ReplicaLocation>>>;

    /// Resends the client's request.
    fn subscribe(
        &self,
        target: SourceTarget,
    ) -> impl Future<Output = Result<Response, SubscribeError>> + Send;
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SubscribeError {
    Transient,
    /// A permanent failure, with its reason.
    Refused(&'static str),
}

/// A source's status report. `last` is the event with the server's response, if it sent one.
#[derive(Debug)]
pub(super) enum SourceReport {
    Subscribed,
    Unreachable,
    Lost { last: Option<Bytes>, keeps_ending: bool },
    Refused { last: Option<Bytes>, why: &'static str },
}

pub(super) struct SubscriptionSource<S> {
    pub(super) subscriber: Arc<S>,
    pub(super) target: SourceTarget,
    /// Identifies this source in its reports.
    pub(super) number: u64,
    pub(super) reports: mpsc::Sender<(u64, SourceReport)>,
    pub(super) client: mpsc::Sender<Bytes>,
    /// Cancelled once the client has its acknowledgement, which must precede all events.
    pub(super) acknowledged: CancellationToken,
}

/// How a stream ended.
struct SourceEnd {
    last: Option<Bytes>,
    is_by_server: bool,
}

impl<S: Subscriber> SubscriptionSource<S> {
    /// Runs until the server rejects the subscription. `open` is an already acknowledged stream.
    pub(super) async fn run(self, mut open: Option<SourceReader>) -> Option<()> {
        let mut backoff = Backoff::with_immediate_retry(PAUSE_MIN, PAUSE_MAX);
        let mut early_ends = 0;
        loop {
            let reader = match open.take() {
                Some(reader) => reader,
                None => self.open(&mut backoff).await?,
            };
            self.acknowledged.cancelled().await;
            let began = Instant::now();
            let SourceEnd { last, is_by_server } = self.forward_events(reader).await?;
            if began.elapsed() >= STABLE_AFTER {
                backoff = Backoff::with_immediate_retry(PAUSE_MIN, PAUSE_MAX);
                early_ends = 0;
            } else if is_by_server {
                early_ends += 1;
            }
            self.report(SourceReport::Lost { last, keeps_ending: early_ends >= EARLY_ENDS_MAX }).await?;
        }
    }

    async fn open(&self, backoff: &mut Backoff) -> Option<SourceReader> {
        loop {
            sleep(with_jitter(backoff.next_delay())).await;
            let attempt = timeout(ATTEMPT_TIME_MAX, Box::pin(self.attempt())).await;
            match attempt.unwrap_or(Err(SubscribeError::Transient)) {
                Ok(reader) => return self.report(SourceReport::Subscribed).await.map(|()| reader),
                Err(SubscribeError::Transient) => self.report(SourceReport::Unreachable).await?,
                Err(SubscribeError::Refused(why)) => {
                    return self.report(SourceReport::Refused { last: None, why }).await.and(None);
                }
            }
        }
    }

    /// Subscribes, and reads up to the acknowledgement.
    async fn attempt(&self) -> Result<SourceReader, SubscribeError> {
        let response = self.subscriber.subscribe(self.target).await?;
        if !is_readable_stream(&response) {
            return Err(classify_response(response).await);
        }
        let mut reader = SourceReader::new(response.into_body());
        loop {
            match reader.next().await {
                Ok((_, SubscriptionMessage::Acknowledgement(_))) => return Ok(reader),
                Ok((_, SubscriptionMessage::Other)) => {}
                Ok((_, SubscriptionMessage::Error(code))) => return Err(classify_code(code)),
                Ok((_, SubscriptionMessage::Result)) | Err(_) => return Err(SubscribeError::Transient),
            }
        }
    }

    async fn forward_events(&self, mut reader: SourceReader) -> Option<SourceEnd> {
        loop {
            let (last, is_by_server) = match reader.next().await {
                Ok((event, SubscriptionMessage::Other)) => {
                    self.client.send(event).await.ok()?;
                    continue;
                }
                // A server with durable state has restarted and received the request again.
                Ok((_, SubscriptionMessage::Acknowledgement(_))) => {
                    self.report(SourceReport::Subscribed).await?;
                    continue;
                }
                Ok((event, SubscriptionMessage::Result)) => (Some(event), true),
                Ok((event, SubscriptionMessage::Error(code))) => match classify_code(code) {
                    SubscribeError::Transient => (Some(event), true),
                    SubscribeError::Refused(why) => {
                        return self.report(SourceReport::Refused { last: Some(event), why }).await.and(None);
                    }
                },
                Err(error) => (None, !matches!(error, Some(BodyError::Hop | BodyError::Moved))),
            };
            return Some(SourceEnd { last, is_by_server });
        }
    }

    async fn report(&self, report: SourceReport) -> Option<()> {
        self.reports.send((self.number, report)).await.ok()
    }
}

/// Classifies a response that is not an event stream.
async fn classify_response(response: Response) -> SubscribeError {
    let status = response.status();
    if matches!(status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN) {
        return SubscribeError::Refused("the server rejects the caller");
    }
    if status.is_server_error()
        || matches!(status, StatusCode::REQUEST_TIMEOUT | StatusCode::TOO_MANY_REQUESTS)
    {
        return SubscribeError::Transient;
    }

    let Ok(body) = mcp::collect_response(response.into_body()).await else {
        return SubscribeError::Transient;
    };
    match mcp::error_code(&body) {
        // Some balancers respond 404 while they have no backend.
        None if status == StatusCode::NOT_FOUND => SubscribeError::Transient,
        code => classify_code(code),
    }
}

fn classify_code(code: Option<i64>) -> SubscribeError {
    match code {
        Some(INTERNAL_ERROR | NOT_SERVED) => SubscribeError::Transient,
        Some(_) | None => SubscribeError::Refused("the server refuses it"),
    }
}

/// Returns a random 50 to 100 % of `pause`, so that the subscribers of a restarted server don't all return at once.
fn with_jitter(pause: Duration) -> Duration {
    let [random_byte] = random().unwrap_or_default();
    pause - pause * u32::from(random_byte) / 512
}
