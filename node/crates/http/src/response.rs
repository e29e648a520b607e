//! The response type used throughout the node.

use super::body::BodyStream;
use super::headers::Headers;
use hyper::http::Extensions;
use hyper::http::response::Parts;
use hyper::{StatusCode, Version};

/// A response with a streamed body. Unlike hyper's type, it stores its headers in a list.
#[derive(Debug)]
pub struct Response {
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
        Self { head: ResponseHead::default(), body }
    }

    pub fn from_parts(head: ResponseHead, body: BodyStream) -> Self {
        Self { head, body }
    }

    pub fn into_parts(self) -> (ResponseHead, BodyStream) {
        (self.head, self.body)
    }

    pub fn into_body(self) -> BodyStream {
        self.body
    }

    pub fn body(&self) -> &BodyStream {
        &self.body
    }

    pub fn body_mut(&mut self) -> &mut BodyStream {
        &mut self.body
    }

    pub fn map(self, change: impl FnOnce(BodyStream) -> BodyStream) -> Self {
        Self { head: self.head, body: change(self.body) }
    }

    pub fn status(&self) -> StatusCode {
        self.head.status
    }

    pub fn status_mut(&mut self) -> &mut StatusCode {
        &mut self.head.status
    }

    pub fn headers(&self) -> &Headers {
        &self.head.headers
    }

    pub fn headers_mut(&mut self) -> &mut Headers {
        &mut self.head.headers
    }

    pub fn extensions(&self) -> &Extensions {
        &self.head.extensions
    }

    pub fn extensions_mut(&mut self) -> &mut Extensions {
        &mut self.head.extensions
    }
}

impl From<hyper::Response<BodyStream>> for Response {
    fn from(response: hyper::Response<BodyStream>) -> Self {
        let (head, body) = response.into_parts();
        let Parts { status, version, headers, extensions, .. } = head;
        Self { head: ResponseHead { status, version, headers: headers.into(), extensions }, body }
    }
}

impl From<Response> for hyper::Response<BodyStream> {
    fn from(response: Response) -> Self {
        let Response { head: ResponseHead { status, version, headers, extensions }, body } = response;
        let mut response = Self::new(body);
        *response.status_mut() = status;
        *response.version_mut() = version;
        *response.headers_mut() = (&headers).into();
        *response.extensions_mut() = extensions;
        response
    }
}

/// Marks a response whose request had to wait because the session's owner was lost.
#[derive(Clone, Copy, Debug)]
pub struct DelayedByTakeover;
