//! The stages that a response passes through at its entry node, in order.

use super::events::RECONNECT_HINT;
use super::kept::ClientCall;
use super::rescue::{self, UsableResponse};
use super::slow::StreamOffer;
use super::{deadline, errors, failure_watch, notifications, resume};
use crate::callers::stream_credential::StreamCredential;
use crate::failures::{Failure, FailureReason};
use crate::front::calls::CallTracker;
use crate::front::record::RequestRecord;
use crate::front::request::origin::add_cors_headers;
use crate::front::request::read::ParsedRequest;
use crate::front::sessionless::is_sessionless_merged_request;
use crate::front::state::{Front, OpenStreamGuard};
use crate::front::tool_lists::{ResponseKind, ToolView};
use crate::kept_calls::CallKey;
use crate::router::RouteError;
use crate::sessions::event_ids::opens_notification_stream;
use hyper::header::{CONNECTION, CONTENT_LENGTH, HeaderValue};
use hyper::{Method, StatusCode, Version};
use proto::wire::{Reason, Refusal};
use ringway_config::Endpoint;
use ringway_decisions::routing::Hop;
use ringway_http::body::{full, until, with_guard, with_prefix};
use ringway_http::headers::HOPS;
use ringway_http::payload::RequestBody;
use ringway_http::response::{DelayedByTakeover, Response};
use ringway_log::request_context;
use ringway_mcp::{MessageSummary, event_stream_response, sole_message};
use ringway_metrics::{ANSWERED, ServedBy};
use ringway_runtime::out_of_line;
use std::pin::pin;
use std::time::Duration;

/// A response before the stages for `call_timeout` and tool rules.
enum Routed {
    /// One complete message, which neither stage would change.
    Final(Response),
    Unread(Response),
}

impl Routed {
    /// Classifies a response by its only message, and records the call's outcome if the client will get that message.
    fn read(
        response: Response,
        message: &MessageSummary,
        filter: Option<ResponseKind>,
        tracker: Option<&mut CallTracker>,
    ) -> Self {
        if filter.is_some_and(|kind| kind != ResponseKind::Call || message.is_tool_list()) {
            return Self::Unread(response);
        }
        if let Some(tracker) = tracker {
            tracker.record_sole_message(message);
        }
        Self::Final(response)
    }
}

