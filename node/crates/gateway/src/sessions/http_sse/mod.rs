//! Sessions of HTTP+SSE clients (2024-11-05), which read one stream and POST their messages separately. To its upstream
//! such a session is like any other; the upstream's responses go into the session's [`outbox`], which the client reads.
//! The session lives as long as that stream is read: when the owner is lost, the entry node reattaches it to the next
//! owner.
//!
//! A POST gets its response as soon as the upstream accepts the message. That response's body summarizes how the calls
//! ended, and either ends once the reply is in the outbox or breaks. So the entry node knows if the client is waiting
//! for a reply that will not come.

mod authorization;
mod awaited;
mod listen;
mod listener;
pub(crate) mod outbox;
mod replies;
mod requests;

use super::create::first_record;
use super::deps::SessionDeps;
use crate::backends::Proxy;
use crate::callers::stream_credential::LatestAuth;
use crate::routed_request::{Affinity, Directive, RoutedRequest};
use crate::sessions::create::{NewSession, SessionCreator};
use crate::sessions::exchange::Exchange;
use crate::sessions::http_sse::requests::post_headers;
use crate::timers::{CANCELLED_REPLY_WAIT, SSE_END_RETRY, UNREAD_TIME_MAX};
pub(super) use outbox::Outbox;
use ringway_config::Route;

use super::responses::buffered_body;
use super::table::live::{LiveSession, SessionGuard};
use crate::backends::results::READ_LEN_MAX;
use awaited::Interest;
use bytes::Bytes;
use http_body_util::{BodyExt, Limited};
use hyper::{Method, StatusCode};
use proto::id::{Nonce, SessionId};
use proto::wire::{GoneReason, Reason, Refusal};
use replies::Delivery;
use ringway_http::body::with_guard;
use ringway_http::headers::{Headers, LAST_EVENT_ID, SESSION_ID};
use ringway_http::payload::RequestBody;
use ringway_http::response::Response;
use ringway_log::request_context::with_current;
use ringway_mcp as mcp;
use ringway_mcp::{Calls, IdHash, MessageInfo};
use std::sync::Arc;
use std::time::Duration;

/// Limit on one client's messages in flight, each of up to 4 MiB. Nothing else limits them, since a POST returns before
/// its message is handled.
const CALLS_MAX: u32 = 128;
/// Marks an entry node's DELETE that must not interrupt calls.
pub(crate) const REVOKED_QUERY: &str = "?revoked";

/// Serves HTTP+SSE clients by acting as a Streamable HTTP client for each.
#[derive(Debug)]
pub(super) struct LegacySse {
    pub(super) deps: SessionDeps,
    pub(super) auth: LatestAuth,
    pub(super) proxy: Proxy,
    pub(super) creator: Arc<SessionCreator>,
    pub(super) exchange: Arc<Exchange>,
}

impl LegacySse {
    /// Serves one request of an HTTP+SSE client.
    pub(in crate::sessions) async fn serve(
        self: &Arc<Self>,
        request: &RoutedRequest,
        id: &SessionId,
    ) -> Result<Response, Refusal> {
        if let Some(scope) = request.route.account().filter(|_| request.method == Method::POST) {
            super::accounts::follow(&self.deps, scope, request, id).await;
        }
        let guard = self.deps.table.acquire(id.nonce, request.method == Method::GET);
        let guard = guard.filter(|_| self.deps.cluster.is_leased()).ok_or(Refusal::not_run(Reason::Moved))?;
        let outbox = self.outbox(&guard.live, id, &request.headers);
        match request.method {
            Method::GET => Ok(stream_response(request, &outbox, guard)),
            Method::POST if request.directive == Some(Directive::SendToClient) => {
                send_to_client(request, &outbox)
            }
            Method::POST => Box::pin(self.send_message(request, id, guard, &outbox)).await,
            // The count includes this request.
            Method::DELETE if request.target.ends_with(REVOKED_QUERY) && guard.live.calls() > 1 => {
                outbox.authorization.revoke();
                Ok(accepted_response())
            }
            // The entry node reports that the client's stream has ended.
            Method::DELETE => {
                drop(guard);
                Box::pin(self.end_session(id.nonce, GoneReason::Deleted)).await;
                Ok(accepted_response())
            }
            _ => Err(Refusal::not_run(Reason::UpstreamInvalid)), // no node sends this
        }
    }

