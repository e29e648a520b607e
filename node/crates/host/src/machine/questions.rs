//! The server's requests to its clients, such as elicitations. Their ids need no renumbering.

use super::attribution::Attribution;
use super::calls::{Call, Stage};
use super::owners::{IdKind, Owner};
use super::{CLIENT_CAPABILITIES, Machine, SessionNumber};
use crate::timers::QUESTION_TIMEOUT;
use ringway_mcp::{INVALID_PARAMS, Id, METHOD_NOT_FOUND, Message, Method, NOT_SERVED};
use tokio::time::Instant;

const QUESTIONS_MAX: usize = 1_024;

pub(super) struct Question {
    pub(super) id: Id,
    pub(super) request: Message,
    pub(super) session: SessionNumber,
    pub(super) since: Instant,
    /// Set while the request is held back, because it may concern another caller.
    pub(super) deferred: Option<Attribution>,
}

impl Machine {
    pub(super) fn handle_question(&mut self, request: Message) {
        if self.questions.len() >= QUESTIONS_MAX {
            let oldest = self.questions.remove(0);
            self.reject(&oldest.request, NOT_SERVED, "The client did not respond");
        }
        if self.is_shared() {
            return self.defer_question(request);
        }

        // The request names no call, so choose the session that has most likely caused it.
        let is_serial_call = |call: &Call| self.gate.is_serial && call.method == Method::CallTool;
        let can_answer = |session: &SessionNumber| !self.is_sessionless(*session);
        let cause = self.calls.awaited().max_by_key(|call| {
            let can_answer = call.owner().is_some_and(|owner| can_answer(&owner.session));
            (call.is_running(), is_serial_call(call), can_answer, call.number)
        });
        // Roots belong to the process, so any session can name them.
        let caller = cause.and_then(Call::owner).map(|owner| owner.session);
        let caller = caller.filter(|session| can_answer(session) || request.method() != Method::ListRoots);
        match caller.or(self.sessions.keys().copied().rfind(can_answer)) {
            Some(session) => self.ask(session, request),
            None => self.reject(&request, NOT_SERVED, "The client has disconnected"),
        }
    }

    /// Passes a shared server's request to a client, unless the client does not support it.
    pub(super) fn ask_if_supported(&mut self, session: SessionNumber, request: Message) {
        let Some(client) = self.sessions.get(&session) else {
            return self.reject(&request, NOT_SERVED, "The client has disconnected");
        };
        let method = request.method_name();
        let capability = CLIENT_CAPABILITIES.iter().find(|name| method.split('/').next() == Some(**name));
        let declared = client.capabilities.as_ref();
        if !declared.is_some_and(|declared| capability.is_none_or(|name| declared.contains(name))) {
            return self.reject(&request, METHOD_NOT_FOUND, &format!("The client does not support {method}"));
        }
        let has_url = request.get::<String>(&["params", "mode"]).is_some_and(|mode| mode == "url");
        if request.method() == Method::Elicit && has_url && !client.supports_url_elicitation {
            return self.reject(&request, INVALID_PARAMS, "The client does not support URL elicitation");
        }

        if let Some(id) = request.get::<String>(&["params", "elicitationId"]) {
            self.owners.insert(IdKind::Elicitation, &id, Owner { caller: client.caller, session });
        }
        for call in self.calls.iter_mut().filter(|call| call.is_from(session)) {
            if let Stage::Task(task) = &mut call.stage {
                task.needs_input_since = None;
            }
        }
        self.ask(session, request);
    }

    fn ask(&mut self, session: SessionNumber, request: Message) {
        self.add_question(session, &request, None);
        self.send_to_session(session, request);
    }

    pub(super) fn add_question(
        &mut self,
        session: SessionNumber,
        request: &Message,
        deferred: Option<Attribution>,
    ) {
        let (id, request) = (Id::from_raw(request.id()), request.detached());
        self.questions.push(Question { id, request, session, since: self.timers.now, deferred });
    }

    /// Returns the requests that a session has received, and not answered.
    pub(super) fn questions_to(&self, session: SessionNumber) -> impl Iterator<Item = &Question> {
        let asked = self.questions.iter().filter(|question| question.deferred.is_none());
        asked.filter(move |question| question.session == session)
    }

    /// Fails the overdue requests that keep another session's call waiting, or the process from closing.
    pub(super) fn fail_blocking_questions(&mut self) {
        let waits_for_turn = self.waits_for_turn();
        let blocks_others = |session| {
            self.calls.iter().any(|call| call.has_turn() && call.is_from(session))
                && self.calls.iter().any(|call| waits_for_turn(call) && !call.is_from(session))
        };
        let blocking =
            self.questions.iter().filter(|question| self.life.is_closing || blocks_others(question.session));
        let overdue = blocking.filter(|question| self.timers.has_passed(question.since, QUESTION_TIMEOUT));
        let ids: Vec<_> = overdue.map(|question| question.id.clone()).collect();
        self.fail_questions(|question| ids.contains(&question.id));
    }

    pub(super) fn fail_questions(&mut self, is_selected: impl Fn(&Question) -> bool) {
        for question in Vec::from_iter(self.questions.extract_if(.., |question| is_selected(question))) {
            self.reject(&question.request, NOT_SERVED, "The client did not respond");
        }
    }

    pub(super) fn reject(&mut self, request: &Message, code: i64, text: &str) {
        self.work.on_answer(Id::from_raw(request.id()));
        self.to_server.push_back(Message::error(request.id(), code, text, None));
    }
}
