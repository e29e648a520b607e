//! Serves a client that resumes the stream of a call. The client gets the rest of the stream or an error for the call.

use super::call_ids::{CallIds, IdMarking, KeptPosition, Resumption};
use super::errors;
use super::events::{EventTracker, StreamRole};
use super::keep_alive::StreamKind;
use super::kept::{KeptStream, receipt_scope};
use super::rescue::read_small_body;
use super::slow::{into_events, keep_alive_until};
use crate::callers::stream_credential::{StreamCredential, credential_ended};
use crate::front::request::rejection::Rejection;
use crate::front::state::Front;
use crate::kept_calls::CallKey;
use crate::kept_calls::fetch::{FetchError, Holder, Miss};
use crate::routed_request::{AcceptsPriming, Affinity, RoutedRequest};
use crate::router::RouteError;
use bytes::Bytes;
use hyper::header::HeaderValue;
use hyper::{Method, StatusCode, header};
use proto::id::CallReceipt;
use proto::wire::{Reason, RequestKind};
use ringway_bridge::EventId;
use ringway_decisions::routing::Hop;
use ringway_http::body::{BodyError, BodyStream, full, pending_body, poll_body, until, with_prefix};
use ringway_http::headers::{EVENT_STREAM, LAST_EVENT_ID, name};
use ringway_http::response::{Response, ResponseHead};
use ringway_log::request_context::with_current;
use ringway_mcp::{self as mcp, Calls};
use ringway_runtime::boxed;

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
    /// Returns the writer of event ids for the response to `calls`.
    pub(super) fn call_ids(
        &self,
        request: &RoutedRequest,
        head: &mut ResponseHead,
        calls: &Calls,
    ) -> Option<CallIds> {
        let primes =
            head.extensions.remove::<AcceptsPriming>().is_some() || mcp::has_priming_events(&request.headers);
        if mcp::is_modern(&request.headers) || matches!(request.affinity, Affinity::Open) {
            return None;
        }
        let wraps = matches!(request.affinity, Affinity::Session(_));
        self.new_call_ids(request, calls, IdMarking { primes, wraps })
    }

    fn new_call_ids(&self, request: &RoutedRequest, calls: &Calls, marking: IdMarking) -> Option<CallIds> {
        let ids = CallIds::new(calls, marking)?.answering_with(self.keeper.answered_id(request.uid));
        Some(ids.preferring_receipt(self.keeper.calls.prefers_receipt(request)))
    }

    pub(in crate::front) async fn resume(
        &self,
        request: RoutedRequest,
        from: Resumption,
        credential: Option<Box<StreamCredential>>,
    ) -> Response {
        match from {
            // Clients take a 405 as the end of the stream.
            Resumption::Answered => errors::rejection(Rejection::Method("POST")),
            Resumption::Kept { calls, position } => self.resume_kept(request, calls, position, credential),
            Resumption::Pending { calls, source_id } => {
                let kept_result = source_id.as_ref().and_then(|id| self.bridged_result(&request, id, &calls));
                self.resume_at_source(request, calls, source_id, kept_result, credential).await
            }
        }
    }

    /// Asks the stream's source for the events after `source_id`. If it has none, the client gets `last_resort`.
    async fn resume_at_source(
        &self,
        mut request: RoutedRequest,
        calls: Calls,
        source_id: Option<HeaderValue>,
        last_resort: Option<BodyStream>,
        credential: Option<Box<StreamCredential>>,
    ) -> Response {
        let mut events = EventTracker::new(StreamRole::Response, calls.clone());
        let primes = mcp::has_priming_events(&request.headers);
        events.set_call_ids(self.new_call_ids(&request, &calls, IdMarking { primes, wraps: true }));
        events.resume_after(source_id.as_ref());
        let Some(source_id) = source_id else {
            tracing::info!("can't resume a call: it was not kept, and its server sends no event ids");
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
        event_stream(head.map(|_| stream.with_last_resort(last_resort).resumed_by_client(result).into_body()))
    }

    /// Returns a body with the result that a former owner of a bridged session may have kept. Asks when it is read.
    fn bridged_result(
        &self,
        request: &RoutedRequest,
        source_id: &HeaderValue,
        calls: &Calls,
    ) -> Option<BodyStream> {
        if !request.route.is_bridged() && !request.is_translated() {
            return None;
        }
        let key = CallKey::Bridged(request.session()?, EventId::parse(source_id.as_bytes())?.call_stream());
        let (kept_calls, calls) = (self.keeper.calls.clone(), calls.clone());
        Some(keep_alive_until(boxed(async move {
            match kept_calls.open(Holder::Any, key, 0).await {
                Ok(response) => response.into_body(),
                Err(FetchError::Missed(Miss::Dropped)) => full(dropped_result_event(&calls)),
                Err(_) => poll_body(|_| Some(Err(BodyError::Hop)).into()),
            }
        })))
    }

    /// Responds at once with a stream, which continues when a node has the call's response.
    fn resume_kept(
        &self,
        request: RoutedRequest,
        calls: Calls,
        position: KeptPosition,
        credential: Option<Box<StreamCredential>>,
    ) -> Response {
        let wraps = matches!(request.affinity, Affinity::Session(_));
        let Some(mut ids) = self.new_call_ids(&request, &calls, IdMarking { primes: true, wraps }) else {
            return errors::rejection(Rejection::Method("POST"));
        };
        ids.set_receipt(&position.receipt);
        let priming = ids.take_priming_event(position.source_id(), Some(position.offset)).unwrap_or_default();

        let front = self.clone();
        let events = async move { front.kept_events(request, calls, ids, position).await };
        let events = with_prefix(priming, keep_alive_until(boxed(with_current(events))));
        // The client then resumes again, at another node or with another credential.
        let drain_signal = self.drain_signal.clone();
        let must_reconnect = async move {
            tokio::select! {
                () = drain_signal.aborted() => {}
                () = credential_ended(credential) => {}
            }
        };
        mcp::event_stream_response(until(events, must_reconnect, None))
    }

    /// Waits for the response to a kept call, and returns its events from `position`.
    async fn kept_events(
        &self,
        mut request: RoutedRequest,
        calls: Calls,
        ids: CallIds,
        position: KeptPosition,
    ) -> BodyStream {
        let id_line = self.keeper.answered_id(request.uid).line();
        let receipt = self.cluster.seal_keys().open_receipt(&receipt_scope(&request), &position.receipt);
        let Some(CallReceipt { entry, uid }) = receipt else {
            return self.lost_events(request, calls, position, FetchError::Missed(Miss::Absent)).await;
        };
        let holder = Holder::First(entry);
        let (head, body) = match self.keeper.calls.open(holder, CallKey::Request(uid), position.offset).await
        {
            Ok(response) => response.into_parts(),
            Err(error) => return self.lost_events(request, calls, position, error).await,
        };

        if head.status != StatusCode::OK {
            let error = read_small_body(body).await.unwrap_or_default();
            return into_events(Response::from_parts(head, full(error)), &calls, &id_line);
        }
        if !mcp::is_event_stream(&head.headers) || mcp::is_compressed(&head.headers) {
            return into_events(Response::from_parts(head, body), &calls, &id_line);
        }

        let mut events = EventTracker::new(StreamRole::Response, calls);
        events.set_call_ids(Some(ids));
        events.resume_at(position.offset, position.source_id());
        request.kind = RequestKind::Resumes;
        let kept = KeptStream::new(&self.keeper, uid, None, Some(holder));
        self.reattaching(body, request, events, StreamKind::Call, None).with_kept_call(Some(kept)).into_body()
    }

    /// Returns the rest of a stream whose kept response is gone: what the server can replay, or else an error.
    async fn lost_events(
        &self,
        request: RoutedRequest,
        calls: Calls,
        position: KeptPosition,
        error: FetchError,
    ) -> BodyStream {
        let id_line = self.keeper.answered_id(request.uid).line();
        let dropped = (error == FetchError::Missed(Miss::Dropped))
            .then(|| with_prefix(id_line.clone().into(), full(dropped_result_event(&calls))));
        let response = match (position.source_id, dropped) {
            (source_id @ Some(_), dropped) => {
                self.resume_at_source(request, calls.clone(), source_id, dropped, None).await
            }
            (None, Some(dropped)) => return dropped,
            (None, None) => errors::failure(&RouteError::Refused(error.refusal()), &calls, &self.metrics).0,
        };
        into_events(response, &calls, &id_line)
    }
}

fn dropped_result_event(calls: &Calls) -> Bytes {
    tracing::info!("a client has resumed a call whose result is no longer kept");
    mcp::format_event(&errors::dropped_result_body(calls))
}

fn event_stream(mut response: Response) -> Response {
    response.headers_mut().insert(header::CONTENT_TYPE, EVENT_STREAM);
    response.headers_mut().remove(name::CONTENT_LENGTH);
    response
}
