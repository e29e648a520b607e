//! One request and its response on an HTTP/2 stream.

use super::connection::{StreamPermit, StreamSlot};
use super::upload::{REPLAY_LEN_MAX, Upload};
use crate::http::framing::needs_length;
use crate::http::plain::relay_interim;
use crate::http::pool::SendFailure;
use bytes::Bytes;
use h2::client::ResponseFuture;
use h2::{Reason, RecvStream};
use hyper::body::{Body, Frame, SizeHint};
use hyper::header;
use hyper::http::uri::Scheme;
use hyper::{HeaderMap, Method, Uri, Version};
use ringway_http::body::{BodyError, IntoBodyStream};
use ringway_http::client_link::ClientLink;
use ringway_http::headers::{Headers, parse_length};
use ringway_http::payload::RequestBody;
use ringway_http::response::Response;
use ringway_runtime::MutexExt;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use tokio::task::AbortHandle;

/// Bodies of this size count as bulk: half of the smallest possible connection window (RFC 9113, 6.9.2).
const BULK_LEN_MIN: u64 = 32 * 1024;

/// An HTTP/2 request that can be retried.
pub(in crate::http) struct H2Request<'a> {
    method: &'a Method,
    uri: Uri,
    headers: &'a Headers,
    payload: &'a RequestBody,
    /// The length of the body, if it is known.
    len: Option<u64>,
    /// Set if interim responses and trailers are passed on.
    link: Option<&'a ClientLink>,
}

impl<'a> H2Request<'a> {
    /// Returns `None` if the `Host` header and the target don't form a valid URI.
    pub(in crate::http) fn new(
        method: &'a Method,
        scheme: Scheme,
        target: &str,
        headers: &'a Headers,
        payload: &'a RequestBody,
        link: Option<&'a ClientLink>,
    ) -> Option<Self> {
        let authority = headers.get(header::HOST)?.as_bytes();
        let uri = Uri::builder().scheme(scheme).authority(authority).path_and_query(target).build().ok()?;
        let len = match payload {
            RequestBody::Buffered(body) => Some(body.len() as u64),
            RequestBody::Streaming(body) => {
                let exact = body.locked().as_ref().and_then(|body| body.size_hint().exact());
                exact.or_else(|| parse_length(headers.get(header::CONTENT_LENGTH)?.as_bytes()))
            }
        };
        Some(Self { method, uri, headers, payload, len, link })
    }

    /// Whether the body may fill the server's connection window.
    pub(super) fn is_bulk(&self) -> bool {
        self.len.is_none_or(|len| len >= BULK_LEN_MIN)
    }

    pub(super) fn is_too_large_to_replay(&self) -> bool {
        matches!(self.payload, RequestBody::Streaming(_)) && self.len > Some(REPLAY_LEN_MAX as u64)
    }

    /// Returns false once an attempt has consumed a streaming body.
    pub(super) fn has_body(&self) -> bool {
        !self.payload.is_consumed()
    }

    /// Makes one attempt. Dropping the future or the response resets the stream.
    pub(super) async fn send(&self, slot: StreamSlot) -> Result<Response, SendFailure> {
        let StreamSlot { mut sender, permit, bulk } = slot;
        let refused = |error, body: Option<_>| {
            permit.record_refusal();
            if let Some(body) = body {
                self.payload.put_back(body);
            }
            SendFailure::Refused(io::Error::other(error))
        };

        let consumed = || SendFailure::Broken(io::Error::other("the body was sent before"));
        let body = self.payload.take().ok_or_else(consumed)?;
        let is_empty = body.is_end_stream();
        let (mut response, mut stream) = match sender.send_request(self.head(), is_empty) {
            Ok(opened) => opened,
            Err(error) => return Err(refused(error, Some(body))), // no frame was queued
        };

        let response = poll_fn(|cx| self.poll_response(&mut response, cx));
        let mut upload = None;
        let response = match self.payload {
            RequestBody::Buffered(_) if is_empty => response.await,
            RequestBody::Buffered(data) => {
                let _ = stream.send_data(data.clone(), true); // if the stream is closed, the response carries the reason
                response.await
            }
            RequestBody::Streaming(_) => upload.insert(Upload::new(stream, body)).run_until(response).await,
        };

        let response = match response {
            Ok(response) => response,
            Err(error) if is_unprocessed(&error) => {
                return Err(refused(error, upload.and_then(Upload::rewind)));
            }
            Err(error) => return Err(SendFailure::Broken(io::Error::other(error))),
        };

        permit.record_response();
        let permit = Arc::new(permit);
        let upload = upload.and_then(Upload::into_remainder).map(|rest| {
            let permits = (permit.clone(), bulk);
            let task = tokio::spawn(async move {
                rest.await;
                drop(permits);
            });
            task.abort_handle()
        });

        let remaining = if *self.method == Method::HEAD || response.body().is_end_stream() {
            Some(0)
        } else {
            response.headers().get(header::CONTENT_LENGTH).and_then(|len| parse_length(len.as_bytes()))
        };
        let keeps_trailers = self.link.is_some();
        Ok(response
            .map(|stream| {
                H2Body { stream, remaining, keeps_trailers, upload, _permit: permit }.into_body_stream()
            })
            .into())
    }

