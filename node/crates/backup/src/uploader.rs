//! Decides when a node backs up which state. It polls the stored heads, so that a call does no work for the backup.

use crate::election::{Election, Role};
use crate::error::{BackupError, Result};
use crate::repository::Repository;
use crate::source::Source;
use crate::timers::{
    FLUSH_SCAN_INTERVAL, IDENTITY_INTERVAL, SCAN_INTERVAL, STATE_RETRY_MAX, STORE_RETRY_MAX, UPLOAD_RETRY_MIN,
};
use crate::writer::{Context, Writer};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use proto::wire::{ChunkHash, Lineage, StateHead, StateId, StateVersion};
use ringway_metrics::Metrics;
use ringway_runtime::{Backoff, MutexExt};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::{Notify, Semaphore, watch};
use tokio::time::{Instant, sleep, sleep_until};

const UPLOADS_MAX: usize = 32;
/// Limit on concurrent first uploads of large states, so that the other slots stay free for small changes.
const FIRST_UPLOADS_MAX: usize = UPLOADS_MAX / 2;
const LARGE_LEN: u64 = 1024 * 1024;
const BUNDLES_MAX: usize = 4;

pub struct Uploader {
    context: Context,
    interval: Duration,
    /// The repository has every change that this node stored before this time.
    complete_until: watch::Sender<Instant>,
    /// Since when the repository may lack a change. `None` only if it is known to lack none.
    behind_since: Mutex<Option<Instant>>,
    /// The latest failure, until no upload needs a retry.
    failure: Mutex<Option<BackupError>>,
    wake: Notify,
}

/// The parts of a head whose change may require a commit.
#[derive(Clone, Copy, PartialEq, Eq)]
struct HeadSummary {
    term: StateVersion,
    changes: u64,
    root: Option<ChunkHash>,
    lineage: Lineage,
}

struct Entry {
    /// `None` during an upload.
    writer: Option<Writer>,
    uploaded: Option<HeadSummary>,
    /// A time before the oldest change that is not uploaded.
    pending_since: Option<Instant>,
    not_before: Instant,
    failures: u32,
    is_large: bool,
    is_unrestored: bool,
    is_unerased: bool,
    is_abridged: bool,
    /// Whether a verification has failed since the last upload began.
    is_suspect: bool,
    seen_at: Instant,
}

struct Schedule {
    entries: BTreeMap<StateId, Entry>,
    scanned_at: Instant,
    /// When one state repeats a refused deletion, to learn for all states whether the store allows deletions again.
    next_sweep_probe: Instant,
    /// The states to upload next, the longest waiting one last.
    queue: Vec<StateId>,
}

struct Finished {
    id: StateId,
    writer: Writer,
    began: Instant,
    result: Result<StateHead>,
}

impl Uploader {
    pub fn new(
        repository: Arc<Repository>,
        election: Arc<Election>,
        source: Arc<dyn Source>,
        metrics: Arc<Metrics>,
        interval: Duration,
        history: Duration,
    ) -> Self {
        let bundle_permits = Semaphore::new(BUNDLES_MAX);
        Self {
            context: Context {
                repository,
                election,
                source,
                metrics,
                history_s: history.as_secs(),
                is_flushing: AtomicBool::new(false),
                bundle_permits,
            },
            interval,
            failure: Mutex::default(),
            complete_until: watch::Sender::new(Instant::now()),
            behind_since: Mutex::new(Some(Instant::now())),
            wake: Notify::new(),
        }
    }

    pub fn interval(&self) -> Duration {
        self.interval
    }

    /// Returns the age of the oldest change that may be missing, in seconds and rounded up.
    pub fn lag_s(&self) -> u64 {
        let scanned_at = *self.complete_until.borrow();
        let stalled_since = Some(scanned_at).filter(|time| time.elapsed() > 2 * SCAN_INTERVAL);
        self.behind_since.locked().or(stalled_since).map_or(0, |since| since.elapsed().as_secs() + 1)
    }

    /// Returns why uploads are failing.
    pub fn failure(&self) -> Option<BackupError> {
        self.failure.locked().clone()
    }

    /// Waits until all stored changes are uploaded, and stops pausing between uploads. Returns false if another cluster
    /// is the writer. The caller sets the deadline.
    pub async fn flush(&self) -> bool {
        let mut has_duties = false;
        self.context.source.visit(&mut |_, _| has_duties = true);
        if !has_duties {
            return true;
        }
        let began = Instant::now();
        self.context.is_flushing.store(true, Relaxed);
        self.wake.notify_one();
        let mut complete_until = self.complete_until.subscribe();
        tokio::select! {
            _ = complete_until.wait_for(|time| *time > began) => true,
            _ = self.context.election.wait_for(|role| role == Role::LockedOut) => false,
        }
    }

