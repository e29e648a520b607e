//! Keeps a client of a shared server from reading, answering or cancelling the work of another caller.

use super::calls::Call;
use super::owners::{IdKind, Owner};
use super::{Machine, RELATED_TASK, SessionNumber};
use ringway_mcp::edit::{REQUEST_TOKEN, elements, string_at};
use ringway_mcp::{self as mcp, Id, Json, Kind, Message, Method, NotificationTarget, possible_values_at};

impl Machine {
    /// Returns whether a message answers a request to this session, or reports its progress. The server would apply any
    /// other notification to all callers.
    pub(super) fn concerns_own_question(&self, session: SessionNumber, message: &Message) -> bool {
        let is_concerned =
            self.questions_to(session).any(|question| match (message.kind(), question.request.kind()) {
                (Kind::Response { id }, _) => question.id == Id::from_raw(id),
                (Kind::Notification(NotificationTarget::Progress(named)), Kind::Request { token, .. }) => {
                    token.as_ref() == Some(named)
                        && possible_values_at(Json::valid(message), &["params", "progressToken"]).len() == 1
                }
                _ => false,
            });
        is_concerned && count_ids_and_methods(message) == 1
    }

    /// Removes other callers' tasks from a list.
    pub(super) fn without_foreign_tasks(&self, call: &Call, reader: Owner, response: Message) -> Message {
        if !self.is_shared() || call.method != Method::ListTasks {
            return response;
        }
        let mut tasks = elements(&response, &["result", "tasks"]);
        tasks.retain(|task| {
            let id = string_at(task.as_bytes(), &["taskId"]);
            let owner = id.and_then(|id| self.owners.get(IdKind::Task, &id));
            owner.is_some_and(|owner| owner.caller == reader.caller)
        });
        mcp::edit::replace(response.clone(), &["result", "tasks"], |_| format!("[{}]", tasks.join(",")))
    }

    /// Returns the code and the text of an error if the server must not get the request.
    pub(super) fn check_request(
        &mut self,
        owner: Owner,
        request: &Message,
    ) -> Result<(), (i64, &'static str)> {
        let method = &*request.method_name();
        // A lenient server may list all tasks for another spelling of the method.
        let is_lookalike = Method::from_name(&method.trim().to_ascii_lowercase()) == Method::ListTasks
            && request.method() != Method::ListTasks;
        let is_method_ambiguous = is_lookalike || method.contains('\0');
        if count_ids_and_methods(request) != 2 || is_method_ambiguous || !can_renumber_token(request) {
            return Err((mcp::INVALID_REQUEST, "The request's id, method or progress token is ambiguous"));
        }
        if method.starts_with("notifications/") {
            return Err((mcp::INVALID_REQUEST, "A notification must not have an id"));
        }

        let owners = &mut self.owners;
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
}

/// Counts the keys that a lenient server might take for the id or the method.
fn count_ids_and_methods(message: &[u8]) -> usize {
    ["id", "method"].into_iter().map(|key| possible_values_at(Json::valid(message), &[key]).len()).sum()
}

/// Returns `false` if a progress token would reach the server unchanged, where it could match another caller's call.
fn can_renumber_token(request: &Message) -> bool {
    if possible_values_at(Json::valid(request), REQUEST_TOKEN).is_empty() {
        return true;
    }
    // Renumber with 0 as a trial, since no real call has that number.
    let Some((renumbered, _)) = request.renumber(0) else { return false };
    let tokens = possible_values_at(Json::valid(&renumbered), REQUEST_TOKEN);
    tokens.into_iter().all(|token| matches!(token, "0" | "null"))
}

/// Returns all tasks that a server might read from a request, or `None` if an id is missing or malformed.
fn named_tasks(method: &str, request: &[u8]) -> Option<Vec<String>> {
    let ids = possible_values_at(Json::valid(request), &["params", "taskId"]);
    if ids.is_empty() && method.starts_with("tasks/") && method != Method::ListTasks.name() {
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
