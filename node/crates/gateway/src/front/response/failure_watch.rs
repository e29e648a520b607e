//! Records the failure of a request that has no [tracked calls](crate::front::calls), such as `initialize` or a list.

use crate::failures::{Attempt, Failure, FailureReason};
use crate::front::record::RequestRecord;
use bytes::Bytes;
use hyper::{Method, StatusCode};
use ringway_http::body::{BodyError, BodyStream, Stage, StageEffect};
use ringway_http::response::Response;
use ringway_log::{RequestContext, request_context};
use ringway_mcp::{self as mcp, BodyFormat, Summarizer};
use std::sync::Arc;
use std::time::Instant;

/// Errors are short, so the rest of a long list is not scanned.
const WATCHED_LEN_MAX: usize = 16 * 1024;

/// `refusal` is Ringway's reason if it has answered without a server.
pub(super) fn watch(
    response: Response,
    refusal: Option<Failure>,
    is_answered: bool,
    record: &RequestRecord,
) -> Response {
    // The response to a notification, to a GET or on a plain HTTP route has no outcome but its status.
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
        method: record.rpc_method,
        began: record.started,
        summarizer: Summarizer::new(BodyFormat::from_headers(response.headers())),
        len_left: WATCHED_LEN_MAX,
    };
    let is_refused =
        matches!(status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN | StatusCode::TOO_MANY_REQUESTS)
            || (status == StatusCode::NOT_FOUND && record.rpc_method == Some(mcp::Method::Initialize));
    match refusal.or_else(|| (is_answered && is_refused).then(|| Failure::from_status(status))) {
        Some(failure) => watch.record(&failure),
        None if is_answered && record.rpc_method.is_none() => {
            watch.record(&Failure::from_status(status).with_reason(FailureReason::ServerError));
        }
        None if status.is_client_error() => {} // how clients find out a server's revision
        None => match response.body().as_full() {
            Some(body) => watch.read(body),
            None => return response.map(|body| body.through(watch)),
        },
    }
    response
}

struct FailureWatch {
    context: Arc<RequestContext>,
    method: Option<mcp::Method>,
    began: Instant,
    summarizer: Summarizer,
    len_left: usize,
}

impl FailureWatch {
    fn read(&mut self, chunk: &[u8]) {
        let chunk = &chunk[..chunk.len().min(self.len_left)];
        self.len_left -= chunk.len();
        let mut found = None;
        self.summarizer
            .feed(chunk, |message| found = found.take().or_else(|| Failure::from_message(message)));
        // Clients try methods that a server may lack.
        if let Some(failure) = found.filter(|failure| failure.reason != FailureReason::InvalidRequest) {
            self.record(&failure);
        }
    }

    fn record(&self, failure: &Failure) {
        let method = self.method.map(mcp::Method::name).filter(|name| !name.is_empty());
        self.context.enter(|| failure.record(Attempt { method, tool: None, took: self.began.elapsed() }));
    }
}

impl Stage for FailureWatch {
    const EFFECT: StageEffect = StageEffect::Observes;

    fn on_chunk(&mut self, chunk: Bytes, _: &mut BodyStream) -> Result<Bytes, BodyError> {
        self.read(&chunk);
        Ok(chunk)
    }
}
