//! An incoming request, whose body is either buffered or streamed.

use super::body::BodyError;
use super::headers::Headers;
use bytes::Bytes;
use http_body_util::BodyExt;
use http_body_util::combinators::BoxBody;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use hyper::http::Extensions;
use hyper::http::request::Parts;
use hyper::{Method, Uri, Version, header};
use std::pin::Pin;
use std::task::{Context, Poll};

/// Size limit of a request's target and headers. Credentials, the largest in practice, take a few KiB.
pub const HEAD_LEN_MAX: usize = 64 * 1024;

#[derive(Debug)]
pub struct Request {
    pub method: Method,
    pub uri: Uri,
    pub version: Version,
    pub headers: Headers,
    /// hyper's extensions, needed to take over the connection for an upgrade.
    pub extensions: Extensions,
    pub body: IncomingBody,
}

#[cfg(any(test, feature = "test-util"))]
impl Request {
    /// Creates an HTTP/1.1 request without a body.
    pub fn for_test(method: Method, target: &'static str, headers: Headers) -> Self {
        let uri = Uri::from_static(target);
        let body = IncomingBody::Buffered(Bytes::new());
        Self { method, uri, version: Version::HTTP_11, headers, extensions: Extensions::new(), body }
    }
}

impl From<hyper::Request<Incoming>> for Request {
    fn from(request: hyper::Request<Incoming>) -> Self {
        Self::from(request.map(|body| {
            if body.is_end_stream() {
                ClientStream::default()
            } else {
                body.map_err(|_| BodyError::Client).boxed()
            }
        }))
    }
}

impl From<hyper::Request<ClientStream>> for Request {
    fn from(request: hyper::Request<ClientStream>) -> Self {
        let (head, body) = request.into_parts();
        let Parts { method, uri, version, headers, extensions, .. } = head;
        let mut headers = Headers::from(headers);
        let body = IncomingBody::Streaming(body);
        if version == Version::HTTP_2 {
            // Browsers send one line per cookie, but most HTTP/1.1 servers read only one (RFC 9113, 8.2.3).
            headers.join(&header::COOKIE, b"; ");
        }
        Self { method, uri, version, headers, extensions, body }
    }
}

/// A body that is still arriving. Unlike a `BodyStream`, it lets a request be borrowed across an await.
pub type ClientStream = BoxBody<Bytes, BodyError>;

#[derive(Debug)]
pub enum IncomingBody {
    Buffered(Bytes),
    Streaming(ClientStream),
}

impl Body for IncomingBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        match &mut *self {
            Self::Buffered(bytes) if bytes.is_empty() => Poll::Ready(None),
            Self::Buffered(bytes) => Poll::Ready(Some(Ok(Frame::data(std::mem::take(bytes))))),
            Self::Streaming(body) => Pin::new(body).poll_frame(cx),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Buffered(bytes) => bytes.is_empty(),
            Self::Streaming(body) => body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Buffered(bytes) => SizeHint::with_exact(bytes.len() as u64),
            Self::Streaming(body) => body.size_hint(),
        }
    }
}
