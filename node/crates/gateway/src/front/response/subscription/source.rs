//! One source of a subscription: forwards its events to the client, and resubscribes when its stream ends.

use super::reader::{SourceReader, is_readable_stream};
use crate::router::ReplicaLocation;
use crate::timers::{ACKNOWLEDGEMENT_TIMEOUT, RESUBSCRIBE_PAUSE_MAX};
use bytes::Bytes;
use hyper::StatusCode;
use ringway_http::body::BodyError;
use ringway_http::response::Response;
use ringway_mcp::modern::SubscriptionMessage;
use ringway_mcp::modern::resubscribe::{Feed, STABLE_AFTER};
use ringway_mcp::{self as mcp, INTERNAL_ERROR, NOT_SERVED};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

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
    /// How many streams in a row the server has ended early.
    pub(super) early_ends: u32,
}

/// How a stream ended.
struct SourceEnd {
    last: Option<Bytes>,
    is_by_server: bool,
}

/// Ends when the server rejects the subscription, or the client has left.
impl<S: Subscriber> Feed for SubscriptionSource<S> {
    type Stream = SourceReader;
    type End = ();
    const PAUSE_MAX: Duration = RESUBSCRIBE_PAUSE_MAX;

    async fn subscribe(&mut self) -> Result<Option<SourceReader>, ()> {
        let attempt = timeout(ACKNOWLEDGEMENT_TIMEOUT, Box::pin(self.attempt())).await;
        match attempt.unwrap_or(Err(SubscribeError::Transient)) {
            Ok(reader) => Ok(Some(reader)),
            Err(SubscribeError::Transient) => self.report(SourceReport::Unreachable).await.map(|()| None),
            Err(SubscribeError::Refused(why)) => {
                self.report(SourceReport::Refused { last: None, why }).await.and(Err(()))
            }
        }
    }

    async fn forward(&mut self, reader: SourceReader, after_gap: bool) -> Result<(), ()> {
        if after_gap {
            self.report(SourceReport::Subscribed).await?;
        }
        self.acknowledged.cancelled().await;
        let began = Instant::now();
        let SourceEnd { last, is_by_server } = self.forward_events(reader).await?;
        self.early_ends =
            if began.elapsed() < STABLE_AFTER { self.early_ends + u32::from(is_by_server) } else { 0 };
        self.report(SourceReport::Lost { last, keeps_ending: self.early_ends >= EARLY_ENDS_MAX }).await
    }
}

impl<S: Subscriber> SubscriptionSource<S> {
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

    async fn forward_events(&self, mut reader: SourceReader) -> Result<SourceEnd, ()> {
        loop {
            let (last, is_by_server) = match reader.next().await {
                Ok((event, SubscriptionMessage::Other)) => {
                    self.client.send(event).await.map_err(drop)?;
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
                        return self
                            .report(SourceReport::Refused { last: Some(event), why })
                            .await
                            .and(Err(()));
                    }
                },
                Err(error) => (None, !matches!(error, Some(BodyError::Hop | BodyError::Moved))),
            };
            return Ok(SourceEnd { last, is_by_server });
        }
    }

    async fn report(&self, report: SourceReport) -> Result<(), ()> {
        self.reports.send((self.number, report)).await.map_err(drop)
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
