//! The three forms of a Streamable HTTP response.

use bytes::Bytes;
use hyper::StatusCode;
use hyper::header::{CACHE_CONTROL, CONTENT_TYPE, HeaderName, HeaderValue};
use ringway_http::body::{BodyStream, full};
use ringway_http::headers::{EVENT_STREAM, JSON};
use ringway_http::response::{Response, ResponseHead};

const ACCEL_BUFFERING: HeaderName = HeaderName::from_static("x-accel-buffering");

pub fn empty_response(status: StatusCode) -> Response {
    Response::from_parts(ResponseHead { status, ..ResponseHead::default() }, full(""))
}

pub fn json_with_status(status: StatusCode, json: impl Into<Bytes>) -> Response {
    let mut head = ResponseHead { status, ..ResponseHead::default() };
    head.headers.insert(CONTENT_TYPE, JSON);
    Response::from_parts(head, full(json))
}

pub fn event_stream_response(events: BodyStream) -> Response {
    let mut head = ResponseHead::default();
    head.headers.insert(CONTENT_TYPE, EVENT_STREAM);
    head.headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-cache, no-transform"));
    // Stops nginx and similar proxies from buffering events.
    head.headers.insert(ACCEL_BUFFERING, HeaderValue::from_static("no"));
    Response::from_parts(head, events)
}
