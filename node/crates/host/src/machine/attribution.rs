//! Finds the caller of a server's message that names no call, and withholds the message if that is in doubt.
//!
//! Such a message may also come from a call that has ended. Once a process has served several callers, a notification
//! is therefore never delivered. Nor is a request, unless the route has `unattributed_requests = "guess"` and the
//! running call seems to wait for the answer.

use super::calls::{Call, Class, Interest};
use super::owners::{IdKind, Owner};
use super::{Machine, RELATED_TASK, SessionNumber, log_level_at};
use crate::timers::{DEFER_TIMEOUT, PROBATION, WARNING_INTERVAL};
use proto::id::Principal;
use ringway_mcp::{Message, Method, NOT_SERVED};
use serde_json::json;
use tokio::time::Instant;

const LOG_NOTICE: &str = "This server is shared, and its log messages don't say which caller they concern. Ringway \
    withholds them, because the server has had other callers.";
const UNATTRIBUTED: &str = "Ringway can't tell which caller of the shared server this request is for";
const REFUSAL: &str = "Ringway can't tell which caller of the shared server this request is for. The route needs \
    `state = \"caller\"`, or `unattributed_requests = \"guess\"` if any caller may see the request";

/// Which callers a server's process has served, and whether it has sent requests outside calls.
#[derive(Default)]
pub(super) struct ProcessHistory {
    first_caller: Option<Principal>,
    has_several_callers: bool,
    /// Whether the server has sent a request that no call was waiting for.
    asks_outside_calls: bool,
    last_warning: Option<Instant>,
}

impl ProcessHistory {
    pub(super) fn record_caller(&mut self, caller: Principal) {
        self.has_several_callers |= *self.first_caller.get_or_insert(caller) != caller;
    }
}

/// The likely cause of a server's message.
pub(super) struct Attribution {
    session: SessionNumber,
    /// Whether the message names its task, or the process has had no other caller.
    is_certain: bool,
    /// The caller's calls and tasks. Empty if the message names its task.
    causes: Vec<u64>,
    /// Other callers' lookups, such as `tools/list`, which may be the cause instead.
    rivals: Vec<u64>,
}

impl Machine {
    /// Returns `None` if no caller, or more than one, has a call or a task that may have caused the message.
    fn attribute(&self, message: &Message) -> Option<Attribution> {
        let mut task_paths = [&RELATED_TASK[..], &["params", "taskId"]].into_iter();
        if let Some(path) = task_paths.find(|path| message.raw(path).is_some()) {
            let owner = self.owner_at(IdKind::Task, message, path);
            // A task can send a request before its creation is acknowledged. Any other unknown task may belong to
            // anyone.
            if owner.is_some() || !self.calls.started().any(|(call, _)| call.expects_task) {
                let session = owner?.session;
                return Some(Attribution { session, is_certain: true, causes: vec![], rivals: vec![] });
            }
        }

        let (mut working, mut lookups): (Vec<_>, Vec<_>) =
            self.calls.started().partition(|(call, _)| call.class == Class::Work);
        working.retain(|(call, _)| call.task().is_none_or(|task| !task.is_stalled(self.timers.now)));
        let latest = working.iter().max_by_key(|(call, _)| call.number)?.1;
        lookups.retain(|(_, owner)| owner.caller != latest.caller);
        working.iter().all(|(_, owner)| owner.caller == latest.caller).then(|| Attribution {
            session: latest.session,
            is_certain: !self.history.has_several_callers,
            causes: working.iter().map(|(call, _)| call.number).collect(),
            rivals: lookups.iter().map(|(call, _)| call.number).collect(),
        })
    }

    pub(super) fn owner_at(&self, kind: IdKind, message: &Message, path: &[&str]) -> Option<Owner> {
        self.owners.get(kind, &message.get::<String>(path)?)
    }

    /// Delivers a notification whose caller is certain. A client that misses log messages is told so once.
    pub(super) fn notify_caller(&mut self, message: &Message) {
        let Some(cause) = self.attribute(message) else { return self.report_withheld(message) };
        let Some(session) = self.sessions.get_mut(&cause.session) else { return };
        if log_level_at(message, &["params", "level"]).is_some_and(|level| level < session.log_level) {
            return;
        }

        if cause.is_certain {
            self.send_to_session(cause.session, message.clone());
        } else if message.method() != Method::Log {
            self.report_withheld(message);
        } else if !std::mem::replace(&mut session.has_log_notice, true) {
            self.report_withheld(message);
            let params = json!({ "level": "warning", "logger": "ringway", "data": LOG_NOTICE });
            self.send_to_session(cause.session, Message::notification(Method::Log, params));
        }
    }

    /// Holds a server's request for [`PROBATION`], and until other callers' lookups have finished. A lookup that
    /// finishes without an answer can't have caused the request.
    pub(super) fn defer_question(&mut self, request: Message) {
        match self.attribute(&request) {
            Some(attribution) if !attribution.is_certain && self.policy.command.refuses_unattributed => {
                self.reject_unattributed(&request, REFUSAL);
            }
            Some(attribution) => self.add_question(attribution.session, &request, Some(attribution)),
            None => {
                if self.calls.started().next().is_none() && self.history.first_caller.is_some() {
                    self.record_request_outside_calls();
                }
                self.reject_unattributed(&request, UNATTRIBUTED);
            }
        }
    }

    /// Delivers or rejects the held requests that need not wait any longer.
    pub(super) fn settle_questions(&mut self) {
        for question in Vec::from_iter(self.questions.extract_if(.., |question| question.deferred.is_some()))
        {
            let Some(Attribution { session, is_certain, causes, rivals }) = &question.deferred else {
                continue;
            };
            let is_cause = |call: &Call| causes.contains(&call.number);
            let is_awaited = causes.is_empty()
                || self.calls.iter().any(|call| is_cause(call) && call.interest == Interest::Awaited);
            if !is_awaited && !self.calls.iter().any(is_cause) {
                self.record_request_outside_calls();
            }

            let rivals: Vec<_> = self.calls.iter().filter(|call| rivals.contains(&call.number)).collect();
            let has_waited = |duration| self.timers.has_passed(question.since, duration);
            let is_doubtful = !is_certain && self.history.asks_outside_calls;
            let is_contested = rivals.iter().any(|call| call.is_cancelled() || has_waited(DEFER_TIMEOUT));
            if !is_awaited || is_doubtful || is_contested {
                self.reject_unattributed(&question.request, UNATTRIBUTED);
            } else if rivals.is_empty() && (*is_certain || has_waited(PROBATION)) {
                self.ask_if_supported(*session, question.request);
            } else {
                self.questions.push(question);
            }
        }
    }

    fn record_request_outside_calls(&mut self) {
        if !std::mem::replace(&mut self.history.asks_outside_calls, true) {
            tracing::warn!(
                route = self.policy.route,
                "a shared server sends requests outside calls; while its process has several callers, requests that \
                 name no task are refused. To allow them, use `state = \"caller\"`"
            );
        }
    }

    fn reject_unattributed(&mut self, request: &Message, text: &str) {
        self.report_withheld(request);
        self.reject(request, NOT_SERVED, text);
    }

    fn report_withheld(&mut self, message: &Message) {
        if self.history.last_warning.is_some_and(|time| self.timers.now - time < WARNING_INTERVAL) {
            return;
        }
        self.history.last_warning = Some(self.timers.now);
        tracing::warn!(
            route = self.policy.route,
            method = format!("{:.100}", message.method_name()),
            "withheld a shared server's message, because its caller is uncertain"
        );
    }
}
