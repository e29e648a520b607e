//! Reports to each session which memory it relies on. [`crate::memory`] records the reports.

use super::calls::Call;
use super::losses::Belief;
use super::{Machine, Saving, SessionNumber};
use crate::permits::Durability;
use proto::wire::MemoryUse;
use ringway_mcp::Message;
use ringway_mcp::memory::MemoryMessage;

impl Machine {
    /// Describes this process as a client relies on it once that client has changed something.
    pub(super) fn memory_use(&self) -> MemoryUse {
        let (generation, node) = self.policy.generation.unzip();
        let has_helpers = *self.policy.has_helpers.borrow();
        let loss = self.durability_when_changed().loss();
        MemoryUse { generation: generation.unwrap_or_default(), node, loss, has_helpers }
    }

    fn durability_when_changed(&self) -> Durability {
        Durability::when_changed(&self.policy.command, self.gate.saving != Saving::Off)
    }

    /// Returns whether the next process gets all that this one has. A folder alone lacks an open transaction.
    pub(super) fn exports_whole_state(&self) -> bool {
        self.gate.offers_state && self.durability_when_changed() == Durability::Saved
    }

    fn has_nothing_to_lose(&self) -> bool {
        self.policy.command.keeps_nothing_in_memory()
            || self.policy.has_only_read.get()
            || self.exports_whole_state()
    }

    /// Returns whether a client would be refused after this process has ended.
    pub(crate) fn is_relied_on(&self) -> bool {
        !self.has_nothing_to_lose() && self.sessions.values().any(|session| session.reported.is_some())
    }

    /// Sends a report if `response` acknowledges a call that may have changed the server's memory.
    pub(super) fn report_use(&mut self, number: SessionNumber, call: &Call, response: &Message) {
        if call.may_change_memory() && !call.is_queued() && response.is_response() && !response.is_error() {
            // A caller's other channels change the same record.
            self.report(number, self.is_sessionless(number));
        }
    }

    /// Reports a change of the process to the sessions that have used it.
    pub(crate) fn update_reports(&mut self) {
        if self.life.is_ending() {
            return;
        }
        let users = self.sessions.iter().filter(|(_, session)| session.reported.is_some());
        for number in Vec::from_iter(users.map(|(number, _)| *number)) {
            self.report(number, false);
        }
    }

    fn report(&mut self, number: SessionNumber, even_if_unchanged: bool) {
        let (mut used, is_needless) = (self.memory_use(), self.has_nothing_to_lose());
        let Some(session) = self.sessions.get_mut(&number).filter(|_| used.node.is_some()) else { return };
        match session.belief {
            // The record must keep the former process until the client has been told.
            Belief::Wrong(_) => return,
            Belief::Unknown | Belief::Asked | Belief::Right { .. } if is_needless => used = used.unused(),
            Belief::Unrecorded | Belief::Unknown | Belief::Asked | Belief::Right { .. } => {}
        }
        if session.reported.replace(used) != Some(used) || even_if_unchanged {
            self.send_to_session(number, MemoryMessage::Report(used).into());
        }
    }
}
