//! Passes the sessions' messages to the server, which sees a single client.

use super::calls::{Call, Class, Origin, Purpose, Stage};
use super::owners::Owner;
use super::{CLIENT_CAPABILITIES, Machine, Scope, SessionNumber, eras, log_level_at};
use proto::wire::Reason;
use ringway_mcp::call_signal::CallSignal;
use ringway_mcp::open_work::numeric_id;
use ringway_mcp::{self as mcp, Id, Kind, Message, Method, NotificationTarget};

/// Limit on one session's requests that wait for their turn at a shared server.
const QUEUED_MAX: usize = 256;

impl Machine {
    pub(crate) fn handle_client_message(&mut self, session: SessionNumber, message: Message) {
        if let Some((signal, id)) = CallSignal::read(&message) {
            return self.handle_signal(session, signal, &Id::from_raw(&id));
        }
        if let Some(message) = message.memory() {
            return self.handle_memory_message(session, message);
        }
        let is_own_process = self.policy.scope == Scope::Session;
        let passes = match message.kind() {
            Kind::Request { .. } => return self.enqueue(session, message),
            Kind::Notification(NotificationTarget::Cancelled(id)) => {
                self.cancel(|call| call.is_from(session) && Id::from_raw(&call.client_id) == *id);
                if self.tracks_own_work() {
                    self.work.on_cancel(id, self.timers.now);
                }
                is_own_process
            }
            Kind::Notification(_) | Kind::Response { .. } if self.is_shared() => {
                self.concerns_own_question(session, &message)
            }
            Kind::Notification(_) if message.method() == Method::Initialized && !is_own_process => {
                return self.handle_initialized(session);
            }
            Kind::Notification(_) | Kind::Response { .. } => true,
        };
        if !passes {
            return;
        }
        if let Kind::Response { id } = message.kind() {
            let id = Id::from_raw(id);
            self.questions.retain(|question| question.id != id);
            self.work.on_answer(id);
        }
        self.to_server.push_back(message);
    }

    fn handle_initialized(&mut self, session: SessionNumber) {
        let with_roots = self.sessions.iter().filter(|(_, session)| {
            session.capabilities.as_ref().is_some_and(|declared| declared.contains(&"roots"))
        });
        let has_only_roots = with_roots.map(|(number, _)| *number).eq([session]);
        // The process may still have the roots of a session that has ended.
        if !self.complete_handshake() && has_only_roots {
            self.to_server.push_back(Message::signal(Method::RootsChanged));
        }
        // The same holds for the log level.
        if self.log_level_setter.take_if(|setter| !self.sessions.contains_key(setter)).is_some() {
            self.send_own_request(Purpose::Setting, Method::SetLevel, r#"{"level":"debug"}"#);
        }
    }

    fn enqueue(&mut self, session: SessionNumber, request: Message) {
        let Some(client) = self.sessions.get_mut(&session) else { return };
        if request.method() == Method::Initialize {
            let is_declared = |name: &&str| request.raw(&["params", "capabilities", name]).is_some();
            client.capabilities = Some(CLIENT_CAPABILITIES.into_iter().filter(is_declared).collect());
            client.supports_url_elicitation =
                request.raw(&["params", "capabilities", "elicitation", "url"]).is_some();
        }

        let origin = Origin::Client(Owner { caller: client.caller, session });
        let mut call = Call::new(self.calls.next_number(), origin, &request, &self.timers);
        let queued = self.calls.iter().filter(|call| call.is_queued() && call.is_from(session));
        if self.is_shared() && queued.count() >= QUEUED_MAX {
            let text = "Too many requests are waiting for the shared server";
            return self.respond(&call, Message::not_served(request.id(), text, Reason::Overloaded, false));
        }
        if self.is_sessionless(session) {
            self.era.record_revision(&request);
            call.needs_own_era = self.policy.scope == Scope::Caller && eras::needs_own_era(&request);
        }
        if call.class != Class::Handshake {
            self.doubt_running_work(&call);
        }
        self.end_empty_hold(session);
        call.stage = Stage::Queued(request);
        self.calls.push(call);
    }

    pub(super) fn start_call(&mut self, mut call: Call, mut request: Message) {
        let Some(owner) = call.owner() else { return };
        self.drop_ended_notices();
        self.record_use(&request);

        if self.policy.scope == Scope::Session {
            // A client may reuse the id of a cancelled call.
            let has_same_id = |old: &Call| old.client_id.get() == call.client_id.get();
            self.calls.retain(|old| !(old.is_cancelled() && old.is_running() && has_same_id(old)));
            self.may_have_tasks |= call.expects_task || self.speaks_sessionless();
            if self.tracks_own_work() {
                self.work.on_request(|| Id::from_raw(&call.client_id), &request, self.timers.now);
            }
        } else if call.method == Method::Initialize {
            return self.initialize(call, request);
        } else {
            request = match self.multiplex(&mut call, owner, request) {
                Ok(request) => request,
                Err(response) => return self.respond(&call, response),
            };
        }
        self.gate.is_used |= call.class.needs_save();
        self.send_call(call, request);
    }

    /// Adapts a request to a process with several sessions. Returns the response instead if the server is not needed.
    fn multiplex(&mut self, call: &mut Call, owner: Owner, mut request: Message) -> Result<Message, Message> {
        let error = |(code, text)| Message::error(&call.client_id, code, text, None);
        if self.is_shared() {
            self.check_request(owner, &request).map_err(error)?;
            request = self.take_log_level(owner.session, request);
            if call.class == Class::Work {
                self.fetch_unknown_lists();
            } else if let Some(response) = self.cached_response_while_busy(&request) {
                return Err(response);
            }
        } else if call.method == Method::SetLevel {
            self.log_level_setter = Some(owner.session);
        }
        if self.is_sessionless(owner.session) {
            request = self.convert_request(call, request)?;
        }

        if matches!(call.method, Method::Subscribe | Method::Unsubscribe)
            && let Some((uri, session)) =
                mcp::resource_uri(&request).zip(self.sessions.get_mut(&owner.session))
        {
            session.subscriptions.remove(&uri);
            if call.method == Method::Subscribe {
                session.subscriptions.insert(uri);
            } else if self.sessions.values().any(|other| other.subscriptions.contains(&uri)) {
                return Err(Message::result(&call.client_id, "{}"));
            }
        }

        let renumbered = request.renumber(call.number).ok_or((mcp::INVALID_REQUEST, "Invalid request"));
        let (request, original_ids) = renumbered.map_err(error)?;
        call.original_ids = Some(original_ids);
        if self.is_shared() {
            self.record_subject(call, owner, &request);
        }
        self.work.on_request(|| numeric_id(call.number), &request, self.timers.now);
        Ok(request)
    }

    /// Records a session's log level. A shared server sends all levels, which the machine filters for each session.
    fn take_log_level(&mut self, session: SessionNumber, request: Message) -> Message {
        let is_setting = request.method() == Method::SetLevel;
        let path: &[_] = if is_setting {
            &["params", "level"]
        } else if self.era.converts() && self.is_sessionless(session) {
            &["params", "_meta", "io.modelcontextprotocol/logLevel"]
        } else {
            return request;
        };
        let Some((level, session)) = log_level_at(&request, path).zip(self.sessions.get_mut(&session)) else {
            return request;
        };
        session.log_level = level;
        if is_setting { request.edit("params", |params| params.with("level", r#""debug""#)) } else { request }
    }
}
