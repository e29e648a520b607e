//! Server starts that outlive their client. A first start may install the server, which takes longer than clients wait.
//! If each timeout aborted the start, no client would ever get a session, so a client's retry picks up its earlier
//! start.

use super::UncommittedSession;
use crate::pipe::OpenPipeError;
use crate::timers::ABANDONED_START_GRACE;
use bytes::Bytes;
use hyper::header::HeaderValue;
use proto::id::{Principal, RouteId};
use proto::wire::{Reason, Refusal};
use ringway_mcp::Message;
use ringway_runtime::MutexExt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio_util::task::AbortOnDropHandle;

/// Limit on abandoned starts that have finished. Each holds a server of tens of MiB.
const UNUSED_SERVERS_MAX: usize = 16;
/// Limit on all abandoned starts, most of which still wait for a permit.
const ABANDONED_MAX: usize = 1_000;

/// A started server and its response to `initialize`.
pub(super) type StartResult = Result<(UncommittedSession, Bytes), OpenPipeError>;

/// Identifies a start: only the same client with the same `initialize` can pick it up.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct StartKey {
    pub(super) route: RouteId,
    pub(super) caller: Option<Principal>,
    pub(super) credentials: Option<HeaderValue>,
    /// The request with its id normalized, since that may differ between retries.
    pub(super) initialize: Bytes,
}

#[derive(Clone, Debug, Default)]
pub(super) struct DetachedStarts(Arc<Mutex<StartsState>>);

#[derive(Debug, Default)]
struct StartsState {
    /// Set at shutdown, after which abandoned starts are aborted.
    is_shut_down: bool,
    last_number: u64,
    /// The server starts that their clients have abandoned, oldest first.
    abandoned: Vec<AbandonedStart>,
}

#[derive(Debug)]
struct AbandonedStart {
    number: u64,
    key: StartKey,
    start: RunningStart,
}

/// Dropping this aborts the start, or stops its server.
#[derive(Debug)]
struct RunningStart {
    task: AbortOnDropHandle<StartResult>,
    has_failed: Arc<AtomicBool>,
}

/// A client's wait for a start. Dropping it marks the start as abandoned.
struct StartWaiter {
    starts: DetachedStarts,
    timeout: Duration,
    start: Option<(StartKey, RunningStart)>,
}

impl DetachedStarts {
    /// Returns the `initialize` response of this client's abandoned start, if any, or else of `start`, which must
    /// finish within `timeout`.
    pub(super) async fn resume_or_start(
        &self,
        initialize: &Message,
        key: impl FnOnce(Bytes) -> StartKey,
        timeout: Duration,
        start: impl Future<Output = StartResult> + Send + 'static,
    ) -> StartResult {
        let invalid = Refusal::not_run(Reason::UpstreamInvalid);
        let (without_id, _) = initialize.renumber(0).ok_or(invalid)?;
        let key = key(without_id.to_vec().into());
        let earlier = match self.take(&key) {
            Some(earlier) => self.wait(key.clone(), earlier, timeout).await.ok(),
            None => None,
        };

        let (started, response) = match earlier.filter(|(started, _)| !started.session.has_ended()) {
            Some(result) => result,
            None => self.wait(key, RunningStart::spawn(start), timeout).await?,
        };
        Ok((started, Message::parse(response).map_err(|_| invalid)?.with_id(initialize.id()).into_bytes()))
    }

    async fn wait(&self, key: StartKey, start: RunningStart, timeout: Duration) -> StartResult {
        let mut waiter = StartWaiter { starts: self.clone(), timeout, start: None };
        let (_, start) = waiter.start.insert((key, start));
        let result = (&mut start.task).await;
        waiter.start = None;
        result.unwrap_or(Err(Refusal::not_run(Reason::UpstreamUnreachable).into()))
    }

    /// Aborts all abandoned starts, now and in the future.
    pub(super) fn abort_all(&self) {
        let mut state = self.0.locked();
        state.is_shut_down = true;
        state.abandoned.clear();
    }

    /// Returns the number of the route's oldest abandoned start that has not failed.
    pub(super) fn oldest(&self, route: RouteId) -> Option<u64> {
        let state = self.0.locked();
        let mut starts = state.abandoned.iter().filter(|abandoned| abandoned.key.route == route);
        Some(starts.find(|abandoned| !abandoned.start.has_failed.load(Ordering::Relaxed))?.number)
    }

    fn take(&self, key: &StartKey) -> Option<RunningStart> {
        let mut state = self.0.locked();
        let index = state.abandoned.iter().position(|abandoned| abandoned.key == *key)?;
        Some(state.abandoned.remove(index).start)
    }

    fn abandon(&self, key: StartKey, start: RunningStart, timeout: Duration) {
        let mut state = self.0.locked();
        let Some(runtime) = Handle::try_current().ok().filter(|_| !state.is_shut_down) else {
            return;
        };
        let mut unused =
            state.abandoned.iter().enumerate().filter(|(_, abandoned)| abandoned.start.task.is_finished());
        let oldest_unused =
            unused.next().map(|(index, _)| index).filter(|_| unused.count() + 1 >= UNUSED_SERVERS_MAX);
        if let Some(index) = oldest_unused.or((state.abandoned.len() >= ABANDONED_MAX).then_some(0)) {
            state.abandoned.remove(index);
        }

        state.last_number += 1;
        let number = state.last_number;
        state.abandoned.push(AbandonedStart { number, key, start });
        let starts = self.clone();
        runtime.spawn(async move {
            tokio::time::sleep(timeout + ABANDONED_START_GRACE).await;
            starts.abort(number);
        });
    }

    pub(super) fn abort(&self, number: u64) {
        self.0.locked().abandoned.retain(|abandoned| abandoned.number != number);
    }
}

impl RunningStart {
    fn spawn(start: impl Future<Output = StartResult> + Send + 'static) -> Self {
        let has_failed = Arc::<AtomicBool>::default();
        let flag = has_failed.clone();
        let start = async move { start.await.inspect_err(|_| flag.store(true, Ordering::Relaxed)) };
        Self { task: AbortOnDropHandle::new(ringway_runtime::spawn(start)), has_failed }
    }
}

impl Drop for StartWaiter {
    fn drop(&mut self) {
        if let Some((key, start)) = self.start.take() {
            self.starts.abandon(key, start, self.timeout);
        }
    }
}
