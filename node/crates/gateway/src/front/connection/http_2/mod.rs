//! Serves an HTTP/2 connection. [`receive`] reads a request's body, and [`respond`] sends the responses to it.
//!
//! It uses h2 directly, because hyper's server can't send interim responses. Browsers use `103 Early Hints` only over
//! HTTP/2, and a client with `Expect` waits for `100 Continue`.

mod receive;
mod respond;
#[cfg(test)]
mod tests;

use super::server::HEADERS_LEN_MAX;
use super::socket::Socket;
use crate::timers::HTTP2_PING_TIME;
use bytes::Bytes;
use futures_util::future::{OptionFuture, join};
use h2::server::{Builder, Connection};
use h2::{Ping, PingPong, Reason};
use hyper::header::EXPECT;
use ringway_http::client_link::ClientLink;
use ringway_http::request::Request;
use ringway_http::response::Response;
use ringway_runtime::{MutexExt, PollOnWake};
use std::pin::pin;
use std::sync::{Arc, Mutex};
use tokio::time::{Instant, sleep_until, timeout};

/// No request of HTTP/1 begins like this (RFC 9113, 3.4).
pub(super) const PREFACE_START: &[u8] = b"PRI ";

/// Concurrent requests per HTTP/2 connection.
const STREAMS_MAX: u32 = 1_024;
/// Limit on streams that a client resets before they are accepted ("rapid reset", CVE-2023-44487), on streams that this
/// node has just reset, and on streams with protocol errors (CVE-2025-8671). The connection closes beyond it, so each
/// stream that may be open must be able to fail.
const RESETS_MAX: usize = STREAMS_MAX as usize;
/// Send buffer per HTTP/2 response.
const SEND_BUFFER_LEN: usize = 64 * 1024;
/// The unread request body that a stream may hold. It also limits an upload to 5 MB/s at a round trip of 50 ms.
const STREAM_WINDOW: u32 = 256 * 1024;
/// A proxy may send all its users' requests over one connection, so stalled streams must never exhaust this window. It
/// limits no memory; [`receive`] does that.
const CONNECTION_WINDOW: u32 = 2 * STREAMS_MAX * STREAM_WINDOW;

/// When the client last sent a request or a part of one.
type LastHeard = Arc<Mutex<Instant>>;

/// Serves each request in a task of its own. After `must_close`, finishes those in flight. The handler returns the
/// request's link, if it has one, and its response.
pub(super) async fn serve<Fut>(
    socket: &mut Socket,
    handler: impl Fn(Request) -> (Option<Arc<ClientLink>>, Fut),
    mut must_close: impl Future<Output = ()> + Unpin,
) -> Result<(), h2::Error>
where
    Fut: Future<Output = Response> + Send + 'static,
{
    let mut connection = handshake(socket).await?;
    let last_heard = Arc::new(Mutex::new(Instant::now()));
    let pings = connection.ping_pong().expect("taken only here");
    let vanished = pin!(wait_until_vanished(pings, &last_heard));
    let mut vanished = PollOnWake::new(vanished);

    let mut is_closing = false;
    let mut has_vanished = false;
    loop {
        tokio::select! {
            biased;
            accepted = connection.accept() => {
                let Some((request, sender)) = accepted.transpose()? else { return Ok(()) };
                *last_heard.locked() = Instant::now();
                let has_expect = request.headers().contains_key(EXPECT);
                let (request, receiver) = receive::request(request, &last_heard);
                let (link, response) = handler(request);
                let receiving = OptionFuture::from(receiver.map(receive::Receiver::run));
                // The receiver goes first, so that a body that came with its head is read without a second poll.
                tokio::spawn(join(receiving, respond::respond(sender, link, response, has_expect)));
            }
            () = &mut must_close, if !is_closing => {
                is_closing = true;
                connection.graceful_shutdown();
            }
            () = &mut vanished, if !has_vanished => {
                has_vanished = true;
                connection.abrupt_shutdown(Reason::NO_ERROR);
            }
        }
    }
}

async fn handshake(socket: &mut Socket) -> Result<Connection<&mut Socket, Bytes>, h2::Error> {
    let mut builder = Builder::new();
    builder
        .initial_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .max_header_list_size(HEADERS_LEN_MAX as u32)
        .max_concurrent_streams(STREAMS_MAX)
        .max_pending_accept_reset_streams(RESETS_MAX)
        .max_concurrent_reset_streams(RESETS_MAX)
        .max_local_error_reset_streams(Some(RESETS_MAX))
        .max_send_buffer_size(SEND_BUFFER_LEN);
    builder.handshake(socket).await
}

/// Resolves when a silent client fails to answer a PING. A sending client gets none, since its answer would wait behind
/// its data.
async fn wait_until_vanished(mut pings: PingPong, last_heard: &Mutex<Instant>) {
    loop {
        let heard_at = *last_heard.locked();
        sleep_until(heard_at + HTTP2_PING_TIME).await;
        if *last_heard.locked() > heard_at {
            continue;
        }
        let Ok(Ok(_)) = timeout(HTTP2_PING_TIME, pings.ping(Ping::opaque())).await else { return };
        *last_heard.locked() = Instant::now();
    }
}
