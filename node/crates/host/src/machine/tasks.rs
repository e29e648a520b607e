//! Follows the tasks of a shared server to their end, whether or not their clients poll them.

use super::Machine;
use super::calls::{Call, Class, Interest, Origin, Purpose, Stage};
use super::owners::{IdKind, Owner};
use crate::timers::{INPUT_TIMEOUT, RESULT_WAIT, TASK_POLL_DEFAULT, TASK_POLL_MAX, TASK_POLL_MIN};
use ringway_mcp::edit::{elements, string_at};
use ringway_mcp::work::WorkReport;
use ringway_mcp::{self as mcp, INVALID_PARAMS, Json, METHOD_NOT_FOUND, Message, Method};
use serde_json::json;
use std::time::Duration;
use tokio::time::Instant;

pub(super) struct RunningTask {
    id: String,
    poll_interval: Duration,
    /// `None` if a poll is due at once.
    last_poll: Option<Instant>,
    /// Reset when the client gets a question or gives an answer.
    pub(super) needs_input_since: Option<Instant>,
}

impl RunningTask {
    pub(super) fn is_stalled(&self, now: Instant) -> bool {
        self.needs_input_since.is_some_and(|since| now - since >= INPUT_TIMEOUT)
    }
}

impl Machine {
    /// Returns whether a task is making progress, or has only just finished.
    pub(super) fn has_active_task(&self, now: Instant) -> bool {
        let mut tasks =
            self.calls.iter().filter(|call| call.interest == Interest::Awaited).filter_map(Call::task);
        tasks.any(|task| !task.is_stalled(now))
            || self.life.last_task_end.is_some_and(|end| now - end < RESULT_WAIT)
    }

    /// Records the tool or the task that a request names. A task's later messages go to the request's client.
    pub(super) fn record_subject(&mut self, call: &mut Call, owner: Owner, request: &Message) {
        self.history.record_caller(owner.caller);
        if call.class == Class::TaskRequest {
            call.subject = request.get(&["params", "taskId"]);
            if let Some(Call { origin, stage: Stage::Task(task), .. }) = self.task_call(&call.subject) {
                *origin = Origin::Client(owner);
                task.needs_input_since.take_if(|_| call.method == Method::UpdateTask);
            }
        } else if call.method == Method::CallTool
            && let [name] = mcp::possible_values_at(Json::valid(request), &["params", "name"])[..]
        {
            call.subject = serde_json::from_str(name).ok();
        }
    }

    /// Records the ids and tasks in a response. A call that has started a task stays in the table.
    pub(super) fn record_work(&mut self, mut call: Call, owner: Owner, response: &Message) {
        if call.class == Class::TaskRequest {
            if let Some(Call { stage: Stage::Task(task), .. }) = self.task_call(&call.subject) {
                // Only the status shows whether the task was cancelled.
                task.last_poll.take_if(|_| call.method == Method::GetTaskResult);
            }
            return self.record_task_status(response, &["result"]);
        }

        let elicitations = elements(response, &["error", "data", "elicitations"]);
        for id in elicitations.into_iter().filter_map(|json| string_at(json.as_bytes(), &["elicitationId"])) {
            self.owners.insert(IdKind::Elicitation, &id, owner);
        }
        match WorkReport::read(response) {
            Some(WorkReport::Task { id, poll_interval, .. }) => {
                self.owners.insert(IdKind::Task, &id, owner);
                let poll_interval =
                    poll_interval.unwrap_or(TASK_POLL_DEFAULT).clamp(TASK_POLL_MIN, TASK_POLL_MAX);
                let last_poll = Some(self.timers.now);
                call.stage =
                    Stage::Task(RunningTask { id, poll_interval, last_poll, needs_input_since: None });
                call.expects_task = false;
                call.is_exclusive =
                    self.gate.is_serial && self.lists.may_write(&call) && !call.is_cancelled();
                self.calls.push(call);
                self.record_task_status(response, &["result"]);
                self.record_task_status(response, &["result", "task"]);
            }
            Some(WorkReport::State(state)) => self.owners.insert(IdKind::RequestState, &state, owner),
            Some(WorkReport::TaskDone(_)) | None => {}
        }
    }

    /// Records the status of the task that the object at `path` describes.
    pub(super) fn record_task_status(&mut self, message: &Message, path: &[&str]) {
        let (Some(report), now) = (message.raw(path), self.timers.now) else { return };
        let Some(call) = self.task_call(&string_at(report.as_bytes(), &["taskId"])) else { return };
        let number = call.number;
        match (string_at(report.as_bytes(), &["status"]).as_deref(), &mut call.stage) {
            (Some("completed" | "failed"), _) => {
                self.calls.retain(|call| call.number != number);
                self.life.last_task_end = Some(now);
            }
            // Servers report a cancellation at once, even if the work continues.
            (Some("cancelled"), _) => abandon(call, now),
            (Some("input_required"), Stage::Task(task)) => _ = task.needs_input_since.get_or_insert(now),
            (Some(_), Stage::Task(task)) => task.needs_input_since = None,
            _ => {}
        }
    }

    /// Handles the response to a poll of the task that the call with this number has started.
    pub(super) fn finish_poll(&mut self, number: u64, response: &Message) {
        if matches!(mcp::error_code(response), Some(INVALID_PARAMS | METHOD_NOT_FOUND))
            && let Some(call) = self.calls.iter_mut().find(|call| call.number == number)
        {
            abandon(call, self.timers.now); // the server will never report the end
        }
        self.record_task_status(response, &["result"]);
    }

    /// Polls the tasks that are due, and abandons a neglected task that blocks calls.
    pub(super) fn poll_tasks(&mut self) {
        let now = self.timers.now;
        let do_calls_wait = self.calls.iter().any(self.waits_for_turn());
        let mut polls = Vec::new();
        for call in self.calls.iter_mut() {
            let Stage::Task(task) = &mut call.stage else { continue };
            if task.last_poll.is_none_or(|since| self.timers.has_passed(since, task.poll_interval)) {
                task.last_poll = Some(now);
                self.timers.wake_after(task.poll_interval);
                polls.push((Purpose::Poll(call.number), json!({ "taskId": task.id })));
                let blocks_calls = call.is_exclusive && do_calls_wait;
                if blocks_calls && (task.is_stalled(now) || self.work.open(now).tasks == 0) {
                    abandon(call, now);
                }
            }
        }

        for (purpose, params) in polls {
            if self.calls.iter().all(|call| call.origin != Origin::Host(purpose)) {
                self.send_own_request(purpose, Method::GetTask, params);
            }
        }
    }

    fn task_call(&mut self, id: &Option<String>) -> Option<&mut Call> {
        self.calls.iter_mut().find(|call| call.task().is_some_and(|task| Some(&task.id) == id.as_ref()))
    }
}

fn abandon(call: &mut Call, now: Instant) {
    if call.interest == Interest::Awaited {
        call.interest = Interest::Abandoned(now);
    }
}
