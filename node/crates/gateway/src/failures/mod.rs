//! Records the requests that fail at their entry node: a line in the log and its history, and a count for the list of
//! problems. Neither has a request's arguments, or a server's own words, which may quote them.

mod attempts;
mod closed_sessions;
pub(crate) mod gist;
pub(crate) mod list_check;
mod reason;
mod recent;
mod stream_outages;

pub use attempts::{FailedAttempt, KEPT_PER_CALLER_MAX, Party, RouteAttempts, Scope, Step, Success};
pub use closed_sessions::SessionClosing;
pub use reason::{Blame, FailureReason, PASS_SESSION_ID};
pub use recent::FailureCount;
pub use stream_outages::{StreamOutages, StreamRefusal};

use attempts::Attempts;
use closed_sessions::ClosedSessions;
use hyper::StatusCode;
use proto::id::RouteId;
use proto::wire::{GoneReason, Ms};
use reason::remedy_for_status;
use recent::RecentFailures;
use ringway_config::Route;
use ringway_log::request_context::Parties;
use ringway_log::{FAILURE, FailureKind, RequestContext, count_unlogged_failure, request_context};
use ringway_mcp::{self as mcp, MessageSummary, ResponseOutcome};
use ringway_os::clock;
use ringway_runtime::MutexExt;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, UNIX_EPOCH};
use tokio::time::Instant;

/// Length limit of a tool's name and of a cause, which clients and servers influence.
const TEXT_LEN_MAX: usize = 400;

/// The failures at one node. Its listeners and its request path record them, and the list of problems reads them.
#[derive(Default, derive_more::Debug)]
#[debug("Failures")]
pub struct Failures {
    recent: Mutex<RecentFailures>,
    attempts: Attempts,
    closed_sessions: ClosedSessions,
    pub streams: StreamOutages,
}

/// Why a request has failed.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Failure {
    pub(crate) reason: FailureReason,
    pub(crate) cause: String,
    pub(crate) status: Option<StatusCode>,
    /// Replaces the remedy of the reason.
    remedy: Option<&'static str>,
    feature: Option<String>,
    pub(crate) gist: Option<Box<str>>,
    /// Whether the client counts as a user even if its caller is unknown. Strangers get no further than a refusal.
    is_from_user: bool,
}

/// What is known of a failed request besides its [context](request_context).
#[derive(Clone, Copy, Default)]
pub(crate) struct Attempt<'a> {
    pub(crate) method: Option<&'a str>,
    pub(crate) tool: Option<&'a str>,
    pub(crate) took: Duration,
}

impl Failures {
    /// Records a failure of the current request.
    #[cold]
    pub(crate) fn record(&self, failure: &Failure, attempt: Attempt<'_>) {
        let context = request_context::current().unwrap_or_default();
        self.add_to_attempts(failure, attempt, &context);

        let route = context.route().map(|route| route.path.clone());
        let Parties { caller, upstream, .. } = context.parties();
        let (reason, tool) =
            (failure.reason.word(), attempt.tool.map(|tool| format!("{tool:.TEXT_LEN_MAX$}")));
        let is_logged = self.recent.locked().add(route.clone(), caller, failure, Instant::now());
        if is_logged {
            let (method, ms) = (attempt.method, attempt.took.as_millis() as u64);
            tracing::info!(target: FAILURE, method, tool, reason, cause = failure.cause, ms, "a request has failed");
        } else {
            count_unlogged_failure(&FailureKind { caller, route, reason: reason.to_owned(), tool, upstream });
        }
    }

    /// Records the failure of a connection from `client`, before any request.
    pub(crate) fn record_connection(&self, failure: &Failure, client: IpAddr) {
        Arc::new(RequestContext::new(Some(client))).enter(|| self.record(failure, Attempt::default()));
    }

    /// Counts a response that healthy applications give to strangers too, without a line in the log.
    pub(crate) fn record_stranger(&self, failure: &Failure) {
        self.add_to_attempts(failure, Attempt::default(), &request_context::current().unwrap_or_default());
    }

    fn add_to_attempts(&self, failure: &Failure, attempt: Attempt<'_>, context: &RequestContext) {
        // These end a request before its method matters.
        let has_entered =
            !matches!(failure.reason, FailureReason::Unauthorized | FailureReason::SessionNotFound);
        let (route, Parties { caller, peer, upstream, .. }) = (context.route(), context.parties());
        let has_replicas =
            route.as_ref().is_some_and(|route| !route.is_merged() && route.command().is_none());
        let is_in_session = has_entered && context.session().is_some();
        let failed = FailedAttempt {
            step: if has_entered { Step::of(attempt.method) } else { Step::Enter },
            feature: if has_entered { failure.feature.clone() } else { None },
            caller,
            address: context.client,
            is_from_stranger: !failure.is_from_user && caller.is_none() && !is_in_session,
            peer,
            replica: if has_replicas { upstream.as_deref().map(str::to_owned) } else { None },
            reason: failure.reason.word().to_owned(),
            cause: failure.cause.clone(),
            remedy: failure.remedy_for(route.as_deref()).to_owned(),
            status: failure.status.map(u16::from),
            gist: failure.gist.clone(),
            unix_ms: UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64,
            took_ms: attempt.took.as_millis() as u64,
        };
        self.attempts.add_failure(route.map(|route| route.id), failed, clock::now());
    }

