//! Encodes the instructions and flags that accompany a forwarded request and its response.
//!
//! Released nodes expect some of these values as private headers, and one as the method `PUT`. Only this module knows
//! those forms. A new value belongs in an extension field, like [`Directive::TranslateIfStateless`].

use crate::routed_request::{AcceptsPriming, Directive, RoutedRequest};
use crate::timers::REPORTED_WAIT_MIN;
use hyper::Method;
use hyper::header::{HeaderName, HeaderValue};
use proto::id::UpstreamTag;
use proto::wire::{CallerValueMap, ForwardAffinity, ForwardHead, RequestKind};
use ringway_config::{decode_caller_values, encode_caller_values};
use ringway_http::headers::{CALLER_VALUES, Headers, KnownName};
use ringway_http::response::{DelayedByTakeover, ResponseHead};
use std::borrow::Cow;
use std::time::{Duration, Instant};

/// Carries [`Directive::SubscribeAt`].
const REPLICA: HeaderName = HeaderName::from_static("ringway-replica");
/// Carries [`DelayedByTakeover`].
const TOOK_OVER: KnownName = KnownName::new("ringway-took-over");
/// Carries [`AcceptsPriming`].
const ACCEPTS_PRIMING: HeaderName = HeaderName::from_static("ringway-accepts-priming");

/// The parts of a forwarded request that carry its [`Directive`] and its caller's values.
pub(crate) struct EncodedRequest<'a> {
    pub(crate) method: &'a Method,
    pub(crate) headers: Cow<'a, Headers>,
    pub(crate) wants_translation: bool,
    pub(crate) waited_ms: u64,
    pub(crate) caller_values: Option<CallerValueMap>,
}

#[inline]
pub(crate) fn encode_request(request: &RoutedRequest) -> EncodedRequest<'_> {
    let headers = Cow::Borrowed(&request.headers);
    let waited = request.received_at.elapsed();
    let waited_ms = if waited < REPORTED_WAIT_MIN { 0 } else { waited.as_millis() as u64 };
    let mut encoded = EncodedRequest {
        method: &request.method,
        headers,
        wants_translation: false,
        waited_ms,
        caller_values: None,
    };
    // All nodes that know accounts take the header as it is, which saves two conversions.
    if request.headers.contains_key(CALLER_VALUES) && !request.route.caller_values.is_only_account() {
        encoded.caller_values = Some(decode_caller_values(&request.headers));
        encoded.headers.to_mut().remove(CALLER_VALUES);
    }
    if request.kind == RequestKind::Listens {
        encoded.headers.to_mut().remove(REPLICA); // a client must not choose the replica
    }

    match request.directive {
        None | Some(Directive::ServeAt(_)) => {}
        Some(Directive::SubscribeAt(replica)) => {
            encoded.headers.to_mut().insert(REPLICA, HeaderValue::from(replica.0));
        }
        Some(Directive::SendToClient) => encoded.method = &Method::PUT,
        Some(Directive::TranslateIfStateless | Directive::OpenBeside(_)) => encoded.wants_translation = true,
    }
    encoded
}

/// Returns the directive of a forwarded request, and removes its encoding from `method` and `headers`.
#[inline]
pub(crate) fn take_directive(
    head: &ForwardHead<'_>,
    method: &mut Method,
    headers: &mut Headers,
) -> Option<Directive> {
    if let Some(replica) = head.replica {
        return Some(Directive::ServeAt(replica));
    }
    // Only MCP routes have sessions, and those routes reject a client's PUT.
    if *method == Method::PUT && head.affinity == ForwardAffinity::Session {
        *method = Method::POST;
        return Some(Directive::SendToClient);
    }
    if head.kind == RequestKind::Listens {
        let tag = headers.take(REPLICA)?.to_str().ok()?.parse().ok()?;
        return Some(Directive::SubscribeAt(UpstreamTag(tag)));
    }
    head.wants_translation.then_some(Directive::TranslateIfStateless)
}

/// Returns when the entry node has received a forwarded request. The time on the network makes that too late.
#[inline]
pub(crate) fn received_at(head: &ForwardHead<'_>) -> Instant {
    let now = Instant::now();
    now.checked_sub(Duration::from_millis(head.waited_ms)).unwrap_or(now)
}

/// Attaches the caller's values that the entry node has sent to a forwarded request.
#[inline]
pub(crate) fn attach_caller_values(head: &ForwardHead<'_>, headers: &mut Headers) {
    if let Some(values) = &head.caller_values {
        encode_caller_values(values, headers);
    }
}

/// Writes a response's flags into its headers, for the entry node.
#[inline]
pub(crate) fn encode_response(head: &mut ResponseHead) {
    head.headers.remove(TOOK_OVER); // never trust this header from an upstream
    if head.extensions.get::<DelayedByTakeover>().is_some() {
        head.headers.insert(TOOK_OVER, HeaderValue::from_static("1"));
    }
    if head.extensions.get::<AcceptsPriming>().is_some() {
        head.headers.insert(ACCEPTS_PRIMING, HeaderValue::from_static("1"));
    }
}

