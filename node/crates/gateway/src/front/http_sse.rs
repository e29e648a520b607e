//! Serves HTTP+SSE (2024-11-05) clients. Such a client receives everything on one stream, which this node keeps open
//! whichever node owns the session, and POSTs its messages to any node.
//!
//! A POST gets 202 before its message is handled. The node that accepted it tracks the message: if no reply will come,
//! it puts an error on the client's stream.

pub(crate) mod replies;

use super::calls::CallTracker;
use super::request::read::ParsedRequest;
use super::response::deadline::{CallDeadline, expired};
use super::response::errors;
use super::response::events::{EventTracker, StreamRole};
use super::response::keep_alive::StreamKind;
use super::response::rescue::LOSSES_MAX;
use super::state::Front;
use crate::body_errors::error_reason;
use crate::callers::stream_credential::StreamCredential;
use crate::front::drain_signal::DrainSignal;
use crate::routed_request;
use crate::routed_request::{Affinity, Directive, RoutedRequest};
use crate::router::{RouteError, Router};
use crate::sessions::REVOKED_QUERY;
use crate::timers::{KEEP_ALIVE_INTERVAL, SSE_END_RETRY, SSE_POST_WAIT, SSE_REPLY_TIMEOUT};
use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::header;
use hyper::{Method, StatusCode};
use proto::id::NodeRef;
use proto::wire::{GoneReason, NodeInfo, Reason, Refusal, RequestKind};
use replies::ExpectedReplies;
use ringway_auth::metadata::{RequestOrigin, public_base, strip_parent};
use ringway_cluster::Cluster;
use ringway_decisions::routing::Hop;
use ringway_http::body::{BodyError, BodyStream, until, with_guard, with_prefix};
use ringway_http::headers::FieldValue;
use ringway_http::headers::{HOPS, Headers, JSON, NODE, SESSION_ID};
use ringway_http::response::Response;
use ringway_log::request_context::with_current;
use ringway_mcp as mcp;
use ringway_mcp::Calls;
use ringway_metrics::Metrics;
use std::sync::Arc;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

impl Front {
    /// Prepends the `endpoint` event to the stream, and reattaches the stream if the session's owner is lost.
    pub(super) fn wrap_sse_stream(
        &self,
        mut response: Response,
        mut request: RoutedRequest,
        credential: Option<Box<StreamCredential>>,
    ) -> Response {
        let sealed = response.headers_mut().take(SESSION_ID);
        let Some(sealed) = sealed.filter(|_| mcp::is_event_stream(response.headers())) else {
            return response;
        };
        request.headers.insert(SESSION_ID, &sealed);

        let Ok(id) = routed_request::verify_session(
            &request.route,
            &request.headers,
            &self.cluster.seal_keys(),
            request.caller,
        ) else {
            return response; // the id is another cluster's
        };

        let sealed = sealed.to_str().unwrap_or_default();
        let endpoint =
            format!("event: endpoint\ndata: {}?sessionId={sealed}\n\n", self.public_messages_path(&request));
        let session = id.nonce;
        request.affinity = Affinity::Session(id.clone());

        let delete =
            || session_request(&request, Method::DELETE, Affinity::Session(id.clone()), Bytes::new());
        let cut = CancellationToken::new();
        let revocation = credential.map(|credential| {
            let ending = end_when_revoked(credential, self.router.clone(), delete(), cut.clone());
            AbortOnDropHandle::new(ringway_runtime::spawn(ending))
        });
        let end = EndSessionOnDrop { router: self.router.clone(), request: Some(delete()) };

        let events = EventTracker::new(StreamRole::Standalone, Calls::None);
        response.map(|body| {
            let body = self.reattaching(body, request, events, StreamKind::HttpSse, None).into_body();
            let body = until(body, cut.cancelled_owned(), None);
            with_guard(with_prefix(endpoint.into(), self.replies.observe(session, body)), (end, revocation))
        })
    }

