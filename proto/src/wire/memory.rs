//! Which process's memory a client of a stdio server relies on.

use super::{Field, Record};
use crate::id::Tag;
use serde::{Deserialize, Serialize};

/// A client's use of one process. The default stands for a client that has nothing to lose.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemoryUse {
    /// A random number for each process, or 0 for a process that has not reported one.
    pub generation: u64,
    /// The node that runs the process.
    pub node: Option<Tag>,
    /// What the client loses when the process ends.
    pub loss: Option<MemoryLoss>,
    /// Whether the server runs further processes, such as a job or a browser.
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
    /// Returns what the client has lost, now that another process may serve it.
    pub fn lost_at(self, current: Self) -> Option<MemoryLoss> {
        if self.generation == current.generation { None } else { self.loss }
    }

    /// Returns whether a record of this use need not change for `other`.
    pub fn is_equivalent(self, other: Self) -> bool {
        self == other || (self.loss.is_none() && other.loss.is_none())
    }

    /// Returns whether the stop of an idle server ends this use without a loss. A server without saved state is stopped
    /// only if its annotations or its route declare that it keeps nothing, but that does not cover its helpers.
    pub fn ends_with_idle_stop(self) -> bool {
        self.loss == Some(MemoryLoss::Everything) && !self.has_helpers
    }
}

impl Record {
    /// Returns `None` if the use is unknown: the record comes from disk, or an owner before 0.7.0 has started the server.
    pub fn memory_use(&self) -> Option<MemoryUse> {
        let (renewals, used): (u32, MemoryUse) = self.fields.get(Field::MemoryUse)?;
        (renewals == self.renewals).then_some(used)
    }

    pub fn set_memory_use(&mut self, used: MemoryUse) {
        self.fields.set(Field::MemoryUse, &(self.renewals, used));
    }
}
