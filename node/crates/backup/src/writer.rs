//! Brings one state's catalog up to date, and removes its garbage.

use crate::audit::{Audit, audit};
use crate::bundler::{Basis, KnownBlocks, SMALL_CATALOG_LEN};
use crate::carrier::carry;
use crate::catalog::{Comparison, Generation, Placement};
use crate::claims::Claims;
use crate::election::Election;
use crate::error::{BackupError, Result};
use crate::format::{ObjectId, encode, random};
use crate::repository::{Repository, Tip};
use crate::source::{Source, SourceVersion};
use crate::timers::{ALERT_CHECK_INTERVAL, AUDIT_INTERVAL, COMMIT_LIFETIME_MIN};
use proto::wire::{StateHead, StateId};
use ringway_metrics::Metrics;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::Instant;

const CONFLICTS_MAX: usize = 3;
/// Limit on the abridged catalogs in a row.
const ABRIDGED_MAX: u64 = 7;
/// An idle state's snapshots expire up to this much late, so that one commit drops many of them.
const EXPIRY_DELAY_MAX_S: u64 = 24 * 3_600;

/// What the writers of one node share.
pub(crate) struct Context {
    pub(crate) repository: Arc<Repository>,
    pub(crate) election: Arc<Election>,
    pub(crate) source: Arc<dyn Source>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) history_s: u64,
    /// Whether the node is about to stop.
    pub(crate) is_flushing: AtomicBool,
    /// One permit for each full bundle in memory.
    pub(crate) bundle_permits: Semaphore,
}

impl Context {
    /// Uploads a bundle for the commit that follows `tip`, and returns its size.
    pub(crate) async fn put_bundle(&self, tip: &Tip, bundle: ObjectId, bytes: Vec<u8>) -> Result<u64> {
        let len = bytes.len() as u64;
        self.repository.bucket.put(&bundle.name_in(&tip.folder), bytes.into()).await?;
        self.metrics.backup_uploaded.inc_by(len);
        Ok(len)
    }
}

/// The writer of one state. `tip` and `blocks` are caches, which an idle state does not keep.
#[derive(Default)]
pub(crate) struct Writer {
    tip: Option<Box<Tip>>,
    blocks: Option<Box<KnownBlocks>>,
    /// The time of the next garbage collection, and the first commit that it must keep.
    sweep: Option<(Instant, u64)>,
    next_check: Option<Instant>,
    next_audit: Option<(Instant, Audit)>,
    /// The last commit that this writer has seen.
    commit: u64,
    /// Whether a restore would use other data than the state has.
    pub(crate) is_unrestored: bool,
    /// Whether the store has refused the last deletion of garbage.
    pub(crate) is_unerased: bool,
    /// Whether the state's last catalog is abridged. The next sweep replaces it with a whole one.
    pub(crate) is_abridged: bool,
    /// Whether the last run has added a snapshot.
    pub(crate) has_added_snapshot: bool,
}

impl Writer {
    /// Returns whether [`Self::run`] has work even if the state has not changed.
    pub(crate) fn is_due(&self, now: Instant) -> bool {
        let times = [
            self.sweep.map(|(due_at, _)| due_at),
            self.next_audit.map(|(due_at, _)| due_at),
            self.next_check,
        ];
        times.into_iter().flatten().any(|due_at| due_at <= now)
    }

    pub(crate) fn has_garbage(&self) -> bool {
        self.sweep.is_some()
    }

    /// Makes a refused deletion due at once.
    pub(crate) fn retry_sweep(&mut self) {
        if self.is_unerased
            && let Some((due_at, _)) = &mut self.sweep
        {
            *due_at = Instant::now();
        }
    }

    /// Has the next run read all snapshots.
    pub(crate) fn request_audit(&mut self) {
        self.next_audit = Some((Instant::now(), Audit::Full));
    }

