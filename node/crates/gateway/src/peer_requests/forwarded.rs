//! Serves a client's request that another node has forwarded to this one as the session's owner.

use super::{PeerRequests, plain, write_failure};
use crate::routed_request;
use crate::routed_request::hop_encoding;
use crate::routed_request::{Affinity, AffinityError, ForwardHistory, RoutedRequest};
use crate::router::RouteError;
use bytes::Bytes;
use hyper::{Method, StatusCode};
use proto::wire::{self, CodecError, NotHere, NotHereReason, Reason, Refusal, RequestKind, StreamCode};
use ringway_cluster::version;
use ringway_config::{Protocol, Route};
use ringway_decisions::routing::Hop;
use ringway_http::body::BodyStream;
use ringway_http::budget::yield_if_large;
use ringway_http::headers::Headers;
use ringway_http::join::split_small_body;
use ringway_http::payload::RequestBody;
use ringway_http::read_more::FIRST_READ_LEN;
use ringway_http::response::{Response, ResponseHead};
use ringway_http::upgrade;
use ringway_log::{RequestContext, request_context};
use ringway_mcp as mcp;
use ringway_peer::{
    Frame, FrameError, FrameReader, FrameWriter, StreamStopReason, encode_headers, framed_body,
};
use ringway_runtime::out_of_line;
use ringway_traces::{SpanKind, TRACEPARENT};
use std::pin::pin;
use std::sync::atomic::Ordering;
use tokio_util::sync::CancellationToken;

