//! Per-session state for replacing a lost upstream session.

use super::shared_repair::SharedRepair;
use crate::backends::sidecar_work::SidecarWork;
use bytes::Bytes;
use proto::wire::MemoryLoss;
use ringway_config::Upstream;
use ringway_decisions::link::{LinkState, Rejection};
use ringway_host::RestartPace;
use ringway_mcp::loss::{Loss, RefusalHold};
use ringway_metrics::Gauge;
use ringway_os::clock;
use ringway_runtime::MutexExt;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

/// Why a session has no server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SleepCause {
    /// `sleep_after` has passed, or the session is about to move. A stream does not wake it.
    Unneeded,
    /// Another server needed the room.
    Evicted,
    /// The server ended with the session's former owner.
    Inherited,
}

/// Counts a sleeping session in a gauge until dropped.
#[derive(Debug)]
struct AsleepGuard(Gauge);

impl AsleepGuard {
    fn new(gauge: &Gauge) -> Self {
        gauge.inc();
        Self(gauge.clone())
    }
}

impl Drop for AsleepGuard {
    fn drop(&mut self) {
        self.0.dec();
    }
}

/// A loss for which a session's tool calls are [refused](super::losses).
#[derive(Debug)]
pub(super) struct SessionLoss {
    pub(super) loss: Loss,
    pub(super) hold: RefusalHold,
    /// When the first refusal has left.
    pub(super) told_at: OnceLock<std::time::Instant>,
}

impl SessionLoss {
    fn new(loss: Loss, told_at: OnceLock<std::time::Instant>) -> Arc<Self> {
        Arc::new(Self { loss, hold: RefusalHold::default(), told_at })
    }
}

/// A session's recovery state, created lazily. Inherited sessions have it from the start, and so do bridged ones, whose
/// upstream may end at any time.
#[derive(Debug)]
pub(super) struct RecoveryState {
    pub(super) link: Mutex<LinkState>,
    pub(super) repairs: SharedRepair,
    /// How the server rejects unknown sessions, if the latest repair has seen this session rejected like that.
    pub(super) rejection_of_unknown: Mutex<Option<Rejection>>,
    /// Whether the upstream has responded to this node.
    pub(super) confirmed: AtomicBool,
    asleep: OnceLock<SleepCause>,
    asleep_count: Mutex<Option<AsleepGuard>>,
    /// When the last call ended, or 0 if this node has had none. Streams don't count.
    pub(super) called_at: AtomicU64,
    /// Whether the server has had a call that may have changed its state.
    pub(super) is_changed: AtomicBool,
    /// Whether the session's stream leads only to a merger whose own client has no stream.
    pub(super) is_unattended: AtomicBool,
    /// Whether the session is about to be handed over, so that new calls wait for its next owner.
    pub(super) is_leaving: AtomicBool,
    /// The deadline for a client to resume a call whose stream was cut short.
    pub(super) resume_by: AtomicU64,
    /// The session's tasks, if its server is a sidecar.
    pub(super) sidecar_work: OnceLock<Arc<SidecarWork>>,
    /// Whether the session has no server, and all of the last server's state is saved.
    pub(super) is_settled: AtomicBool,
    /// What served a sleeping session, which a reload may replace.
    pub(super) slept_on: OnceLock<Box<Upstream>>,
    /// What the client has lost with its former server.
    pub(super) loss: Mutex<Option<Arc<SessionLoss>>>,
    /// Notifications for the client's next GET stream.
    list_changes: Mutex<Option<Bytes>>,
    pub(super) pace: Mutex<RestartPace>,
    /// How many new servers have exited while they got the session's subscriptions.
    pub(super) fatal_replays: AtomicU32,
    since: Instant,
}

impl Default for RecoveryState {
    fn default() -> Self {
        Self::new(None)
    }
}

impl RecoveryState {
    /// Returns the state of a session whose upstream has responded to this node.
    pub(super) fn confirmed_state() -> Self {
        Self { confirmed: AtomicBool::new(true), ..Self::default() }
    }

    /// Returns the state for the upstream session that replaces this one.
    pub(super) fn successor(&self, list_changes: Option<Bytes>) -> Self {
        Self {
            confirmed: AtomicBool::new(true),
            pace: self.pace.locked().for_next_server().into(),
            ..Self::new(list_changes)
        }
    }

    /// Returns the state for the same upstream session at another address, or at none.
    pub(super) fn relocated(&self) -> Self {
        Self {
            confirmed: AtomicBool::new(self.confirmed.load(Ordering::Relaxed)),
            loss: self.loss.locked().clone().into(),
            since: self.since,
            called_at: AtomicU64::new(self.called_at.load(Ordering::Relaxed)),
            ..Self::new(self.list_changes.locked().take())
        }
    }

    /// Marks the session as asleep, and counts it in `gauge` until it is replaced.
    pub(super) fn put_to_sleep(&self, cause: SleepCause, gauge: &Gauge) {
        *self.link.locked() = LinkState::Asleep;
        self.asleep.get_or_init(|| cause);
        *self.asleep_count.locked() = Some(AsleepGuard::new(gauge));
    }

    pub(super) fn release_asleep_count(&self) {
        *self.asleep_count.locked() = None;
    }

    pub(super) fn sleep_cause(&self) -> Option<SleepCause> {
        self.asleep.get().copied()
    }

    pub(super) fn time_since_call(&self) -> Duration {
        Duration::from_millis(clock::coarse_now().saturating_sub(self.called_at.load(Ordering::Relaxed)))
    }

    fn new(list_changes: Option<Bytes>) -> Self {
        Self {
            link: Mutex::default(),
            repairs: SharedRepair::default(),
            rejection_of_unknown: Mutex::default(),
            confirmed: AtomicBool::new(false),
            asleep: OnceLock::new(),
            asleep_count: Mutex::default(),
            called_at: AtomicU64::new(clock::coarse_now()),
            is_changed: AtomicBool::new(false),
            is_unattended: AtomicBool::new(false),
            is_leaving: AtomicBool::new(false),
            resume_by: AtomicU64::new(0),
            sidecar_work: OnceLock::new(),
            is_settled: AtomicBool::new(false),
            slept_on: OnceLock::new(),
            loss: Mutex::default(),
            list_changes: Mutex::new(list_changes),
            pace: Mutex::default(),
            fatal_replays: AtomicU32::new(0),
            since: Instant::now(),
        }
    }

    /// See [`RestartPace::try_start`].
    pub(super) fn try_restart(&self, route: &str) -> Result<(), tokio::time::Instant> {
        let mut pace = self.pace.locked();
        let was_pausing = pace.is_pausing();
        let started = pace.try_start(self.since.elapsed());
        if started.is_err() && !was_pausing {
            tracing::warn!(route, "the server keeps exiting; its next start waits for a call or a pause");
        }
        started
    }

    /// Begins the client's next GET stream with these changes, unless those of a reinitialization wait there.
    pub(super) fn announce(&self, list_changes: Bytes) {
        self.list_changes.locked().get_or_insert(list_changes);
    }

    pub(super) fn take_notifications(&self) -> Option<Bytes> {
        self.list_changes.locked().take()
    }

    /// Records a refusal by the host of the session's stdio server.
    pub(super) fn record_refusal(&self, loss: Loss) {
        *self.loss.locked() = Some(SessionLoss::new(loss, std::time::Instant::now().into()));
    }

    pub(super) fn set_loss(&self, loss: Option<MemoryLoss>) {
        if let Some(loss) = loss {
            self.loss.locked().get_or_insert_with(|| SessionLoss::new(loss.into(), OnceLock::new()));
        }
    }
}
