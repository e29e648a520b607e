//! Passes each message of the server to the sessions that the message is meant for.

use super::calls::{Call, Class, Interest, Origin, Purpose};
use super::owners::IdKind;
use super::{Machine, OWN_ID_START, Scope, SessionNumber, eras};
use ringway_mcp::{self as mcp, Id, Kind, Message, Method, NotificationTarget};
use std::collections::BTreeSet;

impl Machine {
    pub(crate) fn handle_server_message(&mut self, message: Message) {
        if message.method() == Method::ToolsChanged {
            self.forget_annotations();
        }
        if self.tracks_own_work() {
            self.work.on_server_message(&message, self.timers.now);
        }
        match message.kind() {
            Kind::Response { id } => self.handle_response(Some(Id::from_raw(id)), message),
            Kind::Notification(NotificationTarget::Cancelled(id)) => self.handle_cancellation(id, &message),
            // One session may have been abandoned while others use the server. A client's pong would count as a use.
            Kind::Request { id, .. }
                if message.method() == Method::Ping
                    && (self.policy.scope != Scope::Session || self.policy.command.sleep_after.is_some()) =>
            {
                self.to_server.push_back(Message::result(id, "{}"));
            }
            Kind::Request { .. } | Kind::Notification(_) if self.policy.scope == Scope::Session => {
                self.send_to_session(self.last_session, message);
            }
            Kind::Request { .. } => {
                self.work.on_server_message(&message, self.timers.now);
                self.handle_question(message);
            }
            Kind::Notification(_) => {
                self.work.on_server_message(&message, self.timers.now);
                self.route_notification(&message);
            }
        }
    }

    fn handle_response(&mut self, id: Option<Id>, response: Message) {
        self.life.first_response.get_or_insert(self.timers.now);
        self.policy.is_renewable.set(false);
        match self.calls.take(|call| call.is_running() && call.server_id == id) {
            Some(mut call) => {
                if std::mem::take(&mut call.follows_inquiry) || self.is_inquiry_needless() {
                    self.end_inquiry();
                }
                self.hold_or_finish(call, response);
            }
            None if response.id().get().starts_with(OWN_ID_START) => {}
            // The call was cancelled long ago. Its result may pass only if it acknowledges no unsaved change.
            None if self.policy.scope == Scope::Session && !self.gate.holds_results() => {
                self.send_to_session(self.last_session, response);
            }
            None => {}
        }
    }

    /// Ends a call whose response has passed the gate. The client gets `save_failure` instead, if there is one.
    pub(super) fn finish(&mut self, mut call: Call, response: Message, save_failure: Option<&str>) {
        let owner = match call.origin {
            Origin::Client(owner) => owner,
            Origin::Host(Purpose::Handshake) => return self.finish_handshake(&response),
            Origin::Host(Purpose::Discovery) => return self.record_discovery(&response),
            Origin::Host(Purpose::Setting | Purpose::Inquiry) => return,
            Origin::Host(Purpose::Annotations) => return self.record_annotations(&response),
            Origin::Host(Purpose::State) => return self.gate.state_response = Some(response),
            Origin::Host(Purpose::Poll(number)) => return self.finish_poll(number, &response),
            Origin::Host(Purpose::List(method)) => return self.lists.store(method, &response),
        };
        match (save_failure, call.original_ids.take()) {
            (Some(explanation), _) => self.fail(&call, explanation, Some(&response)),
            (None, None) => return self.respond(&call, response),
            (None, Some(ids)) => {
                self.respond(&call, self.without_foreign_tasks(&call, owner, response.restore_ids(&ids)));
                self.calls.record_answered(call.number, owner.session, ids);
            }
        }

        self.work.on_server_message(&response, self.timers.now);
        if self.is_shared() {
            self.record_work(call, owner, &response);
        } else if call.method == Method::Discover {
            self.record_discovery(&response);
        } else if !self.era.has_session() && !self.era.has_sessionless_calls && call.class != Class::Handshake
        {
            self.era.has_sessionless_calls = !response.is_error();
        }
    }