    /// Backs up the stored version, and returns its head. The repository then has that version or a later one.
    pub(crate) async fn run(&mut self, context: &Context, id: StateId) -> Result<StateHead> {
        self.has_added_snapshot = false;
        for _ in 0..CONFLICTS_MAX {
            match self.attempt(context, id).await {
                Err(BackupError::Conflict) => {}
                done => return done,
            }
        }
        Err(BackupError::Conflict)
    }

    async fn attempt(&mut self, context: &Context, id: StateId) -> Result<StateHead> {
        let now = Instant::now();
        let sweep = self.sweep.filter(|(due_at, _)| *due_at <= now);
        let audit = self.next_audit.filter(|(due_at, _)| *due_at <= now).map(|(_, audit)| audit);
        let mut tip = match self.tip.take().filter(|_| sweep.is_none() && audit.is_none()) {
            // The state is busy.
            Some(mut tip) => {
                tip.may_abridge = tip.abridged_commits() < ABRIDGED_MAX
                    && encode(&tip.catalog).len() > SMALL_CATALOG_LEN
                    && !context.is_flushing.load(Relaxed);
                tip
            }
            None => Box::new(context.repository.read_tip(id).await?),
        };
        let claims = context.election.mandate().await?;
        let version = context.source.open(id).await?;
        let commit_before = tip.commit;
        self.update(context, &claims, &mut tip, &*version, audit).await?;
        context.repository.mark_if_erased(&mut tip).await?;
        self.commit = tip.commit;

        if audit.is_some() || self.next_audit.is_none() {
            // The first audit has a random time, so that the audits spread out, and frequent restarts don't prevent them.
            let share = if audit.is_some() {
                1.0
            } else {
                f64::from(u32::from_le_bytes(random())) / f64::from(u32::MAX)
            };
            self.next_audit = Some((now + AUDIT_INTERVAL.mul_f64(share), Audit::Sample));
        }
        if let Some((_, first_recent)) = sweep {
            // A store that forbids deletions must not hold up uploads.
            let swept = context.repository.sweep(&mut tip, first_recent).await;
            self.is_unerased = swept.is_err();
            self.sweep = None;
            if let Err(error) = swept {
                context.metrics.backup_failures.inc();
                tracing::warn!(state = %id, %error, "can't delete obsolete objects of the backup");
                self.sweep = Some((now + ALERT_CHECK_INTERVAL, first_recent));
            }
        }
        if tip.commit > commit_before || !tip.garbage.is_empty() {
            self.sweep.get_or_insert((Instant::now() + COMMIT_LIFETIME_MIN, tip.commit));
        }
        if self.sweep.is_some() && !self.is_unerased {
            tip.cached = None;
            self.tip = Some(tip);
        } else {
            self.blocks = None;
        }
        Ok(version.head().clone())
    }

