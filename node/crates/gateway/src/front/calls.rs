//! Tracks the calls of a request until their responses: counts them by tool, writes an audit line for each, and
//! records the failed ones.

mod audit;
pub(super) mod history;
mod outcomes;
mod pending;

pub(super) use audit::RequestAudit;
pub use pending::PendingCalls;

use crate::failures::{Attempt, Failure, FailureReason, Failures, PASS_SESSION_ID, Step};
use crate::front::state::OpenStreamGuard;
use bytes::Bytes;
use hyper::StatusCode;
use outcomes::Outcomes;
use pending::PendingGuard;
use ringway_config::Route;
use ringway_http::body::{BodyError, BodyStream, Stage, StageEffect};
use ringway_http::headers::ACCOUNT;
use ringway_http::response::Response;
use ringway_log::{RequestContext, request_context};
use ringway_mcp::{self as mcp, CallKind, MessageSummary, ParsedCall, ParsedCalls};
use ringway_metrics::{CallOutcome, Metrics};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Where calls are reported. A tracker outlives its request, and with this it clones one `Arc` instead of two.
#[derive(Debug)]
pub(super) struct CallSinks {
    pub(super) metrics: Arc<Metrics>,
    pub(super) failures: Arc<Failures>,
    pub(super) pending: Arc<PendingCalls>,
}

/// The calls of one request, reported to metrics and the audit trail on drop.
pub(super) struct CallTracker {
    sinks: Arc<CallSinks>,
    /// Whether the metrics count the calls.
    is_counted: bool,
    audit: Option<Box<RequestAudit>>,
    route: Arc<Route>,
    /// A streamed response outlives the request's task.
    context: Option<Arc<RequestContext>>,
    outcomes: Outcomes,
    /// Held until the result of a single call. A batch has none.
    pending: Option<PendingGuard>,
    began: Instant,
    /// The time until the result.
    took: Option<Duration>,
    is_event_stream: bool,
    /// Held while the response is sent.
    open: Option<OpenStreamGuard>,
}

impl CallTracker {
    pub(super) fn new(
        sinks: Arc<CallSinks>,
        audit: Option<Box<RequestAudit>>,
        route: &Arc<Route>,
        parsed: ParsedCalls,
        began: Instant,
    ) -> Self {
        let outcomes = Outcomes::new(parsed);
        let context = request_context::current();
        let pending = match (&outcomes.calls[..], &context) {
            ([call], Some(context)) if !call.is_poll() => {
                Some(sinks.pending.add(&call.parsed, context.clone(), began))
            }
            _ => None,
        };
        Self {
            sinks,
            is_counted: true,
            audit,
            route: route.clone(),
            context,
            outcomes,
            pending,
            began,
            took: None,
            is_event_stream: false,
            open: None,
        }
    }

    /// Leaves the calls out of the metrics, for a caller that was not authenticated.
    pub(super) fn uncounted(mut self) -> Self {
        self.is_counted = false;
        self.pending = None;
        self
    }

    pub(super) fn tools(&self) -> impl Iterator<Item = &str> {
        let tools = self.outcomes.calls.iter().filter(|call| call.parsed.kind == CallKind::Tool);
        tools.map(|call| &*call.parsed.name)
    }

    /// Records why this node refuses the calls.
    pub(super) fn explain(&mut self, refusal: Failure) {
        for call in &mut self.outcomes.calls {
            call.failure = Some(Box::new(refusal.clone()));
        }
    }

    /// Records that no call reaches the server, and the JSON-RPC error code if the client gets one.
    pub(super) fn record_rejection(&mut self, code: Option<i64>) {
        self.outcomes.reject_all(code);
    }

    /// Records the status of an HTTP+SSE client's POST.
    pub(super) fn set_status(&mut self, status: StatusCode) {
        self.outcomes.status = Some(status);
    }

    /// Records the responses that an HTTP+SSE client gets on its stream.
    pub(super) fn read_responses(&mut self, json: &[u8]) {
        self.outcomes.read_all(json);
    }

    /// Records the only message of the response, so that its body is not scanned again.
    pub(super) fn record_sole_message(&mut self, message: &MessageSummary) {
        self.outcomes.record_sole_message(message);
    }

