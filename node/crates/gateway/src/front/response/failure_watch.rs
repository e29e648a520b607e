//! Records the outcome of a request that has no [tracked calls](crate::front::calls), such as `initialize` or a list.

use crate::failures::list_check::{ListAssembler, TooLarge};
use crate::failures::{Attempt, Failure, FailureReason, Failures, Step, gist, list_check};
use crate::front::record::RequestRecord;
use bytes::Bytes;
use hyper::body::Body;
use hyper::{Method, StatusCode, header};
use proto::id::RouteId;
use ringway_config::Route;
use ringway_http::body::{BodyError, BodyStream, Stage, StageEffect};
use ringway_http::headers::ACCOUNT;
use ringway_http::response::Response;
use ringway_log::{RequestContext, request_context};
use ringway_mcp::{self as mcp, BodyFormat, ResponseOutcome, Summarizer};
use std::sync::Arc;
use std::time::Instant;

/// Errors are short, so the rest of a long list is not scanned.
const WATCHED_LEN_MAX: usize = 16 * 1024;

/// `refusal` is Ringway's reason if it has answered without a server.
pub(super) fn watch(
    response: Response,
    refusal: Option<Failure>,
    is_answered: bool,
    route: Option<&Route>,
    record: &RequestRecord<'_>,
    failures: &Arc<Failures>,
) -> Response {
    if let Some((route, target)) = route.zip(record.plain_target.as_ref())
        && is_answered
        && !record.is_background
    {
        super::plain_outcome::record(&response, route, target, record);
        return response;
    }
    // A notification shows that its client has got the session.
    if let Some(route) = route
        && is_answered
        && !record.is_background
        && response.status() == StatusCode::ACCEPTED
    {
        failures.record_success(route.id, Step::Enter, None, request_context::current);
    }
    // The response to a notification or to a GET has no outcome but its status.
    if record.is_background
        || (is_answered && record.rpc_method.is_none() && !response.status().is_server_error())
    {
        return response;
    }
    let Some(context) = request_context::current() else { return response };
    // Clients reopen their streams, and end their sessions, without a user's notice.
    if record.method != Method::POST && context.session().is_some() {
        return response;
    }

    let status = response.status();
    let mut watch = FailureWatch {
        context,
        // The stand-in of an account answers in the server's place.
        proves: if response.headers().contains_key(ACCOUNT) { None } else { route.map(|route| route.id) },
        method: record.rpc_method,
        began: record.started,
        summarizer: Summarizer::new(BodyFormat::from_headers(response.headers())),
        len_left: WATCHED_LEN_MAX,
        is_awaited: false,
    };
    // Clients find out a server's revision by these statuses, and strangers cause them with malformed requests.
    let may_be_routine = matches!(status.as_u16(), 400 | 404..=406 | 415);
    let opens_session = record.rpc_method == Some(mcp::Method::Initialize)
        && (watch.context.caller().is_some() || matches!(status.as_u16(), 404 | 405));
    // Without `auth`, a server's challenge begins its own login.
    let is_challenge = status == StatusCode::UNAUTHORIZED
        && route.is_some_and(|route| route.auth.is_none())
        && response.headers().contains_key(header::WWW_AUTHENTICATE);
    let is_in_session =
        record.rpc_method == Some(mcp::Method::ListTools) && watch.context.session().is_some();
    let is_refused = status.is_client_error() && (opens_session || is_in_session || !may_be_routine);
    let of_server = || {
        Failure::from_status(status).with_gist(response.body().as_full().and_then(|it| gist::of_error(it)))
    };
    match refusal.or_else(|| (is_answered && is_refused).then(of_server)) {
        Some(failure) if is_challenge => watch.record(failures, &failure.without_user()),
        Some(failure) => watch.record(failures, &failure),
        None if is_answered && record.rpc_method.is_none() => {
            watch.record(failures, &Failure::from_status(status).with_reason(FailureReason::ServerError));
        }
        None if status.is_client_error() => {}
        None if mcp::is_compressed(response.headers()) => {}
        None => {
            watch.is_awaited = status == StatusCode::OK && record.blocks_client();
            let Some(body) = response.body().as_full() else {
                let format = BodyFormat::from_headers(response.headers());
                let list = watch.awaits_list().then(|| ListAssembler::new(format));
                let stage = StreamWatch { watch, list, failures: failures.clone() };
                return response.map(|body| body.through(stage));
            };
            watch.read(failures, body);
            // A stream may be resumed.
            if watch.is_awaited && !mcp::is_event_stream(response.headers()) {
                watch.record(failures, &Failure::invalid_response());
            }
        }
    }
    response
}

