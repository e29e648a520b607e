//! Finds the caller that a shared server's message is meant for, and withholds the message if that is in doubt.

use super::eras::{self, edit_object};
use super::owners::{IdKind, Owner};
use super::{
    CLIENT_CAPABILITIES, CallStage, PROGRESS_TOKEN, RELATED_TASK, TrackedCall, id_at, log_level_at,
    needs_turn, parse_at,
};
use crate::server::hub::{
    HandshakeState, Hub, HubCall, HubSession, PendingServerRequest, SessionNumber, restore_call_ids,
};
use bytes::Bytes;
use ringway_mcp::multiplexer::{NumberedCall, Routed, ServerRequest};
use ringway_mcp::work::WorkReport;
use ringway_mcp::{self as mcp, Id, METHOD_NOT_FOUND, NOT_SERVED, NotificationTarget, Rpc};
use serde_json::json;
use serde_json::value::RawValue;
use std::time::Duration;
use tokio::time::Instant;

/// How long a server's request waits for other callers' lookups to finish.
const DEFER_TIMEOUT: Duration = Duration::from_secs(5);
const DEFERRED_MAX: usize = 64;
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// The likely cause of a server's message.
struct Attribution {
    session: SessionNumber,
    /// Other callers' lookups, such as `tools/list`, which may be the cause instead.
    rivals: Vec<u64>,
}

/// A server's request that waits for its rivals. A lookup that finishes without the answer has not asked for it.
pub(super) struct DeferredRequest {
    request: ServerRequest,
    message: Bytes,
    attribution: Attribution,
    pub(super) deadline: Instant,
}