    /// Reads a response's head, and its body if that is in memory. `took` is the time until the head.
    pub(super) fn read_response(&mut self, response: &Response, refusal: Option<Failure>, took: Duration) {
        if let Some(refusal) = refusal {
            self.explain(refusal);
            self.outcomes.is_refused = true;
        }
        if self.route.account().is_some()
            && response.headers().get(ACCOUNT).is_some_and(|it| it == "unconnected")
        {
            self.explain(Failure::new(
                FailureReason::NotConnected,
                "The user's account is not connected, or the server refuses its token",
            ));
        }
        self.outcomes.read_head(response.status(), response.headers());
        self.is_event_stream = mcp::is_event_stream(response.headers());
        // On a stream, the result may come long after the head.
        self.took = (!self.is_event_stream).then_some(took);
        if let Some(audit) = &mut self.audit {
            audit.read_head(response.headers());
        }
        if let Some(body) = response.body().as_full() {
            self.read_chunk(body);
            self.outcomes.has_ended = true;
            self.outcomes.is_document = !self.is_event_stream && response.status() == StatusCode::OK;
        }
    }

    /// Reads a streamed body as it passes, after [`read_response`](Self::read_response).
    pub(super) fn follow(mut self, body: BodyStream, open: OpenStreamGuard) -> BodyStream {
        self.open = Some(open);
        body.through(self)
    }

    fn count(&self, call: &ParsedCall, outcome: CallOutcome, failure: Option<&Failure>, took: Duration) {
        let tool_calls = &self.sinks.metrics.tool_calls;
        if call.kind == CallKind::Tool {
            tool_calls.count(&self.route.path, &call.name, outcome, took);
        }
        if let Some(context) = &self.context {
            let operation = history::operation_of(call.kind, &call.name);
            let outcome = failure.map_or(Ok(outcome), |failure| Err(failure.reason));
            history::record(&tool_calls.history, &self.route, context, operation, outcome, took);
        }
    }

    fn read_chunk(&mut self, chunk: &[u8]) {
        if let Some(audit) = &mut self.audit {
            audit.response_len += chunk.len() as u64;
        }
        if self.outcomes.read_chunk(chunk) && self.is_event_stream {
            self.took = Some(self.began.elapsed());
            self.pending = None;
        }
        self.outcomes.read_gist(chunk);
    }
}

impl Stage for CallTracker {
    const EFFECT: StageEffect = StageEffect::Observes;

    fn on_chunk(&mut self, chunk: Bytes, _: &mut BodyStream) -> Result<Bytes, BodyError> {
        self.read_chunk(&chunk);
        Ok(chunk)
    }

    fn on_end(&mut self) -> Option<Bytes> {
        self.outcomes.has_ended = true;
        None
    }
}

impl Drop for CallTracker {
    fn drop(&mut self) {
        self.pending = None; // first, so that no view counts the call twice
        let failures = &self.sinks.failures;
        let took = self.took.unwrap_or_else(|| self.began.elapsed());
        for (call, mut outcome) in self.outcomes.calls_to_report() {
            let (step, feature) = if call.parsed.kind == CallKind::Tool {
                (Step::Call, &*call.parsed.name)
            } else {
                (Step::Enter, call.parsed.kind.method())
            };
            let failure = self.outcomes.failure(call, outcome).map(|failure| {
                let failure = match &self.context {
                    Some(context) => failures.excuse_server(failure, context),
                    None => failure,
                };
                let lacks_session = self.context.as_ref().is_some_and(|context| context.session().is_none());
                let failure = failure.with_feature(feature).with_gist(self.outcomes.gist.clone());
                if lacks_session && self.outcomes.status == Some(hyper::StatusCode::BAD_REQUEST) {
                    failure.in_answer_to("a request without Mcp-Session-Id").with_remedy(PASS_SESSION_ID)
                } else {
                    failure
                }
            });
            // An error may only stand in for an answer that the client no longer awaits.
            if failure.as_ref().is_some_and(|failure| failure.reason == FailureReason::Unanswered) {
                outcome = CallOutcome::Unanswered;
            }
            if self.is_counted {
                self.count(&call.parsed, outcome, failure.as_ref(), took);
            }
            if failure.is_none() && outcome != CallOutcome::Unread {
                failures.record_success(self.route.id, step, Some(feature), || self.context.clone());
            }
            if let Some((failure, context)) = failure.as_ref().zip(self.context.as_ref()) {
                // A resource's URI counts as an argument, and a task's id as a credential.
                let tool = matches!(call.parsed.kind, CallKind::Tool | CallKind::Prompt)
                    .then_some(&*call.parsed.name);
                context.enter(|| {
                    failures.record(failure, Attempt { method: Some(call.parsed.kind.method()), tool, took })
                });
            }
            if let Some(audit) = &self.audit {
                audit.write(
                    &self.route,
                    call,
                    outcome,
                    failure.map(|it| it.reason),
                    self.outcomes.status,
                    took,
                );
            }
        }
    }
}