    /// Sends a call's only answer, which has the client's id.
    pub(super) fn respond(&mut self, call: &Call, mut response: Message) {
        let is_wanted = call.interest == Interest::Awaited || self.policy.scope == Scope::Session;
        let Some(owner) = call.owner().filter(|_| is_wanted) else { return };
        if self.era.converts() && self.is_sessionless(owner.session) {
            response = eras::to_sessionless_response(call, &response);
        }
        self.report_use(owner.session, call, &response);
        self.last_used = self.timers.now;
        self.send_to_session(owner.session, response);
    }

    /// In a session, the server withdraws its own request. Without a session, the server ends a client's call.
    fn handle_cancellation(&mut self, id: &Id, message: &Message) {
        self.work.on_answer(id.clone());
        let withdrawn = self.questions.extract_if(.., |question| question.id == *id).next();
        let ended = self.calls.iter().position(|call| {
            let is_sessionless = call.owner().is_some_and(|owner| self.is_sessionless(owner.session));
            call.is_running() && call.server_id.as_ref() == Some(id) && is_sessionless && !self.era.converts()
        });
        match (withdrawn, ended) {
            (Some(question), _) if question.deferred.is_none() => {
                self.send_to_session(question.session, message.clone())
            }
            (None, Some(position)) => {
                let call = self.calls.remove(position);
                self.work.on_cancel(id, self.timers.now);
                let restored = call.original_ids.as_ref().map(|_| Message::cancellation(&call.client_id));
                self.respond(&call, restored.unwrap_or_else(|| message.clone()));
            }
            (None, None) if self.policy.scope == Scope::Session => self.broadcast(message),
            (Some(_), _) | (None, None) => {}
        }
    }

    fn route_notification(&mut self, message: &Message) {
        if self.is_shared() && message.method_name().starts_with("notifications/tasks") {
            self.record_task_status(message, &["params"]);
        }
        self.forget_changed_list(message.method());
        if let Some(number) = message.call_number() {
            if let Some((session, ids)) = self.calls.recipient(number) {
                self.send_to_session(session, message.restore_ids(ids));
                self.life.first_response.get_or_insert(self.timers.now); // a subscription has no other response
            }
            return;
        }

        let receivers = match (message.method(), self.is_shared()) {
            (Method::ResourceUpdated, _) => self.subscribers(&mcp::resource_uri(message).unwrap_or_default()),
            (Method::Log, false) if self.calls.awaited().next().is_some() => {
                let listening = self.calls.iter().filter(|call| call.class == Class::Stream);
                self.calls.awaited().chain(listening).filter_map(|call| Some(call.owner()?.session)).collect()
            }
            (Method::ToolsChanged | Method::PromptsChanged | Method::ResourcesChanged, _) | (_, false) => {
                return self.broadcast(message);
            }
            (Method::ElicitationComplete, true) => {
                let owner = self.owner_at(IdKind::Elicitation, message, &["params", "elicitationId"]);
                BTreeSet::from_iter(owner.map(|owner| owner.session))
            }
            (Method::Progress | Method::Cancelled, true) => return,
            (_, true) => return self.notify_caller(message),
        };
        for session in receivers {
            self.send_to_session(session, message.clone());
        }
    }

    fn subscribers(&self, uri: &str) -> BTreeSet<SessionNumber> {
        let covers = |subscribed: &String| mcp::subscription_covers(subscribed, uri);
        let subscribed = self.sessions.iter().filter(|(_, session)| session.subscriptions.iter().any(covers));
        subscribed.map(|(number, _)| *number).collect()
    }

    pub(super) fn broadcast(&mut self, message: &Message) {
        for session in Vec::from_iter(self.sessions.keys().copied()) {
            self.send_to_session(session, message.clone());
        }
    }
}
