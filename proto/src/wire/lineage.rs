//! The facts about a state's past that the backup needs even if it has missed some versions (docs/backup.md).

use super::{StateHead, StateVersion};
use serde::{Deserialize, Serialize};

/// Each version of a state inherits these facts, also across a deletion. Nodes before 0.4.0 drop them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lineage {
    /// The [`StateVersion::history`] with which the state began. Set only once the state has moved to another history.
    pub first_history: Option<u64>,
    /// The last version before the latest deletion.
    pub deleted_after: Option<StateVersion>,
    pub restored: Option<RestoreMark>,
}

/// The latest restore from a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreMark {
    /// The [`StateHead::lineage_id`] of the restored content.
    pub from: u64,
    /// The last version before the restore.
    pub after: StateVersion,
}

impl Lineage {
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

impl StateHead {
    /// Distinguishes states with one id that began independently, such as in two clusters. Their versions are not
    /// comparable.
    pub fn lineage_id(&self) -> u64 {
        self.lineage.first_history.unwrap_or(self.version.history)
    }

    /// Returns the lineage for a new history that follows this version.
    pub fn continued_lineage(&self) -> Lineage {
        Lineage { first_history: Some(self.lineage_id()), ..self.lineage }
    }
}
