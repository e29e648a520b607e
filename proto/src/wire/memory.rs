//! Which process's memory a client of a stdio server relies on.

use super::{Field, Record};
use crate::id::Tag;
use serde::{Deserialize, Serialize};

/// A client's use of one process. The default stands for a client that has used none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemoryUse {
    /// A random number for each process, or 0 for a process that has not reported one.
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

impl MemoryLoss {
    /// Completes the sentence "The server was restarted, ...".
    pub fn description(self) -> &'static str {
        match self {
            Self::Everything => "and its state for this session is lost",
            Self::Unexported => "with only the state that its save tool exported",
            Self::Unsaved => "with its saved state, but without what it kept only in memory",
        }
    }
}

impl MemoryUse {
    /// The use of a process that has ended, and of which no report is left.
    pub const UNKNOWN: Self = Self { generation: u64::MAX, node: None, loss: None, has_helpers: false };

    /// Returns whether the client has used another process than the `current` one.
    pub fn is_replaced_by(self, current: Self) -> bool {
        self != Self::default() && self.generation != current.generation
    }

    /// Returns whether a record of this use need not change for `other`.
    pub fn is_equivalent(self, other: Self) -> bool {
        self == Self { has_helpers: self.has_helpers, ..other }
    }

    pub fn has_saved_state(self) -> bool {
        self.loss != Some(MemoryLoss::Everything)
    }

    /// Returns the use after the stop of an idle server, if that changes the use. A server without saved state is stopped
    /// only if its annotations or its route declare that it keeps nothing, so its client is told of no loss.
    pub fn after_idle_stop(self) -> Option<Self> {
        (!self.has_saved_state()).then_some(Self { loss: None, ..self })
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

    /// Returns the loss that the session's next result must report, whichever node owns the session by then.
    pub fn unreported_loss(&self) -> Option<MemoryLoss> {
        self.fields.get(Field::UnreportedLoss)?
    }

    pub fn set_unreported_loss(&mut self, loss: Option<MemoryLoss>) {
        if self.unreported_loss() != loss {
            self.fields.set(Field::UnreportedLoss, &loss);
        }
    }
}
