//! Serves an HTTP/2 connection. [`receive`] reads a request's body, and [`respond`] sends the responses to it.
//!
//! It uses h2 directly, because hyper's server can't send interim responses. Browsers use `103 Early Hints` only over
//! HTTP/2, and a client with `Expect` waits for `100 Continue`.

mod receive;
mod respond;

use super::server::HEADERS_LEN_MAX;
use super::socket::Socket;
use crate::timers::HTTP2_PING_TIME;
use bytes::Bytes;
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
/// Limit on streams that an HTTP/2 client resets before they are accepted ("rapid reset", CVE-2023-44487). Leaving a
/// web page resets a few dozen.
const RESETS_MAX: usize = 64;
/// Limit on protocol errors per HTTP/2 connection (CVE-2025-8671).
const ERRORS_MAX: usize = 64;
/// Send buffer per HTTP/2 response.
const SEND_BUFFER_LEN: usize = 64 * 1024;
/// The unread request bodies that a stream, and also a whole connection, may hold.
const WINDOW_LEN: u32 = 1024 * 1024;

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
                let (link, response) = handler(receive::request(request, &last_heard));
                tokio::spawn(respond::respond(sender, link, response, has_expect));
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
        .initial_window_size(WINDOW_LEN)
        .initial_connection_window_size(WINDOW_LEN)
        .max_header_list_size(HEADERS_LEN_MAX as u32)
        .max_concurrent_streams(STREAMS_MAX)
        .max_pending_accept_reset_streams(RESETS_MAX)
        .max_local_error_reset_streams(Some(ERRORS_MAX))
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
