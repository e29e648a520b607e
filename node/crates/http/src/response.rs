//! The response type used throughout the node.

use super::body::BodyStream;
use super::headers::Headers;
use hyper::http::Extensions;
use hyper::http::response::Parts;
use hyper::{StatusCode, Version};

/// A response with a streamed body. Unlike hyper's type, it stores its headers in a list.
///
/// Boxed, because a response is returned through a dozen futures, each of which would copy it several times.
#[derive(Debug)]
pub struct Response(Box<ResponseParts>);

#[derive(Debug)]
struct ResponseParts {
    head: ResponseHead,
    body: BodyStream,
}

/// The status and headers of a response.
#[derive(Debug, Default)]
pub struct ResponseHead {
    pub status: StatusCode,
    pub version: Version,
    pub headers: Headers,
    /// Rarely used markers: [`DelayedByTakeover`], `front::connection::long_lived::LongLived`, and hyper's own.
    pub extensions: Extensions,
}

impl Response {
    /// Creates a 200 response without headers.
    pub fn new(body: BodyStream) -> Self {
        Self::from_parts(ResponseHead::default(), body)
    }

    #[inline]
    pub fn from_parts(head: ResponseHead, body: BodyStream) -> Self {
        Self(Box::new(ResponseParts { head, body }))
    }

    #[inline]
    pub fn into_parts(self) -> (ResponseHead, BodyStream) {
        (self.0.head, self.0.body)
    }

    pub fn parts_mut(&mut self) -> (&mut ResponseHead, &mut BodyStream) {
        (&mut self.0.head, &mut self.0.body)
    }

    #[inline]
    pub fn into_body(self) -> BodyStream {
        self.0.body
    }

    pub fn body(&self) -> &BodyStream {
        &self.0.body
    }

    pub fn body_mut(&mut self) -> &mut BodyStream {
        &mut self.0.body
    }

    pub fn map(mut self, change: impl FnOnce(BodyStream) -> BodyStream) -> Self {
        self.0.body = change(self.0.body);
        self
    }

    pub fn status(&self) -> StatusCode {
        self.0.head.status
    }

    pub fn status_mut(&mut self) -> &mut StatusCode {
        &mut self.0.head.status
    }

    pub fn headers(&self) -> &Headers {
        &self.0.head.headers
    }

    pub fn headers_mut(&mut self) -> &mut Headers {
        &mut self.0.head.headers
    }

    pub fn extensions(&self) -> &Extensions {
        &self.0.head.extensions
    }

    pub fn extensions_mut(&mut self) -> &mut Extensions {
        &mut self.0.head.extensions
    }
}

impl From<hyper::Response<BodyStream>> for Response {
    fn from(response: hyper::Response<BodyStream>) -> Self {
        let (head, body) = response.into_parts();
        let Parts { status, version, headers, extensions, .. } = head;
        Self::from_parts(ResponseHead { status, version, headers: headers.into(), extensions }, body)
    }
}

/// Leaves out the upstream's HTTP version: a proxy sends its own (RFC 9110, 6.2).
impl From<Response> for hyper::Response<BodyStream> {
    fn from(response: Response) -> Self {
        let (ResponseHead { status, headers, extensions, .. }, body) = response.into_parts();
        let mut response = Self::new(body);
        *response.status_mut() = status;
        *response.headers_mut() = (&headers).into();
        *response.extensions_mut() = extensions;
        response
    }
}

/// Marks a response whose request had to wait because the session's owner was lost.
#[derive(Clone, Copy, Debug)]
pub struct DelayedByTakeover;
