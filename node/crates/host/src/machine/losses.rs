//! Refuses the tool calls of a client that does not know yet what it has lost.
//!
//! Before a client's first work starts, the machine asks [the client's record](crate::memory) which process the client has
//! used. The saved state may have a loss of its own to report, and one refusal then tells of both.

use super::calls::{Call, Stage};
use super::{Machine, Output, Scope, SessionNumber};
use proto::id::Principal;
use proto::wire::{MemoryUse, ReplacementNotices};
use ringway_mcp::Method;
use ringway_mcp::loss::{Loss, REFUSAL_HOLD};
use ringway_mcp::memory::MemoryMessage;
use std::time::UNIX_EPOCH;

/// What a session's client believes about the server's memory.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Belief {
    /// Nobody answers for the client, as at a node of 0.8.0.
    #[default]
    Unrecorded,
    Unknown,
    Asked,
    /// The client misses nothing, as far as its calls up to this number are concerned.
    Right {
        until_call: u64,
    },
    Wrong(Loss),
}

impl Belief {
    fn lacks_answer_for(self, call: &Call) -> bool {
        match self {
            Self::Unknown | Self::Asked => true,
            Self::Right { until_call } => call.number > until_call,
            Self::Unrecorded | Self::Wrong(_) => false,
        }
    }
}

impl Machine {
    pub(super) fn handle_memory_message(&mut self, number: SessionNumber, message: MemoryMessage) {
        let Some(belief) = self.sessions.get(&number).map(|session| session.belief) else { return };
        let belief = match message {
            MemoryMessage::Offer if belief == Belief::Unrecorded => Belief::Unknown,
            MemoryMessage::Answer(used) if belief == Belief::Asked => {
                self.loss_of(used).map_or_else(|| self.right_belief(number), Belief::Wrong)
            }
            MemoryMessage::Offer
            | MemoryMessage::Answer(_)
            | MemoryMessage::Question(_)
            | MemoryMessage::Report(_) => return,
        };
        self.sessions.entry(number).and_modify(|session| session.belief = belief);
    }

    /// Asks for the records that queued calls wait for, and sends the refusals that are due.
    pub(super) fn settle_losses(&mut self) {
        let mut position = 0;
        while let Some(call) = self.calls.get(position) {
            position += 1;
            let Some(owner) = call.owner().filter(|_| call.is_queued()) else { continue };
            if self.awaits_record(call) {
                self.ask_for_record(owner.session);
            } else if let Some(loss) = self.untold_loss(call)
                && self.has_held(owner.session)
            {
                self.refuse_tool_calls(owner.session, owner.caller, loss);
                position = 0;
            }
        }
    }

    /// Returns whether a queued call must not start, because its client may have to be told of a loss.
    pub(super) fn may_be_refused(&self, call: &Call) -> bool {
        self.awaits_record(call) || self.untold_loss(call).is_some()
    }

    fn belief(&self, call: &Call) -> Belief {
        let session = call.owner().and_then(|owner| self.sessions.get(&owner.session));
        session.map_or(Belief::Unrecorded, |session| session.belief)
    }

    fn awaits_record(&self, call: &Call) -> bool {
        call.may_change_memory() && self.belief(call).lacks_answer_for(call)
    }

    fn ask_for_record(&mut self, number: SessionNumber) {
        let current = self.memory_use();
        if let Some(session) = self.sessions.get_mut(&number)
            && session.belief != Belief::Asked
        {
            session.belief = Belief::Asked;
            self.to_sessions.push_back((number, Output::Message(MemoryMessage::Question(current).into())));
        }
    }

    fn loss_of(&self, used: MemoryUse) -> Option<Loss> {
        // Without a report, the former process counts as being of the same kind as this one.
        let is_like_this = used.generation == MemoryUse::UNKNOWN.generation;
        if self.policy.command.keeps_nothing_in_memory() || (is_like_this && self.exports_whole_state()) {
            return None;
        }
        let loss = Loss::between(used, self.memory_use())?;
        Some(if self.policy.follows_deletion { Loss::SavedState } else { loss })
    }