    /// `context` is called only while the route has failures.
    pub(crate) fn record_success(
        &self,
        route: RouteId,
        step: Step,
        feature: Option<&str>,
        context: impl FnOnce() -> Option<Arc<RequestContext>>,
    ) {
        let parties = || context().map(|context| context.parties()).unwrap_or_default();
        self.attempts.add_success(route, step, feature, parties, clock::now());
    }

    /// Replaces a failure that only follows from the end of the request's session.
    #[cold]
    pub(crate) fn excuse_server(&self, failure: Failure, context: &RequestContext) -> Failure {
        if failure.reason == FailureReason::UpstreamBroke && self.closed_sessions.contains(context) {
            return Failure::new(
                FailureReason::Unanswered,
                "The session was ended before the server had answered",
            );
        }
        failure
    }

    pub fn attempts(&self) -> Vec<RouteAttempts> {
        self.attempts.list(clock::now())
    }

    /// Returns the route's failures that no success has followed, with their ages.
    pub(crate) fn unresolved(&self, route: RouteId) -> Vec<(Ms, FailedAttempt)> {
        self.attempts.unresolved(route, clock::now())
    }

    pub(crate) fn expire(&self) {
        self.attempts.expire(clock::now());
        self.streams.expire();
    }

    /// Returns whether a route's server has refused several users, and served none since. One user's token can't cause that.
    pub fn refuses_several_users(&self, route: RouteId) -> bool {
        let failures = self.unresolved(route).into_iter().map(|(_, failure)| failure);
        let refusals = failures.filter(|failure| failure.reason == FailureReason::ServerRefused.word());
        BTreeSet::from_iter(refusals.filter_map(|failure| failure.caller)).len() > 1
    }

    /// Returns the last minute's failures.
    pub fn last_minute(&self) -> Vec<FailureCount> {
        self.recent.locked().list(Instant::now())
    }
}

impl Failure {
    pub(crate) fn new(reason: FailureReason, cause: impl ToString) -> Self {
        Self {
            reason,
            cause: format!("{:.TEXT_LEN_MAX$}", cause.to_string()),
            status: None,
            remedy: None,
            feature: None,
            gist: None,
            is_from_user: reason.blame() != Blame::Caller,
        }
    }