    fn poll_response(
        &self,
        response: &mut ResponseFuture,
        cx: &mut Context<'_>,
    ) -> Poll<Result<hyper::Response<RecvStream>, h2::Error>> {
        if let Some(link) = self.link {
            while let Some(interim) = ready!(response.poll_informational(cx)?) {
                let (head, ()) = interim.into_parts();
                relay_interim(link, head.status, head.headers.into());
            }
        }
        Pin::new(response).poll(cx)
    }

    fn head(&self) -> hyper::Request<()> {
        let mut headers = HeaderMap::from(self.headers);
        headers.remove(header::HOST); // replaced by `:authority` (RFC 9113, 8.3.1)
        headers.remove("proxy-connection"); // forbidden in HTTP/2, and a route's `headers` may set it

        // The client's length is wrong for a rewritten body, and Ringway's own requests have none.
        match self.len.filter(|len| needs_length(self.method, *len)) {
            Some(len) => headers.insert(header::CONTENT_LENGTH, len.into()),
            None => headers.remove(header::CONTENT_LENGTH),
        };
        let mut request = hyper::Request::new(());
        *request.method_mut() = self.method.clone();
        *request.uri_mut() = self.uri.clone();
        *request.version_mut() = Version::HTTP_2;
        *request.headers_mut() = headers;
        request
    }
}

/// Returns whether the server guarantees that it did not process the request (RFC 9113, 8.7). h2 reports a server's
/// GOAWAY only to streams above its last stream id.
fn is_unprocessed(error: &h2::Error) -> bool {
    error.is_remote() && (error.is_go_away() || error.reason() == Some(Reason::REFUSED_STREAM))
}

/// The body of an HTTP/2 response.
struct H2Body {
    stream: RecvStream,
    /// The bytes still to come, if the server has declared a length.
    remaining: Option<u64>,
    /// Whether trailers are yielded instead of dropped.
    keeps_trailers: bool,
    /// The task that sends the rest of the request.
    upload: Option<AbortHandle>,
    _permit: Arc<StreamPermit>,
}

impl Body for H2Body {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        Poll::Ready(match ready!(self.stream.poll_data(cx)) {
            Some(Ok(data)) => {
                self.remaining = self.remaining.map(|left| left.saturating_sub(data.len() as u64));
                let _ = self.stream.flow_control().release_capacity(data.len());
                Some(Ok(Frame::data(data)))
            }
            // Includes resets with NO_ERROR, since h2 reports no reset after a complete response.
            Some(Err(_)) if self.remaining != Some(0) => Some(Err(BodyError::Upstream)),
            None if self.keeps_trailers => {
                let trailers = ready!(self.stream.poll_trailers(cx)).map_err(|_| BodyError::Upstream)?;
                trailers.map(|trailers| Ok(Frame::trailers(trailers)))
            }
            Some(Err(_)) | None => None,
        })
    }

    fn is_end_stream(&self) -> bool {
        self.stream.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.remaining.map_or_else(SizeHint::default, SizeHint::with_exact)
    }
}

impl Drop for H2Body {
    fn drop(&mut self) {
        if let Some(upload) = &self.upload
            && self.remaining != Some(0)
            && !self.stream.is_end_stream()
        {
            upload.abort();
        }
    }
}