    /// Returns a path instead of a URL, because clients post only to the origin of their stream.
    fn public_messages_path(&self, request: &RoutedRequest) -> String {
        let RoutedRequest { route, target, headers, .. } = request;
        let called = RequestOrigin::from_headers(headers);
        let base = public_base(self.auth.token_verifier(route), &route.path, called);
        let prefix = strip_parent(&base, &called.to_origin())
            .filter(|prefix| !prefix.is_empty())
            .unwrap_or(called.prefix);
        format!("{prefix}{}", route.messages_path(target))
    }

    /// Accepts a client's message, and tracks it to completion even after the POST's response.
    pub(super) async fn handle_sse_post(
        &self,
        parsed: ParsedRequest,
        tracker: Option<CallTracker>,
    ) -> (Response, &'static str) {
        let (response_tx, response) = oneshot::channel();
        let expected = match &parsed.request.affinity {
            _ if matches!(parsed.calls, Calls::None) => None,
            Affinity::Session(id) => Some(self.replies.expect(id.nonce, &parsed.calls)),
            Affinity::Open | Affinity::Key(_) | Affinity::Pinned(_) | Affinity::Anyone => None,
        };

        let deadline = self.call_deadline(&parsed);
        let post = PendingPost {
            router: self.router.clone(),
            cluster: self.cluster.clone(),
            metrics: self.metrics.clone(),
            drain_signal: self.drain_signal.clone(),
            request: parsed.request,
            calls: parsed.calls,
            expected,
            tracker,
            response_tx: Some(response_tx),
        };
        self.background_tasks.spawn(with_current(post.run(deadline)));
        match tokio::time::timeout(SSE_POST_WAIT, response).await {
            Ok(Ok(answered)) => answered,
            Ok(Err(_)) | Err(_) => (errors::accepted(), "answered"),
        }
    }

    /// Sends `message` on the client's stream, and returns the response to its POST.
    pub(super) async fn put_on_stream(&self, request: &RoutedRequest, message: Bytes) -> Response {
        let Affinity::Session(id) = &request.affinity else { return errors::local_reply(message) };
        let delivery = message_to_client(request, Affinity::Session(id.clone()), message);
        match self.router.run(&delivery, Hop::Entry).await {
            Ok(_) => errors::accepted(),
            Err(failure) => errors::failure(&failure, &Calls::None, &self.metrics).0,
        }
    }
}

/// Builds an internal request for the same session as `request`.
fn session_request(
    request: &RoutedRequest,
    method: Method,
    affinity: Affinity,
    body: Bytes,
) -> RoutedRequest {
    let session = request.headers.get_owned(SESSION_ID);
    let mut headers: Headers = session.into_iter().map(|id| (SESSION_ID, id)).collect();
    headers.insert(header::CONTENT_TYPE, JSON);
    let derived = request.derive(affinity, request.route.messages_path(&request.target), headers, body);
    RoutedRequest { method, kind: RequestKind::Repeatable, uid: 0, ..derived } // may run twice
}

/// Builds the request that makes the session's owner put `message` on the client's stream.
fn message_to_client(request: &RoutedRequest, affinity: Affinity, message: Bytes) -> RoutedRequest {
    let post = session_request(request, Method::POST, affinity, message);
    RoutedRequest { directive: Some(Directive::SendToClient), ..post }
}

/// Tells the session's owner that the stream's credential has ended, until the session is gone. The owner lets running
/// calls finish, and may change meanwhile.
async fn end_when_revoked(
    credential: Box<StreamCredential>,
    router: Arc<Router>,
    mut delete: RoutedRequest,
    cut: CancellationToken,
) {
    credential.ended().await;
    delete.target += REVOKED_QUERY;
    loop {
        match Box::pin(router.run(&delete, Hop::Entry)).await {
            // After a reload has added `auth`, the owner takes no requests for an anonymous session.
            Err(RouteError::Refused(Refusal::Gone(GoneReason::Foreign))) => return cut.cancel(),
            Err(RouteError::Refused(Refusal::Gone(_))) => return,
            Ok(_) | Err(_) => {}
        }
        tokio::time::sleep(SSE_END_RETRY).await;
    }
}

