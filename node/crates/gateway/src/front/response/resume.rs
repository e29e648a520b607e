//! Serves a client that resumes the stream of a call. The client gets the rest of the stream or an error for the call.

use super::call_ids::{CallIds, IdMarking, Resumption};
use super::errors;
use super::events::{EventTracker, StreamRole};
use super::keep_alive::StreamKind;
use crate::callers::stream_credential::StreamCredential;
use crate::front::request::rejection::Rejection;
use crate::front::state::Front;
use crate::routed_request::{AcceptsPriming, Affinity, RoutedRequest};
use hyper::{Method, StatusCode, header};
use proto::wire::{Reason, RequestKind, WireVersion};
use ringway_decisions::routing::Hop;
use ringway_http::body::{BodyStream, full, pending_body, with_prefix};
use ringway_http::headers::{EVENT_STREAM, LAST_EVENT_ID, name};
use ringway_http::response::{Response, ResponseHead};
use ringway_mcp::{self as mcp, Calls};

/// Returns the call that a request resumes, if its `Last-Event-ID` names one.
pub(in crate::front) fn resumption(request: &RoutedRequest) -> Option<Resumption> {
    if request.method != Method::GET {
        return None;
    }
    Resumption::parse(request.headers.get(LAST_EVENT_ID)?.as_bytes())
}

/// Starts a resumed notification stream with the id that the client has sent. The TypeScript SDK would forget that id,
/// and miss events if the stream ended again before the next one.
pub(super) fn repeat_last_id(request: &RoutedRequest, body: BodyStream) -> BodyStream {
    let may_repeat = request.method == Method::GET && mcp::has_priming_events(&request.headers);
    match request.headers.get(LAST_EVENT_ID).filter(|id| may_repeat && !id.is_empty()) {
        Some(id) => with_prefix(mcp::priming_event("", id.as_bytes()), body),
        None => body,
    }
}

impl Front {
    /// Returns the writer of event ids for the response to `calls`, if every node can read these ids.
    pub(super) fn call_ids(
        &self,
        request: &RoutedRequest,
        head: &mut ResponseHead,
        calls: &Calls,
    ) -> Option<CallIds> {
        let primes =
            head.extensions.remove::<AcceptsPriming>().is_some() || mcp::has_priming_events(&request.headers);
        if mcp::is_modern(&request.headers)
            || matches!(request.affinity, Affinity::Open)
            || self.cluster.topology().view.wire() < WireVersion::CALL_EVENT_IDS
        {
            return None;
        }
        // An isolated node does not know the other nodes' versions, and an older node can't resume after a wrapped id.
        let wraps = matches!(request.affinity, Affinity::Session(_)) && !self.cluster.is_isolated();
        CallIds::new(calls, IdMarking { primes, wraps })
    }

    pub(in crate::front) async fn resume(
        &self,
        mut request: RoutedRequest,
        from: Resumption,
        credential: Option<Box<StreamCredential>>,
    ) -> Response {
        let Resumption::Pending { calls, source_id } = from else {
            // Clients take a 405 as the end of the stream.
            return errors::rejection(Rejection::Method("POST"));
        };

        let mut events = EventTracker::new(StreamRole::Response, calls.clone());
        let primes = mcp::has_priming_events(&request.headers);
        events.set_call_ids(CallIds::new(&calls, IdMarking { primes, wraps: true }));
        events.resume_after(source_id.as_ref());
        let Some(source_id) = source_id else {
            tracing::info!("can't resume a call: its server sends no event ids");
            return event_stream(Response::new(full(events.error_event(Reason::OwnerBroke))));
        };
        request.headers.insert(LAST_EVENT_ID, source_id);
        request.kind = RequestKind::Resumes;

        let result = self.router.run(&request, Hop::Entry).await;
        let (head, result) = match result {
            // Forward these unchanged: the client can renew a rejected token, and a compressed stream can't be parsed.
            Ok(response)
                if matches!(response.status(), StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN)
                    || (response.status().is_success() && mcp::is_compressed(response.headers())) =>
            {
                return super::stages::end_with_credential(response, credential);
            }
            Ok(response) if response.status().is_success() => {
                let mut head = Response::new(full(""));
                head.headers_mut().clone_from(response.headers());
                (head, Ok(response))
            }
            failed => (Response::new(full("")), failed),
        };
        let stream = self.reattaching(pending_body(), request, events, StreamKind::Call, credential);
        event_stream(head.map(|_| stream.resumed_by_client(result).into_body()))
    }
}

fn event_stream(mut response: Response) -> Response {
    response.headers_mut().insert(header::CONTENT_TYPE, EVENT_STREAM);
    response.headers_mut().remove(name::CONTENT_LENGTH);
    response
}