    /// Returns what the operator can do about this failure at `route`.
    pub(crate) fn remedy_for(&self, route: Option<&Route>) -> &'static str {
        let of_status =
            self.status.zip(route).and_then(|(status, route)| remedy_for_status(status.into(), route));
        self.remedy.or(of_status).unwrap_or_else(|| self.reason.remedy_for(route))
    }

    /// Returns the failure that a JSON-RPC error reports.
    pub(crate) fn from_message(message: &MessageSummary) -> Option<Self> {
        let Some(ResponseOutcome::Error(Some(code))) = message.outcome() else { return None };
        if code == mcp::CANCELLED {
            return Some(Self::new(FailureReason::Unanswered, "The call was cancelled"));
        }
        if code == mcp::INVALID_PARAMS && message.error_reason() == Some(ringway_merge::TOOL_DENIED) {
            return Some(Self::tool_denied());
        }
        let Some(details) = message.gateway_error() else {
            let reason = if mcp::is_server_fault(code) {
                FailureReason::ServerError
            } else {
                FailureReason::InvalidRequest
            };
            let meaning = match code {
                _ if message.error_reason() == Some(ringway_merge::MemberEvent::NameConflict.word()) => {
                    ": several members have this name, and need distinct prefixes"
                }
                mcp::INVALID_PARAMS => ": an unknown name, or invalid arguments",
                mcp::METHOD_NOT_FOUND => ": an unknown method",
                mcp::INTERNAL_ERROR => ": an internal error of the server",
                mcp::UNSUPPORTED_VERSION => ": an unsupported protocol version",
                _ => "",
            };
            return Some(Self::new(reason, format!("JSON-RPC error {code}{meaning}")));
        };
        let limit = details.limit.as_ref().map(|setting| format!(" ({setting})")).unwrap_or_default();
        // A merged route's message about a status quotes the server.
        Some(match details.status.and_then(|status| StatusCode::from_u16(status).ok()) {
            Some(status) => Self::from_status(status),
            None => Self::new(
                FailureReason::from_word(&details.reason).unwrap_or(FailureReason::NotServed),
                format!("{}{limit}", details.message),
            ),
        })
    }

    pub(crate) fn from_status(status: StatusCode) -> Self {
        let reason = if status.is_client_error() {
            FailureReason::ServerRefused
        } else {
            FailureReason::UpstreamStatus
        };
        Self {
            status: Some(status),
            ..Self::new(reason, format!("The server answered with HTTP status {status}"))
        }
    }

    pub(crate) fn invalid_response() -> Self {
        Self::new(
            FailureReason::UpstreamInvalid,
            "The server's response is cut short, is not JSON-RPC, or has another request's id",
        )
    }

    pub(crate) fn tool_denied() -> Self {
        Self::new(FailureReason::ToolDenied, "The route's tool rules deny this tool to the caller")
    }

    pub(crate) fn client_left() -> Self {
        Self::new(FailureReason::Unanswered, "The client left before the server had answered")
    }

    /// Counts as a user's failure, since a balancer passes on users whose requests are never read.
    pub(crate) fn proxy_refused(from: IpAddr) -> Self {
        let cause =
            format!("{} sends the PROXY protocol, which is not accepted from it", from.to_canonical());
        Self { is_from_user: true, ..Self::new(FailureReason::ProxyRefused, cause) }
    }

    pub(crate) fn too_large(len_max: usize) -> Self {
        let cause = format!("The request is larger than max_body_bytes ({len_max})");
        Self::new(FailureReason::InvalidRequest, cause)
            .with_feature("large requests")
            .with_remedy("raise the route's max_body_bytes")
    }

    /// Names the tool or method that has failed.
    pub(crate) fn with_feature(self, name: &str) -> Self {
        Self { feature: Some(format!("{name:.TEXT_LEN_MAX$}")), ..self }
    }

    pub(crate) fn with_remedy(self, remedy: &'static str) -> Self {
        Self { remedy: Some(remedy), ..self }
    }

    /// Adds the [`gist`] of the response, unless the cause has Ringway's own words for it.
    pub(crate) fn with_gist(self, gist: Option<Box<str>>) -> Self {
        use FailureReason::{InvalidRequest, ServerError, ServerRefused, ToolError};
        let is_from_server = matches!(self.reason, InvalidRequest | ServerError | ServerRefused | ToolError);
        Self { gist: gist.filter(|_| is_from_server), ..self }
    }

    pub(crate) fn in_answer_to(self, request: &str) -> Self {
        Self { cause: format!("{}, in answer to {request}", self.cause), ..self }
    }

    pub(crate) fn with_reason(self, reason: FailureReason) -> Self {
        Self { reason, ..self }
    }

    /// Marks a refused client as more than a stranger.
    pub(crate) fn attribute_to_user(&mut self) {
        self.is_from_user = true;
    }

    pub(crate) fn without_user(self) -> Self {
        Self { is_from_user: false, ..self }
    }
}

impl From<GoneReason> for Failure {
    fn from(why: GoneReason) -> Self {
        let is_lost = matches!(why, GoneReason::LostOwner | GoneReason::LostUpstream);
        Self::new(
            if is_lost { FailureReason::SessionLost } else { FailureReason::SessionNotFound },
            format!("Session not found: {why}"),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    /// Reads an error as the entry node of either transport does.
    fn read(error: &Value) -> Failure {
        let summarize = |json: String| {
            mcp::summarize_sole_message(mcp::BodyFormat::Json, json.as_bytes()).expect("one message")
        };
        let message = summarize(json!({ "id": 1, "error": error }).to_string());
        let relayed = summarize(message.to_minimal_response().expect("a response"));
        assert_eq!(Failure::from_message(&message), Failure::from_message(&relayed));
        Failure::from_message(&message).expect("an error")
    }

    #[test]
    fn only_ringways_own_words_are_kept() {
        let own = json!({ "message": "too \"slow\"", "data": { "reason": "call_timeout" }, "code": -31001 });
        assert_eq!(read(&own), Failure::new(FailureReason::CallTimeout, "too \"slow\""));
        for (code, data, reason) in [
            (-32603, json!({ "reason": "call_timeout" }), FailureReason::ServerError),
            (-32800, json!(null), FailureReason::Unanswered),
            (-32602, json!("hunter2"), FailureReason::InvalidRequest),
            (-31001, json!({ "reason": "upstream_status", "status": 400 }), FailureReason::ServerRefused),
            (-31001, json!({ "reason": "upstream_status", "status": 502 }), FailureReason::UpstreamStatus),
        ] {
            let failure = read(&json!({ "code": code, "message": "bad password hunter2", "data": data }));
            assert!(failure.reason == reason && !failure.cause.contains("hunter2"), "{failure:?}");
        }
    }
}
