//! Passes each message of a shared server to the caller that the message is meant for.

use super::owners::{IdKind, Owner};
use super::revisions::{self, edit_object};
use super::tasks::RunningTask;
use super::turns::{CallStage, TrackedCall};
use super::{CLIENT_CAPABILITIES, PROGRESS_TOKEN, elements_at, id_at, log_level_at, parse_at};
use crate::hub::{
    HandshakeState, Hub, HubCall, HubSession, PendingServerRequest, SessionNumber, restore_call_ids,
};
use bytes::Bytes;
use ringway_mcp::multiplexer::{NumberedCall, Routed, ServerRequest};
use ringway_mcp::work::WorkReport;
use ringway_mcp::{self as mcp, Id, METHOD_NOT_FOUND, NOT_SERVED, NotificationTarget, Rpc};
use serde_json::json;
use tokio::time::Instant;

const LOG_NOTICE: &str = "This server is shared, and its log messages don't say which caller they concern. Ringway \
    withholds them, because the server has had other callers.";

impl Hub {
    pub(in crate::hub) async fn route_shared(&mut self, rpc: Rpc<'_>, message: &Bytes) {
        match &rpc {
            Rpc::Response { id } => {
                self.isolation.has_responded = true;
                if self.finish_own_request(&Id::from_raw(id), message) {
                    return;
                }
            }
            Rpc::Notification { method, .. } if method.starts_with("notifications/tasks") => {
                self.isolation.record_task_status(message, &["params"]);
            }
            Rpc::Notification { method, .. } => self.forget_changed_list(method),
            Rpc::Request { .. } => {}
        }

        self.work.on_server_message(&crate::typed(message.clone()), tokio::time::Instant::now());
        match self.calls.route(message) {
            Routed::Response { number, is_error, call } => {
                self.route_response(number, is_error, call, message).await
            }
            Routed::Notification(call) => {
                let (session, notification) = (call.context.session, restore_call_ids(message, call));
                self.isolation.has_responded = true; // a subscription's only response is a notification
                self.send_to_session(session, notification).await;
            }
            Routed::Cancellation(number) if !self.is_initialized => {
                self.isolation.calls.remove(&number);
                self.end_call_for_server(number).await;
            }
            Routed::Request(request) => self.defer_request(request, message),
            Routed::Cancellation(_) | Routed::Log | Routed::Unaddressed => {
                self.route_notification(message).await
            }
            Routed::Stale => {}
        }
    }

    async fn route_response(
        &mut self,
        number: u64,
        is_error: bool,
        call: Option<NumberedCall<HubCall>>,
        response: &Bytes,
    ) {
        if matches!(self.handshake, HandshakeState::Sent(sent, _) if sent == number) {
            return self.finish_handshake(is_error, response);
        }

        let mut response = response.clone();
        // The entry of a task outlives its call, and a repeated response must not end the task.
        if call.is_none() && self.isolation.calls.get(&number).is_some_and(|call| call.started_task.is_some())
        {
            return;
        }
        if let Some(tracked) = self.isolation.calls.remove(&number) {
            let (owner, method, stage) = (tracked.owner, tracked.method.clone(), tracked.stage);
            self.record_response(number, tracked, &response);
            if stage != CallStage::Running {
                return;
            }
            if method.trim().eq_ignore_ascii_case("tasks/list") {
                response = self.without_foreign_tasks(owner, &response);
            }
            response = self.adapt_response(owner.session, &method, response);
        }
        self.handle_response(number, is_error, call, &response).await;
    }

    /// Converts a response for a sessionless client, if the server has a session.
    pub(super) fn adapt_response(&self, session: SessionNumber, method: &str, response: Bytes) -> Bytes {
        let session = self.sessions.get(&session);
        if self.is_initialized && session.is_some_and(|session| session.settings.capabilities.is_none()) {
            revisions::to_sessionless_response(method, &response)
        } else {
            response
        }
    }

    /// Keeps the server's response to `initialize` for all clients, even if it is a refusal.
    fn finish_handshake(&mut self, is_error: bool, response: &Bytes) {
        self.handshake = HandshakeState::Done(response.clone());
        if !is_error {
            self.is_initialized = true;
            self.outbox.push_back(revisions::INITIALIZED.into());
        } else if mcp::error_code(response).is_some_and(mcp::is_server_fault) {
            self.draining.cancel(); // the next process may work
        }
    }

    /// Records the ids and tasks in a response. A call that has started a task is tracked further.
    fn record_response(&mut self, number: u64, mut call: TrackedCall, response: &Bytes) {
        let isolation = &mut self.isolation;
        if let Some(task) = &call.named_task {
            if call.method == "tasks/result" {
                isolation.poll_now(task); // only the status shows whether the task was cancelled
            }
            return isolation.record_task_status(response, &["result"]);
        }

        for elicitation in elements_at(response, &["error", "data", "elicitations"]) {
            if let Some(id) = parse_at::<String>(elicitation.as_bytes(), &["elicitationId"]) {
                isolation.owners.insert(IdKind::Elicitation, &id, call.owner);
            }
        }
        match WorkReport::read(response) {
            Some(WorkReport::Task { id, poll_interval, .. }) => {
                isolation.owners.insert(IdKind::Task, &id, call.owner);
                call.creates_task = false;
                call.started_task = Some(RunningTask::new(id, poll_interval));
                call.is_exclusive = self.is_serial && isolation.lists.may_write(&call);
                isolation.calls.insert(number, call);
                isolation.record_task_status(response, &["result"]);
                isolation.record_task_status(response, &["result", "task"]);
            }
            Some(WorkReport::State(state)) => {
                isolation.owners.insert(IdKind::RequestState, &state, call.owner)
            }
            Some(WorkReport::TaskDone(_)) | None => {}
        }
    }