/// Ends the session on drop, that is when the client's stream ends for any reason.
struct EndSessionOnDrop {
    router: Arc<Router>,
    request: Option<RoutedRequest>,
}

impl Drop for EndSessionOnDrop {
    fn drop(&mut self) {
        let (Some(request), Ok(runtime)) = (self.request.take(), Handle::try_current()) else { return };
        let router = self.router.clone();
        // If this request is lost, the owner notices by itself that the stream has no reader.
        runtime.spawn(async move { router.run(&request, Hop::Entry).await.is_ok() });
    }
}

/// An HTTP+SSE client's message in flight.
struct PendingPost {
    router: Arc<Router>,
    cluster: Arc<Cluster>,
    metrics: Arc<Metrics>,
    drain_signal: Arc<DrainSignal>,
    request: RoutedRequest,
    calls: Calls,
    /// The pending replies, if the message has calls.
    expected: Option<ExpectedReplies>,
    /// Reports to the metrics and the audit trail.
    tracker: Option<CallTracker>,
    /// Receives the POST's response; `None` once that was sent.
    response_tx: Option<oneshot::Sender<(Response, &'static str)>>,
}

impl PendingPost {
    async fn run(mut self, mut deadline: Option<Box<CallDeadline>>) {
        let drain_signal = self.drain_signal.clone();
        let result = tokio::select! {
            biased;
            result = self.deliver() => result,
            failure = expired(deadline.as_deref_mut()) => Err(failure),
            // Respond before the drain closes the connection.
            () = drain_signal.aborted() => Err(RouteError::Refused(Refusal::maybe_run(Reason::OwnerBroke))),
        };
        if let Err(failure) = &result {
            self.report_failure(failure).await;
        }
        if let Some(deadline) = deadline {
            deadline.finish(result.as_ref().err());
        }
    }

    /// Delivers the message, and returns once the reply is on the client's stream.
    async fn deliver(&mut self) -> Result<(), RouteError> {
        for _ in 0..LOSSES_MAX {
            if self.request.body.is_consumed() {
                break;
            }
            let response = self.router.run(&self.request, Hop::Entry).await?;
            if response.status() != StatusCode::ACCEPTED {
                return self.forward_rejection(response);
            }

            let (head, body) = response.into_parts();
            let owner = head.headers.get(NODE).and_then(|name| self.node_by_name(name));
            let mut accepted = errors::accepted();
            for name in [NODE, HOPS] {
                if let Some(value) = head.headers.get(name) {
                    accepted.headers_mut().append(name, value);
                }
            }

            self.respond_to_post(accepted, "answered");
            match self.read_summaries(body).await {
                Ok(summaries) if self.confirm_delivery(owner).await => {
                    if let Some(tracker) = &mut self.tracker {
                        tracker.read_responses(&summaries);
                    }
                    return Ok(());
                }
                Ok(_) => {}
                Err(_) if self.is_reply_delivered() => return Ok(()),
                // Resend: the owner or its heir reports the outcome.
                Err(BodyError::Hop | BodyError::Moved) => {}
                Err(error) => return Err(RouteError::Refused(Refusal::maybe_run(error_reason(error)))),
            }
        }
        Err(RouteError::Refused(Refusal::maybe_run(Reason::OwnerBroke)))
    }

    /// Waits for the owner's summary of the replies.
    async fn read_summaries(&mut self, body: BodyStream) -> Result<Bytes, BodyError> {
        let mut reading = body.collect();
        let summaries = match tokio::time::timeout(KEEP_ALIVE_INTERVAL, &mut reading).await {
            Ok(summaries) => summaries,
            Err(_) => {
                self.request.body.release();
                reading.await
            }
        };
        Ok(summaries?.to_bytes())
    }

