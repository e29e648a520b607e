//! Runs a client's request to its final result: through rounds of questions (SEP-2322), and a task (SEP-2663).

use super::link::{CallContext, CallError, INVALID, result_of};
use super::results;
use super::session::Session;
use crate::timers::{ROUND_PAUSE, TASK_CANCEL_TIMEOUT, TASK_OUTAGE_MAX, TASK_RETRY_PAUSE};
use bytes::Bytes;
use proto::wire::Refusal;
use ringway_mcp::{HEADER_MISMATCH, INTERNAL_ERROR, Message, Method, RawObject};
use std::collections::HashSet;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// Limit on the rounds of one call, since a client may answer without asking its user.
const ROUNDS_MAX: usize = 1_000;
/// Limit on the pages of tools that are read to learn a tool's headers.
const PAGES_MAX: usize = 100;
/// The time between polls if the server suggests none, and the bounds of its suggestion.
const POLL_MS: f64 = 1_000.0;
const POLL_MS_MIN: f64 = 50.0;
const POLL_MS_MAX: f64 = 30_000.0;

pub(super) struct Call<'a> {
    session: &'a Session,
    method_name: &'a str,
    method: Method,
    context: CallContext,
    /// The parameters that name the call's task, until the task has ended.
    task: Option<RawObject<'static>>,
}

impl<'a> Call<'a> {
    pub(super) fn new(session: &'a Session, method_name: &'a str, context: CallContext) -> Self {
        Self { session, method_name, method: Method::from_name(method_name), context, task: None }
    }

    /// Returns the JSON of the final result.
    pub(super) async fn run(&mut self, params: &RawObject<'_>) -> Result<String, CallError> {
        let mut response = self.session.request(self.method_name, params, &mut self.context).await?;
        // A header mismatch means that the call has not run. The tool's headers may be unknown here, because the client
        // listed the tools at the previous owner. List the tools and retry.
        if self.method == Method::CallTool && ringway_mcp::error_code(&response) == Some(HEADER_MISMATCH) {
            self.list_tools().await?;
            response = self.session.request(self.method_name, params, &mut self.context).await?;
        }
        self.context.is_follow_up = true;
        self.complete(params, response).await.map_err(CallError::mark_may_have_run)
    }

    /// Cancels the call's task if it is still running, since nobody will fetch its result.
    pub(super) async fn close(mut self) {
        if let Some(task) = &self.task {
            let cancelling = self.session.request(Method::CancelTask, task, &mut self.context);
            let _ = timeout(TASK_CANCEL_TIMEOUT, cancelling).await;
        }
    }

    /// Lists all tools, so that the transport learns which arguments must also be sent as headers.
    async fn list_tools(&mut self) -> Result<(), CallError> {
        let mut params = RawObject::default();
        for _ in 0..PAGES_MAX {
            let page = self.session.request(Method::ListTools, &params, &mut self.context).await?;
            match result_of(&page)?.raw("nextCursor") {
                Some(cursor) => params = params.with("cursor", cursor),
                None => break,
            }
        }
        Ok(())
    }

    async fn complete(&mut self, params: &RawObject<'_>, mut response: Bytes) -> Result<String, CallError> {
        for _ in 0..ROUNDS_MAX {
            let result = result_of(&response)?;
            match result.get::<String>("resultType").as_deref() {
                None | Some("complete") => return Ok(results::downgrade_result(self.method, result)),
                Some("task") => {
                    return self.await_task(&result, params.object("_meta").raw("progressToken")).await;
                }
                Some("input_required") => {}
                Some(_) => return Err(INVALID.into()),
            }
            let mut retry = params.clone();
            let questions = result.object("inputRequests");
            if questions.is_empty() {
                sleep(ROUND_PAUSE).await;
            } else {
                retry = retry.with("inputResponses", self.session.questions.ask_all(&questions).await?);
            }
            if let Some(state) = result.raw("requestState") {
                retry = retry.with("requestState", state);
            }
            response = self.session.request(self.method_name, &retry, &mut self.context).await?;
        }
        let text = format!("The server still requires input after {ROUNDS_MAX} rounds");
        Err(CallError::new(INTERNAL_ERROR, &text))
    }

    async fn await_task(
        &mut self,
        created: &RawObject<'_>,
        progress_token: Option<&str>,
    ) -> Result<String, CallError> {
        let name = RawObject::of("taskId", created.raw("taskId").ok_or(INVALID)?);
        self.task = Some(name.clone());
        // A task may still list a question after its answer, and never reuses the key.
        let mut answered = HashSet::new();
        let mut polls = 0_u64;
        loop {
            let response = self.request_with_retries(Method::GetTask, &name).await?;
            let task = result_of(&response)?;
            if let Some(outcome) = task_outcome(self.method, &task) {
                self.task = None;
                return outcome;
            }

            let questions = task.object("inputRequests").without(|key| answered.contains(key));
            if !questions.is_empty() {
                let update =
                    name.clone().with("inputResponses", self.session.questions.ask_all(&questions).await?);
                result_of(&self.request_with_retries(Method::UpdateTask, &update).await?)?;
                answered.extend(questions.keys().map(str::to_owned));
            }

            polls += 1;
            if let Some(token) = progress_token {
                self.session.output.send(progress_notification(token, polls, &task)).await;
            }
            let pause_ms =
                task.get("pollIntervalMs").or_else(|| created.get("pollIntervalMs")).unwrap_or(POLL_MS);
            sleep(Duration::from_secs_f64(pause_ms.clamp(POLL_MS_MIN, POLL_MS_MAX) / 1_000.0)).await;
        }
    }

    /// Sends a request that is safe to repeat, until the server responds.
    async fn request_with_retries(
        &mut self,
        method: Method,
        params: &RawObject<'_>,
    ) -> Result<Bytes, Refusal> {
        let began = Instant::now();
        loop {
            match self.session.request(method, params, &mut self.context).await {
                Err(_) if began.elapsed() < TASK_OUTAGE_MAX => sleep(TASK_RETRY_PAUSE).await,
                last => return last,
            }
        }
    }
}

/// Returns the call's outcome, if its task has ended.
fn task_outcome(method: Method, task: &RawObject<'_>) -> Option<Result<String, CallError>> {
    let object = |key| task.raw(key).and_then(RawObject::parse).ok_or(CallError::from(INVALID));
    Some(match task.get::<String>("status").as_deref() {
        Some("working" | "input_required") => return None,
        Some("completed") => object("result").map(|result| results::downgrade_result(method, result)),
        Some("failed") => object("error").and_then(|error| Err(CallError::Rpc(error.to_string()))),
        Some("cancelled") => Err(CallError::new(INTERNAL_ERROR, "The server has cancelled the call's task")),
        Some(_) | None => Err(INVALID.into()),
    })
}

/// Reports that a task is still running, which lets a client extend its timeout.
fn progress_notification(token: &str, polls: u64, task: &RawObject<'_>) -> Message {
    let mut params = RawObject::of("progressToken", token).with("progress", polls);
    if let Some(message) = task.raw("statusMessage") {
        params = params.with("message", message);
    }
    Message::notification(Method::Progress, params)
}