    async fn update(
        &mut self,
        context: &Context,
        claims: &Claims,
        tip: &mut Tip,
        version: &dyn SourceVersion,
        requested_audit: Option<Audit>,
    ) -> Result<()> {
        let head = version.head();
        // Use the earlier of the two clocks, so that one wrong clock can't expire snapshots.
        let now_s = context.repository.now_s().min(context.source.now_s());
        let mut catalog = tip.catalog.clone();
        let placement = catalog.advance(head, claims, context.repository.now_s());
        tip.may_abridge &= catalog.snapshots().eq(tip.catalog.snapshots());
        let (mut inline, mut next_blocks, mut expiry_s) = (Vec::new(), None, None);
        let mut is_repair = false;
        if let Some(Placement { generation, mut base, moved, .. }) = placement {
            let generation = &mut catalog.generations[generation];
            if let Some(root) = head.root {
                let listed = generation.snapshots.len();
                let unreadable =
                    Box::pin(audit(&context.repository, tip, generation, requested_audit)).await?;
                if base.take_if(|base| unreadable.contains(base)).is_some() {
                    self.blocks = None;
                }
                let is_last_unreadable =
                    generation.snapshots.last().is_some_and(|last| unreadable.contains(last));
                let has_lost_commits = tip.damage.is_some() || tip.commit < self.commit;
                is_repair = has_lost_commits || is_last_unreadable || generation.snapshots.len() < listed;

                if generation.last_root() != Some(root) || is_last_unreadable || tip.damage.is_some() {
                    let basis = Basis { tip: tip.commit, snapshot: base, lineage: head.lineage };
                    let blocks = match self.blocks.take().filter(|blocks| blocks.basis == basis) {
                        Some(blocks) => blocks,
                        None => Box::new(KnownBlocks::load(context, tip, basis).await?),
                    };
                    let added = self
                        .blocks
                        .insert(blocks)
                        .add_snapshot(context, tip, generation, version, root)
                        .await?;
                    (inline, next_blocks) = (added.0, Some(Box::new(added.1)));
                }
                if let Some(mark) = moved {
                    Box::pin(carry(context, tip, generation, mark)).await?;
                }
            }
            let has_changed = next_blocks.is_some() || is_repair || tip.abridged_commits() > 0;
            expiry_s = expire(context, generation, has_changed && !tip.may_abridge, now_s);
        }
        let erasure_s = catalog.erase_obsolete(claims, now_s).map(|due_s| due_s - now_s);

        let comparison = catalog.compare(Some(head), None, claims);
        self.is_unrestored = match comparison {
            Comparison::UpToDate => false,
            Comparison::Behind | Comparison::Deleted => {
                context.source.report_outdated(catalog.id);
                // This is normal for a former owner. No other node can have continued from a sole holder's version.
                head.holders.len() == 1
            }
            Comparison::Forked => {
                if head.is_unchecked {
                    context.source.report_outdated(catalog.id);
                }
                true
            }
        };

        let needs_whole = tip.damage.is_some() || (tip.abridged_commits() > 0 && !tip.may_abridge);
        if catalog != tip.catalog || (needs_whole && placement.is_some()) {
            context.election.mandate().await?; // the upload may have taken long
            let len = context.repository.commit(tip, catalog, inline).await?;
            context.metrics.backup_uploaded.inc_by(len);
            self.has_added_snapshot = next_blocks.is_some();
            self.blocks = next_blocks;
        }
        self.is_abridged = placement.is_some() && tip.abridged_commits() > 0;
        if is_repair {
            (tip.missing, tip.unknown) = Default::default();
            context.metrics.backup_repairs.inc();
            tracing::error!(state = %tip.catalog.id, "objects of this state's backup were missing or unreadable; the backup has the present version again, but may lack earlier ones");
        }
        if placement.is_some_and(|placement| placement.may_follow_deletion) && head.root.is_some() {
            tracing::warn!(state = %tip.catalog.id, "an older version of Ringway may have deleted this state before its present use; its earlier snapshots stay until they expire");
        }
        let waits = [expiry_s, erasure_s].into_iter().flatten().map(Duration::from_secs);
        let wait = waits.chain((comparison != Comparison::UpToDate).then_some(ALERT_CHECK_INTERVAL)).min();
        self.next_check = wait.and_then(|wait| Instant::now().checked_add(wait));
        Ok(())
    }
}

/// Thins a generation if it `has_changed` or a snapshot has expired. Returns the seconds until the next expiry is due.
fn expire(context: &Context, generation: &mut Generation, has_changed: bool, now_s: u64) -> Option<u64> {
    let expires_in_s = |generation: &Generation| {
        Some((generation.snapshots.get(1)?.time_s + context.history_s).saturating_sub(now_s))
    };
    if has_changed || expires_in_s(generation) == Some(0) {
        generation
            .prune(now_s.saturating_sub(context.history_s), |times_s| context.source.thin(times_s, now_s));
    }
    Some(expires_in_s(generation)? + (context.history_s / 8).clamp(1, EXPIRY_DELAY_MAX_S))
}
