//! Requests the rest of a session's stream from the session's present owner.

use super::Resumer;
use crate::front::response::events::ResumePoint;
use crate::front::state::Front;
use crate::routed_request::{Affinity, ForwardHistory, RoutedRequest};
use crate::router::{RouteError, Router};
use crate::sessions::event_ids::{gap_id, opens_notification_stream};
use bytes::Bytes;
use hyper::{Method, header};
use proto::id::Tag;
use proto::wire::{Reason, Refusal, RequestKind};
use ringway_cluster::Cluster;
use ringway_decisions::routing::Hop;
use ringway_http::body::full;
use ringway_http::headers::{EVENT_STREAM, LAST_EVENT_ID};
use ringway_http::payload::RequestBody;
use ringway_http::response::Response;
use ringway_mcp as mcp;
use std::sync::Arc;
use std::time::Duration;

/// Resumes a stream by sending the session's request through the router again.
pub(in crate::front) struct RouterResumer {
    router: Arc<Router>,
    cluster: Arc<Cluster>,
    request: RoutedRequest,
    /// The original call, while `request` is the GET that resumes its stream.
    call: Option<Box<RoutedRequest>>,
    is_released: bool,
}

impl RouterResumer {
    /// Returns `None` unless the request belongs to a session, since only sessions get a new owner.
    pub(super) fn new(front: &Front, mut request: RoutedRequest) -> Option<Self> {
        let Affinity::Session(_) = request.affinity else { return None };
        if request.method == Method::GET {
            request.headers.shrink_to_fit(); // copied only for requests that may wait long
        }
        let (router, cluster) = (front.router.clone(), front.cluster.clone());
        Some(Self { router, cluster, request, call: None, is_released: false })
    }
}

impl Resumer for RouterResumer {
    async fn attempt(mut self, from: ResumePoint) -> (Self, Result<Response, RouteError>) {
        if let (ResumePoint::After(_), Affinity::Session(id)) = (&from, &self.request.affinity)
            && self.request.method == Method::POST
            && !self.request.body.is_consumed()
        {
            self.call =
                Some(Box::new(self.request.copy(Affinity::Session(id.clone()), self.cluster.next_uid())));
        }

        make_resume_request(&mut self.request, from, self.cluster.next_uid());
        if self.request.body.is_consumed() {
            return (self, Err(RouteError::Refused(Refusal::maybe_run(Reason::OwnerLost))));
        }

        let result = match self.router.run(&self.request, Hop::Entry).await {
            Ok(response) => into_event_stream(response).await,
            failure => failure,
        };
        (self, result)
    }

    fn release_request(&mut self) {
        if !std::mem::replace(&mut self.is_released, true) {
            self.request.body.release();
        }
    }

    fn restore_call(&mut self) -> bool {
        let Some(call) = self.call.take() else { return false };
        self.request = RoutedRequest { sent: ForwardHistory::for_forwarded(true), ..*call };
        true
    }

    fn sender_of(&self, response: &Response) -> Option<Tag> {
        self.request.sent.sender_of(response.headers())
    }

    /// A merger takes any ticket, and only then learns whether its member still has the call.
    fn may_accept_lost_call(&self) -> bool {
        self.request.route.is_merged()
    }

    fn takeover_time_max(&self) -> Duration {
        self.cluster.takeover_time_max()
    }

    fn is_stranded(&self) -> bool {
        self.router.is_stranded_for(&self.request)
    }
}

/// Converts a single JSON response into the event that the client waits for.
async fn into_event_stream(response: Response) -> Result<Response, RouteError> {
    let is_message = response.headers().get(header::CONTENT_TYPE).is_some_and(|media_type| {
        media_type.to_str().is_ok_and(|media_type| media_type.starts_with("application/json"))
    });
    if !is_message || !response.status().is_success() {
        return Ok(response);
    }
    let (mut head, body) = response.into_parts();
    let lost = |_| RouteError::Refused(Refusal::maybe_run(Reason::OwnerBroke));
    let message = mcp::collect_response(body).await.map_err(lost)?;
    head.headers.insert(header::CONTENT_TYPE, EVENT_STREAM);
    Ok(Response::from_parts(head, full(mcp::format_event(&mcp::to_single_line(message)))))
}

/// Turns a request into the GET that resumes its event stream (2025-11-25, transports, "Resumability"). If nothing was
/// received yet, the request is resent under its old `uid` instead, so that its owner does not run it twice.
pub(super) fn make_resume_request(request: &mut RoutedRequest, from: ResumePoint, uid: u64) {
    if matches!(from, ResumePoint::Resend) {
        return;
    }
    if request.method != Method::GET {
        request.method = Method::GET;
        request.body = RequestBody::Buffered(Bytes::new());
        request.kind = RequestKind::Resumes;
        request.headers.remove(header::CONTENT_TYPE);
        request.headers.remove(header::CONTENT_LENGTH);
        request.headers.insert(header::ACCEPT, EVENT_STREAM);
    }

    request.uid = uid;
    request.sent = ForwardHistory::default();
    match from {
        ResumePoint::After(id) => request.headers.insert(LAST_EVENT_ID, id),
        ResumePoint::NewStream
            if opens_notification_stream(request) && !request.headers.contains_key(LAST_EVENT_ID) =>
        {
            request.headers.insert(LAST_EVENT_ID, gap_id())
        }
        ResumePoint::Resend | ResumePoint::NewStream => {} // keeps the client's own Last-Event-ID, if any
    }
}
