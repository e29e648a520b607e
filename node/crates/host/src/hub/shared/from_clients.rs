//! Keeps a client of a shared server from reading, answering or cancelling the work of another caller.

use super::owners::{IdKind, Owner};
use super::revisions::{self, edit_object};
use super::{
    CLIENT_CAPABILITIES, Hub, PROGRESS_TOKEN, QueuedRequest, RELATED_TASK, SessionNumber, log_level_at,
    needs_turn,
};
use bytes::Bytes;
use proto::wire::Reason;
use ringway_mcp::{self as mcp, Calls, Id, Json, NotificationTarget, Rpc, modern, possible_values_at};
use serde_json::value::RawValue;
use serde_json::{Value, json};

/// Limit on one session's requests that wait for their turn.
const QUEUED_MAX: usize = 256;

impl Hub {
    /// Queues a request. For any other message, returns whether the hub may handle it.
    pub(in crate::hub) async fn screen_client_message(
        &mut self,
        session: SessionNumber,
        message: &Bytes,
    ) -> bool {
        let is_asked = |id: Id| {
            self.calls.unanswered().any(|(request, asked)| asked.session == session && request.id() == id)
        };
        match Rpc::read(Json::valid(message)) {
            Ok(Rpc::Request { id, method, .. }) => {
                self.enqueue(session, id, &method, message).await;
                false
            }
            Ok(Rpc::Response { id }) => is_asked(Id::from_raw(id)) && count_ids_and_methods(message) == 1,
            Ok(Rpc::Notification { target: NotificationTarget::Cancelled(id), .. }) => {
                self.isolation.queue.retain(|request| request.session != session || request.id != id);
                true
            }
            Ok(Rpc::Notification { target: NotificationTarget::Progress(token), .. }) => {
                let mut requests = self.calls.unanswered().map(|(_, asked)| asked);
                requests
                    .any(|asked| asked.session == session && asked.progress_token.as_ref() == Some(&token))
                    && count_ids_and_methods(message) == 1
                    && possible_values_at(message, &["params", "progressToken"]).len() == 1
            }
            // The server would apply any other notification to all callers.
            Ok(Rpc::Notification { target: NotificationTarget::Nothing, .. }) | Err(_) => false,
        }
    }

    async fn enqueue(&mut self, session: SessionNumber, id: &RawValue, method: &str, message: &Bytes) {
        let queue = &mut self.isolation.queue;
        if queue.iter().filter(|request| request.session == session).count() >= QUEUED_MAX {
            let data = json!({ "reason": Reason::Overloaded.word(), "mayHaveRun": false });
            let text = "Too many requests are waiting for the shared server";
            return self.refuse(session, message, mcp::NOT_SERVED, text, Some(&data)).await;
        }
        queue.push_back(QueuedRequest {
            session,
            id: Id::from_raw(id),
            method: method.to_owned(),
            message: message.clone(),
        });
    }