    /// Opens a session before its upstream is chosen, which happens on the client's `initialize`. The id therefore
    /// names no upstream.
    pub(in crate::sessions) async fn open(
        self: &Arc<Self>,
        request: &RoutedRequest,
    ) -> Result<Response, Refusal> {
        let (reservation, client_permit) = self.creator.reserve(request).await?;
        let insert = |id: &SessionId| {
            let record = first_record(&request.route, id, 1, &[]);
            self.deps.table.insert_if_unknown(id.birth.opener, record, request.route.clone(), None);
            let guard = self.deps.table.acquire(id.nonce, true)?;
            // From here on, the session ends by itself if its client disconnects during the opening.
            self.outbox(&guard.live, id, &request.headers).listener.set_reservation(reservation);
            Some(guard)
        };
        let NewSession { id, sealed, guard } = self
            .creator
            .create_session(
                request,
                self.creator.draw_nonce(request),
                None,
                Default::default(),
                client_permit,
                insert,
            )
            .await?;
        self.creator.record_opened(&request.route);

        let outbox = self.outbox(&guard.live, &id, &request.headers);
        let mut response = stream_response(request, &outbox, guard);
        response.headers_mut().insert(SESSION_ID, sealed);
        Ok(response)
    }

    /// Returns the session's outbox, creating it and its supervising task on first use.
    fn outbox(self: &Arc<Self>, live: &Arc<LiveSession>, id: &SessionId, headers: &Headers) -> Arc<Outbox> {
        let mut is_new = false;
        let outbox = live.outbox.get_or_init(|| {
            is_new = true;
            let record = self.deps.table.record(live.nonce);
            Arc::new(Outbox::new(record.map_or(1, |record| record.epoch)))
        });
        if live.is_gone() {
            outbox.close();
        }
        if is_new {
            outbox.authorization.present(headers);
            ringway_runtime::spawn(self.clone().supervise(id.clone(), live.route(), outbox.clone()));
            if live.upstream.is_some() || self.is_initialized(live.nonce) {
                outbox.listener.start(headers); // an initialized session taken over from another node
            }
        }
        outbox.clone()
    }

    /// Reads the upstream's standalone stream, and ends the session when its client is gone.
    async fn supervise(self: Arc<Self>, id: SessionId, route: Arc<Route>, outbox: Arc<Outbox>) {
        tokio::select! {
            () = outbox.wait_unread_for(UNREAD_TIME_MAX) => {}
            () = listen::listen(&self.exchange, &id, &route, &outbox) => {}
            () = self.wait_until_abandoned(id.nonce, &route, &outbox) => {
                return self.end_session(id.nonce, GoneReason::Expired).await;
            }
        }
        while !outbox.is_closed() {
            if self.deps.cluster.is_leased() {
                return self.end_session(id.nonce, GoneReason::Expired).await;
            }
            tokio::time::sleep(SSE_END_RETRY).await; // another node may own the session now
            outbox.wait_unread_for(UNREAD_TIME_MAX).await;
        }
    }

    /// Waits until the client has had no valid token for the idle timeout, and no call is running.
    async fn wait_until_abandoned(&self, nonce: Nonce, route: &Route, outbox: &Outbox) {
        loop {
            Box::pin(outbox.authorization.wait_until_abandoned(&self.auth, route)).await;
            let is_idle = self.deps.table.acquire(nonce, true).is_some_and(|guard| guard.live.calls() == 0);
            if is_idle && self.deps.cluster.is_leased() {
                break;
            }
        }
    }

    async fn end_session(&self, nonce: Nonce, why: GoneReason) {
        let Some(live) = self.deps.table.end(nonce, why) else { return };
        self.deps.replicator.replicate_end(nonce, why).await;
        self.deps.backends.spawn_deletes(live.delete_request());
    }

