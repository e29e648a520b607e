//! Sends the interim responses and the final one on an HTTP/2 stream. A reset of the stream cancels the request.

use crate::front::connection::date::with_date;
use crate::timers::REFUSED_UPLOAD_RESET_DELAY;
use bytes::Bytes;
use h2::server::SendResponse;
use h2::{Reason, SendStream};
use http_body_util::BodyExt;
use hyper::body::Body;
use hyper::header::HeaderValue;
use hyper::{HeaderMap, StatusCode};
use ringway_http::body::BodyStream;
use ringway_http::client_link::{ClientLink, Interim};
use ringway_http::headers::{FieldValue, Headers, name};
use ringway_http::response::Response;
use ringway_upstream::request::strip_hop_by_hop;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;

pub(super) async fn respond(
    mut sender: SendResponse<Bytes>,
    link: Option<Arc<ClientLink>>,
    response: impl Future<Output = Response>,
    has_expect: bool,
) {
    match try_respond(&mut sender, link, response).await {
        // The client may not have ended its request, and h2 resets such a stream once `sender` is dropped.
        Ok(()) if has_expect => tokio::time::sleep(REFUSED_UPLOAD_RESET_DELAY).await,
        Ok(()) => {}
        Err(error) => tracing::debug!(%error, "a client's stream ended in an error"),
    }
}

async fn try_respond(
    sender: &mut SendResponse<Bytes>,
    link: Option<Arc<ClientLink>>,
    response: impl Future<Output = Response>,
) -> Result<(), h2::Error> {
    let mut response = pin!(response);
    let response = poll_fn(|cx| {
        let polled = response.as_mut().poll(cx);
        while let Some(link) = &link
            && let Poll::Ready(Interim { status, headers }) = link.poll_interim(cx)
        {
            sender.send_informational(to_head(status, &headers))?;
        }
        match polled {
            Poll::Ready(response) => Poll::Ready(Ok(response)),
            Poll::Pending => sender.poll_reset(cx).map(|reset| Err(reset_error(reset))),
        }
    });
    let (mut head, body) = response.await?.into_parts();

    let is_empty = body.is_end_stream();
    strip_hop_by_hop(&mut head.headers);
    with_date(|date| {
        if let Some(date) = FieldValue::new(date.as_bytes()) {
            head.headers.insert_if_absent(name::DATE, date);
        }
    });
    if !is_empty && let Some(len) = body.size_hint().exact() {
        head.headers.insert_if_absent(name::CONTENT_LENGTH, HeaderValue::from(len));
    }
    let stream = sender.send_response(to_head(head.status, &head.headers), is_empty)?;
    drop(head); // a stream may last for hours
    if is_empty { Ok(()) } else { send_body(stream, body).await }
}

fn to_head(status: StatusCode, headers: &Headers) -> hyper::Response<()> {
    let mut head = hyper::Response::new(());
    *head.status_mut() = status;
    *head.headers_mut() = HeaderMap::from(headers);
    head
}

async fn send_body(mut stream: SendStream<Bytes>, mut body: BodyStream) -> Result<(), h2::Error> {
    loop {
        let frame = tokio::select! {
            biased;
            reset = poll_fn(|cx| stream.poll_reset(cx)) => return Err(reset_error(reset)),
            frame = body.frame() => frame,
        };
        let data = match frame.map(|frame| frame.map(|frame| frame.into_data())) {
            Some(Ok(Ok(data))) => data,
            Some(Ok(Err(frame))) => return stream.send_trailers(frame.into_trailers().unwrap_or_default()),
            Some(Err(_)) => {
                stream.send_reset(Reason::INTERNAL_ERROR);
                return Ok(());
            }
            None => return stream.send_data(Bytes::new(), true),
        };

        if !data.is_empty() {
            wait_for_capacity(&mut stream).await?;
        }
        let is_last = body.is_end_stream();
        stream.send_data(data, is_last)?;
        if is_last {
            return Ok(());
        }
    }
}

/// Waits until the stream may send a byte; h2 then buffers the rest of a chunk. A larger claim, or one without data at
/// hand, would hold the connection's window while other streams need it.
async fn wait_for_capacity(stream: &mut SendStream<Bytes>) -> Result<(), h2::Error> {
    stream.reserve_capacity(1);
    while stream.capacity() == 0 {
        poll_fn(|cx| stream.poll_capacity(cx)).await.ok_or(Reason::STREAM_CLOSED)??;
    }
    Ok(())
}

fn reset_error(reset: Result<Reason, h2::Error>) -> h2::Error {
    reset.map_or_else(|error| error, h2::Error::from)
}