/// Moves the flags of another node's response from its headers to its extensions.
#[inline]
pub(crate) fn decode_response(head: &mut ResponseHead) {
    if head.headers.remove(TOOK_OVER) {
        head.extensions.insert(DelayedByTakeover);
    }
    if ringway_mcp::is_event_stream(&head.headers) && head.headers.remove(ACCEPTS_PRIMING) {
        head.extensions.insert(AcceptsPriming);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::id::Fingerprint;
    use proto::wire::codec;
    use ringway_config::{Protocol, test_util};
    use ringway_http::headers::EVENT_STREAM;

    fn request(kind: RequestKind, directive: Option<Directive>) -> RoutedRequest {
        let route = test_util::route(Protocol::Mcp, None);
        RoutedRequest { kind, directive, ..RoutedRequest::for_test(route.into()) }
    }

    /// Asserts that the receiver of `request` gets its method, directive and caller's values, and no other header.
    fn assert_round_trip(request: &RoutedRequest, affinity: ForwardAffinity) {
        let encoded = encode_request(request);
        let sent = ForwardHead {
            view: Fingerprint(0),
            route: request.route.id,
            affinity,
            kind: request.kind,
            uid: 1,
            copies: 0,
            may_have_run: false,
            caller: request.caller,
            method: encoded.method.as_str(),
            target: "/",
            headers: ringway_peer::encode_headers(&encoded.headers),
            client: None,
            wants_upstream: false,
            waited_ms: encoded.waited_ms,
            wants_translation: encoded.wants_translation,
            replica: None,
            plain_client: None,
            caller_values: encoded.caller_values.as_ref().map(Cow::Borrowed),
        };
        let frame = codec::encode_frame(&sent).expect("a short head");

        let received: ForwardHead<'_> = codec::read(&frame).expect("a valid frame");
        let mut method = received.method.parse().expect("a valid method");
        let mut headers = Headers::from_unchecked(&received.headers);
        assert_eq!(take_directive(&received, &mut method, &mut headers), request.directive);
        assert_eq!((&method, &headers), (&request.method, &Headers::new()));

        attach_caller_values(&received, &mut headers);
        assert_eq!(decode_caller_values(&headers), decode_caller_values(&request.headers));
    }

    #[test]
    fn directives_keep_their_released_encoding() {
        let subscription = request(RequestKind::Listens, Some(Directive::SubscribeAt(UpstreamTag(300))));
        assert_eq!(encode_request(&subscription).headers.get("ringway-replica").expect("a header"), "300");
        assert_round_trip(&subscription, ForwardAffinity::Key);

        let message = request(RequestKind::Repeatable, Some(Directive::SendToClient));
        assert_eq!(encode_request(&message).method, Method::PUT);
        assert_round_trip(&message, ForwardAffinity::Session);
    }

    #[test]
    fn translation_is_requested_without_a_header() {
        let initialize = request(RequestKind::Repeatable, Some(Directive::TranslateIfStateless));
        assert_round_trip(&initialize, ForwardAffinity::Open);
    }

    #[test]
    fn caller_values_are_sent_without_a_header() {
        let values = [("caller:name".into(), Some("Zo\u{eb}".into())), ("claim:role".into(), None)].into();
        let mut call = request(RequestKind::NotRepeatable, None);
        encode_caller_values(&values, &mut call.headers);
        assert_eq!(encode_request(&call).caller_values, Some(values));
        assert_round_trip(&call, ForwardAffinity::Session);
    }

    #[test]
    fn client_cannot_send_a_directive() {
        let mut subscription = request(RequestKind::Listens, None);
        subscription.headers.insert(REPLICA, HeaderValue::from(300));
        assert_round_trip(&subscription, ForwardAffinity::Key);

        let plain_put = RoutedRequest { method: Method::PUT, ..request(RequestKind::NotRepeatable, None) };
        assert_round_trip(&plain_put, ForwardAffinity::Key);
    }

    #[test]
    fn response_flags_keep_their_released_encoding() {
        let headers = Headers::from_iter([(hyper::header::CONTENT_TYPE, EVENT_STREAM)]);
        let mut head = ResponseHead { headers: headers.clone(), ..ResponseHead::default() };
        head.extensions.insert(DelayedByTakeover);
        head.extensions.insert(AcceptsPriming);
        encode_response(&mut head);
        for name in ["ringway-took-over", "ringway-accepts-priming"] {
            assert_eq!(head.headers.get(name).expect(name), "1");
        }

        head.extensions.clear();
        decode_response(&mut head);
        assert_eq!((head.extensions.len(), head.headers), (2, headers));
    }
}