    pub(super) async fn start_request(&mut self, request: QueuedRequest) {
        let QueuedRequest { session, method, mut message, .. } = request;
        let Some(owner) = self.owner_of(session) else { return };
        if let Err((code, text)) = self.check_request(owner, &method, &message) {
            return self.refuse(session, &message, code, text, None).await;
        }

        if needs_turn(&method) {
            self.fetch_unknown_lists();
        } else if let Some(response) = self.cached_response_while_busy(session, &method, &message) {
            return self.send_to_session(session, response).await;
        }

        let Some(settings) = self.sessions.get_mut(&session).map(|session| &mut session.settings) else {
            return;
        };
        if method == "initialize" {
            let is_declared =
                |name: &&str| mcp::value_at(&message, &["params", "capabilities", name]).is_some();
            settings.capabilities = Some(CLIENT_CAPABILITIES.into_iter().filter(is_declared).collect());
            settings.supports_url_elicitation =
                mcp::value_at(&message, &["params", "capabilities", "elicitation", "url"]).is_some();
        } else if method == "logging/setLevel"
            && let Some(level) = log_level_at(&message, &["params", "level"])
        {
            // The server sends all levels, and the hub filters them for each session.
            settings.log_level = level;
            message = edit_object(&message, "params", |params| params.with("level", r#""debug""#));
        } else if self.is_initialized && settings.capabilities.is_none() {
            let level = log_level_at(&message, &["params", "_meta", "io.modelcontextprotocol/logLevel"]);
            settings.log_level = level.unwrap_or(settings.log_level);
            message = revisions::to_session_request(&message);
        }
        self.handle_request(session, &method, &message).await;
    }

    /// Returns the code and the text of an error if the server must not get the request.
    fn check_request(
        &mut self,
        owner: Owner,
        method: &str,
        request: &Bytes,
    ) -> Result<(), (i64, &'static str)> {
        if count_ids_and_methods(request) != 2 || method.contains('\0') || !can_renumber_token(request) {
            return Err((mcp::INVALID_REQUEST, "The request's id, method or progress token is ambiguous"));
        }
        if method.starts_with("notifications/") {
            return Err((mcp::INVALID_REQUEST, "A notification must not have an id"));
        }
        if self.is_initialized && matches!(method, "server/discover" | "subscriptions/listen") {
            return Err((mcp::METHOD_NOT_FOUND, revisions::NEEDS_SESSION));
        }

        let owners = &mut self.isolation.owners;
        let tasks = named_tasks(method, request);
        if !tasks.is_some_and(|tasks| tasks.iter().all(|task| owners.claim(IdKind::Task, task, owner))) {
            return Err((mcp::INVALID_PARAMS, "Task not found"));
        }

        // An unknown request state may come from an earlier process, and still be valid.
        let states = possible_values_at(Json::valid(request), &["params", "requestState"]);
        for state in states.into_iter().filter_map(|json| serde_json::from_str::<String>(json).ok()) {
            if owners.get(IdKind::RequestState, &state).is_some()
                && !owners.claim(IdKind::RequestState, &state, owner)
            {
                return Err((mcp::INVALID_PARAMS, "Invalid request state"));
            }
        }
        Ok(())
    }

    async fn refuse(
        &mut self,
        session: SessionNumber,
        request: &[u8],
        code: i64,
        text: &str,
        data: Option<&Value>,
    ) {
        if let Ok(Rpc::Request { id, .. }) = Rpc::read(request) {
            self.send_to_session(session, mcp::error_body(&Calls::One(id.to_owned()), code, text, data))
                .await;
        }
    }
}

/// Counts the keys that a lenient server might take for the id or the method.
fn count_ids_and_methods(message: &[u8]) -> usize {
    ["id", "method"].into_iter().map(|key| possible_values_at(Json::valid(message), &[key]).len()).sum()
}

/// Returns `false` if a progress token would reach the server unchanged, where it could match another caller's call.
fn can_renumber_token(request: &Bytes) -> bool {
    if possible_values_at(Json::valid(request), &PROGRESS_TOKEN).is_empty() {
        return true;
    }
    // Renumber with 0 as a trial, since no real call has that number.
    let Some((chunks, _)) = modern::renumber_request(request, 0) else { return false };
    possible_values_at(&chunks.concat(), &PROGRESS_TOKEN)
        .into_iter()
        .all(|token| matches!(token, "0" | "null"))
}

/// Returns all tasks that a server might read from a request, or `None` if an id is missing or malformed.
fn named_tasks(method: &str, request: &[u8]) -> Option<Vec<String>> {
    let ids = possible_values_at(Json::valid(request), &["params", "taskId"]);
    if ids.is_empty() && method.starts_with("tasks/") && method != "tasks/list" {
        return None;
    }

    let mut tasks = Vec::new();
    for id in ids.into_iter().chain(possible_values_at(Json::valid(request), &RELATED_TASK)) {
        tasks.push(serde_json::from_str(id).ok()?);
    }
    for list in possible_values_at(Json::valid(request), &["params", "notifications", "taskIds"]) {
        tasks.extend(serde_json::from_str::<Option<Vec<String>>>(list).ok()?.unwrap_or_default());
    }
    Some(tasks)
}
