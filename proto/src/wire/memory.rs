//! Which server's memory a client relies on.

use super::{Field, Record};
use crate::id::Tag;
use serde::{Deserialize, Serialize};

/// A client's use of one process. The default stands for a client that has used none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemoryUse {
    /// A random number for each process, or 0 if the client relies on nothing in the process's memory.
    pub generation: u64,
    /// The node that runs the process.
    pub node: Option<Tag>,
    /// What the client loses when the process ends, according to its route. `None` does not prove that nothing is lost.
    pub loss: Option<MemoryLoss>,
    /// Whether the server runs further processes, such as a job or a browser. Such a server is not stopped for room.
    pub has_helpers: bool,
}

/// What a server's next process lacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MemoryLoss {
    Everything,
    Unexported,
    Unsaved,
}

impl MemoryUse {
    /// The use of a process that has ended, and of which no report is left.
    pub const UNKNOWN: Self = Self { generation: u64::MAX, node: None, loss: None, has_helpers: false };

    pub fn is_used(self) -> bool {
        self.generation != 0
    }

    /// Returns the use of the same process by a client that would not miss it.
    pub fn unused(self) -> Self {
        Self { generation: 0, ..self }
    }

    /// Returns whether the client has used another process than the `current` one.
    pub fn is_replaced_by(self, current: Self) -> bool {
        self.is_used() && self.generation != current.generation
    }

    /// Returns whether a record of this use need not change for `other`.
    pub fn is_equivalent(self, other: Self) -> bool {
        self == Self { has_helpers: self.has_helpers, ..other }
    }

    pub fn has_saved_state(self) -> bool {
        self.loss != Some(MemoryLoss::Everything)
    }
}

impl Record {
    /// Returns `None` if the use is unknown, as for a record from disk.
    pub fn memory_use(&self) -> Option<MemoryUse> {
        let (renewals, used): (u32, MemoryUse) = self.fields.get(Field::MemoryUse)?;
        (renewals == self.renewals).then_some(used)
    }

    pub fn set_memory_use(&mut self, used: MemoryUse) {
        self.fields.set(Field::MemoryUse, &(self.renewals, used));
    }

    /// Returns the loss that the session's next tool call is refused for, whichever node owns the session by then.
    pub fn unreported_loss(&self) -> Option<MemoryLoss> {
        self.fields.get(Field::UnreportedLoss)?
    }

    pub fn set_unreported_loss(&mut self, loss: Option<MemoryLoss>) {
        if self.unreported_loss() != loss {
            self.fields.set(Field::UnreportedLoss, &loss);
        }
    }

    /// Returns whether the session has left nothing at its HTTP server. Each owner must confirm that, since a node of 0.8.0
    /// passes the field on without updating it.
    pub fn is_unused(&self) -> bool {
        self.fields.get::<u32>(Field::UnusedInEpoch).is_some_and(|epoch| self.epoch <= epoch + 1)
    }

    pub fn set_unused(&mut self) {
        self.fields.set(Field::UnusedInEpoch, &self.epoch);
    }

    pub fn set_used(&mut self) {
        self.fields.remove(Field::UnusedInEpoch);
    }

    /// Removes every statement that the session has nothing to lose, from a copy that may lack its owner's last changes.
    pub fn assume_used(&mut self) {
        self.set_used();
        if self.memory_use().is_some_and(|used| !used.is_used()) {
            self.fields.remove(Field::MemoryUse);
        }
    }
}
