//! Follows the tasks of a shared server to their end, whether or not their clients poll them.

use super::own_requests::Purpose;
use super::turns::{CallStage, TrackedCall};
use super::{Hub, Isolation, Owner, needs_turn, parse_at};
use ringway_mcp::{self as mcp, INVALID_PARAMS, METHOD_NOT_FOUND};
use serde_json::json;
use std::time::Duration;
use tokio::time::Instant;

/// Default and bounds for the server's suggested time between polls. The next call may be waiting for the task's end.
const POLL_INTERVAL_DEFAULT: Duration = Duration::from_secs(1);
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(100);
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(2);
/// How long a task may wait for input before it counts as stalled. Twice the time that a client has for an answer, so
/// that a failed question can end its task first.
pub(super) const INPUT_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a restart or a move waits for a client to fetch the result of a finished task.
pub(super) const RESULT_WAIT: Duration = Duration::from_secs(30);

pub(super) struct RunningTask {
    id: String,
    poll_interval: Duration,
    next_poll: Instant,
    /// Whether the hub's own poll awaits its response.
    is_polled: bool,
    needs_input_since: Option<Instant>,
}

impl RunningTask {
    pub(super) fn new(id: String, poll_interval: Option<Duration>) -> Self {
        let poll_interval =
            poll_interval.unwrap_or(POLL_INTERVAL_DEFAULT).clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX);
        let next_poll = Instant::now() + poll_interval;
        Self { id, poll_interval, next_poll, is_polled: false, needs_input_since: None }
    }

    pub(super) fn is_stalled(&self) -> bool {
        self.needs_input_since.is_some_and(|since| since.elapsed() >= INPUT_TIMEOUT)
    }

    /// Restarts the [`INPUT_TIMEOUT`], because the client has got a question or has given an answer.
    pub(super) fn record_input(&mut self) {
        self.needs_input_since = None;
    }
}

impl Isolation {
    /// Returns whether the server may be working on a task.
    pub(in crate::hub) fn has_tasks(&self) -> bool {
        self.calls.values().any(|call| call.started_task.is_some())
    }

    /// Returns whether a task is making progress, or has only just finished.
    pub(in crate::hub) fn has_active_task(&self) -> bool {
        let is_active = |call: &TrackedCall| {
            call.stage == CallStage::Running
                && call.started_task.as_ref().is_some_and(|task| !task.is_stalled())
        };
        self.calls.values().any(is_active)
            || self.last_task_end.is_some_and(|end| end.elapsed() < RESULT_WAIT)
    }

    /// Records a client's request about a task. The task's later messages go to that client.
    pub(super) fn record_task_request(&mut self, id: &str, method: &str, owner: Owner) {
        let Some(call) = self.calls.values_mut().find(|call| has_started(call, id)) else { return };
        call.owner = owner;
        if let Some(task) = call.started_task.as_mut().filter(|_| method == "tasks/update") {
            task.record_input();
        }
    }

    pub(super) fn poll_now(&mut self, id: &str) {
        let mut tasks = self.calls.values_mut().filter_map(|call| call.started_task.as_mut());
        if let Some(task) = tasks.find(|task| task.id == id) {
            task.next_poll = Instant::now();
        }
    }

    /// Records the status of the task that the object at `path` describes.
    pub(super) fn record_task_status(&mut self, message: &[u8], path: &[&str]) {
        let Some(task) = mcp::value_at(message, path).map(str::as_bytes) else { return };
        if let Some(id) = parse_at::<String>(task, &["taskId"])
            && let Some(status) = parse_at::<String>(task, &["status"])
        {
            self.set_task_status(&id, &status);
        }
    }

    fn set_task_status(&mut self, id: &str, status: &str) {
        let Some((&number, call)) = self.calls.iter_mut().find(|(_, call)| has_started(call, id)) else {
            return;
        };
        match (status, &mut call.started_task) {
            ("completed" | "failed", _) => {
                self.calls.remove(&number);
                self.last_task_end = Some(Instant::now());
            }
            // Servers report a cancellation at once, even if the work continues, so treat the task as abandoned.
            ("cancelled", _) => call.abandon(),
            ("input_required", Some(task)) => _ = task.needs_input_since.get_or_insert_with(Instant::now),
            (_, Some(task)) => task.needs_input_since = None,
            (_, None) => {}
        }
    }

    /// Handles the response to the hub's own poll of the task that the call with this number has started.
    pub(super) fn finish_poll(&mut self, number: u64, response: &[u8]) {
        let Some(call) = self.calls.get_mut(&number) else { return };
        if let Some(task) = &mut call.started_task {
            task.is_polled = false;
        }
        if matches!(mcp::error_code(response), Some(INVALID_PARAMS | METHOD_NOT_FOUND)) {
            call.abandon(); // the server will never report the end
        }
        self.record_task_status(response, &["result"]);
    }
}

impl Hub {
    /// Polls the tasks that are due, and abandons a neglected task that blocks calls. Returns the time of the next poll.
    pub(super) fn poll_tasks(&mut self) -> Option<Instant> {
        let now = Instant::now();
        let mut polls = Vec::new();
        for (number, call) in &mut self.isolation.calls {
            let Some(task) = call.started_task.as_mut().filter(|task| task.next_poll <= now) else {
                continue;
            };
            task.next_poll = now + task.poll_interval;
            if !std::mem::replace(&mut task.is_polled, true) {
                polls.push((*number, json!({ "taskId": task.id })));
            }
            if call.is_exclusive
                && self.isolation.queue.iter().any(|request| needs_turn(&request.method))
                && (task.is_stalled() || self.work.open(tokio::time::Instant::now()).tasks == 0)
            {
                call.abandon();
            }
        }

        for (number, params) in polls {
            self.send_own_request(Purpose::Poll(number), params);
        }
        self.isolation.calls.values().filter_map(|call| Some(call.started_task.as_ref()?.next_poll)).min()
    }
}

fn has_started(call: &TrackedCall, id: &str) -> bool {
    call.started_task.as_ref().is_some_and(|task| task.id == id)
}
