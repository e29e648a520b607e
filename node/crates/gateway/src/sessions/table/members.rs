//! Queues the member sessions of ended merged sessions for deletion.

use super::{SessionTable, TableEntries};
use proto::id::{Nonce, Principal};
use proto::wire::{GoneReason, MemberSession};
use ringway_config::Route;
use ringway_http::headers::Headers;
use ringway_runtime::MutexExt;
use std::sync::Arc;
use tokio::sync::mpsc;

/// Member sessions to end, with the merged session's route and client.
pub(in crate::sessions) struct EndedMembers {
    pub(in crate::sessions) members: Vec<MemberSession>,
    pub(in crate::sessions) why: GoneReason,
    pub(in crate::sessions) route: Arc<Route>,
    pub(in crate::sessions) principal: Principal,
    pub(in crate::sessions) headers: Headers,
}

impl SessionTable {
    pub(in crate::sessions) fn watch_ended_members(&self) -> mpsc::UnboundedReceiver<EndedMembers> {
        let (sender, receiver) = mpsc::unbounded_channel();
        self.entries.locked().ended_members = Some(sender);
        receiver
    }

    /// Ends the member sessions that a session's record names now.
    pub(in crate::sessions) fn end_members(&self, nonce: Nonce, why: GoneReason) {
        self.entries.locked().end_members(nonce, why);
    }
}

impl TableEntries {
    pub(super) fn end_members(&self, nonce: Nonce, why: GoneReason) {
        let Some(record) = self.records.record(nonce) else { return };
        let members = record.members();
        if !members.is_empty()
            && let Some((sender, live)) = self.ended_members.as_ref().zip(self.live.get(nonce))
        {
            let principal = record.birth.principal;
            let _ = sender.send(EndedMembers {
                members,
                why,
                route: live.route(),
                principal,
                headers: live.client_headers(),
            });
        }
    }
}
