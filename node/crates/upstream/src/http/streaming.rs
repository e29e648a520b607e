//! Uses hyper for requests that the fast path can't send: streaming or large bodies, and upgrades, which need
//! concurrent reads and writes. A connection with a login may need either, so all its requests come here.

use super::dial::Dialer;
use super::framing::is_persistent;
use super::logins::PrivateSlot;
use super::plain::{Relay, relay_interim};
use super::pool::{Pool, Reusable, SendFailure};
use bytes::Bytes;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use hyper::client::conn::http1::{self, SendRequest};
use hyper::header::{self, HeaderValue};
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use proto::wire::Ms;
use ringway_config::HttpVersion;
use ringway_http::body::BodyStream;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

pub(super) type Sender = SendRequest<BodyStream>;
type Unsent = Box<Request<BodyStream>>;

impl Reusable for Sender {
    fn is_open(&mut self) -> bool {
        !self.is_closed()
    }

    fn is_ready(&self) -> bool {
        SendRequest::is_ready(self)
    }

    fn move_to_this_core(self) -> Option<Self> {
        Some(self) // the connection's task stays on its core
    }
}

/// Where a request finds an idle connection, and leaves it afterwards.
#[derive(Clone, Debug)]
pub(super) enum Connections {
    Shared(Arc<Pool<Sender>>),
    Private(Arc<PrivateSlot>),
}

impl Connections {
    /// Also returns how long a shared connection has been idle.
    async fn take(&self, needs_new: bool) -> Option<(Sender, Option<Ms>)> {
        match self {
            Self::Shared(pool) if needs_new => {
                pool.make_room();
                None
            }
            Self::Shared(pool) => pool.take().map(|(sender, age)| (sender, Some(age))),
            Self::Private(slot) => {
                let mut sender = slot.take()?;
                sender.ready().await.ok()?; // hyper may still be finishing the previous exchange
                Some((sender, None))
            }
        }
    }

    fn put_back(&self, sender: Sender) {
        match self {
            Self::Shared(pool) => pool.put_back(sender),
            Self::Private(slot) => slot.put_back(sender),
        }
    }
}

pub(super) async fn send(
    dialer: &Dialer,
    connections: &Connections,
    mut request: Request<BodyStream>,
    relay: Option<Relay<'_>>,
) -> Result<Response<PooledBody>, SendFailure<Unsent>> {
    if let Some(link) = relay.map(|relay| relay.link.clone()) {
        hyper::ext::on_informational(&mut request, move |interim| {
            relay_interim(&link, interim.status(), interim.headers().clone().into());
        });
    }

    let needs_new = relay.is_some_and(|relay| relay.needs_new_connection);
    while let Some((sender, age)) = connections.take(needs_new).await {
        let error = match exchange(connections, sender, request).await {
            Ok(response) => return Ok(response),
            // hyper returns the request unsent if the server had closed an idle connection.
            Err((_, Some(unsent))) => {
                request = *unsent;
                continue;
            }
            Err((error, None)) => error,
        };

        // The client's upload failed, which says nothing about the server.
        if error.is_user() {
            return Err(SendFailure::Broken(io::Error::other(error)));
        }
        if let Some(age) = age {
            dialer.keep_alive.record_close(age);
        }
        let is_idle_close = relay.is_some() && !error.is_parse();
        return Err(if is_idle_close {
            SendFailure::IdleClosed
        } else {
            SendFailure::Broken(io::Error::other(error))
        });
    }

    let sender = match connect(dialer).await {
        Ok(sender) => sender,
        Err(error) => return Err(SendFailure::Unreachable(error, Box::new(request))),
    };
    let response = exchange(connections, sender, request).await.map_err(|(error, unsent)| match unsent {
        Some(unsent) => SendFailure::Unreachable(io::Error::other(error), unsent),
        None => SendFailure::Broken(io::Error::other(error)),
    })?;
    dialer.keep_alive.record_header(response.headers().get("keep-alive").map(HeaderValue::as_bytes));
    Ok(response)
}

async fn exchange(
    connections: &Connections,
    mut sender: Sender,
    request: Request<BodyStream>,
) -> Result<Response<PooledBody>, (hyper::Error, Option<Unsent>)> {
    match sender.try_send_request(request).await {
        Ok(response) => {
            let connection = response.headers().get_all(header::CONNECTION).iter().map(HeaderValue::as_bytes);
            let is_reusable = response.status() != StatusCode::SWITCHING_PROTOCOLS
                && is_persistent(response.version(), connection);
            let return_to = is_reusable.then(|| (sender, connections.clone()));
            let mut response = response.map(|body| PooledBody { body, return_to });
            if response.headers().contains_key(header::TRANSFER_ENCODING) {
                response.headers_mut().remove(header::CONTENT_LENGTH); // it is invalid then (RFC 9112, 6.3)
            }
            // An empty body is complete without ever being polled, and the next step of a login may follow at once.
            if response.body().is_end_stream() {
                response.body_mut().release_connection();
            }
            Ok(response)
        }
        Err(mut error) => {
            let unsent = error.take_message().map(Box::new);
            Err((error.into_error(), unsent))
        }
    }
}

async fn connect(dialer: &Dialer) -> io::Result<Sender> {
    let stream = dialer.connect(HttpVersion::Http1).await?;
    let (sender, connection) = http1::handshake(TokioIo::new(stream)).await.map_err(io::Error::other)?;
    // Errors are reported to the request that waits on the connection.
    ringway_runtime::spawn(async move { connection.with_upgrades().await.unwrap_or_default() });
    Ok(sender)
}

/// A response body. Reading it to the end returns the connection to the pool. Dropping it earlier closes the
/// connection, which is how HTTP/1.1 cancels.
#[derive(Debug)]
pub(super) struct PooledBody {
    body: Incoming,
    return_to: Option<(Sender, Connections)>,
}

impl PooledBody {
    fn release_connection(&mut self) {
        if let Some((sender, connections)) = self.return_to.take() {
            connections.put_back(sender);
        }
    }
}

impl Body for PooledBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        let polled = ready!(Pin::new(&mut self.body).poll_frame(cx));
        match &polled {
            None => self.release_connection(),
            Some(Ok(frame)) if frame.is_trailers() || self.body.is_end_stream() => self.release_connection(),
            Some(Ok(_)) => {}
            Some(Err(_)) => self.return_to = None,
        }
        Poll::Ready(polled)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
