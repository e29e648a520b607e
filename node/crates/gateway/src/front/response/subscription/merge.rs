//! Merges a subscription's sources into the client's stream. The client gets one acknowledgement, and after each gap
//! a notification for everything that may have changed.

use super::reader::SourceReader;
use super::source::{SourceReport, SourceTarget, Subscriber, SubscriptionSource};
use crate::router::ReplicaLocation;
use crate::timers::{GATHER_TIME_MAX, SUBSCRIPTION_OUTAGE_MAX};
use bytes::Bytes;
use ringway_http::body::{BodyStream, channel_body, with_guard};
use ringway_log::request_context::with_current;
use ringway_mcp as mcp;
use ringway_mcp::modern::{AcknowledgedFilter, SubscriptionMessage, resubscribe};
use std::convert::Infallible;
use std::future::pending;
use std::ops::ControlFlow;
use std::sync::Arc;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until, timeout_at};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

/// Returns the client's merged stream, starting from the response to its own request. Dropping it closes all sources.
pub(super) fn merged_stream(subscriber: Arc<impl Subscriber>, first: BodyStream) -> BodyStream {
    // Sources block on a slow client, so each buffers at most one event.
    let (client, events) = mpsc::channel(1);
    let task = ringway_runtime::spawn(with_current(run(subscriber, SourceReader::new(first), client)));
    with_guard(channel_body(events), AbortOnDropHandle::new(task))
}

async fn run(
    subscriber: Arc<impl Subscriber>,
    mut first: SourceReader,
    client: mpsc::Sender<Bytes>,
) -> Option<()> {
    let (acknowledgement, filter) = loop {
        match first.next().await {
            Ok((event, SubscriptionMessage::Acknowledgement(filter))) => break (event, filter),
            Ok((event, SubscriptionMessage::Other)) => client.send(event).await.ok()?,
            Ok((event, SubscriptionMessage::Result | SubscriptionMessage::Error(_))) => {
                return client.send(event).await.ok();
            }
            Err(None) => {
                return client.send(Some(first.into_remainder()).filter(|rest| !rest.is_empty())?).await.ok();
            }
            Err(Some(_)) => return None,
        }
    };

    let mut subscription = Subscription::new(subscriber, filter, client.clone());
    let ControlFlow::Break(SubscriptionEnd { last, why }) = subscription.run(first, acknowledgement).await;
    drop(subscription);
    if last.is_none() {
        tracing::info!(why, "a subscription ends without a response");
    }
    client.send(last?).await.ok()
}

struct Subscription<S> {
    subscriber: Arc<S>,
    filter: AcknowledgedFilter,
    client: mpsc::Sender<Bytes>,
    acknowledged: CancellationToken,
    replicas: Option<watch::Receiver<Vec<ReplicaLocation>>>,
    sources: Vec<SourceHandle>,
    started: u64,
    reporter: mpsc::Sender<(u64, SourceReport)>,
    reports: mpsc::Receiver<(u64, SourceReport)>,
    /// Whether the client may have missed a change and has not been notified.
    has_gap: bool,
}

struct SourceHandle {
    target: SourceTarget,
    number: u64,
    state: SourceState,
    _task: AbortOnDropHandle<Result<Infallible, ()>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum SourceState {
    New,
    Subscribed,
    Down,
}

/// How the client's stream ends. Without a `last` event, the client learns the reason when it resubscribes.
struct SubscriptionEnd {
    last: Option<Bytes>,
    why: &'static str,
}

fn end(last: Option<Bytes>, why: &'static str) -> ControlFlow<SubscriptionEnd> {
    ControlFlow::Break(SubscriptionEnd { last, why })
}

impl<S: Subscriber> Subscription<S> {
    fn new(subscriber: Arc<S>, filter: AcknowledgedFilter, client: mpsc::Sender<Bytes>) -> Self {
        let (reporter, reports) = mpsc::channel(1);
        Self {
            replicas: subscriber.replicas(),
            subscriber,
            filter,
            client,
            acknowledged: CancellationToken::new(),
            sources: Vec::new(),
            started: 0,
            reporter,
            reports,
            has_gap: false,
        }
    }

