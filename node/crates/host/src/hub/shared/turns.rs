//! Decides when a queued request of a shared server may start.
//!
//! With `serial_calls`, work that may write keeps its turn until the server reports its end, or the process is stopped.
//! The server is not told that such a call was cancelled: many servers then keep working, and only omit the response.

use super::tasks::RunningTask;
use super::{HandshakeState, Hub, Isolation, Owner, QueuedRequest, SessionNumber, needs_turn, parse_at};
use ringway_mcp::{self as mcp, Json};
use std::time::Duration;
use tokio::time::Instant;

/// How long abandoned work that may write has to finish, before the process is restarted.
pub(super) const RESTART_DELAY: Duration = Duration::from_secs(10);
/// How long any other cancellation is withheld. The delay lets the server respond, which is the only proof that the
/// call will send no more requests.
pub(super) const CANCEL_DELAY: Duration = Duration::from_secs(2);
/// How long a server is assumed to keep working on a call after its cancellation.
pub(super) const CANCELLED_LINGER: Duration = Duration::from_secs(60);

/// A request that the server may be working on, or the task that the request has started.
pub(super) struct TrackedCall {
    pub(super) owner: Owner,
    pub(super) method: String,
    pub(super) tool: Option<String>,
    /// The task that the call reads or changes.
    pub(super) named_task: Option<String>,
    /// Whether the call has asked for a task, whose id is still unknown.
    pub(super) creates_task: bool,
    pub(super) started_task: Option<RunningTask>,
    /// Whether no other call may overlap this work. Set once the call is abandoned, or has started a task.
    pub(super) is_exclusive: bool,
    pub(super) stage: CallStage,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum CallStage {
    Running,
    /// No client waits for the work, which may still finish.
    Abandoned {
        until: Instant,
    },
    /// The work has lost its turn, but may still send messages.
    Cancelled {
        until: Instant,
    },
}

impl TrackedCall {
    pub(super) fn has_turn(&self) -> bool {
        needs_turn(&self.method)
            && !matches!(self.stage, CallStage::Cancelled { .. })
            && (self.started_task.is_none() || self.is_exclusive)
    }

    pub(super) fn abandon(&mut self) {
        if self.stage == CallStage::Running {
            let delay = if self.is_exclusive { RESTART_DELAY } else { CANCEL_DELAY };
            self.stage = CallStage::Abandoned { until: Instant::now() + delay };
        }
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        match self.stage {
            CallStage::Running => None,
            CallStage::Abandoned { until } | CallStage::Cancelled { until } => Some(until),
        }
    }

    fn is_overdue(&self) -> bool {
        self.deadline().is_some_and(|deadline| deadline <= Instant::now())
    }
}

impl Isolation {
    /// Forgets the cancelled calls that have expired. Returns the abandoned calls that are now due for cancellation.
    pub(super) fn expire_calls(&mut self) -> Vec<u64> {
        self.calls
            .retain(|_, call| !(matches!(call.stage, CallStage::Cancelled { .. }) && call.is_overdue()));

        let mut overdue = Vec::new();
        for (number, call) in &mut self.calls {
            if call.is_overdue() && !call.is_exclusive {
                call.stage = CallStage::Cancelled { until: Instant::now() + CANCELLED_LINGER };
                overdue.push(*number);
            }
        }
        overdue
    }

    /// Returns whether another session waits for a call of `session`.
    pub(in crate::hub) fn is_blocking_others(&self, session: SessionNumber) -> bool {
        self.calls.values().any(|call| call.has_turn() && call.owner.session == session)
            && self.queue.iter().any(|request| request.session != session)
    }

    /// Returns whether the process must be stopped to end abandoned work, and logs the reason if so.
    pub(in crate::hub) fn check_restart(&self) -> bool {
        let Some(call) = self.calls.values().find(|call| call.is_exclusive && call.is_overdue()) else {
            return false;
        };
        tracing::warn!(
            route = self.route,
            call = format!("{:.100}", call.tool.as_ref().unwrap_or(&call.method)),
            is_task = call.started_task.is_some(),
            "restarting a shared server, because a cancelled or abandoned call may still write"
        );
        true
    }
}

impl Hub {
    pub(in crate::hub) fn track_call(
        &mut self,
        number: u64,
        session: SessionNumber,
        method: &str,
        request: &[u8],
    ) {
        let Some(owner) = self.owner_of(session) else { return };
        self.isolation.history.record_caller(owner.caller);
        if mcp::is_streaming_method(method) {
            return;
        }

        let named_task: Option<String> =
            method.starts_with("tasks/").then(|| parse_at(request, &["params", "taskId"])).flatten();
        if let Some(task) = &named_task {
            self.isolation.record_task_request(task, method, owner);
        }
        let tool = match mcp::possible_values_at(Json::valid(request), &["params", "name"])[..] {
            [name] if method == "tools/call" => serde_json::from_str(name).ok(),
            _ => None,
        };
        let call = TrackedCall {
            owner,
            method: method.to_owned(),
            tool,
            named_task,
            creates_task: mcp::value_at(Json::valid(request), &["params", "task"]).is_some(),
            started_task: None,
            is_exclusive: false,
            stage: CallStage::Running,
        };
        self.isolation.calls.insert(number, call);
    }

    /// Returns whether the server must not be told of a call's cancellation, or not yet.
    pub(in crate::hub) fn defer_cancellation(&mut self, number: u64) -> bool {
        let Some(call) = self.isolation.calls.get_mut(&number) else { return false };
        if call.stage != CallStage::Running {
            return matches!(call.stage, CallStage::Abandoned { .. });
        }
        call.is_exclusive = self.is_serial && self.isolation.lists.may_write(call);
        call.abandon();

        // Fail the server's open requests, because the call can't finish while it waits for an answer.
        let session = call.owner.session;
        let may_ask = |call: &TrackedCall| {
            call.owner.session == session && call.stage == CallStage::Running && needs_turn(&call.method)
        };
        if call.has_turn() && !self.isolation.calls.values().any(may_ask) {
            self.fail_server_requests(|request| request.session == session);
        }
        true
    }

    pub(super) fn take_startable_request(&mut self) -> Option<QueuedRequest> {
        let Isolation { queue, calls, .. } = &mut self.isolation;
        queue.retain(|request| self.sessions.contains_key(&request.session));
        // A closing hub serves lookups only while it waits for a call anyway, so that they can't keep it open.
        let has_call = calls.values().any(TrackedCall::has_turn);
        if (self.is_closing && !has_call) || matches!(self.handshake, HandshakeState::Sent(..)) {
            return None;
        }

        let must_calls_wait = self.is_closing || (self.is_serial && has_call);
        let position = queue.iter().position(|request| !must_calls_wait || !needs_turn(&request.method))?;
        queue.remove(position)
    }
}