    /// Handles an upstream's rejection: forwards it as the POST's response if that is still pending, and otherwise
    /// fails any calls that await a reply.
    fn forward_rejection(&mut self, response: Response) -> Result<(), RouteError> {
        let status = response.status();
        if self.respond_to_post(response, "answered") || matches!(self.calls, Calls::None) {
            return Ok(());
        }
        Err(RouteError::Refused(Refusal::maybe_run(Reason::UpstreamStatus(status.as_u16()))))
    }

    fn node_by_name(&self, name: &FieldValue) -> Option<NodeRef> {
        let topology = self.cluster.topology();
        let has_name = |info: &&NodeInfo| info.name.as_str().as_bytes() == name.as_bytes();
        topology.view.nodes().iter().find(has_name).map(|info| info.node)
    }

    /// Returns whether a sent reply reaches the client. If this node serves the client's stream, waits until the reply
    /// appears or the owner dies.
    async fn confirm_delivery(&self, owner: Option<NodeRef>) -> bool {
        let (Some(expected), Some(owner)) = (&self.expected, owner) else { return true };
        let time_max = SSE_REPLY_TIMEOUT + self.cluster.takeover_time_max();
        let is_lost = || self.cluster.is_gone(owner) || self.cluster.topology().succession.has_verdict(owner);
        tokio::select! {
            biased;
            _ = ringway_runtime::awake::timeout(time_max, expected.wait_for_local_delivery()) => true,
            () = self.cluster.wait_until(is_lost) => false,
        }
    }

    /// Returns whether this node has seen the reply on the client's stream.
    fn is_reply_delivered(&self) -> bool {
        self.expected.as_ref().is_some_and(ExpectedReplies::is_delivered)
    }

    /// Puts an error on the client's stream, because no reply will come.
    async fn report_failure(&mut self, failure: &RouteError) {
        if self.is_reply_delivered() {
            return; // the reply came after all
        }
        let (reason, may_have_run) = match failure {
            RouteError::Refused(Refusal::Undelivered { reason, may_have_run }) => (*reason, *may_have_run),
            RouteError::NotHere(_) => (Reason::OwnerUnreachable, false),
            RouteError::Refused(Refusal::Gone(_)) => return self.reject_post(failure),
        };

        if matches!(self.calls, Calls::None) {
            return self.reject_post(failure);
        }
        let error = errors::undelivered_body(&self.calls, reason, may_have_run);
        if let Some(tracker) = &mut self.tracker {
            tracker.read_responses(&error);
        }

        let Affinity::Session(id) = &self.request.affinity else { return self.reject_post(failure) };
        let affinity = Affinity::Session(id.clone());
        let report = message_to_client(&self.request, affinity, error);
        match self.router.run(&report, Hop::Entry).await {
            Ok(_) => {
                tracing::info!(no_answer = %failure, "can't serve an HTTP+SSE client's request");
                self.respond_to_post(errors::accepted(), "undelivered");
            }
            Err(_) => self.reject_post(failure),
        }
    }

    fn reject_post(&mut self, failure: &RouteError) {
        // Respond with an error status. An HTTP+SSE client ignores the body of a successful POST, and would keep
        // waiting for the reply.
        let is_gone = matches!(failure, RouteError::Refused(Refusal::Gone(_)));
        let calls = if is_gone { &self.calls } else { &Calls::None };
        let (response, outcome) = errors::failure(failure, calls, &self.metrics);
        if !self.respond_to_post(response, outcome) {
            tracing::warn!(no_answer = %failure, "can't notify an HTTP+SSE client that its request failed");
        }
    }

    /// Responds to the POST. Returns whether it was still pending.
    fn respond_to_post(&mut self, response: Response, outcome: &'static str) -> bool {
        if let Some(tracker) = &mut self.tracker {
            tracker.set_status(response.status());
        }
        self.response_tx.take().is_some_and(|response_tx| response_tx.send((response, outcome)).is_ok())
    }
}
