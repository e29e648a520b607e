//! Shortens the catalogs of a busy state, so that an upload does not grow with the number of snapshots.
//!
//! An *abridged* catalog leaves out the main generation's snapshots up to the last *whole* catalog, its *base*.

use super::{Catalog, Generation};
use serde::{Deserialize, Serialize};

/// The last two commits that have a whole catalog.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WholeCommits {
    pub(crate) last: u64,
    /// A reader falls back to this one if the last is damaged.
    pub(crate) previous: u64,
}

impl WholeCommits {
    /// Returns the value for a commit that does not store one.
    pub(crate) fn ending_at(commit: u64) -> Self {
        Self { last: commit, previous: commit.saturating_sub(1) }
    }
}

impl Catalog {
    /// Returns whether the main generation differs from that of `before` only by the snapshot of `commit`.
    pub(crate) fn extends(&self, before: &Self, commit: u64) -> bool {
        let (new, old) = (self.generations.get(self.main), before.generations.get(self.main));
        new.zip(old).is_some_and(|(new, old)| {
            let is_appended =
                |(last, earlier): (&super::Snapshot, &[_])| last.commit == commit && earlier == old.snapshots;
            self.main == before.main
                && new.snapshots.split_last().is_some_and(is_appended)
                && old.objects.keys().all(|object| new.objects.contains_key(object))
        })
    }

    /// Returns the catalog as `commit` stores it: abridged, unless that commit is the last whole one.
    pub(crate) fn to_stored(&self, commit: u64, whole: WholeCommits) -> Self {
        let mut stored = self.clone();
        if let Some(main) = stored.generations.get_mut(self.main) {
            main.label.whole = Some(whole).filter(|whole| *whole != WholeCommits::ending_at(commit));
            if whole.last != commit {
                main.snapshots.retain(|snapshot| snapshot.commit > whole.last);
                main.objects.retain(|_, used| used.last_commit > whole.last);
            }
        }
        stored
    }

    /// Removes what [`Self::to_stored`] has added for `commit`, and returns it.
    pub(crate) fn take_whole_commits(&mut self, commit: u64) -> WholeCommits {
        let stored = self.generations.get_mut(self.main).and_then(|main| main.label.whole.take());
        stored.unwrap_or(WholeCommits::ending_at(commit))
    }

    /// Adds what an abridged catalog has left out.
    pub(crate) fn expand(&mut self, base: &Self) {
        let main = &mut self.generations[self.main];
        let Generation { mut snapshots, mut objects, .. } = base.generations[self.main].clone();
        snapshots.append(&mut main.snapshots);
        objects.append(&mut main.objects);
        (main.snapshots, main.objects) = (snapshots, objects);
    }

    /// Returns whether `commit` may list a snapshot that still exists. Earlier commits may hold deleted data.
    pub(crate) fn has_snapshot_up_to(&self, commit: u64) -> bool {
        let mut snapshots = self.generations.get(self.main).into_iter().flat_map(|main| &main.snapshots);
        snapshots.any(|snapshot| (super::CARRIED + 1..=commit).contains(&snapshot.commit))
    }
}
