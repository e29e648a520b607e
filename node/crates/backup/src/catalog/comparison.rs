//! Compares a cluster's version of a state with the default generation.

use super::{Catalog, Generation};
use crate::claims::Claims;
use crate::rules::Rule;
use proto::wire::{Resumption, StateHead};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Comparison {
    /// The repository has no change that the cluster lacks.
    UpToDate,
    /// The repository has later content, and the cluster has no change worth keeping instead.
    Behind,
    /// Like [`Self::Behind`], but the later change is a deletion.
    Deleted,
    /// Both have changed since they parted. Only an operator can choose.
    Forked,
}

impl Catalog {
    /// `head` is the version or tombstone from which the cluster would continue, and `newest` the last one that it has
    /// heard of.
    pub(crate) fn compare(
        &self,
        head: Option<&StateHead>,
        newest: Option<&StateHead>,
        claims: &Claims,
    ) -> Comparison {
        let Some(index) = self.default_generation(claims) else { return Comparison::UpToDate };
        let default = &self.generations[index];
        if newest.is_some_and(|newest| self.misses_deletion(newest))
            || default.live_root() == head.and_then(|head| head.root)
        {
            return Comparison::UpToDate;
        }

        let behind = match default.live_root() {
            Some(_) => Comparison::Behind,
            None if Rule::DeleteOutdated.is_enabled() => Comparison::Deleted,
            None => return Comparison::UpToDate,
        };
        let Some(head) = head else { return behind };
        if self.find_own(head) == Some(index) {
            let is_behind = default.version > head.version && Rule::CompareVersions.is_enabled();
            return if is_behind { behind } else { Comparison::UpToDate };
        }

        let is_copy = self.has_pending_restore(head);
        if is_copy && self.has_lost_commits_since_restore(head) {
            return Comparison::UpToDate;
        }
        let resumption = default.skipped_by(head).filter(|_| default.has_any_of(head.histories()));
        if (is_copy && head.is_as_restored())
            || resumption.is_some_and(|resumption| head.is_as_resumed(resumption))
        {
            return behind;
        }
        if self.is_restored_over(index, head) {
            return Comparison::UpToDate;
        }
        let superseded_s = self.superseded_s(head, index);
        let is_imposed = claims.last().is_some_and(|last| last.is_imposed);
        if superseded_s.is_some_and(|at_s| head.saved_s <= at_s) && !is_imposed {
            return behind;
        }

        let has_earlier_data =
            is_copy || superseded_s.is_some() || resumption.is_some_and(Resumption::had_content);
        let is_created_again = default.live_root().is_none() && !has_earlier_data;
        if is_created_again { Comparison::UpToDate } else { Comparison::Forked }
    }

    /// Returns whether this catalog is older than the one from which the cluster has restored the state.
    fn has_lost_commits_since_restore(&self, head: &StateHead) -> bool {
        head.lineage.restored.and_then(|mark| mark.supersedes).is_some_and(|(index, version)| {
            self.generations.get(index as usize).is_none_or(|generation| generation.version < version)
        })
    }

    /// Returns whether the cluster has restored the state since its last upload.
    pub(super) fn has_pending_restore(&self, head: &StateHead) -> bool {
        head.lineage.restored.is_some_and(|mark| mark.after >= self.recorded_version(head))
    }

    /// Returns whether the cluster has deleted the state after its last upload.
    fn misses_deletion(&self, head: &StateHead) -> bool {
        let uploaded = self.find_latest(|generation| generation.has_any_of(head.histories()));
        let deleted = head.lineage.last_deleted();
        deleted.is_some() && deleted >= uploaded.map(|index| self.generations[index].version)
    }

    /// Returns whether the cluster has restored the state since its last upload, and since the last change of `default`.
    pub(super) fn is_restored_over(&self, default: usize, head: &StateHead) -> bool {
        let Generation { version, snapshots, .. } = &self.generations[default];
        head.lineage.restored.is_some_and(|mark| {
            // A destroyed cluster's last upload may arrive after its successor has read the catalog.
            let began_earlier = snapshots.last().is_some_and(|last| last.time_s * 1_000 < mark.after.term);
            let is_same = |(index, found)| index as usize == default && (found == *version || began_earlier);
            self.has_pending_restore(head) && mark.supersedes.is_none_or(is_same)
        })
    }

    /// Returns when the generation `default` took the place of that of `head`.
    pub(crate) fn superseded_s(&self, head: &StateHead, default: usize) -> Option<u64> {
        let own = self.find_own(head).filter(|own| *own != default)?;
        self.generations[self.main]
            .label
            .superseded
            .iter()
            .find(|old| old.generation == own)
            .map(|old| old.at_s)
    }
}
