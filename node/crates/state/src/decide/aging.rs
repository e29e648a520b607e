//! Decides which earlier versions a node keeps, and how much space they may take.

use super::thinning::{RECENT_VERSIONS, spans_step};
use proto::wire::PastVersion;
use std::cmp::Reverse;
use std::time::Duration;

/// The minimum time for which a version is kept after an operator has replaced it.
const REPLACED_KEEP_S: u64 = 7 * 24 * 3_600;
/// Limit on the versions of one state. Thinning leaves about half as many, unless a clock is wrong.
pub(crate) const VERSIONS_MAX: usize = 2_000;

/// A conservative estimate of the present time, used to compute the ages of versions.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AgingTime {
    /// The time on the cluster's slowest clock.
    pub(crate) now_ms: u64,
    /// An upper bound for all ages, which applies while no second clock confirms `now_ms`.
    pub(crate) age_max_ms: u64,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Aging {
    pub(crate) time: AgingTime,
    /// The route's `state_history`. If the setting is removed, which may be accidental, each version keeps the
    /// retention that it was saved with.
    pub(crate) window: Option<Duration>,
}

impl Aging {
    fn age_ms(&self, version: &PastVersion) -> u64 {
        self.time.now_ms.saturating_sub(version.ages_from_ms).min(self.time.age_max_ms)
    }

    fn keep_ms(&self, version: &PastVersion) -> u64 {
        let keep_s = self.window.map_or(version.keep_s, |window| window.as_secs());
        keep_s.max(if version.is_replaced { REPLACED_KEEP_S } else { 0 }).saturating_mul(1_000)
    }

    pub(crate) fn is_expired(&self, version: &PastVersion) -> bool {
        self.age_ms(version) >= self.keep_ms(version)
    }

    /// Returns whether a version has exceeded its retention by a tenth, and must be removed from the disk. The extra
    /// tenth lets one rewrite of the file drop many versions.
    pub(crate) fn is_overdue(&self, version: &PastVersion) -> bool {
        self.age_ms(version) / 11 >= self.keep_ms(version) / 10
    }

    /// Returns the versions to keep, [by priority](sort_by_priority).
    pub(crate) fn retain(&self, mut versions: Vec<PastVersion>) -> Vec<PastVersion> {
        versions.retain(|version| !self.is_expired(version));
        thin(&mut versions, VERSIONS_MAX, |version| self.age_ms(version));
        versions
    }
}

/// Returns the key that identifies a version. An owner that retries a save may record the same replaced version twice.
pub(crate) fn version_key(version: &PastVersion) -> (u64, proto::wire::ChunkHash) {
    (version.saved_ms, version.root)
}

/// Thins `versions` with age, and sorts them by priority. Above `count_max`, the shortest-lived versions are dropped.
pub(crate) fn thin(versions: &mut Vec<PastVersion>, count_max: usize, age_ms: impl Fn(&PastVersion) -> u64) {
    versions.sort_by_key(|version| Reverse((version_key(version), version.is_replaced)));
    versions.dedup_by_key(|version| version_key(version));

    let mut older = versions.split_off(RECENT_VERSIONS.min(versions.len()));
    older.retain(|version| {
        version.is_replaced || spans_step(version.saved_ms..version.ended_ms, age_ms(version))
    });
    older.sort_by_key(|version| Reverse((version.is_replaced, version.ended_ms.abs_diff(version.saved_ms))));
    versions.extend(older);
    versions.truncate(count_max);
    sort_by_priority(versions);
}

/// Sorts the versions that an operator has replaced first, followed by the newest. When space runs out, versions are
/// dropped from the end.
fn sort_by_priority(versions: &mut [PastVersion]) {
    versions.sort_by_key(|version| Reverse((version.is_replaced, version.saved_ms)));
}

/// Returns the limit on a node's history. `available` is the space that would be free without any history.
///
/// The limit leaves room for the folder and the copy of one more state, and for rewriting a history file.
pub(crate) fn space_budget(disk_len: u64, available: u64, state_len_max: u64) -> u64 {
    let reserve = state_len_max.saturating_mul(2).min(disk_len / 2);
    (disk_len / 10).min(available.saturating_sub(reserve) / 2)
}

/// Returns the size to which the largest files must shrink, so that all `descending_lens` fit in `total`.
pub(crate) fn fair_share(descending_lens: &[u64], mut total: u64) -> u64 {
    for (index, len) in descending_lens.iter().enumerate().rev() {
        let share = total / (index as u64 + 1);
        if *len > share {
            return share;
        }
        total -= len;
    }
    u64::MAX
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fair_share_shrinks_only_the_largest_files() {
        assert_eq!(fair_share(&[900, 500, 60, 40], 700), 300);
    }

    #[test]
    fn budget_shrinks_before_the_disk_is_full() {
        assert_eq!([1_000, 200, 100].map(|available| space_budget(1_000, available, 50)), [100, 50, 0]);
    }

    #[test]
    fn thinning_keeps_the_version_before_a_burst_of_writes() {
        let version = |saved_ms, ended_ms| PastVersion { saved_ms, ended_ms, ..PastVersion::default() };
        let mut versions: Vec<_> =
            (100..300).map(|second| version(second * 1_000, (second + 1) * 1_000)).collect();
        versions.push(version(1, 100_000));
        thin(&mut versions, 20, |_| 0);
        assert_eq!((versions.len(), versions[0].saved_ms, versions[19].saved_ms), (20, 299_000, 1));
    }
}
