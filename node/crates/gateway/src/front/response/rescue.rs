//! Replaces a broken response with a JSON-RPC error. Real clients fail permanently on a reset or on a 5xx to a pending
//! POST, and wait forever on a stream that ends without a response.

use super::errors;
use super::events::{EventTracker, StreamRole};
use super::keep_alive::StreamKind;
use super::kept::{ClientCall, KeptStream};
use super::resume::repeat_last_id;
use super::slow::StreamOffer;
use crate::body_errors::error_reason;
use crate::callers::stream_credential::StreamCredential;
use crate::front::connection::long_lived::LongLived;
use crate::front::request::read::SessionlessPolicy;
use crate::front::request::rejection::Rejection;
use crate::front::response::events::BUFFERED_LEN_MAX;
use crate::front::state::Front;
use crate::kept_calls::KeptCalls;
use crate::kept_calls::fetch::Holder;
use crate::routed_request::{Affinity, RoutedRequest};
use crate::router::RouteError;
use bytes::{Bytes, BytesMut};
use http_body_util::{BodyExt, Limited};
use hyper::body::Body;
use hyper::{Method, StatusCode};
use proto::wire::{Reason, Refusal, RequestKind};
use ringway_decisions::routing::Hop;
use ringway_http::body::{BodyError, BodyStream, full, with_prefix};
use ringway_http::budget::UNCOUNTED_LEN_MAX;
use ringway_http::headers::{name, parse_length};
use ringway_http::payload::RequestBody;
use ringway_http::response::Response;
use ringway_mcp as mcp;
use ringway_mcp::{Calls, IdHash, MessageSummary, modern, sole_message};
use ringway_runtime::out_of_line;
use std::future::poll_fn;

/// Error codes that identify a 2026-07-28 server (that revision's section on errors).
const MODERN_ERRORS: [i64; 3] = [-32020, -32021, -32022];

/// Limit on re-requesting a lost response.
pub(in crate::front) const LOSSES_MAX: usize = 3;

/// A response that the client can handle.
pub(super) enum UsableResponse {
    Response(Response),
    /// An event stream that can be parsed and continued.
    Events(Response),
}

/// Returns whether a response is a complete document from an MCP server, which needs no rescue.
pub(super) fn is_complete_success(response: &Response) -> bool {
    response.status().is_success()
        && response.body().as_full().is_some()
        && !mcp::is_event_stream(response.headers())
}

/// Returns the summary of a complete event stream whose only event answers the call. Such a stream needs neither a
/// rescue nor event ids.
pub(super) fn sole_answer(response: &mut Response, calls: &Calls) -> Option<MessageSummary> {
    let Calls::One(id) = calls else { return None };
    if !response.status().is_success() || !mcp::is_event_stream(response.headers()) {
        return None;
    }
    let id = IdHash::from_json(id.get().as_bytes());
    sole_message::take(response)
        .filter(|answer| answer.response_id() == Some(id) && answer.outcome().is_some())
}

impl Front {
    /// Buffers a short response and replaces an unusable one. Re-requests a response that is lost with its owner.
    pub(super) async fn rescue(
        &self,
        mut response: Response,
        request: &RoutedRequest,
        calls: &Calls,
        without_session: SessionlessPolicy,
    ) -> Result<UsableResponse, RouteError> {
        for _ in 0..LOSSES_MAX {
            match self.try_rescue(response, request, calls, without_session).await? {
                Some(rescued) => return Ok(rescued),
                // The client has received nothing, so the request is resent; the owner returns the same response.
                None => response = out_of_line(|| self.router.run(request, Hop::Entry)).await?,
            }
        }
        Err(RouteError::Refused(Refusal::maybe_run(Reason::OwnerBroke)))
    }

    /// Returns `None` if the owner was lost before the response was complete.
    async fn try_rescue(
        &self,
        response: Response,
        request: &RoutedRequest,
        calls: &Calls,
        without_session: SessionlessPolicy,
    ) -> Result<Option<UsableResponse>, RouteError> {
        let status = response.status();
        let expects_reply = !matches!(calls, Calls::None);
        let is_stream =
            mcp::is_event_stream(response.headers()) && (expects_reply || request.method == Method::GET);
        Ok(Some(UsableResponse::Response(match without_session {
            SessionlessPolicy::Discover
                if response.headers().contains_key(ringway_http::headers::ACCOUNT) =>
            {
                response
            } // has the link
            SessionlessPolicy::Discover if !rejects_caller(status) && !status.is_success() => {
                out_of_line(|| discover_rejection(response, request, calls)).await
            }
            SessionlessPolicy::Unknown
                if matches!(status, StatusCode::BAD_REQUEST | StatusCode::NOT_FOUND) =>
            {
                out_of_line(|| sessionless_rejection(response, request, calls)).await
            }
            _ if expects_reply && (status.is_server_error() || status == StatusCode::CONFLICT) => {
                let refusal = Refusal::maybe_run(Reason::UpstreamStatus(status.as_u16()));
                out_of_line(|| salvage_response(response, calls)).await.ok_or(RouteError::Refused(refusal))?
            }
            _ if is_stream && !mcp::is_compressed(response.headers()) => {
                return Ok(Some(UsableResponse::Events(response)));
            }
            _ if expects_reply && !is_stream && response.body().as_full().is_none() => {
                return buffer_response(self.outlive_hop(response, request), request, &self.keeper.calls)
                    .await;
            }
            // The events of a compressed stream can't be parsed, and must not be buffered.
            _ if expects_reply && is_stream => self.outlive_hop(response, request),
            SessionlessPolicy::Forward | SessionlessPolicy::Discover | SessionlessPolicy::Unknown => response,
        })))
    }

