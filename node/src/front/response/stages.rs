//! The stages that a response passes through at its entry node, in order.

use super::rescue::Rescued;
use super::{errors, resume};
use crate::front::record::RequestRecord;
use crate::front::request::origin::add_cors_headers;
use crate::front::request::read::ParsedRequest;
use crate::front::state::{Front, OpenStreamGuard};
use crate::front::tool_lists::ToolView;
use crate::router::RouteError;
use hyper::header::{CONNECTION, HeaderValue};
use hyper::{StatusCode, Version};
use proto::core::routing::Hop;
use proto::wire::{Reason, Refusal};
use ringway_config::Endpoint;
use ringway_http::body::while_streaming;
use ringway_http::headers::HOPS;
use ringway_http::response::{DelayedByTakeover, Response};
use ringway_telemetry::{ANSWERED, ServedBy, request_context};
use std::pin::pin;
use std::time::Duration;

/// The result of reading a request.
#[allow(clippy::large_enum_variant)] // boxing would cost an allocation per call
pub(in crate::front) enum Admitted {
    Request(ParsedRequest),
    /// This node's own response, and its outcome label for the metrics.
    Answered(Response, &'static str),
}

impl Front {
    /// Gets the response to a request, and passes it through every stage.
    pub(in crate::front) async fn respond(&self, admitted: Admitted, record: &mut RequestRecord) -> Response {
        let mut tool_view = None;
        let (mut response, mut outcome) = match admitted {
            Admitted::Answered(response, outcome) => (response, outcome),
            Admitted::Request(parsed) => 'routed: {
                tool_view = ToolView::for_request(&parsed);
                let endpoint = parsed.request.endpoint();
                if endpoint == Endpoint::Messages {
                    break 'routed Box::pin(self.handle_sse_post(parsed, record.calls.take())).await;
                }
                let ParsedRequest { request, calls, without_session, client, api_key, .. } = parsed;
                // Pinned in place, because `select!` would move this 3 KiB future.
                let mut routed = pin!(async {
                    if let Some(from) = resume::resumption(&request).filter(|_| endpoint != Endpoint::Sse) {
                        return Ok(Box::pin(self.resume(request, from)).await);
                    }
                    let response = self.router.run(&request, Hop::Entry).await?;
                    if endpoint == Endpoint::Sse {
                        return Ok(self.wrap_sse_stream(response, request));
                    }
                    // 1. Keep a subscription alive.
                    let response = self.keep_subscribed(response, &request, api_key);
                    // 2. Buffer a short response, so that a broken one can be replaced.
                    Ok(match self.rescue(response, &request, &calls, without_session).await? {
                        Rescued::Response(response) => response,
                        // 3. Let an event stream outlive its owner.
                        Rescued::Events(head, body) => self.continue_events(head, body, request, &calls),
                    })
                });
                let result = tokio::select! {
                    biased;
                    result = &mut routed => result,
                    // Respond before the drain closes the connection.
                    () = self.drain_signal.aborted() => Err(RouteError::Refused(Refusal::maybe_run(Reason::OwnerBroke))),
                };
                // 4. Complete an upgrade, or turn a failure into an error response.
                match result {
                    Ok(response) => (self.complete_upgrade(response, client), ANSWERED),
                    Err(failure) => errors::failure(&failure, &calls, &self.metrics),
                }
            }
        };
        // 5. Hide tools in lists.
        if let Some(view) = tool_view.filter(|_| outcome == ANSWERED) {
            (response, outcome) = Box::pin(view.apply(response, &self.latest_routes, &self.metrics)).await;
        }
        // 6. Add headers.
        if let Some(origin) = record.origin.take() {
            add_cors_headers(&mut response, origin);
        }
        self.close_if_leaving(&mut response, record.version);
        // 7. Count, log and trace the request.
        let took = self.report(&mut response, outcome, record);
        // 8. Follow the body to its end, for the calls' outcomes and the gauge of open streams.
        let open = || OpenStreamGuard::new(self.metrics.clone());
        match record.calls.take() {
            Some(calls) => calls.track_response(response, took, open),
            None => response.map(|body| while_streaming(body, open)),
        }
    }

    /// Asks the client to reconnect elsewhere if this node drains or is stranded. HTTP/2 uses GOAWAY for that.
    fn close_if_leaving(&self, response: &mut Response, version: Version) {
        let is_leaving = self.drain_signal.has_begun() || self.cluster.is_stranded();
        if is_leaving && version <= Version::HTTP_11 && response.status() != StatusCode::SWITCHING_PROTOCOLS {
            response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        }
    }

    /// Reports a request to the metrics, the log and its span. Returns the time until the response head.
    fn report(&self, response: &mut Response, outcome: &'static str, record: &mut RequestRecord) -> Duration {
        let RequestRecord { route_index, started, method, span, trace, .. } = record;
        let was_forwarded = response.headers().get(HOPS).is_some_and(|hops| hops == "1");
        let way = match response.extensions_mut().remove::<DelayedByTakeover>() {
            _ if outcome != ANSWERED => ServedBy::Refused,
            Some(DelayedByTakeover) => ServedBy::Takeover,
            None if was_forwarded => ServedBy::Forwarded,
            None => ServedBy::Local,
        };
        let took = started.elapsed();
        self.requests.count(*route_index, outcome, was_forwarded, way, took);
        let path = || route_index.map_or("", |at| self.routes[at].path.as_str());
        if let Some(trace) = trace {
            let status = response.status().as_u16();
            let ms = took.as_secs_f64() * 1e3;
            let trace = trace.as_deref().unwrap_or_default();
            tracing::debug!(%method, route = path(), status, outcome, way = way.as_str(), ms, trace, "request");
        }
        if let Some(mut span) = span.take() {
            span.set_request(method, path());
            span.set_attribute("ringway.way", way.as_str());
            span.end_with(response);
        }
        request_context::release_message();
        took
    }
}