impl Hub {
    pub(in crate::server::hub) async fn route_shared(&mut self, message: &Bytes) {
        match self.calls.route(message) {
            Routed::Response { number, is_error, call } => {
                self.route_response(number, is_error, call, message).await
            }
            Routed::Notification(call) => {
                let (session, notification) = (call.context.session, restore_call_ids(message, call));
                self.record_task_status(message, "params");
                self.send_to_session(session, notification).await;
            }
            Routed::Cancellation(number) if !self.is_initialized => {
                self.isolation.calls.remove(&number);
                self.end_call_for_server(number).await;
            }
            Routed::Request(request) => self.route_request(request, message),
            Routed::Cancellation(_) | Routed::Log | Routed::Unaddressed => {
                for session in self.select_receivers(message) {
                    self.send_to_session(session, message.clone()).await;
                }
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
        if let Some(tracked) = self.isolation.calls.remove(&number) {
            self.record_issued_ids(&tracked, &response);
            if tracked.stage != CallStage::Running {
                return;
            }
            if tracked.method.trim().eq_ignore_ascii_case("tasks/list") {
                response = self.without_foreign_tasks(tracked.owner, &response);
            }
            let session = self.sessions.get(&tracked.owner.session);
            if self.is_initialized && session.is_some_and(|session| session.settings.capabilities.is_none()) {
                response = eras::to_sessionless_response(&tracked.method, &response);
            }
        }
        self.handle_response(number, is_error, call, &response).await;
    }

    /// Keeps the server's response to `initialize` for all clients, even if it is a refusal.
    fn finish_handshake(&mut self, is_error: bool, response: &Bytes) {
        self.handshake = HandshakeState::Done(response.clone());
        if !is_error {
            self.is_initialized = true;
            self.outbox.push_back(eras::INITIALIZED.into());
        } else if mcp::error_code(response).is_some_and(mcp::is_server_fault) {
            self.draining.cancel(); // the next process may work
        }
    }

    fn record_issued_ids(&mut self, call: &TrackedCall, response: &[u8]) {
        let owners = &mut self.isolation.owners;
        if let Some(task) = &call.task {
            if call.method == "tasks/result" && mcp::error_code(response).is_none() {
                owners.finish_task(task);
            }
            return self.record_task_status(response, "result");
        }

        match WorkReport::read(response) {
            Some(WorkReport::Task { id, ttl, .. }) => owners.insert(IdKind::Task, &id, call.owner, ttl),
            Some(WorkReport::State(state)) => owners.insert(IdKind::RequestState, &state, call.owner, None),
            Some(WorkReport::TaskDone(_)) | None => {}
        }
        for elicitation in elements_at(response, &["error", "data", "elicitations"]) {
            if let Some(id) = parse_at::<String>(elicitation.as_bytes(), &["elicitationId"]) {
                owners.insert(IdKind::Elicitation, &id, call.owner, None);
            }
        }
    }

    /// Records the end of the task that the object at `key` describes.
    fn record_task_status(&mut self, message: &[u8], key: &str) {
        let status: Option<String> = parse_at(message, &[key, "status"]);
        if matches!(status.as_deref(), Some("completed" | "failed" | "cancelled"))
            && let Some(task) = parse_at::<String>(message, &[key, "taskId"])
        {
            self.isolation.owners.finish_task(&task);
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

    fn owner_at(&self, kind: IdKind, message: &[u8], path: &[&str]) -> Option<Owner> {
        self.isolation.owners.get(kind, &parse_at::<String>(message, path)?)
    }

    /// Returns `None` if no caller, or more than one, has a call or a task that may have caused the message.
    fn attribute(&self, message: &[u8]) -> Option<Attribution> {
        let mut task_paths = [&RELATED_TASK[..], &["params", "taskId"]].into_iter();
        if let Some(path) = task_paths.find(|path| mcp::value_at(message, path).is_some()) {
            let owner = self.owner_at(IdKind::Task, message, path);
            // A task can ask before its creation is acknowledged. Any other unknown task may belong to anyone.
            if owner.is_some() || !self.isolation.calls.values().any(|call| call.creates_task) {
                return owner.map(|owner| Attribution { session: owner.session, rivals: Vec::new() });
            }
        }

        let calls = &self.isolation.calls;
        let working = calls.values().filter(|call| needs_turn(&call.method)).map(|call| call.owner);
        let candidates: Vec<_> = self.isolation.owners.running_tasks().chain(working).collect();
        let latest = candidates.last()?;
        if candidates.iter().any(|owner| owner.caller != latest.caller) {
            return None;
        }

        let rivals = calls.iter().filter(|(_, call)| call.owner.caller != latest.caller);
        Some(Attribution { session: latest.session, rivals: rivals.map(|(number, _)| *number).collect() })
    }

    /// Returns the receivers of a message that names no call.
    fn select_receivers(&mut self, message: &[u8]) -> Vec<SessionNumber> {
        let Ok(Rpc::Notification { method, target }) = Rpc::read(message) else { return Vec::new() };
        if let NotificationTarget::Cancelled(id) = target {
            return Vec::from_iter(self.withdraw_request(&id));
        }

        let receiver = match &*method {
            "notifications/tools/list_changed"
            | "notifications/prompts/list_changed"
            | "notifications/resources/list_changed" => return self.sessions.keys().copied().collect(),
            "notifications/resources/updated" => {
                let uri = mcp::resource_uri(message).unwrap_or_default();
                let subscribers = self.sessions.iter().filter(|(_, session)| is_subscribed(session, &uri));
                return subscribers.map(|(number, _)| *number).collect();
            }
            "notifications/elicitation/complete" => self
                .owner_at(IdKind::Elicitation, message, &["params", "elicitationId"])
                .map(|owner| owner.session),
            "notifications/progress" | "notifications/cancelled" => None,
            _ => self.attribute(message).filter(|cause| cause.rivals.is_empty()).map(|cause| cause.session),
        };
        self.record_task_status(message, "params");
        if receiver.is_none() {
            self.report_withheld(message);
        }

        let level = log_level_at(message, &["params", "level"]).unwrap_or(usize::MAX);
        let wants_level =
            |number: &_| self.sessions.get(number).is_some_and(|session| level >= session.settings.log_level);
        Vec::from_iter(receiver.filter(wants_level))
    }

    /// Forgets a request that the server has cancelled. Returns the session that has received the request.
    fn withdraw_request(&mut self, id: &Id) -> Option<SessionNumber> {
        self.isolation.deferred.retain(|deferred| deferred.request.id() != *id);
        let session = self.calls.unanswered().find(|(request, _)| request.id() == *id)?.1.session;
        self.calls.record_answer(id);
        Some(session)
    }

    fn route_request(&mut self, request: ServerRequest, message: &Bytes) {
        if let Ok(Rpc::Request { id, method, .. }) = Rpc::read(message)
            && method == "ping"
        {
            return self.outbox.push_back(mcp::result_body(id, &json!({})));
        }

        match self.attribute(message).filter(|_| self.isolation.deferred.len() < DEFERRED_MAX) {
            Some(attribution) => {
                let deadline = Instant::now() + DEFER_TIMEOUT;
                self.isolation.deferred.push(DeferredRequest {
                    request,
                    message: message.clone(),
                    attribution,
                    deadline,
                });
            }
            None => self.reject_unattributed(request, message),
        }
    }

    /// Delivers the server's requests that have no rivals left, and rejects those that have waited too long.
    pub(super) async fn settle_deferred_requests(&mut self) {
        for deferred in std::mem::take(&mut self.isolation.deferred) {
            let Attribution { session, rivals } = &deferred.attribution;
            let rivals: Vec<_> =
                rivals.iter().filter_map(|number| self.isolation.calls.get(number)).collect();
            let is_cancelled = |call: &&TrackedCall| matches!(call.stage, CallStage::Cancelled { .. });
            if rivals.is_empty() {
                self.ask(*session, deferred.request, deferred.message).await;
            } else if rivals.iter().any(is_cancelled) || deferred.deadline <= Instant::now() {
                self.reject_unattributed(deferred.request, &deferred.message);
            } else {
                self.isolation.deferred.push(deferred);
            }
        }
    }

    async fn ask(&mut self, session: SessionNumber, request: ServerRequest, message: Bytes) {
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

        if let Some(id) = parse_at::<String>(&message, &["params", "elicitationId"]) {
            self.isolation.owners.insert(IdKind::Elicitation, &id, Owner { caller: *caller, session }, None);
        }
        let progress_token = id_at(&message, &PROGRESS_TOKEN);
        self.calls
            .await_answer(request, PendingServerRequest { session, since: Instant::now(), progress_token });
        self.send_to_session(session, message).await;
    }

    fn reject_unattributed(&mut self, request: ServerRequest, message: &[u8]) {
        self.report_withheld(message);
        self.reject(
            request,
            NOT_SERVED,
            "Ringway can't tell which caller of the shared server this request is for",
        );
    }

    fn reject(&mut self, request: ServerRequest, code: i64, text: &str) {
        self.work.on_answer(request.id());
        self.outbox.push_back(request.reject(code, text));
    }

    fn report_withheld(&mut self, message: &[u8]) {
        if self.isolation.last_warning.is_some_and(|time| time.elapsed() < WARNING_INTERVAL) {
            return;
        }
        self.isolation.last_warning = Some(Instant::now());
        let method: String = parse_at(message, &["method"]).unwrap_or_default();
        tracing::warn!(
            route = self.isolation.route,
            method = format!("{method:.100}"),
            "withheld a shared server's message, because its caller is uncertain"
        );
    }
}

/// Returns whether a session has subscribed to a resource, or to one that contains it.
fn is_subscribed(session: &HubSession, uri: &str) -> bool {
    session.subscriptions.iter().any(|parent| {
        let rest = uri.strip_prefix(parent);
        rest.is_some_and(|rest| rest.is_empty() || parent.ends_with('/') || rest.starts_with(['/', '#', '?']))
    })
}

fn elements_at<'a>(message: &'a [u8], path: &[&str]) -> Vec<&'a str> {
    let elements =
        mcp::value_at(message, path).and_then(|json| serde_json::from_str::<Vec<&RawValue>>(json).ok());
    elements.into_iter().flatten().map(RawValue::get).collect()
}
