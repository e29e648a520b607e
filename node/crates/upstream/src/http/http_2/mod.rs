//! The HTTP/2 client: picks a connection for each request, and retries unprocessed requests. [`connection`] drives one
//! connection over a [`socket`], [`exchange`] sends one request, and [`upload`] sends a streaming body.
//!
//! It uses h2 directly, because hyper's client treats a response truncated by `RST_STREAM(NO_ERROR)` as complete, and
//! sends PINGs at a fixed rate, which gRPC-style servers penalize.

mod connection;
mod exchange;
mod socket;
#[cfg(test)]
mod tests;
mod upload;

use super::dial::{Dialer, UpstreamSocket};
use super::pool::{SendFailure, is_closed};
use crate::timers::{STREAM_BACKOFF_MAX, STREAM_BACKOFF_MIN};
use connection::{H2Connection, StreamSlot};
pub(super) use exchange::H2Request;
use ringway_config::HttpVersion;
use ringway_http::response::Response;
use ringway_runtime::{Backoff, MutexExt};
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use tokio::sync::watch;

/// Attempts on shared connections. Later attempts get a private connection, so that a request can't keep losing the
/// race for a server's last streams.
const SHARED_ATTEMPTS: usize = 2;
/// Limit on attempts. With a backoff of 0, 10, 20, ... 320 ms, they take 0.63 s plus handshakes.
const ATTEMPTS_MAX: usize = 8;

/// The HTTP/2 connections to one server.
#[derive(Debug)]
pub(super) struct H2Client {
    dialer: Arc<Dialer>,
    /// Whether the route or the server has chosen HTTP/1.1.
    is_http_1: AtomicBool,
    state: Mutex<H2PoolState>,
}

#[derive(Debug, Default)]
struct H2PoolState {
    open: Vec<H2Connection>,
    /// The connect in progress. The channel carries its error, or closes on success.
    connecting: Option<watch::Receiver<Option<io::Error>>>,
}

/// A result over HTTP/2, unless the server speaks only HTTP/1.1.
pub(super) enum Negotiated<T> {
    Http2(T),
    /// Nothing was sent. Holds the connection on which the server chose HTTP/1.1, if this request opened it.
    Http1(Option<UpstreamSocket>),
}

/// How a request obtains its stream slot.
enum SlotCheckout {
    Ready(StreamSlot),
    /// The request opens a connection, and reports the result to any waiting requests.
    Connect(Option<watch::Sender<Option<io::Error>>>),
    Wait(watch::Receiver<Option<io::Error>>),
}

impl H2Client {
    pub(super) fn new(dialer: Arc<Dialer>) -> Self {
        let is_http_1 = AtomicBool::new(dialer.version() == HttpVersion::Http1);
        Self { dialer, is_http_1, state: Mutex::default() }
    }

    #[inline]
    pub(super) fn is_enabled(&self) -> bool {
        !self.is_http_1.load(Ordering::Relaxed)
    }