impl PeerRequests {
    pub(super) async fn handle_forward(&self, frame: &Frame, reader: FrameReader, writer: FrameWriter) {
        let forward = match frame.read::<wire::ForwardHead<'_>>() {
            Ok(forward) => forward,
            Err(error) => {
                self.log_undecodable(&error, "unreadable request from another node");
                return writer.reset(StreamCode::Malformed);
            }
        };
        if let (Some(replica), wire::ForwardAffinity::Pinned) = (forward.replica, forward.affinity) {
            return out_of_line(|| self.serve_replica(&forward, replica, reader, writer)).await;
        }
        let context = RequestContext::new(forward.client);
        context.scope(pin!(self.serve_forward(&forward, reader, writer))).await; // pinned, so that it is not moved
    }

    async fn serve_forward(&self, forward: &wire::ForwardHead<'_>, reader: FrameReader, writer: FrameWriter) {
        match self.decode_request(forward, reader).await {
            Ok(Ok((mut request, hop))) => {
                let span = self.traces.child(request.headers.get_all(TRACEPARENT), SpanKind::Server, "serve");
                if let Some(span) = &span {
                    span.inject(&mut request.headers);
                }
                self.serve(&mut request, hop, forward.copies, writer).await;
                drop(span);
            }
            Ok(Err(failure)) => out_of_line(|| write_failure(writer, &failure)).await,
            Err(error) => {
                self.log_undecodable(&error, "unreadable request from another node");
                writer.reset(StreamCode::Malformed);
            }
        }
    }

    /// Decodes a forwarded request. The inner error says why this node does not serve it.
    async fn decode_request(
        &self,
        forward: &wire::ForwardHead<'_>,
        mut reader: FrameReader,
    ) -> Result<Result<(RoutedRequest, Hop), RouteError>, FrameError> {
        let route = match forward.affinity {
            wire::ForwardAffinity::Session => self.backends.route(forward.route),
            wire::ForwardAffinity::Open | wire::ForwardAffinity::Key | wire::ForwardAffinity::Pinned => {
                self.backends.current_route(forward.route)
            }
        };
        let Some(route) = route else {
            return Ok(Err(RouteError::NotHere(NotHere { hint: None, why: NotHereReason::NoRoute })));
        };
        request_context::set_route(&route);
        if let wire::Caller::Known(caller) = forward.caller {
            request_context::set_caller(caller);
        }

        let is_caller_known = route.auth.is_none() || matches!(forward.caller, wire::Caller::Known(_));
        if !is_caller_known && forward.affinity != wire::ForwardAffinity::Session {
            // The entry node has no authentication configured for this route. Session ids carry their own caller.
            return Ok(Err(RouteError::NotHere(NotHere { hint: None, why: NotHereReason::NoRoute })));
        }

        let cluster = &self.cluster;
        let mut headers = Headers::from_unchecked(&forward.headers);
        let is_upgrade = upgrade::is_upgrade_request(&headers);
        let is_framed = forward.plain_client.is_some_and(|client| client.is_body_framed);
        let body = match route.protocol {
            // The nodes' configurations differ.
            Protocol::Mcp if is_framed => {
                return Ok(Err(RouteError::NotHere(NotHere { hint: None, why: NotHereReason::NoRoute })));
            }
            Protocol::Mcp => {
                let Some(body) = reader.read_to_end(route.body_len_max).await? else {
                    tracing::warn!("refused a forwarded request: max_buffered_bytes is reached");
                    let may_have_run = forward.may_have_run || forward.copies > 0;
                    return Ok(Err(RouteError::Refused(Refusal::Undelivered {
                        reason: Reason::Overloaded,
                        may_have_run,
                    })));
                };
                yield_if_large(body.len()).await;
                RequestBody::Buffered(body)
            }
            // The client's data follows once the upgrade is accepted.
            Protocol::Http if is_upgrade => RequestBody::streaming(reader.into_body()),
            Protocol::Http if is_framed => RequestBody::streaming(framed_body::decode(reader.into_body())),
            Protocol::Http => reader.into_payload().await?,
        };

        request_context::set_session(&headers);
        if let RequestBody::Buffered(body) = &body {
            request_context::set_message(body, ringway_mcp::called_tool);
        } else if forward.affinity == wire::ForwardAffinity::Pinned {
            return Err(FrameError::Truncated); // only MCP requests are pinned, and their bodies are buffered
        }

        let affinity = match self.verify_affinity(forward, &route, &headers, &body) {
            Ok(affinity) => affinity,
            Err(failure) => return Ok(Err(failure)),
        };

        let mut method = Method::from_bytes(forward.method.as_bytes()).map_err(|_| FrameError::Truncated)?;
        let directive = hop_encoding::take_directive(forward, &mut method, &mut headers);
        hop_encoding::attach_caller_values(forward, &mut headers);
        let request = RoutedRequest {
            route,
            affinity,
            kind: forward.kind,
            uid: forward.uid,
            received_at: hop_encoding::received_at(forward),
            sent: ForwardHistory::for_forwarded(forward.may_have_run),
            caller: forward.caller,
            client_ip: forward.client,
            directive,
            method,
            target: forward.target.to_owned(),
            headers,
            body,
            is_valid_json: false,
            client_link: forward.plain_client.map(plain::client_link),
        };
        let same_view = cluster.topology().view.fingerprint() == forward.view;
        Ok(Ok((request, Hop::Forwarded { same_view })))
    }

    /// Derives the affinity of a forwarded request again, with this node's own keys and configuration.
    fn verify_affinity(
        &self,
        forward: &wire::ForwardHead<'_>,
        route: &Route,
        headers: &Headers,
        body: &RequestBody,
    ) -> Result<Affinity, RouteError> {
        let &wire::ForwardHead { target, caller, .. } = forward;
        match forward.affinity {
            wire::ForwardAffinity::Open => Ok(Affinity::Open),
            wire::ForwardAffinity::Session => {
                match routed_request::verify_session(route, headers, &self.cluster.seal_keys(), caller) {
                    Ok(id) => Ok(Affinity::Session(id)),
                    Err(AffinityError::Gone(why)) => Err(RouteError::Refused(Refusal::Gone(why))),
                    Err(AffinityError::NeedsNewerVersion | AffinityError::NoSession) => {
                        version::warn_newer_version(&self.cluster.topology(), "a session id");
                        Err(RouteError::Refused(Refusal::not_run(Reason::OwnerUnreachable)))
                    }
                }
            }
            wire::ForwardAffinity::Key => {
                Ok(routed_request::client_affinity(route, target, headers, caller, forward.client))
            }
            wire::ForwardAffinity::Pinned => {
                let not_mine = RouteError::NotHere(NotHere { hint: None, why: NotHereReason::NotMine });
                let RequestBody::Buffered(body) = body else { return Err(not_mine) };
                routed_request::pinned_affinity(
                    route,
                    target,
                    headers,
                    body,
                    &self.cluster.seal_keys(),
                    caller,
                )
                .ok_or(not_mine)
            }
        }
    }

    async fn serve(&self, request: &mut RoutedRequest, hop: Hop, copies: u8, writer: FrameWriter) {
        if request.is_kept() {
            return self.serve_call(request, hop, copies, writer).await;
        }
        if let Some(link) = request.client_link.clone() {
            return out_of_line(|| self.serve_plain(request, &link, hop, writer)).await;
        }
        out_of_line(|| self.serve_untracked(request, hop, writer)).await;
    }

    /// Runs a request that ends with its hop.
    async fn serve_untracked(&self, request: &mut RoutedRequest, hop: Hop, writer: FrameWriter) {
        let outcome = tokio::select! {
            // Checked first: a request cancelled before it was read must not start.
            biased;
            stopped = writer.stopped() => return log_stopped(stopped),
            outcome = self.run(request, hop) => outcome,
        };
        match outcome {
            Ok(response) => {
                let is_standalone = request.route.speaks_mcp()
                    && is_standalone_stream(&request.method, request.kind, &response);
                self.write_response(response, is_standalone, writer).await;
            }
            Err(failure) => out_of_line(|| write_failure(writer, &failure)).await,
        }
    }

    /// Runs a request and frees its body, since only the entry node resends requests.
    pub(super) async fn run(&self, request: &mut RoutedRequest, hop: Hop) -> Result<Response, RouteError> {
        let outcome = self.router.run(request, hop).await;
        request.body.release();
        request_context::release_message();
        outcome
    }

    /// Encodes a response head. A small `body` is moved behind it.
    fn head_frame(
        &self,
        mut head: ResponseHead,
        body: &mut BodyStream,
        writer: &FrameWriter,
    ) -> Result<Bytes, CodecError> {
        hop_encoding::encode_response(&mut head);
        let head = self.wire_head(&head, body);
        writer.encode_with_body(&head, body)
    }

    #[inline]
    pub(super) fn wire_head<'a>(
        &self,
        head: &'a ResponseHead,
        body: &BodyStream,
    ) -> wire::ForwardResponseHead<'a> {
        let cluster = &self.cluster;
        wire::ForwardResponseHead {
            view: cluster.topology().view.fingerprint(),
            sessions: cluster.sessions().load(Ordering::Relaxed),
            status: head.status.as_u16(),
            headers: encode_headers(&head.headers),
            upstream: request_context::upstream(),
            // A small body shares the head's write, and the entry node would not gather a very large one.
            is_body_ready: body
                .as_full()
                .is_some_and(|body| (1..=FIRST_READ_LEN).contains(&split_small_body(body).1.len())),
            is_body_framed: false,
        }
    }

    pub(super) async fn write_response(
        &self,
        response: Response,
        is_standalone: bool,
        mut writer: FrameWriter,
    ) {
        // Standalone streams and upgraded connections never end by themselves.
        let is_endless = is_standalone || response.status() == StatusCode::SWITCHING_PROTOCOLS;
        let (head, mut body) = response.into_parts();
        let Ok(frame) = self.head_frame(head, &mut body, &writer) else {
            return writer.reset(StreamCode::Malformed);
        };
        if writer.write_chunk(frame).await.is_err() {
            return;
        }
        if is_endless {
            // A small separate task, because this one is sized for any request and the stream may last for hours.
            self.background_tasks.spawn(write_body(body, writer, Some(self.draining.clone())));
        } else {
            write_body(body, writer, None).await;
        }
    }
}

pub(super) fn is_standalone_stream(method: &Method, kind: RequestKind, response: &Response) -> bool {
    (method == Method::GET || kind == RequestKind::Listens) && mcp::is_event_stream(response.headers())
}

/// Streams `body` to the entry node. `draining` cuts off an endless body.
pub(super) async fn write_body(body: BodyStream, writer: FrameWriter, draining: Option<CancellationToken>) {
    let stopped = writer.stopped();
    tokio::select! {
        () = writer.write_body(body, draining.as_ref()) => {}
        // Dropping the body cancels the upstream's request.
        stopped = stopped => log_stopped(stopped),
    }
}

pub(super) fn log_stopped(stopped: StreamStopReason) {
    match stopped {
        StreamStopReason::ByCode(code) => tracing::debug!(%code, "client disconnected"),
        StreamStopReason::ConnectionLost => tracing::debug!("the connection to the entry node broke"),
        StreamStopReason::Acknowledged => {}
    }
}