impl Front {
    /// Gets the response to a request, and passes it through the first stages. Also returns the outcome label for the
    /// metrics. An endless response ends with `credential`. `offer` is `None` for a merged route's request to its member.
    pub(in crate::front) async fn respond(
        &self,
        parsed: ParsedRequest,
        credential: Option<Box<StreamCredential>>,
        offer: Option<&StreamOffer>,
        record: &mut RequestRecord<'_>,
    ) -> (Response, &'static str) {
        let endpoint = parsed.request.endpoint();
        if endpoint == Endpoint::Messages {
            record.is_background |= record.calls.is_some(); // the tracker records the failure
            return out_of_line(|| self.handle_sse_post(parsed, record.calls.take())).await;
        }

        let filter = ResponseKind::for_request(&parsed);
        let mut deadline = self.call_deadline(&parsed);
        let ParsedRequest { request, calls, without_session, api_key, identity, .. } = parsed;

        let list_request = match &request.body {
            RequestBody::Buffered(body) if record.rpc_method == Some(ringway_mcp::Method::ListTools) => {
                Some((request.route.clone(), body.clone()))
            }
            RequestBody::Buffered(_) | RequestBody::Streaming(_) => None,
        };
        let uid = request.uid;
        // A merger reopens its members' streams by itself.
        let is_listener = opens_notification_stream(&request) && offer.is_some();
        let started = record.started;
        let tracker = record.calls.as_mut();
        // Pinned in place, because `select!` would move this large future.
        let mut routed = pin!(async {
            if is_listener {
                return out_of_line(|| self.listen(request, credential)).await.map(Routed::Unread);
            }
            if let Some(from) = resume::resumption(&request).filter(|_| endpoint != Endpoint::Sse) {
                return Ok(Routed::Unread(out_of_line(|| self.resume(request, from, credential)).await));
            }
            let mut response = if is_sessionless_merged_request(&request) && endpoint == Endpoint::Mcp {
                out_of_line(|| self.serve_merged(&request)).await?
            } else {
                let response = self.router.run(&request, Hop::Entry).await?;
                if endpoint == Endpoint::Sse {
                    // The session's owner watches a token, which the client's later messages can replace.
                    let credential =
                        credential.filter(|_| api_key.is_some() || request.route.jwt().is_none());
                    return Ok(Routed::Unread(self.wrap_sse_stream(response, request, credential)));
                }
                // 1. Keep a subscription alive.
                self.keep_subscribed(response, &request, api_key)
            };
            if rescue::is_complete_success(&response) {
                return Ok(match tracker.as_ref().and_then(|_| sole_message::take(&mut response)) {
                    Some(message) => Routed::read(response, &message, filter, tracker),
                    None => Routed::Unread(response),
                });
            }
            if let Some(answer) = rescue::sole_answer(&mut response, &calls) {
                response.headers_mut().remove(CONTENT_LENGTH); // the owner may have prefixed the event's id
                return Ok(Routed::read(response, &answer, filter, tracker));
            }
            // 2. Buffer a short response, so that a broken one can be replaced.
            Ok(Routed::Unread(
                match out_of_line(|| self.rescue(response, &request, &calls, without_session)).await? {
                    UsableResponse::Response(response) => end_with_credential(response, credential),
                    // 3. Let an event stream outlive its owner.
                    UsableResponse::Events(response) => {
                        let call = ClientCall::new(&request, started);
                        self.continue_events(response, request, &calls, credential, call, offer)
                    }
                },
            ))
        });

        let result = tokio::select! {
            biased;
            result = &mut routed => result,
            failure = deadline::expired(deadline.as_deref_mut()) => Err(failure),
            // Respond before the drain closes the connection.
            () = self.drain_signal.aborted() => if is_listener {
                Ok(Routed::Final(notifications::reconnect_response()))
            } else {
                out_of_line(|| self.abort_request(uid, offer)).await
            },
        };
        let result = match result {
            Ok(Routed::Final(response)) => {
                if let Some(deadline) = deadline {
                    deadline.finish(None);
                }
                return (response, ANSWERED);
            }
            Ok(Routed::Unread(response)) => Ok(response),
            Err(failure) => Err(failure),
        };
        let result = match deadline {
            Some(deadline) => {
                let is_primed = offer.is_some_and(StreamOffer::is_primed);
                deadline.watch(result, self.keeper.answered_id(uid), is_primed)
            }
            None => result,
        };
        // 4. Turn a failure into an error response.
        let response = match result {
            Ok(response) => response,
            Err(failure) => return errors::failure(&failure, &calls, &self.metrics),
        };

        // 5. Note what the server offers, and hide tools in lists.
        let response = match list_request {
            Some((route, request)) => self.offers.watch(&route, &request, response),
            None => response,
        };
        let Some(kind) = filter else { return (response, ANSWERED) };
        let route = &self.routes[record.route_index.expect("a parsed request has a route")];
        let view = || ToolView::new(route.clone(), identity, calls.clone(), kind);
        out_of_line(|| view().apply(response, &self.latest_routes, &self.metrics)).await
    }

    /// Ends a request at a drain's deadline. A client whose call runs at another node is sent there, if it can resume.
    async fn abort_request(&self, uid: u64, offer: Option<&StreamOffer>) -> Result<Routed, RouteError> {
        if let Some(offer) = offer.filter(|offer| offer.has_kept_call())
            && self.keeper.calls.is_kept_elsewhere(CallKey::Request(uid)).await
        {
            drop(offer.take_kept_call());
            return Ok(Routed::Final(event_stream_response(with_prefix(RECONNECT_HINT, full("")))));
        }
        Err(RouteError::Refused(Refusal::maybe_run(Reason::OwnerBroke)))
    }