    /// Uploads changes whenever this cluster is the writer. Never returns.
    pub async fn run(&self) {
        let mut status = self.context.election.status.subscribe();
        loop {
            drop(status.wait_for(|(role, _)| *role == Role::Writer).await);
            tokio::select! {
                biased;
                _ = status.changed() => {}
                () = self.upload_changes() => {}
                () = self.wait_for_replacement() => {
                    self.context.metrics.backup_failures.inc();
                    self.context.metrics.backup_repairs.inc();
                    tracing::error!("the backup was removed from its store; uploading all states again");
                }
            }
            self.behind_since.locked().get_or_insert_with(Instant::now);
        }
    }

    async fn wait_for_replacement(&self) {
        loop {
            sleep(IDENTITY_INTERVAL).await;
            if self.context.repository.detect_replacement().await {
                return;
            }
        }
    }

    /// Checks all states, and then follows their changes. Never returns.
    async fn upload_changes(&self) {
        let started = *self.complete_until.borrow();
        let mut schedule = Schedule {
            entries: BTreeMap::new(),
            scanned_at: started,
            next_sweep_probe: started,
            queue: Vec::new(),
        };
        let mut uploads = FuturesUnordered::new();
        // While the store fails, only this probe sends requests.
        let mut probe = Box::pin(self.wait_for_store());
        let mut probing_since = Some(started);
        let mut next_scan = started;
        loop {
            tokio::select! {
                biased;
                () = sleep_until(next_scan) => {
                    let is_flushing = self.context.is_flushing.load(Relaxed);
                    schedule.scan(&*self.context.source, is_flushing);
                    self.publish(&schedule, probing_since);
                    let pause = if is_flushing { FLUSH_SCAN_INTERVAL } else { SCAN_INTERVAL };
                    next_scan = Instant::now() + pause.min(self.interval);
                }
                () = self.wake.notified() => next_scan = Instant::now(),
                () = &mut probe, if probing_since.is_some() => probing_since = None,
                Some(finished) = uploads.next() => {
                    let has_store_failed = self.record(&mut schedule, finished);
                    if has_store_failed && probing_since.is_none() {
                        probing_since = Some(Instant::now());
                        probe.set(self.wait_for_store());
                    }
                }
            }

            while probing_since.is_none()
                && let Some((id, mut writer)) = schedule.take_next(uploads.len(), self.interval)
            {
                uploads.push(async move {
                    let began = Instant::now();
                    let result = writer.run(&self.context, id).await;
                    Finished { id, writer, began, result }
                });
            }
        }
    }

    async fn wait_for_store(&self) {
        let mut backoff = Backoff::new(UPLOAD_RETRY_MIN, STORE_RETRY_MAX);
        let mut logged = None;
        while let Err(error) = self.context.repository.prepare_for_writing().await {
            self.context.metrics.backup_failures.inc();
            *self.failure.locked() = Some(error.clone());
            let kind = std::mem::discriminant(&error);
            if logged.replace(kind) != Some(kind) {
                tracing::error!(%error, "can't back up states; the states that the cluster holds are not affected");
            }
            sleep(backoff.next_delay()).await;
        }
        if logged.is_some() {
            tracing::info!("the backup's store works again");
        }
    }

    /// Records an upload's outcome. Returns whether it is a failure that other states may have too.
    fn record(&self, schedule: &mut Schedule, finished: Finished) -> bool {
        let Finished { id, writer, began, result } = finished;
        if schedule.entries[&id].is_unerased && !writer.is_unerased {
            schedule.unerased_writers().for_each(Writer::retry_sweep);
        }
        let entry = schedule.entries.get_mut(&id).expect("an entry stays during its upload");
        if writer.is_unrestored && !entry.is_unrestored {
            tracing::warn!(state = %id, "a restore would use other data than this state has, because both have changed; see `ringway backup`");
        }
        (entry.is_unrestored, entry.is_unerased) = (writer.is_unrestored, writer.is_unerased);
        entry.is_abridged = writer.is_abridged;
        let has_garbage = writer.has_garbage();
        if !writer.has_added_snapshot {
            // Without a new snapshot, don't wait for the interval. The last snapshot's time then always shows when the
            // next upload is due.
            entry.not_before = entry.not_before.min(began + SCAN_INTERVAL);
        }
        entry.writer = Some(writer);

        match result {
            Ok(head) => {
                // The next scan clears `pending_since`, unless the state has changed meanwhile.
                entry.pending_since = Some(began);
                entry.uploaded = Some(HeadSummary::of(&head));
                entry.failures = 0;
                if head.root.is_none() && !has_garbage {
                    self.context.source.confirm_deletion(id);
                }
                false
            }
            Err(error) => {
                self.context.metrics.backup_failures.inc();
                entry.not_before =
                    Instant::now() + STATE_RETRY_MAX.min(UPLOAD_RETRY_MIN * (1 << entry.failures.min(8)));
                entry.failures += 1;
                if entry.failures > 1 && entry.failures.is_power_of_two() {
                    tracing::warn!(state = %id, %error, "can't back up a state");
                    *self.failure.locked() = Some(error.clone());
                }
                matches!(error, BackupError::Store(_) | BackupError::Denied(_) | BackupError::NoBucket)
            }
        }
    }