    /// Continues the body of a forwarded response if its hop breaks, with the bytes that its sender has kept.
    fn outlive_hop(&self, response: Response, request: &RoutedRequest) -> Response {
        let sender = request.sent.sender_of(response.headers()).filter(|_| request.is_kept());
        let Some(sender) = sender else { return response };
        response.map(|body| self.keeper.calls.continue_body(body, sender, request.uid))
    }

    /// Makes an event stream survive the loss of its owner, and names the pending call in its event ids. `offer` is
    /// `None` for a merged route's request to its member.
    pub(super) fn continue_events(
        &self,
        response: Response,
        request: RoutedRequest,
        calls: &Calls,
        credential: Option<Box<StreamCredential>>,
        call: ClientCall,
        offer: Option<&StreamOffer>,
    ) -> Response {
        let (mut head, mut body) = response.into_parts();
        let call = body.as_full().is_none().then_some(call); // a complete stream leaves nothing to wait for
        head.headers.remove(name::CONTENT_LENGTH); // an error event may be added
        let role = match calls {
            Calls::None => StreamRole::Standalone,
            Calls::One(_) | Calls::Many(_) if request.kind == RequestKind::Listens => {
                StreamRole::Subscription
            }
            Calls::One(_) | Calls::Many(_) if mcp::is_modern(&request.headers) => StreamRole::ModernResponse,
            Calls::One(_) | Calls::Many(_) => StreamRole::Response,
        };
        let kind = match role {
            StreamRole::Standalone | StreamRole::Subscription => {
                StreamKind::Standalone { turn: self.drain_signal.next_turn() }
            }
            StreamRole::Response | StreamRole::ModernResponse => StreamKind::Call,
        };

        if head.status == StatusCode::OK {
            body = repeat_last_id(&request, body);
            if role == StreamRole::Standalone {
                head.extensions.insert(LongLived);
            }
        }
        let offer = offer.filter(|offer| offer.is_primed());
        let mut call_ids = self.call_ids(&request, &mut head, calls);
        if let Some(call_ids) = call_ids.as_mut().filter(|_| offer.is_some()) {
            call_ids.mark_primed();
        }
        let mut events = EventTracker::new(role, calls.clone());
        events.set_call_ids(call_ids);

        let holder = request.sent.sender_of(&head.headers).map(Holder::Only);
        let mut kept = request.is_kept().then(|| KeptStream::new(&self.keeper, request.uid, call, holder));
        if let Some(kept) = kept.as_mut().filter(|_| head.status == StatusCode::OK)
            && let Some(call) = offer.and_then(StreamOffer::take_kept_call)
        {
            kept.record(call, &mut body, &mut events, b"");
        }
        let stream = self.reattaching(body, request, events, kind, credential).with_kept_call(kept);
        Response::from_parts(head, stream.into_body())
    }
}

/// Returns whether the status rejects the caller rather than the method. The client must see those.
fn rejects_caller(status: StatusCode) -> bool {
    matches!(status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN | StatusCode::TOO_MANY_REQUESTS)
}

/// Handles an upstream's rejection of a request without a session. The upstream's own error is forwarded, since the
/// cause may be something else; without one, a missing session is assumed.
async fn sessionless_rejection(response: Response, request: &RoutedRequest, calls: &Calls) -> Response {
    let status = response.status();
    let (head, body) = response.into_parts();
    let body = read_small_body(body).await.unwrap_or_default();
    if is_response_to(&body, calls) {
        return Response::from_parts(head, full(body));
    }
    match mcp::copy_error_for_calls(&body, calls) {
        Some(error) => ringway_mcp::json_with_status(status, error),
        // The server has no standalone stream. Old clients accept only a 405.
        None if request.method == Method::GET && status == StatusCode::NOT_FOUND => {
            errors::rejection(Rejection::Method("POST"))
        }
        None => errors::no_session(calls),
    }
}

/// Returns the upstream's response under status 200, if it is a valid response to `calls` under a status that clients
/// can't handle.
async fn salvage_response(response: Response, calls: &Calls) -> Option<Response> {
    let (mut head, body) = response.into_parts();
    let body = read_small_body(body).await.filter(|body| is_response_to(body, calls))?;
    head.status = StatusCode::OK;
    Some(Response::from_parts(head, full(body)))
}

