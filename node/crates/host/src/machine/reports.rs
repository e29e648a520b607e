//! Reports to each session which memory it has used. [`crate::memory`] records and compares the reports.

use super::calls::{Call, Class};
use super::{Machine, Saving, Scope, SessionNumber};
use crate::permits::{Durability, ServerFacts};
use proto::wire::{MemoryUse, RequestKind};
use ringway_mcp::Message;

impl Machine {
    fn memory_use(&self) -> Option<MemoryUse> {
        let (generation, node) = self.policy.generation?;
        let has_helpers = *self.policy.has_helpers.borrow();
        let durability = Durability::when_changed(&self.policy.command, self.gate.saving != Saving::Off);
        Some(MemoryUse { generation, node: Some(node), loss: durability.loss(), has_helpers })
    }

    /// Sends a report if `response` acknowledges a call that may have changed the server's memory.
    pub(super) fn report_use(&mut self, number: SessionNumber, call: &Call, response: &Message) {
        let may_change =
            call.class == Class::Work && call.method.request_kind() == RequestKind::NotRepeatable;
        if !may_change || !response.is_response() || response.is_error() {
            return;
        }
        // A caller without a session or a hub may have been at another process since its last call here.
        let may_have_moved = self.policy.scope == Scope::Session && self.is_sessionless(number);
        let is_first = self.sessions.get(&number).is_some_and(|session| session.reported.is_none());
        if (is_first || may_have_moved)
            && let Some(used) = self.memory_use()
        {
            self.report(number, used);
        }
    }

    /// Reports that helpers have started or ended, since a session's owner also stops servers for room.
    pub(crate) fn report_helpers(&mut self) {
        if !self.life.is_ending()
            && let Some(used) = self.memory_use()
        {
            self.update_reports(used);
        }
    }

    /// Withdraws the reported loss if the server has nothing that its clients count on. Helpers are only a reason to keep a
    /// server: the latest sample does not prove that they still run.
    pub(super) fn report_stop(&mut self) {
        let server = ServerFacts { has_helpers: false, ..self.facts() };
        if Durability::of(&self.policy.command, server).loss().is_none()
            && let Some(used) = self.memory_use()
        {
            self.update_reports(MemoryUse { loss: None, ..used });
        }
    }

    fn update_reports(&mut self, used: MemoryUse) {
        let outdated =
            self.sessions.iter().filter(|(_, session)| session.reported.is_some_and(|last| last != used));
        for number in Vec::from_iter(outdated.map(|(number, _)| *number)) {
            self.report(number, used);
        }
    }

    fn report(&mut self, number: SessionNumber, used: MemoryUse) {
        if let Some(session) = self.sessions.get_mut(&number) {
            session.reported = Some(used);
            self.send_to_session(number, used.into());
        }
    }
}