    fn publish(&self, schedule: &Schedule, probing_since: Option<Instant>) {
        let oldest = schedule.entries.values().filter_map(|entry| entry.pending_since).min();
        *self.behind_since.locked() = oldest.into_iter().chain(probing_since).min();
        self.complete_until.send_replace(oldest.unwrap_or(schedule.scanned_at));
        let count =
            |is_counted: fn(&&Entry) -> bool| schedule.entries.values().filter(is_counted).count() as i64;
        if probing_since.is_none() && count(|entry| entry.failures > 0) == 0 {
            *self.failure.locked() = None;
        }
        self.context.metrics.backup_unrestored.set(count(|entry| entry.is_unrestored));
        self.context.metrics.backup_unerased.set(count(|entry| entry.is_unerased));
    }
}

impl HeadSummary {
    fn of(head: &StateHead) -> Self {
        let term = StateVersion { seq: 0, ..head.version };
        Self { term, changes: head.changes, root: head.root, lineage: head.lineage }
    }
}

impl Schedule {
    fn scan(&mut self, source: &dyn Source, is_flushing: bool) {
        let now = Instant::now();
        let previous_scan = std::mem::replace(&mut self.scanned_at, now);
        if self.next_sweep_probe <= now {
            self.next_sweep_probe = now + STATE_RETRY_MAX;
            if let Some(writer) = self.unerased_writers().next() {
                writer.retry_sweep();
            }
        }

        let mut due = Vec::new();
        let suspects: BTreeSet<_> = source.take_suspects().into_iter().collect();
        source.visit(&mut |id, head| {
            let entry = self.entries.entry(id).or_insert_with(|| Entry {
                writer: Some(Writer::default()),
                uploaded: None,
                pending_since: None,
                not_before: now,
                failures: 0,
                is_large: false,
                is_unrestored: false,
                is_unerased: false,
                is_abridged: false,
                is_suspect: false,
                seen_at: now,
            });
            entry.seen_at = now;
            entry.is_large = head.len > LARGE_LEN;
            entry.is_suspect |= suspects.contains(&id);
            let is_pending = entry.uploaded != Some(HeadSummary::of(head))
                || entry.failures > 0
                || entry.is_suspect
                || (is_flushing && entry.is_abridged);
            entry.pending_since = is_pending.then(|| entry.pending_since.unwrap_or(previous_scan));

            let is_urgent = is_flushing || entry.is_suspect;
            let may_begin = entry.not_before <= now || (is_urgent && entry.failures == 0);
            if may_begin && entry.writer.as_ref().is_some_and(|writer| is_pending || writer.is_due(now)) {
                due.push((entry.pending_since.unwrap_or(now), head.saved_s, id));
            }
        });
        self.entries.retain(|_, entry| entry.seen_at == now || entry.writer.is_none());

        // After a takeover most states only need a check, so recently changed ones go first.
        due.sort_unstable_by_key(|(since, saved_s, _)| (std::cmp::Reverse(*since), *saved_s));
        self.queue = due.into_iter().map(|(_, _, id)| id).collect();
    }

    fn unerased_writers(&mut self) -> impl Iterator<Item = &mut Writer> {
        self.entries
            .values_mut()
            .filter_map(|entry| entry.writer.as_mut())
            .filter(|writer| writer.is_unerased)
    }

    fn take_next(&mut self, running: usize, interval: Duration) -> Option<(StateId, Writer)> {
        if running >= UPLOADS_MAX {
            return None;
        }
        let fits = |entry: &Entry| running < FIRST_UPLOADS_MAX || !entry.is_large || entry.uploaded.is_some();
        let position = self.queue.iter().rposition(|id| fits(&self.entries[id]))?;
        let id = self.queue.remove(position);
        let entry = self.entries.get_mut(&id)?;
        entry.not_before = self.scanned_at + interval;
        let mut writer = entry.writer.take()?;
        if std::mem::take(&mut entry.is_suspect) {
            writer.request_audit();
        }
        Some((id, writer))
    }
}