/// Returns whether `body` is the JSON-RPC response to `calls`.
pub(super) fn is_response_to(body: &[u8], calls: &Calls) -> bool {
    !matches!(calls, Calls::None) && matches!(calls.clone().without_answered(body), Calls::None)
}

pub(super) async fn read_small_body(body: BodyStream) -> Option<Bytes> {
    Some(Limited::new(body, BUFFERED_LEN_MAX).collect().await.ok()?.to_bytes())
}

/// Handles a rejected `server/discover`: the upstream supports only sessions, unless its error shows otherwise.
async fn discover_rejection(response: Response, request: &RoutedRequest, calls: &Calls) -> Response {
    let (head, body) = response.into_parts();
    let Some(body) = read_small_body(body).await else { return errors::method_not_found(calls) };
    let code = mcp::error_code(&body);
    let is_modern = |code: i64| match &request.body {
        // A server that knows the method does not reject the parameters of a complete request.
        RequestBody::Buffered(request_body) if code == mcp::INVALID_PARAMS => {
            !modern::has_required_meta(request_body)
        }
        RequestBody::Buffered(_) | RequestBody::Streaming(_) => MODERN_ERRORS.contains(&code),
    };

    // The bridge's own rejection has the right form, and may name a missing setting.
    let is_from_bridge = request.route.is_bridged() && head.status == StatusCode::NOT_FOUND;
    if is_from_bridge || code.is_some_and(is_modern) {
        Response::from_parts(head, full(body))
    } else {
        errors::method_not_found(calls)
    }
}

/// Buffers the response until it is complete or exceeds the buffer limit, before its head is sent.
async fn buffer_response(
    response: Response,
    request: &RoutedRequest,
    kept_calls: &KeptCalls,
) -> Result<Option<UsableResponse>, RouteError> {
    // Without a client, only the call's log may hold more, since that is counted.
    let is_too_long =
        |len| len > BUFFERED_LEN_MAX || (len > UNCOUNTED_LEN_MAX && kept_calls.is_unattended(request.uid));
    let (head, mut body) = response.into_parts();
    let mut buffer = BytesMut::new();
    let declared_len = head.headers.get(name::CONTENT_LENGTH).and_then(|len| parse_length(len.as_bytes()));
    let expected_len = declared_len.map_or(0, |len| len.min(BUFFERED_LEN_MAX as u64) as usize);
    let body = loop {
        match poll_fn(|cx| body.poll_chunk(cx)).await {
            // The usual case: a single chunk, not copied.
            Some(Ok(chunk)) if buffer.is_empty() && body.is_end_stream() => break full(chunk),
            Some(Ok(chunk)) if is_too_long(buffer.len() + chunk.len()) => {
                let rest = with_prefix(chunk, body);
                break if buffer.is_empty() { rest } else { with_prefix(buffer.freeze(), rest) };
            }
            Some(Ok(chunk)) => {
                buffer.reserve(expected_len.saturating_sub(buffer.len()));
                buffer.extend_from_slice(&chunk);
            }
            Some(Err(BodyError::Hop | BodyError::Moved))
                if matches!(request.affinity, Affinity::Session(_)) =>
            {
                return Ok(None);
            }
            Some(Err(error)) => return Err(RouteError::Refused(Refusal::maybe_run(error_reason(error)))),
            None => break full(buffer.freeze()),
        }
    };
    Ok(Some(UsableResponse::Response(Response::from_parts(head, body))))
}

#[cfg(test)]
mod tests {
    use super::*;
    use hyper::header;
    use ringway_http::headers::EVENT_STREAM;

    #[test]
    fn only_single_event_response_skips_the_stream_stages() {
        let calls = mcp::peek(br#"{"jsonrpc":"2.0","id":7,"method":"m"}"#, false).expect("a request").calls;
        for (events, is_sole_answer) in [
            ("event: message\ndata: {'id':7,'result':{}}\n\n", true),
            ("id: 1\r\ndata: {'error':{'code':1},'id':7}\r\n\r\n", true),
            ("data: {'id':8,'result':{}}\n\n", false),
            ("data: {'id':7,'method':'m'}\n\n", false),
            ("data: {'id':7}\n\n", false),
            ("data: {'id':7,'result':{}\n\n", false),
            ("data: {'id':7,'result':{}}x\n\n", false),
            ("data: {'id':7,'result':{}}\n", false),
            ("data: [{'id':7,'result':{}}]\n\n", false),
            ("id: 1\ndata: \n\ndata: {'id':7,'result':{}}\n\n", false),
            ("{'id':7,'result':{}}\n\n", false),
            ("", false),
        ] {
            let mut response = Response::new(full(events.replace('\'', "\"")));
            response.headers_mut().insert(header::CONTENT_TYPE, EVENT_STREAM);
            assert_eq!(sole_answer(&mut response, &calls).is_some(), is_sole_answer, "{events:?}");
        }
    }
}
