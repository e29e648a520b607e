//! Builds the Streamable HTTP requests that this node makes on behalf of an HTTP+SSE client.

use crate::routed_request::{Affinity, ForwardHistory, RoutedRequest};
use bytes::Bytes;
use hyper::Method;
use hyper::header::{self, HeaderValue};
use proto::id::SessionId;
use proto::wire::{Caller, RequestKind};
use ringway_config::Route;
use ringway_http::headers::{
    EVENT_STREAM, Headers, JSON, JSON_OR_EVENTS, LAST_EVENT_ID, PROTOCOL_VERSION, name,
};
use ringway_http::payload::RequestBody;
use std::sync::Arc;

/// Adapts the client's headers to a Streamable HTTP POST.
pub(super) fn post_headers(client_headers: &Headers, version: Option<HeaderValue>) -> Headers {
    let mut headers = client_headers.clone();
    for stale_header in [LAST_EVENT_ID, name::CONTENT_LENGTH, name::ACCEPT_ENCODING] {
        headers.remove(stale_header);
    }
    headers.insert(header::ACCEPT, JSON_OR_EVENTS);
    headers.insert(header::CONTENT_TYPE, JSON);
    if let Some(version) = version {
        headers.insert_if_absent(PROTOCOL_VERSION, version);
    }
    headers
}

/// Adapts the client's headers to a GET. They are copied out of the request's buffer, since the GET is long-lived.
pub(super) fn get_headers(client_headers: &Headers) -> Headers {
    let mut headers = client_headers.clone();
    for post_header in [LAST_EVENT_ID, name::CONTENT_LENGTH, name::CONTENT_TYPE, name::ACCEPT_ENCODING] {
        headers.remove(post_header);
    }
    headers.shrink_to_fit();
    headers.insert(header::ACCEPT, EVENT_STREAM);
    headers
}

/// Builds a GET for the client's session at its upstream.
pub(super) fn get_request(
    route: &Arc<Route>,
    id: &SessionId,
    kind: RequestKind,
    headers: Headers,
) -> RoutedRequest {
    RoutedRequest {
        route: route.clone(),
        affinity: Affinity::Session(Arc::new(id.clone())),
        kind,
        uid: 0, // never forwarded
        sent: ForwardHistory::default(),
        directive: None,
        caller: Caller::Known(id.birth.principal),
        client_ip: None,
        method: Method::GET,
        target: id.birth.path_below().unwrap_or_else(|| route.path.clone()),
        headers,
        body: RequestBody::Buffered(Bytes::new()),
        is_valid_json: false,
        client_link: None,
        received_at: std::time::Instant::now(),
    }
}