struct FailureWatch {
    context: Arc<RequestContext>,
    /// The route that a result would show to work.
    proves: Option<RouteId>,
    method: Option<mcp::Method>,
    began: Instant,
    summarizer: Summarizer,
    len_left: usize,
    /// Whether the client can do nothing without the reply, which has not come yet.
    is_awaited: bool,
}

impl FailureWatch {
    fn awaits_list(&self) -> bool {
        self.is_awaited && self.method == Some(mcp::Method::ListTools)
    }

    fn read(&mut self, failures: &Failures, chunk: &[u8]) {
        let check = || list_check::check(chunk, self.context.session().is_some());
        let mut found = self.awaits_list().then(check).flatten();
        let chunk = &chunk[..chunk.len().min(self.len_left)];
        self.len_left -= chunk.len();
        let mut has_result = false;
        self.summarizer.feed(chunk, |message| {
            has_result |= message.outcome() == Some(ResponseOutcome::Success);
            found = found.take().or_else(|| Failure::from_message(message));
        });
        has_result |= self.len_left == 0 && !self.summarizer.has_invalid_json();
        if has_result || found.is_some() {
            self.is_awaited = false;
        }
        if has_result
            && found.is_none()
            && let Some(route) = self.proves.take()
        {
            let step = Step::of(self.method.map(mcp::Method::name));
            failures.record_success(route, step, None, || Some(self.context.clone()));
        }
        let Some(failure) = found else { return };
        self.proves = None;
        let gist = gist::of_error(chunk);
        let failure = failure.with_gist(gist.clone());
        // Clients try methods that a server may lack, but a user can't do without `initialize`.
        if let (
            FailureReason::ServerError,
            Some(method @ (mcp::Method::Initialize | mcp::Method::ListTools)),
        ) = (failure.reason, self.method)
        {
            self.record(failures, &failure.in_answer_to(method.name()));
        } else if failure.reason != FailureReason::InvalidRequest {
            self.record(failures, &failure);
        } else if self.method == Some(mcp::Method::Initialize) && self.context.caller().is_some() {
            let cause = "The server rejects initialize, or its protocol version";
            self.record(failures, &Failure::new(FailureReason::ServerRefused, cause).with_gist(gist));
        }
    }

    fn record(&self, failures: &Failures, failure: &Failure) {
        let method = self.method.map(mcp::Method::name).filter(|name| !name.is_empty());
        let attempt = Attempt { method, tool: None, took: self.began.elapsed() };
        let failure = failures.excuse_server(failure.clone(), &self.context);
        // A merged route fetches lists in advance. If its client waits for one, the merged route records that itself.
        if failure.reason == FailureReason::Unanswered && self.context.is_for_member() {
            return;
        }
        self.context.enter(|| failures.record(&failure, attempt));
    }
}

/// Watches a streamed body, which outlives its request.
struct StreamWatch {
    watch: FailureWatch,
    list: Option<ListAssembler>,
    failures: Arc<Failures>,
}

impl StreamWatch {
    fn read(&mut self, chunk: &[u8], is_last: bool) {
        let Some(list) = &mut self.list else { return self.watch.read(&self.failures, chunk) };
        match list.push(chunk, is_last) {
            Ok(messages) => self.watch.read(&self.failures, &messages),
            // An unchecked list is neither a success nor a failure.
            Err(TooLarge) => {
                self.watch.proves = None;
                self.watch.is_awaited = false;
                self.watch.len_left = 0;
            }
        }
        if !self.watch.is_awaited {
            self.list = None;
        }
    }
}

impl Stage for StreamWatch {
    const EFFECT: StageEffect = StageEffect::Observes;

    fn on_chunk(&mut self, chunk: Bytes, rest: &mut BodyStream) -> Result<Bytes, BodyError> {
        self.read(&chunk, rest.is_end_stream());
        Ok(chunk)
    }

    fn on_end(&mut self) -> Option<Bytes> {
        self.read(&[], true);
        self.watch.is_awaited = false;
        None
    }
}

impl Drop for StreamWatch {
    fn drop(&mut self) {
        if self.watch.is_awaited {
            self.watch.record(&self.failures, &Failure::client_left());
        }
    }
}