    fn right_belief(&self, number: SessionNumber) -> Belief {
        Belief::Right { until_call: if self.may_move(number) { self.calls.last_number() } else { u64::MAX } }
    }

    /// Returns whether the client may be at another process between two calls: it has neither a session nor a hub.
    fn may_move(&self, number: SessionNumber) -> bool {
        self.policy.scope == Scope::Session && self.is_sessionless(number)
    }

    fn untold_loss(&self, call: &Call) -> Option<Loss> {
        let owner = call.owner().filter(|_| call.method == Method::CallTool)?;
        if self.gate.is_loss_unreported {
            return Some(Loss::RecentChanges);
        }
        let notices = self.gate.replacement_notices.as_ref().filter(|notices| !self.has_ended(notices));
        if self.gate.is_replacement_unreported
            || notices.is_some_and(|notices| !notices.has_told(owner.caller))
        {
            return Some(Loss::SavedState);
        }
        if let Belief::Wrong(loss) = self.belief(call) { Some(loss) } else { None }
    }

    /// Begins the hold of a session's refusals, and returns whether it is over.
    fn has_held(&mut self, number: SessionNumber) -> bool {
        let Some(session) = self.sessions.get_mut(&number) else { return false };
        let since = *session.held_since.get_or_insert(self.timers.now);
        self.timers.has_passed(since, REFUSAL_HOLD)
    }

    /// Ends a hold that has no calls left, so that the next call gets a whole one.
    pub(super) fn end_empty_hold(&mut self, number: SessionNumber) {
        if let Some(session) = self.sessions.get_mut(&number) {
            session.held_since.take_if(|_| !self.calls.iter().any(|call| is_queued_tool_call(call, number)));
        }
    }

    fn refuse_tool_calls(&mut self, number: SessionNumber, caller: Principal, loss: Loss) {
        let is_modern = self.is_sessionless(number);
        let mut is_told = false;
        while let Some(call) = self.calls.take(|call| is_queued_tool_call(call, number)) {
            if let Stage::Queued(request) = &call.stage {
                self.send_to_session(number, loss.refuse(request, is_modern));
            }
            is_told |= call.unattended_since.is_none();
        }
        self.last_used = self.timers.now;
        self.end_empty_hold(number);
        if !is_told {
            return;
        }

        self.record_told(caller, loss);
        let right = self.right_belief(number);
        if let Some(session) = self.sessions.get_mut(&number)
            && matches!(session.belief, Belief::Wrong(_))
        {
            session.belief = right;
            // The report follows the refusals, so that a failure between the two can only repeat them.
            self.send_to_session(number, MemoryMessage::Report(self.memory_use().unused()).into());
        }
    }

    /// Notes in the state that `caller` knows of its loss.
    fn record_told(&mut self, caller: Principal, loss: Loss) {
        if loss == Loss::RecentChanges {
            self.gate.is_loss_unreported = false;
        } else if loss == Loss::SavedState {
            if std::mem::take(&mut self.gate.is_replacement_unreported) {
                self.gate.replacement_notices = Some(ReplacementNotices::new(self.unix_time_s()));
            }
            if let Some(notices) = &mut self.gate.replacement_notices {
                notices.tell(caller);
            }
        }
    }

    /// Drops the list of told users once nobody else will be told, since each saved version carries it.
    pub(super) fn drop_ended_notices(&mut self) {
        if self.gate.replacement_notices.as_ref().is_some_and(|notices| self.has_ended(notices)) {
            self.gate.replacement_notices = None;
        }
    }

    fn has_ended(&self, notices: &ReplacementNotices) -> bool {
        // Without `auth`, each session is a new caller, so a client that opens a session for each call would get only notices.
        !self.policy.command.state.has_several_users || notices.is_over(self.unix_time_s())
    }

    fn unix_time_s(&self) -> u64 {
        self.timers.wall.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
    }
}

fn is_queued_tool_call(call: &Call, session: SessionNumber) -> bool {
    call.is_queued() && call.method == Method::CallTool && call.is_from(session)
}
