//! A plain web server for the training's non-MCP routes.

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::{Request, Response};

/// The maximum page size in bytes.
pub(super) const PAGE_LEN_MAX: usize = 100_000;

/// Echoes the request body, or returns a page of the length given by the last path segment.
pub(super) async fn handle_request(request: Request<Incoming>) -> Response<Full<Bytes>> {
    let len = request.uri().path().rsplit('/').next().and_then(|len| len.parse().ok()).unwrap_or(0);
    let sent = request.into_body().collect().await.map(|body| body.to_bytes()).unwrap_or_default();
    let page = if sent.is_empty() { Bytes::from(vec![b'x'; PAGE_LEN_MAX.min(len)]) } else { sent };
    let mut response = Response::new(Full::new(page));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/html; charset=utf-8"));
    response
}