    /// Sends a request, retrying as long as the server guarantees that it was not processed.
    pub(super) async fn send(
        self: &Arc<Self>,
        request: &H2Request<'_>,
    ) -> Result<Negotiated<Response>, SendFailure> {
        let mut attempt = 1;
        let mut backoff = Backoff::with_immediate_retry(STREAM_BACKOFF_MIN, STREAM_BACKOFF_MAX);
        loop {
            let slot = if attempt <= SHARED_ATTEMPTS && !request.is_too_large_to_replay() {
                self.shared_slot(request.is_bulk()).await
            } else {
                self.private_slot().await
            };
            let failure = match slot {
                Ok(Negotiated::Http1(stream)) => return Ok(Negotiated::Http1(stream)),
                Ok(Negotiated::Http2(slot)) => match request.send(slot).await {
                    Ok(response) => return Ok(Negotiated::Http2(response)),
                    Err(failure) => failure,
                },
                Err(error) => SendFailure::Unreachable(error, ()),
            };

            let should_retry = match &failure {
                SendFailure::Refused(_) => attempt < ATTEMPTS_MAX && request.has_body(),
                // A reloading server closes connections during their handshake.
                SendFailure::Unreachable(error, ()) => attempt <= SHARED_ATTEMPTS && is_closed(error),
                SendFailure::Broken(_) | SendFailure::IdleClosed => false,
            };
            if !should_retry {
                return Err(failure);
            }
            attempt += 1;
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }

    async fn shared_slot(self: &Arc<Self>, is_bulk: bool) -> io::Result<Negotiated<StreamSlot>> {
        // This terminates, since each round serves at least the request that connects.
        while self.is_enabled() {
            match self.checkout(is_bulk) {
                SlotCheckout::Ready(slot) => return Ok(Negotiated::Http2(slot)),
                // Connect in a task, so that the connect outlives a cancelled request.
                SlotCheckout::Connect(waiters) => {
                    return ringway_runtime::spawn(self.clone().add_connection(is_bulk, waiters)).await?;
                }
                SlotCheckout::Wait(mut result) => {
                    let _ = result.changed().await;
                    if let Some(error) = &*result.borrow() {
                        return Err(clone_error(error));
                    }
                }
            }
        }
        Ok(Negotiated::Http1(None))
    }

    fn checkout(&self, is_bulk: bool) -> SlotCheckout {
        let mut state = self.state.locked();
        for unusable in state.open.extract_if(.., |connection| !connection.is_usable()) {
            unusable.discard();
        }

        if let Some(connection) = state.open.iter().find(|connection| connection.is_available()) {
            return SlotCheckout::Ready(connection.reserve(is_bulk));
        }
        if is_bulk {
            return SlotCheckout::Connect(None); // no other request could share this connection
        }

        if let Some(result) = &state.connecting {
            return SlotCheckout::Wait(result.clone());
        }

        let (waiters, result) = watch::channel(None);
        state.connecting = Some(result);
        SlotCheckout::Connect(Some(waiters))
    }

    /// Adds a connection to the pool, and returns its first slot.
    async fn add_connection(
        self: Arc<Self>,
        is_bulk: bool,
        waiters: Option<watch::Sender<Option<io::Error>>>,
    ) -> io::Result<Negotiated<StreamSlot>> {
        let connected = self.connect().await;
        let mut state = self.state.locked();
        if let Some(waiters) = waiters {
            state.connecting = None;
            waiters.send_replace(connected.as_ref().err().map(clone_error));
        }
        Ok(connected?.map(|connection| {
            let slot = connection.reserve(is_bulk);
            state.open.push(connection);
            slot
        }))
    }

    /// Reserves a slot on a new connection that closes after this request.
    async fn private_slot(&self) -> io::Result<Negotiated<StreamSlot>> {
        Ok(Box::pin(self.connect()).await?.map(|connection| connection.reserve(false)))
    }

    async fn connect(&self) -> io::Result<Negotiated<H2Connection>> {
        let version = self.dialer.version();
        let stream = self.dialer.connect(version).await?;
        if stream.has_declined_http_2() {
            if version == HttpVersion::Http2 {
                return Err(io::Error::other(
                    "the server does not offer HTTP/2: remove http_version = \"2\"",
                ));
            }
            self.is_http_1.store(true, Ordering::Relaxed);
            return Ok(Negotiated::Http1(Some(stream)));
        }

        stream.limit_retransmissions();
        let other_streams = self.state.locked().open.iter().map(H2Connection::streams).sum();
        H2Connection::handshake(stream, other_streams, self.dialer.keep_alive.clone())
            .await
            .map(Negotiated::Http2)
    }
}

impl<T> Negotiated<T> {
    fn map<U>(self, change: impl FnOnce(T) -> U) -> Negotiated<U> {
        match self {
            Self::Http2(value) => Negotiated::Http2(change(value)),
            Self::Http1(stream) => Negotiated::Http1(stream),
        }
    }
}

fn clone_error(error: &io::Error) -> io::Error {
    let described = || io::Error::new(error.kind(), error.to_string());
    error.raw_os_error().map_or_else(described, io::Error::from_raw_os_error)
}