    /// Sends one message of the client to the upstream.
    async fn send_message(
        self: &Arc<Self>,
        request: &RoutedRequest,
        id: &SessionId,
        guard: SessionGuard,
        outbox: &Arc<Outbox>,
    ) -> Result<Response, Refusal> {
        let RequestBody::Buffered(body) = &request.body else {
            return Err(Refusal::not_run(Reason::UpstreamInvalid)); // never on an MCP route
        };
        let message = mcp::peek(body, true).map_err(|_| Refusal::not_run(Reason::UpstreamInvalid))?;
        // Leaves room for an answer or a cancellation for each call.
        let limit = if matches!(message.calls, Calls::None) { 2 * CALLS_MAX } else { CALLS_MAX };
        if guard.live.calls() > limit {
            return Err(Refusal::not_run(Reason::Overloaded));
        }
        outbox.listener.update_headers(&request.headers);
        outbox.authorization.present(&request.headers);

        let mut interest = outbox.awaited.add(&message.calls);
        if matches!(message.calls, Calls::None)
            && mcp::Message::parse(body.clone())
                .is_ok_and(|message| message.method() == mcp::Method::Cancelled)
            && let Some(call) = mcp::value_at(body, mcp::edit::CANCELLED_ID)
        {
            outbox.awaited.give_up(IdHash::from_json(call.as_bytes()), CANCELLED_REPLY_WAIT);
        }

        let is_initialize = message.method == mcp::Method::Initialize;
        // `initialize` may run twice: a second upstream session is harmless.
        if request.sent.may_have_run()
            && !is_initialize
            && !self.exchange.record_updater.may_run_again(request, id.nonce)
        {
            return Err(Refusal::maybe_run(Reason::OwnerLost));
        }

        let affinity = Affinity::Session(Arc::new(id.clone()));
        let headers = post_headers(&request.headers, outbox.listener.version());
        let upstream_request = request.derive(
            affinity,
            request.route.mcp_path(&request.target).to_owned(),
            headers,
            body.clone(),
        );
        let sending = async {
            if is_initialize {
                let (response, is_attached) = self.creator.attach(&upstream_request, &guard.live).await?;
                if is_attached {
                    outbox.listener.release_reservation();
                }
                Ok(response)
            } else if guard.live.upstream.is_none() && !self.is_initialized(id.nonce) {
                // The upstream decides whether it needs a session.
                self.proxy.forward(&upstream_request).await
            } else {
                self.exchange.serve(&upstream_request, id).await
            }
        };
        let response = tokio::select! {
            response = Box::pin(sending) => response?,
            () = &mut interest => return Ok(accepted_response()),
        };
        self.deliver_response(upstream_request, id, message, response, (guard, interest), outbox.clone())
            .await
    }

    fn is_initialized(&self, nonce: Nonce) -> bool {
        self.deps.table.record(nonce).is_some_and(|record| !record.initialize.is_empty())
    }

    /// Delivers the upstream's response to the client's stream. The POST's own response only confirms acceptance.
    async fn deliver_response(
        self: &Arc<Self>,
        upstream_request: RoutedRequest,
        id: &SessionId,
        message: MessageInfo,
        response: Response,
        guards: (SessionGuard, Interest),
        outbox: Arc<Outbox>,
    ) -> Result<Response, Refusal> {
        let status = response.status();
        let expects_reply = !matches!(message.calls, Calls::None);
        if !status.is_success() {
            let is_auth_error = matches!(status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN);
            if !expects_reply || is_auth_error {
                return Ok(response);
            }
            let unknown_outcome = Refusal::maybe_run(Reason::UpstreamStatus(status.as_u16()));
            let body = Limited::new(response.into_body(), READ_LEN_MAX).collect().await;
            let error =
                body.ok().and_then(|body| mcp::copy_error_for_calls(&body.to_bytes(), &message.calls));
            let error = error.ok_or(unknown_outcome)?;
            for error in replies::split_messages(&error) {
                if !outbox.put(&error).await {
                    return Err(unknown_outcome);
                }
            }
            return Ok(accepted_response());
        }

        if !expects_reply {
            // The first accepted message without a reply is `notifications/initialized`; from then on the server may
            // send its own messages.
            outbox.listener.start(&upstream_request.headers);
            return Ok(accepted_response());
        }

        let delivery = Delivery::new(outbox, message.calls, message.method == mcp::Method::Initialize);
        let task = ringway_runtime::spawn(with_current(delivery.run(
            self.exchange.clone(),
            upstream_request,
            id.clone(),
            response,
            guards,
        )));
        Ok(accepted_response().map(|_| replies::completion_body(task)))
    }
}

/// Puts a node's own messages, such as the error for a lost call, on the client's stream.
fn send_to_client(request: &RoutedRequest, outbox: &Outbox) -> Result<Response, Refusal> {
    for message in replies::split_messages(&Bytes::copy_from_slice(buffered_body(request))) {
        let mut call = None;
        mcp::summarize(&message, |summary| call = summary.response_id());
        // The server's reply may have come just ahead of a timeout.
        if !call.is_some_and(|call| outbox.awaited.is_answered(call)) && !outbox.try_put(&message) {
            return Err(Refusal::not_run(Reason::Overloaded));
        }
        if let Some(call) = call {
            outbox.awaited.give_up(call, Duration::ZERO);
        }
    }
    Ok(accepted_response())
}

/// Returns the event stream that the client reads.
fn stream_response(request: &RoutedRequest, outbox: &Arc<Outbox>, guard: SessionGuard) -> Response {
    let after = request.headers.get(LAST_EVENT_ID).and_then(|id| id.to_str().ok());
    mcp::event_stream_response(with_guard(outbox.read(after), guard))
}

fn accepted_response() -> Response {
    mcp::empty_response(StatusCode::ACCEPTED)
}
