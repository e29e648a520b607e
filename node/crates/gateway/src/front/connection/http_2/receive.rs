//! The body of an HTTP/2 request.

use super::LastHeard;
use bytes::Bytes;
use h2::RecvStream;
use http_body_util::BodyExt;
use hyper::body::{Body, Frame, SizeHint};
use hyper::header::CONTENT_LENGTH;
use ringway_http::body::BodyError;
use ringway_http::headers::parse_length;
use ringway_http::request::{ClientStream, Request};
use ringway_runtime::MutexExt;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tokio::time::Instant;

pub(super) fn request(request: hyper::Request<RecvStream>, last_heard: &LastHeard) -> Request {
    // h2 resets a stream whose data differs from this length.
    let remaining = request.headers().get(CONTENT_LENGTH).and_then(|len| parse_length(len.as_bytes()));
    Request::from(request.map(|stream| {
        if stream.is_end_stream() {
            return ClientStream::default();
        }
        RequestStream { stream, remaining, last_heard: last_heard.clone() }.boxed()
    }))
}

struct RequestStream {
    stream: RecvStream,
    /// The bytes still to come, if the client has declared a length.
    remaining: Option<u64>,
    last_heard: LastHeard,
}

impl Body for RequestStream {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let Some(data) = ready!(self.stream.poll_data(cx)) else {
            let trailers = ready!(self.stream.poll_trailers(cx)).map_err(|_| BodyError::Client)?;
            return Poll::Ready(trailers.map(|trailers| Ok(Frame::trailers(trailers))));
        };
        let data = data.map_err(|_| BodyError::Client)?;
        let _ = self.stream.flow_control().release_capacity(data.len()); // fails only on a closed stream
        self.remaining = self.remaining.map(|left| left.saturating_sub(data.len() as u64));
        *self.last_heard.locked() = Instant::now();
        Poll::Ready(Some(Ok(Frame::data(data))))
    }

    fn is_end_stream(&self) -> bool {
        self.stream.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.remaining.map_or_else(SizeHint::default, SizeHint::with_exact)
    }
}
