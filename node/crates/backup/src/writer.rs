//! Brings one state's catalog up to date, and removes its garbage.

use crate::bundler::{Basis, KnownBlocks};
use crate::carrier::carry;
use crate::catalog::Placement;
use crate::error::{BackupError, Result};
use crate::format::ObjectId;
use crate::repository::{COMMIT_LIFETIME_MIN, Repository, Tip};
use crate::source::{Source, SourceVersion};
use proto::wire::{StateHead, StateId};
use ringway_metrics::Metrics;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::Instant;

const CONFLICTS_MAX: usize = 3;
/// An idle state's snapshots expire up to this much late, so that one commit drops many of them.
const EXPIRY_DELAY_MAX_S: u64 = 24 * 3_600;
/// How often a state outside the main generation is checked, since an operator may delete that generation through
/// another node.
const UNRESTORED_CHECK_INTERVAL: Duration = Duration::from_secs(600);

/// What the writers of one node share.
pub(crate) struct Context {
    pub(crate) repository: Arc<Repository>,
    pub(crate) source: Arc<dyn Source>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) history_s: u64,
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
    /// Whether the state does not continue the main generation.
    pub(crate) is_unrestored: bool,
    /// Whether the last run has added a snapshot.
    pub(crate) has_added_snapshot: bool,
}

impl Writer {
    /// Returns whether [`Self::run`] has work even if the state has not changed.
    pub(crate) fn is_due(&self, now: Instant) -> bool {
        self.sweep.is_some_and(|(due_at, _)| due_at <= now)
            || self.next_check.is_some_and(|due_at| due_at <= now)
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
        let sweep = self.sweep.filter(|(due_at, _)| *due_at <= Instant::now());
        let mut tip = match self.tip.take().filter(|_| sweep.is_none()) {
            Some(tip) => tip,
            None => Box::new(context.repository.read_tip(id).await?),
        };
        let version = context.source.open(id).await?;
        let commit_before = tip.commit;
        self.update(context, &mut tip, &*version).await?;

        if let Some((_, first_recent)) = sweep {
            self.sweep = None;
            // A store that forbids deletions must not hold up uploads.
            if let Err(error) = context.repository.sweep(&mut tip, first_recent).await {
                context.metrics.backup_failures.inc();
                tracing::warn!(state = %id, %error, "can't delete obsolete objects of the backup");
            }
        }
        if tip.commit > commit_before || !tip.garbage.is_empty() {
            self.sweep.get_or_insert((Instant::now() + COMMIT_LIFETIME_MIN, tip.commit));
        }
        if self.sweep.is_some() {
            self.tip = Some(tip);
        } else {
            self.blocks = None;
        }
        Ok(version.head().clone())
    }

    async fn update(&mut self, context: &Context, tip: &mut Tip, version: &dyn SourceVersion) -> Result<()> {
        let head = version.head();
        let mut catalog = tip.catalog.clone();
        let Some(Placement { generation, base, moved, may_follow_deletion }) = catalog.advance(head) else {
            // No other node can have continued from the version of a sole holder, so the holder's disk is old.
            self.is_unrestored = head.holders.len() == 1
                && head.root.is_some_and(|root| catalog.generations[catalog.main].last_root() != Some(root));
            self.next_check = self.is_unrestored.then(|| Instant::now() + UNRESTORED_CHECK_INTERVAL);
            return Ok(());
        };
        self.is_unrestored = head.root.is_some() && generation != catalog.main;
        let generation = &mut catalog.generations[generation];

        let (mut inline, mut next_blocks) = (Vec::new(), None);
        if let Some(root) = head.root.filter(|root| !generation.ends_with(*root, &tip.missing)) {
            let basis = Basis { tip: tip.commit, snapshot: base, lineage: head.lineage };
            let blocks = match self.blocks.take().filter(|blocks| blocks.basis == basis) {
                Some(blocks) => blocks,
                None => Box::new(KnownBlocks::load(context, tip, basis).await?),
            };
            let added =
                self.blocks.insert(blocks).add_snapshot(context, tip, generation, version, root).await?;
            (inline, next_blocks) = (added.0, Some(Box::new(added.1)));
        }
        if let Some(mark) = moved.filter(|_| head.root.is_some()) {
            Box::pin(carry(context, tip, generation, mark)).await?;
        }

        // Use the earlier of the two clocks, so that one wrong clock can't expire snapshots.
        let now_s = context.repository.now_s().min(context.source.now_s());
        let expires_in_s = |replaced_s: u64| (replaced_s + context.history_s).saturating_sub(now_s);
        let has_expired = generation.snapshots.get(1).is_some_and(|next| expires_in_s(next.time_s) == 0);
        if next_blocks.is_some() || has_expired {
            generation.prune(now_s.saturating_sub(context.history_s), |times_s| {
                context.source.thin(times_s, now_s)
            });
        }
        let delay_s = (context.history_s / 8).clamp(1, EXPIRY_DELAY_MAX_S);
        let expiry =
            generation.snapshots.get(1).map(|next| Duration::from_secs(expires_in_s(next.time_s) + delay_s));

        if catalog != tip.catalog {
            let len = context.repository.commit(tip, catalog, inline).await?;
            context.metrics.backup_uploaded.inc_by(len);
            self.has_added_snapshot = next_blocks.is_some();
            self.blocks = next_blocks;
        }
        if may_follow_deletion && head.root.is_some() {
            tracing::warn!(state = %tip.catalog.id, "an older version of Ringway may have deleted this state before its present use; its earlier snapshots stay until they expire");
        }
        let wait = expiry.into_iter().chain(self.is_unrestored.then_some(UNRESTORED_CHECK_INTERVAL)).min();
        self.next_check = wait.and_then(|wait| Instant::now().checked_add(wait));
        Ok(())
    }
}
