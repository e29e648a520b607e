//! Tells a hub's clients that an earlier process has taken its memory with it.
//!
//! Only the hub can decide that: a client's node may be new, and a broken link need not mean that the process has ended.

use super::calls::{Call, Class};
use super::{Machine, SessionNumber};
use crate::link::JoinRequest;
use crate::permits::Durability;
use proto::id::Principal;
use proto::wire::StateId;
use ringway_mcp::{Message, loss};
use serde::{Deserialize, Serialize};
use std::collections::HashMap;

/// Beyond this many clients, at about 70 bytes each, the departed ones are forgotten. Those may get a needless notice.
const CLIENTS_MAX: usize = 16_384;

/// Identifies a client to a hub, across links and nodes.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct Visit {
    /// The id of the session's record. A caller's clients without sessions count as one.
    pub(crate) session: Option<StateId>,
    /// Whether the client has used this process or an earlier one.
    pub(crate) is_returning: bool,
}

/// The clients that this process has had, and whether each is still owed a notice.
pub(super) type Visitors = HashMap<(Principal, Option<StateId>), bool>;

impl Machine {
    fn loss_at_restart(&self) -> Option<&'static str> {
        Durability::when_changed(&self.policy.command, true).loss()
    }

    /// Records who the newest session is.
    pub(crate) fn record_visit(&mut self, JoinRequest { caller, visit, profile, .. }: &JoinRequest) {
        if self.loss_at_restart().is_none() {
            return;
        }
        if let Some(session) = self.sessions.get_mut(&self.last_session) {
            session.record = visit.session;
        }
        if self.visitors.len() >= CLIENTS_MAX + self.sessions.len() {
            let attached = self.sessions.values().map(|session| (session.caller, session.record));
            self.visitors = attached.filter_map(|key| self.visitors.remove_entry(&key)).collect();
        }
        // Nothing but the state itself remembers a client without a session.
        let is_sessionless = visit.session.is_none() && !profile.has_session();
        let is_returning = visit.is_returning || (is_sessionless && self.policy.has_predecessor);
        self.visitors.entry((*caller, visit.session)).or_insert(is_returning);
    }

    /// Adds the notice to the first result that can carry it.
    pub(super) fn with_loss_notice(
        &mut self,
        number: SessionNumber,
        call: &Call,
        response: Message,
    ) -> Message {
        let Some(description) = self.loss_at_restart().filter(|_| call.class == Class::Work) else {
            return response;
        };
        let Some(session) = self.sessions.get(&number) else { return response };
        let Some(is_owed @ true) = self.visitors.get_mut(&(session.caller, session.record)) else {
            return response;
        };
        let Some(flagged) = loss::flagged(&response) else { return response };
        *is_owed = false;
        if !self.is_sessionless(number) {
            self.send_to_session(number, loss::notice(description));
        }
        flagged
    }

    /// Announces a loss that the route's settings don't show, and that the next process therefore can't know of.
    pub(super) fn announce_lost_helpers(&mut self) {
        let durability = self.durability();
        if durability == Durability::PartlySaved
            && let (Some(description), None) = (durability.loss(), self.loss_at_restart())
        {
            self.broadcast(&loss::notice(description));
        }
    }
}