    fn without_foreign_tasks(&self, reader: Owner, response: &Bytes) -> Bytes {
        let mut tasks = elements_at(response, &["result", "tasks"]);
        tasks.retain(|task| {
            let owner = self.owner_at(IdKind::Task, task.as_bytes(), &["taskId"]);
            owner.is_some_and(|owner| owner.caller == reader.caller)
        });
        edit_object(response, "result", |result| result.with("tasks", format_args!("[{}]", tasks.join(","))))
    }

    pub(super) fn owner_at(&self, kind: IdKind, message: &[u8], path: &[&str]) -> Option<Owner> {
        self.isolation.owners.get(kind, &parse_at::<String>(message, path)?)
    }

    async fn route_notification(&mut self, message: &Bytes) {
        let Ok(Rpc::Notification { method, target }) = Rpc::read(message) else { return };
        let receivers = match (&*method, target) {
            (_, NotificationTarget::Cancelled(id)) => Vec::from_iter(self.withdraw_request(&id)),
            (
                "notifications/tools/list_changed"
                | "notifications/prompts/list_changed"
                | "notifications/resources/list_changed",
                _,
            ) => self.sessions.keys().copied().collect(),
            ("notifications/resources/updated", _) => Vec::from_iter(self.subscribers(message)),
            ("notifications/elicitation/complete", _) => {
                let owner = self.owner_at(IdKind::Elicitation, message, &["params", "elicitationId"]);
                Vec::from_iter(owner.map(|owner| owner.session))
            }
            ("notifications/progress" | "notifications/cancelled", _) => Vec::new(),
            _ => return self.notify_caller(method == "notifications/message", message).await,
        };
        for session in receivers {
            self.send_to_session(session, message.clone()).await;
        }
    }

    /// Delivers a notification whose caller is certain. A client that misses log messages is told so once.
    async fn notify_caller(&mut self, is_log: bool, message: &Bytes) {
        let Some(cause) = self.attribute(message) else { return self.report_withheld(message) };
        let Some(HubSession { settings, .. }) = self.sessions.get_mut(&cause.session) else { return };
        if log_level_at(message, &["params", "level"]).is_some_and(|level| level < settings.log_level) {
            return;
        }

        if cause.is_certain {
            self.send_to_session(cause.session, message.clone()).await;
        } else if !is_log {
            self.report_withheld(message);
        } else if !std::mem::replace(&mut settings.has_log_notice, true) {
            self.report_withheld(message);
            let params = json!({ "level": "warning", "logger": "ringway", "data": LOG_NOTICE });
            let notice = json!({ "jsonrpc": "2.0", "method": "notifications/message", "params": params });
            self.send_to_session(cause.session, notice.to_string().into()).await;
        }
    }

    /// Forgets a request that the server has cancelled. Returns the session that has received the request.
    fn withdraw_request(&mut self, id: &Id) -> Option<SessionNumber> {
        self.isolation.deferred.retain(|deferred| deferred.request.id() != *id);
        let session = self.calls.unanswered().find(|(request, _)| request.id() == *id)?.1.session;
        self.calls.record_answer(id);
        Some(session)
    }

    pub(super) async fn send_request_to_client(
        &mut self,
        session: SessionNumber,
        request: ServerRequest,
        message: Bytes,
    ) {
        let Some(HubSession { caller, settings, .. }) = self.sessions.get(&session) else {
            return self.reject(request, NOT_SERVED, "The client has disconnected");
        };
        let method: String = parse_at(&message, &["method"]).unwrap_or_default();
        let capability = CLIENT_CAPABILITIES.iter().find(|name| method.split('/').next() == Some(**name));
        if !settings
            .capabilities
            .as_ref()
            .is_some_and(|declared| capability.is_none_or(|name| declared.contains(name)))
        {
            return self.reject(request, METHOD_NOT_FOUND, &format!("The client does not support {method}"));
        }
        let mode: Option<String> = parse_at(&message, &["params", "mode"]);
        if method == "elicitation/create"
            && mode.as_deref() == Some("url")
            && !settings.supports_url_elicitation
        {
            return self.reject(request, mcp::INVALID_PARAMS, "The client does not support URL elicitation");
        }

        if let Some(id) = parse_at::<String>(&message, &["params", "elicitationId"]) {
            self.isolation.owners.insert(IdKind::Elicitation, &id, Owner { caller: *caller, session });
        }
        let calls = self.isolation.calls.values_mut().filter(|call| call.owner.session == session);
        calls.filter_map(|call| call.started_task.as_mut()).for_each(RunningTask::record_input);
        let progress_token = id_at(&message, &PROGRESS_TOKEN);
        self.calls
            .await_answer(request, PendingServerRequest { session, since: Instant::now(), progress_token });
        self.send_to_session(session, message).await;
    }
}
