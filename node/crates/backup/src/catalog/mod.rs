//! The list of one state's snapshots, and the rules for changing it. Part of [format 1](crate::format). No IO.

mod abridged;
mod comparison;
mod label;

pub(crate) use abridged::WholeCommits;
pub use comparison::Comparison;
pub(crate) use label::Label;

use crate::claims::{Claims, GRACE_S};
use crate::format::{BlockRef, Location, ObjectId, table_hash};
use crate::rules::Rule;
use label::Superseded;
use proto::wire::{ChunkHash, Lineage, MoveMark, RestoreMark, Resumption, StateHead, StateId, StateVersion};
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
    /// The last generation that a writer has made the [default](Self::default_generation).
    pub(crate) main: usize,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Generation {
    pub(crate) lineage_id: u64,
    /// The latest version that has brought a change, or has fenced a former owner. It may be a deletion.
    pub(crate) version: StateVersion,
    #[serde(with = "label")]
    pub(crate) label: Label,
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
#[derive(Clone, Copy)]
pub(crate) struct Placement {
    pub(crate) generation: usize,
    /// The snapshot that probably shares the most chunks with the version.
    pub(crate) base: Option<Snapshot>,
    /// The move whose snapshots the caller must add.
    pub(crate) moved: Option<MoveMark>,
    /// Whether the content of the generation's earlier snapshots may have been deleted. A head from before 0.4.0 has no
    /// lineage that would tell.
    pub(crate) may_follow_deletion: bool,
}

impl Catalog {
    pub(crate) fn new(id: StateId) -> Self {
        Self { id, generations: Vec::new(), main: 0 }
    }

    /// Returns the generation that a restore uses unless an operator chooses another.
    ///
    /// That is the main one, unless its predecessor's cluster has turned out to be alive: by an objection, or, in a
    /// generation without a writer, as 0.4.0 stored them, by a later version.
    pub(crate) fn default_generation(&self, claims: &Claims) -> Option<usize> {
        let main = self.generations.get(self.main)?;
        let is_valid = |generation: &Generation| !claims.disowns(generation.label.writer);
        let mut earlier =
            main.label.superseded.iter().filter(|old| is_valid(&self.generations[old.generation]));
        let has_continued = |old: &&Superseded| {
            let generation = &self.generations[old.generation];
            generation.label.writer.is_none() && generation.version > old.version
        };
        match earlier.clone().rfind(has_continued) {
            None if is_valid(main) => Some(self.main),
            continued => continued.or(earlier.next_back()).map(|old| old.generation),
        }
    }

    /// Records a version for the last claim's cluster, with the deletion and the restore that have led to it. The caller
    /// adds its snapshot. Returns `None` if the catalog has a later version.
    pub(crate) fn advance(&mut self, head: &StateHead, claims: &Claims, now_s: u64) -> Option<Placement> {
        let claim = claims.last()?;
        let mut default = self.default_generation(claims);
        let is_restored_over = default.is_some_and(|default| self.is_restored_over(default, head));
        // Deleting a copy says nothing about the changes that its source has had since.
        let is_outdated_copy = self.has_pending_restore(head) && !is_restored_over;
        let comparison = self.compare(Some(head), Some(head), claims);
        if matches!(comparison, Comparison::Behind | Comparison::Deleted) {
            return None;
        }

        let own = self.find_own(head).unwrap_or_else(|| self.add_generation(head));
        let known = self.generations[own].version;
        if known > head.version {
            return None;
        }
        let writer = &mut self.generations[own].label.writer;
        if writer.is_none() {
            *writer = Some(claim.cluster);
        } else if claims.disowns(*writer) {
            *writer = Some(claim.cluster); // the cluster has become the writer after all
            default = self.default_generation(claims);
        }

        let mut placement =
            Placement { generation: own, base: None, moved: None, may_follow_deletion: false };
        let mut source = None;
        if self.generations[own].lacks_news_of(head) {
            source = self.record(own, head, &mut placement);
        }

        let may_supersede = |default: usize| {
            let other = &self.generations[default];
            let is_later = comparison == Comparison::UpToDate
                && (head.root.is_some() || other.live_root().is_some())
                && !(is_outdated_copy && head.lineage.last_deleted() >= Some(known));
            default == own || is_later || self.is_overruled_by(default, head, claims)
        };
        if default.is_none_or(may_supersede) {
            self.make_main(own, default, now_s);
        }

        // The generations that `own` has superseded are obsolete once it has copied or deleted their snapshots.
        let is_erasure = head.lineage.deleted_after >= Some(known) && self.main == own;
        let has_content = head.root.is_some();
        for old in &mut self.generations[self.main].label.superseded {
            old.is_obsolete |= is_erasure || Some(old.generation) == source;
            old.is_obsolete &= old.generation != own || !has_content;
        }
        if claim.is_imposed && head.root.is_none() && !head.lineage.keeps_snapshots() {
            self.generations.iter_mut().for_each(Generation::erase);
        }

        let snapshots = &self.generations[own].snapshots;
        let same = snapshots.iter().rfind(|snapshot| Some(snapshot.root) == head.root);
        placement.base = same.or(placement.base.as_ref()).or(snapshots.last()).copied();
        Some(placement)
    }

    /// Returns whether an operator has chosen the cluster of `head` over that of a generation.
    pub(crate) fn is_overruled_by(&self, index: usize, head: &StateHead, claims: &Claims) -> bool {
        claims.last().is_some_and(|last| last.is_imposed)
            && !self.generations[index].has_any_of(head.histories())
    }

    /// Applies a version's facts to its generation. Returns the generation whose snapshots it has copied, if any.
    fn record(&mut self, own: usize, head: &StateHead, placement: &mut Placement) -> Option<usize> {
        let generation = &mut self.generations[own];
        let known = generation.version;
        let has_new_history = known.history != head.version.history;
        if has_new_history || head.resumptions.iter().any(|resumption| resumption.term > known.term) {
            generation.pin_last();
        }
        placement.may_follow_deletion =
            has_new_history && head.lineage.is_empty() && !generation.snapshots.is_empty();

        let deleted = head.lineage.deleted_after.filter(|version| *version >= known);
        let restored = head.lineage.restored.filter(|mark| mark.after >= known);
        if deleted.is_some() {
            generation.erase();
        }
        let source = restored.and_then(|mark| self.find_restored(mark));
        placement.base = source.and_then(|source| self.adopt(own, source));
        placement.moved =
            head.lineage.moved.filter(|mark| mark.after >= known && deleted <= Some(mark.after));

        let generation = &mut self.generations[own];
        let is_kept = head.root.is_none() && head.lineage.keeps_snapshots();
        if (head.root.is_none() && !is_kept) || deleted > restored.map(|mark| mark.after) {
            generation.erase();
            placement.base = None;
        }
        if head.root.is_some() {
            generation.label.set_state(&head.label);
        }
        generation.label.is_kept = is_kept && !generation.snapshots.is_empty();
        generation.label.changes = Some(head.changes);
        generation.version = head.version;
        source
    }

    /// Makes `own` the main generation instead of `default`.
    fn make_main(&mut self, own: usize, default: Option<usize>, at_s: u64) {
        let mut superseded = std::mem::take(&mut self.generations[self.main].label.superseded);
        if let Some(generation) = default.filter(|default| *default != own) {
            let version = self.generations[generation].version;
            superseded.retain(|old| old.generation != generation);
            superseded.push(Superseded { generation, version, at_s, is_obsolete: false });
        }
        superseded.retain(|old| old.generation != own);
        self.generations[own].label.superseded = superseded;
        self.main = own;
    }

    /// Erases the obsolete generations whose cluster can't object any more. Returns when the next one is due.
    pub(crate) fn erase_obsolete(&mut self, claims: &Claims, now_s: u64) -> Option<u64> {
        if self.default_generation(claims) != Some(self.main) {
            return None;
        }
        let Generation { lineage_id, label, .. } = &self.generations[self.main];
        let (own_lineage, superseded) = (*lineage_id, label.superseded.clone());
        let is_imposed = claims.last().is_some_and(|last| last.is_imposed);
        let mut next_s = None::<u64>;
        for old in superseded.into_iter().filter(|old| old.is_obsolete) {
            let generation = &mut self.generations[old.generation];
            let due_s = old.at_s + GRACE_S;
            if is_imposed
                || generation.lineage_id == own_lineage
                || due_s <= now_s
                || !Rule::GracePeriod.is_enabled()
            {
                generation.erase();
            } else if !generation.snapshots.is_empty() {
                next_s = Some(next_s.map_or(due_s, |next_s| next_s.min(due_s)));
            }
        }
        next_s
    }

    /// Returns whether a generation only remains in case its cluster is still alive.
    pub(crate) fn is_obsolete(&self, index: usize, claims: &Claims) -> bool {
        let mut superseded = self.generations[self.main].label.superseded.iter();
        self.default_generation(claims) == Some(self.main)
            && superseded.any(|old| old.generation == index && old.is_obsolete)
    }

    /// Erases a generation for an operator. The default passes to the last generation that has snapshots.
    pub(crate) fn erase_generation(&mut self, index: usize, claims: &Claims, now_s: u64) {
        let is_default = self.default_generation(claims) == Some(index);
        self.generations[index].erase();
        let is_heir = |other: &usize| {
            let generation = &self.generations[*other];
            generation.live_root().is_some()
                && !self.is_obsolete(*other, claims)
                && !claims.disowns(generation.label.writer)
        };
        if let Some(heir) = (0..self.generations.len()).rfind(is_heir).filter(|_| is_default) {
            self.make_main(heir, Some(index), now_s);
        }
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

    /// Returns the version of `head`'s lineage up to which the catalog has recorded all events. After a restart from
    /// outdated disks, that is the disks' version, so that earlier restores and moves are not applied again.
    fn recorded_version(&self, head: &StateHead) -> StateVersion {
        let left = self.generations.iter().filter(|generation| generation.has_any_of(head.histories()));
        let resumed = || left.filter_map(|generation| Some(generation.skipped_by(head)?.from)).max();
        self.find_own(head).map(|own| self.generations[own].version).or_else(resumed).unwrap_or_default()
    }

    fn add_generation(&mut self, head: &StateHead) -> usize {
        let version = self.recorded_version(head);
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

    /// Copies the snapshots of the restored generation into `own`, and returns the last of them.
    fn adopt(&mut self, own: usize, source: usize) -> Option<Snapshot> {
        let Generation { mut snapshots, objects, label, .. } = self.generations[source].clone();
        snapshots.last_mut().into_iter().for_each(|last| last.is_pinned = true);
        let last = snapshots.last().copied();
        let own = &mut self.generations[own];
        own.pin_last();
        for (object, used) in objects {
            let known = own.objects.entry(object).or_insert(used);
            known.last_commit = known.last_commit.max(used.last_commit);
        }
        snapshots.retain(|copy| own.snapshots.iter().all(|known| known.table != copy.table));
        own.snapshots.extend(snapshots);
        own.snapshots.sort_by_key(|snapshot| (snapshot.time_s, snapshot.commit));
        label.state().into_iter().for_each(|state| own.label.set_state(&state));
        last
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

    /// Returns the state's content, unless the state is deleted.
    pub(crate) fn live_root(&self) -> Option<ChunkHash> {
        self.last_root().filter(|_| !self.label.is_kept)
    }

    /// Returns whether the generation lacks a fact of `head`. A new term alone is none, so that reading writes nothing.
    fn lacks_news_of(&self, head: &StateHead) -> bool {
        let Lineage { restored, moved, .. } = head.lineage;
        let last_event = head.lineage.last_deleted().max(restored.map(|mark| mark.after));
        (self.live_root(), self.label.changes) != (head.root, Some(head.changes))
            || (head.root.is_some() && self.label.state().as_ref() != Some(&head.label))
            || self.version.history != head.version.history
            || last_event.max(moved.map(|mark| mark.after)) >= Some(self.version)
            || head.takeover_term > Some(self.version.term)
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
        self.label.clear_state();
        self.label.is_kept = false;
        self.snapshots.clear();
        self.objects.clear();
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
