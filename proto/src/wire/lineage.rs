//! The facts about a state's past that the backup needs even if it has missed some versions (docs/backup.md).

use super::{ChunkHash, StateHead, StateId, StateVersion};
use serde::{Deserialize, Serialize};

/// Each takes about 110 bytes of every head.
const RESUMPTIONS_MAX: usize = 3;

/// The name under which a running cluster claims the backup. Nodes learn it from each other, and forget it when they stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterIdentity {
    pub id: u64,
    /// A digest of the backup's address and key, in which nodes may differ during a rollout.
    pub backup: u64,
    /// Whether the backup has ever listed a claim of this name.
    pub has_claimed: bool,
}

/// Each version of a state inherits these facts, also across a deletion. Heads stored before 0.4.0 lack them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lineage {
    /// The [`StateVersion::history`] with which the state began. Set only once the state has moved to another history.
    pub first_history: Option<u64>,
    /// The last version before the latest deletion.
    pub deleted_after: Option<StateVersion>,
    /// Like `deleted_after`, for the latest deletion that keeps the snapshots. Since 0.5.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kept_after: Option<StateVersion>,
    pub restored: Option<RestoreMark>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub moved: Option<MoveMark>,
}

/// The latest restore from a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreMark {
    /// The [`StateHead::lineage_id`] of the restored content.
    pub from: u64,
    /// The index of the content's generation in the backup. A lineage has several after a [`Resumption`] from old disks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub generation: Option<u32>,
    /// The last version before the restore.
    pub after: StateVersion,
    /// The default generation and its version, as the restore found them. Since 0.5.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub supersedes: Option<(u32, StateVersion)>,
    /// The beginning of the restored root, if no operator has chosen the snapshot. Since 0.5.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub automatic_root: Option<u64>,
}

impl RestoreMark {
    /// Marks the restore as one of the latest snapshot, which has this `root`.
    pub fn automatic(self, root: ChunkHash) -> Self {
        Self { automatic_root: Some(prefix(root)), ..self }
    }
}

/// The latest move of another state's content to this state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MoveMark {
    pub source: StateId,
    /// The source's [`StateHead::histories`].
    pub histories: [u64; 3],
    /// The last version before the move.
    pub after: StateVersion,
}

/// Records that a state has continued from its holders' disks after a restart. A backup with a version between `from`
/// and `term` proves that those disks were old.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Resumption {
    pub from: StateVersion,
    /// The beginning of the root of `from`. `None` for a deletion.
    root_prefix: Option<u64>,
    pub term: u64,
}

impl Resumption {
    /// Returns whether the state existed on those disks.
    pub fn had_content(&self) -> bool {
        self.root_prefix.is_some()
    }

    /// Returns whether the state has continued without the content of `version`.
    pub fn skips(&self, version: StateVersion, root: Option<ChunkHash>) -> bool {
        let is_unchanged = version.history == self.from.history && root.map(prefix) == self.root_prefix;
        version > self.from && version.term < self.term && !is_unchanged
    }
}

fn prefix(root: ChunkHash) -> u64 {
    u64::from_le_bytes(std::array::from_fn(|index| root[index]))
}

impl Lineage {
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Returns whether the latest deletion has kept the snapshots.
    pub fn keeps_snapshots(&self) -> bool {
        self.kept_after > self.deleted_after
    }

    /// Returns the last version before the latest deletion of either kind.
    pub fn last_deleted(&self) -> Option<StateVersion> {
        self.deleted_after.max(self.kept_after)
    }
}

impl StateHead {
    /// Distinguishes states with one id that began independently, such as in two clusters. Their versions are not
    /// comparable.
    pub fn lineage_id(&self) -> u64 {
        self.lineage.first_history.unwrap_or(self.version.history)
    }

    /// Returns the first, the previous and the present history. The last two remain if the head was stored before
    /// 0.4.0, without its lineage.
    pub fn histories(&self) -> [u64; 3] {
        let previous = if self.origin.history == 0 { self.version.history } else { self.origin.history };
        [self.lineage_id(), previous, self.version.history]
    }

    /// Records that this version's term has continued from `stored`.
    pub fn record_resumption(&mut self, stored: &Self) {
        if self.resumptions.len() >= RESUMPTIONS_MAX {
            self.resumptions.remove(0);
        }
        let root_prefix = stored.root.map(prefix);
        self.resumptions.push(Resumption { from: stored.version, root_prefix, term: self.version.term });
    }

    /// Returns whether the content is still that of an automatic restore.
    pub fn is_as_restored(&self) -> bool {
        self.root.is_some()
            && self.lineage.restored.and_then(|mark| mark.automatic_root) == self.root.map(prefix)
    }

    /// Returns whether the content is still that from which `resumption` has continued.
    pub fn is_as_resumed(&self, resumption: &Resumption) -> bool {
        resumption.root_prefix == self.root.map(prefix)
    }

    /// Returns the lineage for a new history that follows this version.
    pub fn continued_lineage(&self) -> Lineage {
        Lineage { first_history: Some(self.lineage_id()), ..self.lineage }
    }
}
