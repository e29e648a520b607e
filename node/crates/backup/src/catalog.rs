//! The list of one state's snapshots, and the rules for changing it. Part of [format 1](crate::format). No IO.

use crate::format::{Location, ObjectId};
use proto::wire::{ChunkHash, StateHead, StateId, StateVersion};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Catalog {
    pub(crate) id: StateId,
    /// Only grows, so that operators can name a generation by its position.
    pub(crate) generations: Vec<Generation>,
    /// The generation that a restore uses by default. While it has snapshots, only a restore chooses another.
    pub(crate) main: usize,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Generation {
    pub(crate) lineage_id: u64,
    /// The latest version that a node has reported. It may be a deletion.
    pub(crate) version: StateVersion,
    /// The state's label as JSON, which can gain fields.
    pub(crate) label: String,
    /// Ordered by commit.
    pub(crate) snapshots: Vec<Snapshot>,
    pub(crate) objects: BTreeMap<ObjectId, ObjectUse>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Snapshot {
    pub(crate) commit: u64,
    /// Unix time of the upload, by the store's clock.
    pub(crate) time_s: u64,
    pub(crate) len: u64,
    pub(crate) root: ChunkHash,
    pub(crate) table: Location,
    /// Exempts the snapshot from thinning, because a restore or a possible loss of changes has followed it.
    pub(crate) is_pinned: bool,
}

/// Snapshots from the object's own commit up to `last_commit` may need the object.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ObjectUse {
    pub(crate) len: u64,
    pub(crate) last_commit: u64,
}

/// Where a version belongs in a catalog.
pub(crate) struct Placement {
    pub(crate) generation: usize,
    /// The snapshot that probably shares the most chunks with the version.
    pub(crate) base: Option<Snapshot>,
}

impl Catalog {
    pub(crate) fn new(id: StateId) -> Self {
        Self { id, generations: Vec::new(), main: 0 }
    }

    /// Records a version, with the deletion and the restore that have led to it. The caller adds its snapshot. Returns
    /// `None` if the catalog has a later version.
    pub(crate) fn advance(&mut self, head: &StateHead) -> Option<Placement> {
        let own = self.generations.iter().position(|generation| generation.has_lineage_of(head));
        let own = own.unwrap_or_else(|| {
            self.generations.push(Generation { lineage_id: head.lineage_id(), ..Generation::default() });
            self.generations.len() - 1
        });
        let known = self.generations[own].version;
        if known > head.version {
            return None;
        }
        if known.history != head.version.history {
            self.generations[own].pin_last();
        }

        let deleted = head.lineage.deleted_after.filter(|version| *version >= known);
        let restored = head.lineage.restored.filter(|mark| mark.after >= known);
        if deleted.is_some() {
            self.generations[own].erase();
        }
        let mut adopted = restored.and_then(|mark| self.adopt(own, mark.from));
        if head.root.is_none() || deleted > restored.map(|mark| mark.after) {
            self.generations[own].erase();
            adopted = None;
        }

        if head.root.is_some() {
            self.generations[own].label = serde_json::to_string(&head.label).expect("a label is JSON");
            if self.generations[self.main].snapshots.is_empty() {
                self.main = own;
            }
        }
        self.generations[own].version = head.version;
        let snapshots = &self.generations[own].snapshots;
        let same = snapshots.iter().rfind(|snapshot| Some(snapshot.root) == head.root);
        Some(Placement { generation: own, base: same.or(adopted.as_ref()).or(snapshots.last()).copied() })
    }

    /// Makes `own` the main generation, and moves the snapshots of a restored lineage into it. Returns the last of them.
    fn adopt(&mut self, own: usize, lineage_id: u64) -> Option<Snapshot> {
        let source = self.generations.iter().position(|generation| generation.lineage_id == lineage_id)?;
        self.generations[own].pin_last();
        self.generations[source].pin_last();

        let Generation { snapshots, objects, .. } = self.generations[source].clone();
        self.generations[source].erase();
        self.main = own;
        let own = &mut self.generations[own];
        own.objects.extend(objects);
        own.snapshots.extend(&snapshots);
        own.snapshots.sort_by_key(|snapshot| snapshot.commit);
        snapshots.last().copied()
    }

    pub(crate) fn objects(&self) -> BTreeSet<ObjectId> {
        self.generations.iter().flat_map(|generation| generation.objects.keys()).copied().collect()
    }

    pub(crate) fn snapshots(&self) -> impl Iterator<Item = &Snapshot> {
        self.generations.iter().flat_map(|generation| &generation.snapshots)
    }
}

impl Generation {
    /// The history decides if a node before 0.4.0 has dropped the head's lineage.
    fn has_lineage_of(&self, head: &StateHead) -> bool {
        self.lineage_id == head.lineage_id() || self.version.history == head.version.history
    }

    /// Returns whether `head` descends from this generation, directly or through a restore.
    pub(crate) fn is_continued_by(&self, head: &StateHead) -> bool {
        self.has_lineage_of(head) || head.lineage.restored.is_some_and(|mark| mark.from == self.lineage_id)
    }

    fn pin_last(&mut self) {
        if let Some(last) = self.snapshots.last_mut() {
            last.is_pinned = true;
        }
    }

    pub(crate) fn erase(&mut self) {
        *self = Self { lineage_id: self.lineage_id, version: self.version, ..Self::default() };
    }

    /// Returns whether the last snapshot has this content, and needs none of the `missing` objects.
    pub(crate) fn ends_with(&self, root: ChunkHash, missing: &BTreeSet<ObjectId>) -> bool {
        let mut uses = missing.iter().filter_map(|object| self.objects.get(object));
        self.snapshots
            .last()
            .is_some_and(|last| last.root == root && uses.all(|used| used.last_commit < last.commit))
    }

    /// Drops the snapshots that were replaced by `expired_s`, thins the others, and drops the objects that none needs
    /// any more. The last snapshot always remains.
    pub(crate) fn prune(&mut self, expired_s: u64, thin: impl Fn(&[u64]) -> Vec<bool>) {
        let times_s: Vec<_> = self.snapshots.iter().map(|snapshot| snapshot.time_s).collect();
        let mut verdicts = thin(&times_s).into_iter().zip(times_s.iter().skip(1));
        self.snapshots.retain(|snapshot| {
            verdicts
                .next()
                .is_none_or(|(stays, replaced_s)| (stays || snapshot.is_pinned) && *replaced_s > expired_s)
        });

        let snapshots = &self.snapshots;
        self.objects.retain(|object, used| {
            let first = snapshots.partition_point(|snapshot| snapshot.commit < object.commit);
            snapshots.get(first).is_some_and(|snapshot| snapshot.commit <= used.last_commit)
        });
    }
}
