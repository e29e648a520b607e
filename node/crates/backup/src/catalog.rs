//! The list of one state's snapshots, and the rules for changing it. Part of [format 1](crate::format). No IO.

use crate::format::{BlockRef, Location, ObjectId, table_hash};
use proto::wire::{ChunkHash, MoveMark, RestoreMark, Resumption, StateHead, StateId, StateVersion};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The commit number of the snapshots that were copied from a move's source. No real commit has this number, so the
/// objects of these snapshots expire with them.
pub(crate) const CARRIED: u64 = 0;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Catalog {
    pub(crate) id: StateId,
    /// Generations are never removed, so that operators can name a generation by its position.
    pub(crate) generations: Vec<Generation>,
    /// The generation that a restore uses by default. While it has snapshots, only a restore chooses another.
    pub(crate) main: usize,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Generation {
    pub(crate) lineage_id: u64,
    /// The latest version that a node has reported. It may be a deletion.
    pub(crate) version: StateVersion,
    /// The state's label. It is stored as JSON, so that later versions can add fields.
    pub(crate) label: String,
    /// Ordered by time, and then by commit.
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

/// An object's size, and which snapshots may need it: those from the object's own commit up to `last_commit`. If
/// `last_commit` is [`CARRIED`], only copied snapshots need the object.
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
    /// The move whose snapshots the caller must add.
    pub(crate) moved: Option<MoveMark>,
    /// Whether a node before 0.4.0 may have deleted the content of the generation's earlier snapshots.
    pub(crate) may_follow_deletion: bool,
}

impl Catalog {
    pub(crate) fn new(id: StateId) -> Self {
        Self { id, generations: Vec::new(), main: 0 }
    }

    /// Records a version, with the deletion and the restore that have led to it. The caller adds its snapshot. Returns
    /// `None` if the catalog has a later version.
    pub(crate) fn advance(&mut self, head: &StateHead) -> Option<Placement> {
        let own = self.find_own(head).unwrap_or_else(|| self.add_generation(head));
        let generation = &mut self.generations[own];
        let known = generation.version;
        if known > head.version {
            return None;
        }
        let has_new_history = known.history != head.version.history;
        if has_new_history || head.resumptions.iter().any(|resumption| resumption.term > known.term) {
            generation.pin_last();
        }
        let may_follow_deletion =
            has_new_history && head.lineage.is_empty() && !generation.snapshots.is_empty();

        let deleted = head.lineage.deleted_after.filter(|version| *version >= known);
        let restored = head.lineage.restored.filter(|mark| mark.after >= known);
        if deleted.is_some() {
            self.generations[own].erase();
        }
        let mut adopted = restored.and_then(|mark| self.adopt(own, mark));
        let moved = head.lineage.moved.filter(|mark| mark.after >= known && deleted <= Some(mark.after));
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
        let base = same.or(adopted.as_ref()).or(snapshots.last()).copied();
        Some(Placement { generation: own, base, moved, may_follow_deletion })
    }

    /// Returns the generation to which `head` belongs. A lineage gets a further generation each time that a cluster
    /// restarts from outdated disks.
    pub(crate) fn find_own(&self, head: &StateHead) -> Option<usize> {
        self.find_latest(|generation| {
            generation.has_any_of(head.histories()) && generation.skipped_by(head).is_none()
        })
    }

    pub(crate) fn find_latest(&self, is_wanted: impl Fn(&Generation) -> bool) -> Option<usize> {
        let wanted = self.generations.iter().enumerate().filter(|(_, generation)| is_wanted(generation));
        wanted.max_by_key(|(_, generation)| generation.version.term).map(|(index, _)| index)
    }

    fn add_generation(&mut self, head: &StateHead) -> usize {
        // After a restart from outdated disks, begin at the disks' version, so that earlier restores and moves are not
        // applied again.
        let left = self.generations.iter().filter(|generation| generation.has_any_of(head.histories()));
        let version =
            left.filter_map(|generation| Some(generation.skipped_by(head)?.from)).max().unwrap_or_default();
        self.generations.push(Generation { lineage_id: head.lineage_id(), version, ..Generation::default() });
        self.generations.len() - 1
    }

    /// Returns whether `head` belongs to a generation, or has restored it.
    pub(crate) fn is_continued_by(&self, index: usize, head: &StateHead) -> bool {
        let is_restored = |mark: RestoreMark| {
            let generation = &self.generations[index];
            // An outdated disk may still record a restore. Ignore that restore if the generation has continued since.
            !generation.has_any_of(head.histories()) || mark.after.term > generation.version.term
        };
        self.find_own(head) == Some(index)
            || head
                .lineage
                .restored
                .is_some_and(|mark| self.find_restored(mark) == Some(index) && is_restored(mark))
    }

    fn find_restored(&self, mark: RestoreMark) -> Option<usize> {
        self.generations.iter().zip(0..).position(|(generation, index)| {
            generation.lineage_id == mark.from && mark.generation.is_none_or(|marked| marked == index)
        })
    }

    /// Makes `own` the main generation, and moves the restored generation's snapshots into it. Returns the last moved
    /// snapshot.
    fn adopt(&mut self, own: usize, mark: RestoreMark) -> Option<Snapshot> {
        let source = self.find_restored(mark)?;
        self.generations[own].pin_last();
        self.generations[source].pin_last();

        let Generation { snapshots, objects, .. } = self.generations[source].clone();
        self.generations[source].erase();
        self.main = own;
        let own = &mut self.generations[own];
        own.objects.extend(objects);
        own.snapshots.extend(&snapshots);
        own.snapshots.sort_by_key(|snapshot| (snapshot.time_s, snapshot.commit));
        snapshots.last().copied()
    }

    pub(crate) fn objects(&self) -> BTreeSet<ObjectId> {
        self.generations.iter().flat_map(|generation| generation.objects.keys()).copied().collect()
    }

    pub(crate) fn snapshots(&self) -> impl Iterator<Item = &Snapshot> {
        self.generations.iter().flat_map(|generation| &generation.snapshots)
    }
}

impl Snapshot {
    pub(crate) fn table_block(&self) -> BlockRef {
        BlockRef { location: self.table, hash: table_hash(&self.root) }
    }
}

impl Generation {
    /// Returns whether the generation has begun or ended in one of a head's [histories](StateHead::histories).
    pub(crate) fn has_any_of(&self, histories: [u64; 3]) -> bool {
        histories.contains(&self.lineage_id) || histories.contains(&self.version.history)
    }

    fn skipped_by<'a>(&self, head: &'a StateHead) -> Option<&'a Resumption> {
        head.resumptions.iter().find(|resumption| resumption.skips(self.version, self.last_root()))
    }

    pub(crate) fn last_root(&self) -> Option<ChunkHash> {
        self.snapshots.last().map(|last| last.root)
    }

    /// Adds the snapshots of a move's source before the last snapshot, which stays the last.
    pub(crate) fn add_carried(&mut self, carried: Vec<Snapshot>) {
        let Some(last) = self.snapshots.pop() else { return };
        self.pin_last();
        let redate = |snapshot: Snapshot| Snapshot { time_s: snapshot.time_s.min(last.time_s), ..snapshot };
        self.snapshots.extend(carried.into_iter().map(redate));
        self.pin_last();
        self.snapshots.sort_by_key(|snapshot| (snapshot.time_s, snapshot.commit));
        self.snapshots.push(last);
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

    /// Drops the snapshots that were replaced by `expired_s`, thins the others, and drops the objects that no snapshot
    /// needs any more. The last snapshot always remains.
    pub(crate) fn prune(&mut self, expired_s: u64, thin: impl Fn(&[u64]) -> Vec<bool>) {
        let times_s: Vec<_> = self.snapshots.iter().map(|snapshot| snapshot.time_s).collect();
        let mut verdicts = thin(&times_s).into_iter().zip(times_s.iter().skip(1));
        self.snapshots.retain(|snapshot| {
            verdicts
                .next()
                .is_none_or(|(stays, replaced_s)| (stays || snapshot.is_pinned) && *replaced_s > expired_s)
        });

        let commits: BTreeSet<_> = self.snapshots.iter().map(|snapshot| snapshot.commit).collect();
        self.objects.retain(|object, used| {
            commits.range(object.commit.min(used.last_commit)..=used.last_commit).next().is_some()
        });
    }
}