    /// Serves the subscription. Opens the initial sources before acknowledging, so that the client misses nothing.
    async fn run(
        &mut self,
        first: SourceReader,
        acknowledgement: Bytes,
    ) -> ControlFlow<SubscriptionEnd, Infallible> {
        let deadline = Instant::now() + GATHER_TIME_MAX;
        self.start_source(None, Some(first));
        if let Some(replicas) = &mut self.replicas {
            let _ = timeout_at(deadline, replicas.wait_for(|replicas| !replicas.is_empty())).await;
        }
        self.reconcile();

        while self.has_source_in(SourceState::New)
            && let Ok(Some((number, report))) = timeout_at(deadline, self.reports.recv()).await
        {
            self.apply(number, report)?;
        }

        self.has_gap = false;
        let _ = self.client.send(acknowledgement).await;
        self.acknowledged.cancel();

        let mut give_up_at = None;
        loop {
            self.step(&mut give_up_at).await?;
        }
    }

    async fn step(&mut self, give_up_at: &mut Option<Instant>) -> ControlFlow<SubscriptionEnd> {
        if self.has_gap && !self.filter.can_catch_up() {
            return end(None, "its sources have changed");
        }
        if self.has_source_in(SourceState::Subscribed) {
            *give_up_at = None;
            self.catch_up().await;
        } else {
            give_up_at.get_or_insert_with(|| Instant::now() + SUBSCRIPTION_OUTAGE_MAX);
        }

        tokio::select! {
            Some((number, report)) = self.reports.recv() => self.apply(number, report)?,
            Ok(()) = pending_if_none(self.replicas.as_mut().map(watch::Receiver::changed)) => self.reconcile(),
            () = pending_if_none(give_up_at.map(sleep_until)) => end(None, "no server can be reached")?,
        }
        ControlFlow::Continue(())
    }

    async fn catch_up(&mut self) {
        if std::mem::take(&mut self.has_gap) {
            for notification in self.filter.notifications() {
                let _ = self.client.send(mcp::format_event(notification.as_bytes())).await;
            }
        }
    }

    /// Starts and stops sources to match the replicas. Does nothing while no replica is known.
    fn reconcile(&mut self) {
        let Some(replicas) = &mut self.replicas else { return };
        let wanted: Vec<SourceTarget> = replicas.borrow_and_update().iter().copied().map(Some).collect();
        if wanted.is_empty() {
            return;
        }
        for closed in self.sources.extract_if(.., |source| !wanted.contains(&source.target)) {
            self.has_gap |= closed.state == SourceState::Subscribed;
        }
        for target in wanted {
            if self.sources.iter().all(|source| source.target != target) {
                self.start_source(target, None);
            }
        }
    }

    fn start_source(&mut self, target: SourceTarget, open: Option<SourceReader>) {
        self.started += 1;
        let number = self.started;
        let state = if open.is_some() { SourceState::Subscribed } else { SourceState::New };
        let source = SubscriptionSource {
            subscriber: self.subscriber.clone(),
            target,
            number,
            reports: self.reporter.clone(),
            client: self.client.clone(),
            acknowledged: self.acknowledged.clone(),
            early_ends: 0,
        };
        let task = ringway_runtime::spawn(with_current(resubscribe::follow(source, open)));
        self.sources.push(SourceHandle { target, number, state, _task: AbortOnDropHandle::new(task) });
    }

    fn apply(&mut self, number: u64, report: SourceReport) -> ControlFlow<SubscriptionEnd> {
        let Some(source) = self.sources.iter_mut().find(|source| source.number == number) else {
            return ControlFlow::Continue(()); // it was closed meanwhile
        };
        match report {
            SourceReport::Subscribed => (source.state, self.has_gap) = (SourceState::Subscribed, true),
            SourceReport::Unreachable => source.state = SourceState::Down,
            SourceReport::Refused { last, why } => end(last, why)?,
            SourceReport::Lost { last, keeps_ending } => {
                tracing::debug!("a subscription has lost a source");
                source.state = SourceState::Down;
                self.has_gap = true;
                if !self.filter.can_catch_up()
                    || (keeps_ending && !self.has_source_in(SourceState::Subscribed))
                {
                    return end(last, "its source has ended");
                }
            }
        }
        ControlFlow::Continue(())
    }

    fn has_source_in(&self, state: SourceState) -> bool {
        self.sources.iter().any(|source| source.state == state)
    }
}

async fn pending_if_none<F: Future>(future: Option<F>) -> F::Output {
    match future {
        Some(future) => future.await,
        None => pending().await,
    }
}
