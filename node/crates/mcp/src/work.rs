//! Reads what messages say about work that outlives its request: tasks (2025-11-25 and SEP-2663) and request states
//! (SEP-2322).

use crate::errors::{INVALID_PARAMS, NOT_SERVED, error_code};
use crate::modern::RequestIds;
use crate::object::{Object, may_have_key, parse_at, parse_object};
use crate::{Message, Method};
use memchr::memmem;
use proto::id::WrapKind;
use proto::wire::Reason;
use serde::Deserialize;
use std::sync::LazyLock;
use std::time::Duration;

/// A client's request that names tasks or a request state.
#[derive(Debug, PartialEq, Eq)]
pub struct WorkRequest {
    pub method: Method,
    pub ids: Vec<(WrapKind, String)>,
}

/// What a server's message reports.
#[derive(Debug, PartialEq, Eq)]
pub enum WorkReport {
    /// A new task, with its lifetime and the suggested time between polls.
    Task { id: String, ttl: Option<Duration>, poll_interval: Option<Duration> },
    /// A task has ended, and the client has nothing more to fetch.
    TaskDone(String),
    /// A request needs input, and will be retried with this state.
    State(String),
}

impl WorkRequest {
    /// Returns `None` if the message names no work.
    pub fn read(message: &[u8]) -> Option<Self> {
        if !may_have_task_id_or_request_state(message) {
            return None;
        }

        let method = Method::from_name(&parse_at::<String>(message, &["method"])?);
        let ids = if method == Method::GetTaskResult {
            // Only 2025-11-25 has this method.
            vec![(WrapKind::Task, parse_at(message, &["params", "taskId"])?)]
        } else {
            RequestIds::read(message).spans.into_iter().map(|span| (span.kind, span.text)).collect()
        };
        (!ids.is_empty()).then_some(Self { method, ids })
    }
}

#[derive(Deserialize)]
struct WorkMessage {
    method: Option<String>,
    params: Option<Object<WorkFields>>,
    result: Option<Object<WorkFields>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct WorkFields {
    result_type: Option<String>,
    request_state: Option<String>,
    /// A new task in 2025-11-25.
    task: Option<Box<Object<WorkFields>>>,
    task_id: Option<String>,
    status: Option<String>,
    ttl_ms: Option<f64>,
    poll_interval_ms: Option<f64>,
    // The field names of 2025-11-25. They are not serde aliases, which would reject a task that has both names.
    ttl: Option<f64>,
    poll_interval: Option<f64>,
}

impl WorkReport {
    /// Returns `None` if the message neither begins nor ends any work.
    pub fn read(message: &[u8]) -> Option<Self> {
        if !may_have_task_id_or_request_state(message) {
            return None;
        }

        let WorkMessage { method, params, result } = parse_object(message).ok()?;
        let Object(fields) = result.or(params)?;
        match (method.as_deref(), fields.result_type.as_deref()) {
            (None, Some("task")) => fields.new_task(),
            (None, Some("input_required")) => fields.request_state.map(Self::State),
            (None, None) if fields.task.is_some() => fields.task?.0.new_task(),
            // In 2026-07-28 the last status includes the result. In earlier revisions, the client must still call
            // `tasks/result`.
            (None, Some(_)) | (Some("notifications/tasks"), _) => {
                fields.done_if_status_in(&["completed", "failed", "cancelled"])
            }
            (None, None) | (Some("notifications/tasks/status"), _) => {
                fields.done_if_status_in(&["cancelled"])
            }
            (Some(_), _) => None,
        }
    }
}

impl WorkFields {
    fn new_task(self) -> Option<WorkReport> {
        let duration = |ms: Option<f64>| Duration::try_from_secs_f64(ms? / 1_000.0).ok();
        let ttl = duration(self.ttl_ms.or(self.ttl));
        let poll_interval = duration(self.poll_interval_ms.or(self.poll_interval));
        Some(WorkReport::Task { id: self.task_id?, ttl, poll_interval })
    }

    fn done_if_status_in(self, statuses: &[&str]) -> Option<WorkReport> {
        self.task_id
            .filter(|_| self.status.is_some_and(|status| statuses.contains(&&*status)))
            .map(WorkReport::TaskDone)
    }
}

/// Returns `false` if a request of 2025-11-25 certainly neither asks for a task nor names one.
pub fn may_concern_task(request: &[u8]) -> bool {
    static TASK: LazyLock<memmem::Finder<'static>> = LazyLock::new(|| memmem::Finder::new("\"task"));
    TASK.find(request).is_some()
}

/// A quick search that avoids parsing most messages a second time.
pub fn may_have_task_id_or_request_state(message: &[u8]) -> bool {
    static KEYS: LazyLock<[memmem::Finder<'static>; 2]> =
        LazyLock::new(|| ["\"taskId", "\"requestState\""].map(memmem::Finder::new));
    may_have_key(message, &*KEYS)
}

/// Converts the error with which a server rejects an unknown task or state into Ringway's error for lost work. Returns
/// `None` for any other message.
pub fn lost_work_error(response: &[u8]) -> Option<Message> {
    if error_code(response)? != INVALID_PARAMS {
        return None;
    }
    let id = parse_at(response, &["id"])?;
    let mut data = crate::not_served_data(Reason::NoUpstream, true);
    data["serverMessage"] = crate::edit::string_at(response, &["error", "message"]).into();
    let text =
        "The task or request state is lost, because its server process has ended; its work may have run";
    Some(Message::error(id, NOT_SERVED, text, Some(&data)))
}
