//! Looks a state up, and chooses the snapshot to restore.

use crate::catalog::{Comparison, Generation, Snapshot};
use crate::claims::Claims;
use crate::error::{BackupError, Result};
use crate::repository::{Repository, Tip};
use futures_util::stream::BoxStream;
use proto::wire::{ChunkHash, RestoreMark, StateHead, StateId, StateLabel, StateVersion};
use std::sync::Arc;

/// A state's catalog, as of one moment.
#[derive(Clone)]
pub struct Lookup {
    tip: Arc<Tip>,
    claims: Arc<Claims>,
}

/// The snapshot that a restore has chosen.
#[derive(Clone)]
pub struct Selection {
    pub label: StateLabel,
    lookup: Lookup,
    generation: usize,
    position: usize,
}

impl Repository {
    pub async fn look_up(&self, id: StateId) -> Result<Lookup> {
        self.open().await?;
        Ok(Lookup { tip: self.read_tip(id).await?.into(), claims: self.claims() })
    }

    /// Returns the snapshot's chunks, in batches of a few megabytes.
    pub async fn download<'a>(
        &'a self,
        selection: &'a Selection,
    ) -> Result<BoxStream<'a, Result<Vec<Vec<u8>>>>> {
        let tip = &selection.lookup.tip;
        Ok(self.read_blocks(tip, &self.read_index(tip, &[selection.snapshot()]).await?.chunks))
    }
}

impl Lookup {
    /// Returns why the latest catalog is unreadable. All other answers are then those of an earlier catalog.
    pub fn damage(&self) -> Option<BackupError> {
        self.tip.damage.clone()
    }

    /// `head` is the version or tombstone from which the cluster would continue, and `newest` the last one that it has
    /// heard of.
    pub fn compare(&self, head: Option<&StateHead>, newest: Option<&StateHead>) -> Comparison {
        self.tip.catalog.compare(head, newest, &self.claims)
    }

    /// Returns whether a later cluster has taken the place of the one that has written `head`.
    pub fn has_superseded(&self, head: &StateHead) -> bool {
        self.default_index().is_some_and(|index| self.tip.catalog.superseded_s(head, index).is_some())
    }

    /// Returns whether a take-over lets `head` supersede the default generation.
    pub fn is_overruled_by(&self, head: &StateHead) -> bool {
        self.default_index().is_some_and(|index| self.tip.catalog.is_overruled_by(index, head, &self.claims))
    }

    /// Chooses the last snapshot up to `at_s`. Generations are numbered from 1.
    pub fn select(&self, generation: Option<usize>, at_s: Option<u64>) -> Result<Selection> {
        let index = generation.map(|number| number.wrapping_sub(1)).or_else(|| self.default_index());
        let index = index.ok_or(BackupError::NoSuchState)?;
        let found = self.tip.catalog.generations.get(index).filter(|found| !found.snapshots.is_empty());
        let Generation { snapshots, label, .. } = found.ok_or(BackupError::NoSuchState)?;
        let position = snapshots.iter().rposition(|snapshot| at_s.is_none_or(|at_s| snapshot.time_s <= at_s));
        Ok(Selection {
            position: position.ok_or(BackupError::NoSnapshot)?,
            label: label.state().ok_or(BackupError::LaterFormat)?,
            lookup: self.clone(),
            generation: index,
        })
    }

    fn default_index(&self) -> Option<usize> {
        self.tip.catalog.default_generation(&self.claims)
    }
}

impl Selection {
    pub fn root(&self) -> ChunkHash {
        self.snapshot().root
    }

    pub fn len(&self) -> u64 {
        self.snapshot().len
    }

    pub fn time_s(&self) -> u64 {
        self.snapshot().time_s
    }

    /// Returns the latest term of the snapshot's generation.
    pub fn term(&self) -> u64 {
        self.generation().version.term
    }

    /// Returns the snapshot before this one.
    pub fn earlier(&self) -> Option<Self> {
        Some(Self { position: self.position.checked_sub(1)?, ..self.clone() })
    }

    /// Returns the mark for a restore that replaces the version `after`.
    pub fn restore_mark(&self, after: StateVersion) -> RestoreMark {
        let generations = &self.lookup.tip.catalog.generations;
        RestoreMark {
            from: self.generation().lineage_id,
            generation: self.generation.try_into().ok(),
            after,
            supersedes: self.lookup.default_index().map(|index| (index as u32, generations[index].version)),
            automatic_root: None,
        }
    }

    /// Returns whether a cluster with this head has written the snapshot, or has restored its generation.
    pub fn is_continued_by(&self, head: &StateHead) -> bool {
        let catalog = &self.lookup.tip.catalog;
        let is_behind =
            catalog.find_own(head) == Some(self.generation) && self.generation().version > head.version;
        !is_behind && catalog.is_continued_by(self.generation, head)
    }

    fn generation(&self) -> &Generation {
        &self.lookup.tip.catalog.generations[self.generation]
    }

    fn snapshot(&self) -> Snapshot {
        self.generation().snapshots[self.position]
    }
}