    /// Passes a response through the last stages, which also apply to this node's own responses.
    pub(in crate::front) fn finish(
        &self,
        mut response: Response,
        outcome: &'static str,
        record: &mut RequestRecord<'_>,
    ) -> Response {
        // 6. Add headers.
        if let Some(origin) = record.origin.take() {
            add_cors_headers(&mut response, origin);
        }
        self.close_if_leaving(&mut response, record.route_index, record.version, outcome == ANSWERED);
        if record.version == Version::HTTP_2 && record.method == Method::HEAD {
            *response.body_mut() = full(""); // hyper omits the body only over HTTP/1
        }

        // 7. Count, log and trace the request.
        let took = self.report(&mut response, outcome, record);
        // 8. Follow the body to its end, for the calls' outcomes and the gauge of open streams.
        let route = record.route_index.map(|index| &*self.routes[index]);
        let mut refusal =
            if outcome == ANSWERED { None } else { response.extensions_mut().remove::<Failure>() };
        if record.is_refused_user
            && let Some(refusal) = &mut refusal
        {
            refusal.attribute_to_user();
        }
        if record.plain_target.is_some() {
            let reason = refusal.as_ref().map_or(FailureReason::NotServed, |refusal| refusal.reason);
            self.count_plain_call(record, response.status(), (outcome != ANSWERED).then_some(reason), took);
        }
        match &mut record.calls {
            Some(calls) => calls.read_response(&response, refusal, took),
            None => {
                let is_answered = outcome == ANSWERED;
                response =
                    failure_watch::watch(response, refusal, is_answered, route, record, &self.failures);
            }
        }
        record.is_awaited = false;
        if response.body().as_full().is_some() {
            return response;
        }

        let open = OpenStreamGuard::new(self.metrics.clone());
        response.map(|body| match record.calls.take() {
            Some(calls) => calls.follow(body, open),
            None => with_guard(body, open),
        })
    }

    /// Asks the client to reconnect elsewhere if this node drains or can't serve it. HTTP/2 uses GOAWAY for that.
    pub(super) fn close_if_leaving(
        &self,
        response: &mut Response,
        route_index: Option<usize>,
        version: Version,
        was_answered: bool,
    ) {
        let route = route_index.map(|index| &*self.routes[index]);
        let is_leaving = self.drain_signal.has_begun() || self.router.sheds_clients(route, was_answered);
        if is_leaving && version <= Version::HTTP_11 && response.status() != StatusCode::SWITCHING_PROTOCOLS {
            response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        }
    }

    /// Reports a request to the metrics, the log and its span. Returns the time until the response head.
    fn report(
        &self,
        response: &mut Response,
        outcome: &'static str,
        record: &mut RequestRecord<'_>,
    ) -> Duration {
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
        let path = || route_index.map_or("", |index| self.routes[index].path.as_str());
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

/// Ends an event stream that this node does not parse when its credential ends.
pub(in crate::front) fn end_with_credential(
    response: Response,
    credential: Option<Box<StreamCredential>>,
) -> Response {
    match credential.filter(|_| ringway_mcp::is_event_stream(response.headers())) {
        Some(credential) => response.map(|body| until(body, credential.ended(), None)),
        None => response,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_call_result_skips_the_list_filter() {
        let list = r#"{"id":1,"result":{"tools":[{"name":"hidden","inputSchema":{}}]}}"#;
        let escaped_list = r#"{"id":1,"result":{"\u0074ools":[],"content":null}}"#;
        let result = r#"{"id":1,"result":{"content":[],"tools":[]}}"#;
        for (json, filter, is_final) in [
            (list, None, true),
            (result, Some(ResponseKind::Call), true),
            (list, Some(ResponseKind::Call), false),
            (escaped_list, Some(ResponseKind::Call), false),
            (result, Some(ResponseKind::List), false),
            (result, Some(ResponseKind::Batch), false),
            (result, Some(ResponseKind::Stream), false),
        ] {
            let mut response = Response::new(full(json));
            let message = sole_message::take(&mut response).expect("one message");
            let routed = Routed::read(response, &message, filter, None);
            assert_eq!(matches!(routed, Routed::Final(_)), is_final, "{json}");
        }
    }
}
