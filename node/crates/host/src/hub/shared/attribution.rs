//! Finds the caller of a server's message that names no call, and withholds the message if that is in doubt.
//!
//! Such a message may also come from a call that has ended. Once a process has served several callers, a notification
//! is therefore never delivered. Nor is a request, unless the route has `unattributed_requests = "guess"` and the
//! running call seems to wait for the answer.

use super::owners::IdKind;
use super::turns::{CallStage, TrackedCall};
use super::{Hub, RELATED_TASK, SessionNumber, needs_turn, parse_at};
use bytes::Bytes;
use proto::id::Principal;
use ringway_mcp::multiplexer::ServerRequest;
use ringway_mcp::{self as mcp, NOT_SERVED};
use std::time::Duration;
use tokio::time::Instant;

/// How long a server's request is held. If the running call ends meanwhile, the request did not come from that call.
pub(super) const PROBATION: Duration = Duration::from_millis(500);
/// How long a server's request waits for other callers' lookups to finish.
const DEFER_TIMEOUT: Duration = Duration::from_secs(5);
const REFUSAL: &str = "Ringway can't tell which caller of the shared server this request is for. The route needs \
    `state = \"caller\"`, or `unattributed_requests = \"guess\"` if any caller may see the request";
const DEFERRED_MAX: usize = 64;
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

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
    pub(super) session: SessionNumber,
    /// Whether the message names its task, or the process has had no other caller.
    pub(super) is_certain: bool,
    /// The caller's calls and tasks. Empty if the message names its task.
    causes: Vec<u64>,
    /// Other callers' lookups, such as `tools/list`, which may be the cause instead.
    rivals: Vec<u64>,
}

/// A server's request that is held for [`PROBATION`], and until other callers' lookups have finished. A lookup that
/// finishes without an answer can't have caused the request.
pub(super) struct DeferredRequest {
    pub(super) request: ServerRequest,
    message: Bytes,
    attribution: Attribution,
    since: Instant,
}

impl Hub {
    /// Returns `None` if no caller, or more than one, has a call or a task that may have caused the message.
    pub(super) fn attribute(&self, message: &[u8]) -> Option<Attribution> {
        let calls = &self.isolation.calls;
        let mut task_paths = [&RELATED_TASK[..], &["params", "taskId"]].into_iter();
        if let Some(path) = task_paths.find(|path| mcp::value_at(message, path).is_some()) {
            let owner = self.owner_at(IdKind::Task, message, path);
            // A task can send a request before its creation is acknowledged. Any other unknown task may belong to
            // anyone.
            if owner.is_some() || !calls.values().any(|call| call.creates_task) {
                let session = owner?.session;
                return Some(Attribution {
                    session,
                    is_certain: true,
                    causes: Vec::new(),
                    rivals: Vec::new(),
                });
            }
        }

        let is_working = |call: &TrackedCall| {
            needs_turn(&call.method) && call.started_task.as_ref().is_none_or(|task| !task.is_stalled())
        };
        let working: Vec<_> = calls.iter().filter(|(_, call)| is_working(call)).collect();
        let latest = working.last()?.1.owner;
        if working.iter().any(|(_, call)| call.owner.caller != latest.caller) {
            return None;
        }

        let rivals =
            calls.iter().filter(|(_, call)| !needs_turn(&call.method) && call.owner.caller != latest.caller);
        Some(Attribution {
            session: latest.session,
            is_certain: !self.isolation.history.has_several_callers,
            causes: working.iter().map(|(number, _)| **number).collect(),
            rivals: rivals.map(|(number, _)| *number).collect(),
        })
    }

    pub(super) fn defer_request(&mut self, request: ServerRequest, message: &Bytes) {
        match self.attribute(message) {
            Some(attribution) if !attribution.is_certain && self.isolation.refuses_unattributed => {
                self.report_withheld(message);
                self.reject(request, NOT_SERVED, REFUSAL);
            }
            Some(attribution) if self.isolation.deferred.len() < DEFERRED_MAX => {
                let deferred =
                    DeferredRequest { request, message: message.clone(), attribution, since: Instant::now() };
                self.isolation.deferred.push(deferred);
            }
            Some(_) | None => {
                if self.isolation.calls.is_empty() && self.isolation.history.first_caller.is_some() {
                    self.record_request_outside_calls();
                }
                self.reject_unattributed(request, message);
            }
        }
    }

    /// Delivers or rejects the server's requests that need not wait any longer. Returns when to check the others.
    pub(super) async fn settle_deferred_requests(&mut self) -> Option<Instant> {
        let mut checks = Vec::new();
        for deferred in std::mem::take(&mut self.isolation.deferred) {
            let Attribution { session, is_certain, causes, rivals } = &deferred.attribution;
            let stages = |numbers: &[u64]| -> Vec<_> {
                numbers.iter().filter_map(|number| Some(self.isolation.calls.get(number)?.stage)).collect()
            };
            let (cause_stages, rival_stages) = (stages(causes), stages(rivals));
            let is_awaited = causes.is_empty() || cause_stages.contains(&CallStage::Running);
            if !is_awaited && cause_stages.is_empty() {
                self.record_request_outside_calls();
            }

            let waited = deferred.since.elapsed();
            let is_doubtful = !is_certain && self.isolation.history.asks_outside_calls;
            let is_contested = rival_stages.iter().any(|stage| matches!(stage, CallStage::Cancelled { .. }))
                || (!rival_stages.is_empty() && waited >= DEFER_TIMEOUT);
            if !is_awaited || is_doubtful || is_contested {
                self.reject_unattributed(deferred.request, &deferred.message);
            } else if rival_stages.is_empty() && (*is_certain || waited >= PROBATION) {
                self.send_request_to_client(*session, deferred.request, deferred.message).await;
            } else {
                checks.push(deferred.since + if waited < PROBATION { PROBATION } else { DEFER_TIMEOUT });
                self.isolation.deferred.push(deferred);
            }
        }
        checks.into_iter().min()
    }

    fn record_request_outside_calls(&mut self) {
        if !std::mem::replace(&mut self.isolation.history.asks_outside_calls, true) {
            tracing::warn!(
                route = self.isolation.route,
                "a shared server sends requests outside calls; while its process has several callers, requests that \
                 name no task are refused. To allow them, use `state = \"caller\"`"
            );
        }
    }

    fn reject_unattributed(&mut self, request: ServerRequest, message: &[u8]) {
        self.report_withheld(message);
        self.reject(
            request,
            NOT_SERVED,
            "Ringway can't tell which caller of the shared server this request is for",
        );
    }

    pub(super) fn report_withheld(&mut self, message: &[u8]) {
        let last_warning = &mut self.isolation.history.last_warning;
        if last_warning.is_some_and(|time| time.elapsed() < WARNING_INTERVAL) {
            return;
        }
        *last_warning = Some(Instant::now());
        let method: String = parse_at(message, &["method"]).unwrap_or_default();
        tracing::warn!(
            route = self.isolation.route,
            method = format!("{method:.100}"),
            "withheld a shared server's message, because its caller is uncertain"
        );
    }
}
