//! One HTTP/2 connection: handshake, flow control, keep-alive and stream capacity.

use super::socket::{H2Socket, LastRead};
use crate::http::framing::HEAD_LEN_MAX;
use crate::http::keep_alive::{self, KeepAlive, PROBE_TIME};
use crate::http::pool::Reusable;
use crate::timers::{CONNECT_TIMEOUT, PING_AFTER, PING_AGAIN_AFTER, PING_TIMEOUT};
use bytes::Bytes;
use h2::client::{Builder, SendRequest};
use h2::{Ping, PingPong};
use proto::wire::Ms;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::{sleep, timeout};

/// Flow control window per stream: bounds a stalled response's buffer, and throughput to 5 MB/s at a 50 ms round trip.
const STREAM_WINDOW: u32 = 256 * 1024;
/// The smaller window for connections opened while a server already has many streams, all of which might stall.
const BUSY_STREAM_WINDOW: u32 = 64 * 1024;
/// Limit on streams per connection, which bounds the requests lost if it breaks.
const STREAMS_MAX: usize = 100;
/// Flow control window per connection. It exceeds the sum of all stream windows, so stalled streams never exhaust it.
/// The factor is for h2, which closes a connection when the overhead of unread small frames exceeds half of it.
const CONNECTION_WINDOW: u32 = 16 * STREAMS_MAX as u32 * STREAM_WINDOW;

/// A handle for new requests. The connection closes when the handle and all its slots are dropped.
#[derive(Debug)]
pub(super) struct H2Connection {
    sender: SendRequest<Bytes>,
    usage: Arc<ConnectionUsage>,
    keep_alive: Arc<KeepAlive>,
}

#[derive(Debug, Default)]
struct ConnectionUsage {
    last_read: LastRead,
    streams: AtomicUsize,
    /// When the last stream ended, which starts the server's idle timeout.
    unused_since: AtomicU64,
    /// A large request body may fill the server's connection window, which would block the bodies of new requests.
    has_bulk_request: AtomicBool,
    has_refused: AtomicBool,
    /// Whether a PING was sent since the last response.
    has_pinged: AtomicBool,
}

/// A reserved stream on a connection.
pub(super) struct StreamSlot {
    pub(super) sender: SendRequest<Bytes>,
    pub(super) permit: StreamPermit,
    pub(super) bulk: Option<BulkPermit>,
}

/// Counts a stream toward its connection's limit until dropped.
pub(super) struct StreamPermit(Arc<ConnectionUsage>);

/// Keeps new requests off a connection until it is dropped.
pub(super) struct BulkPermit(Arc<ConnectionUsage>);

impl H2Connection {
    /// Performs the handshake and waits for the server's settings, since a request beyond its stream limit would queue
    /// behind event streams forever. `other_streams` counts the streams on other connections to this server.
    pub(super) async fn handshake(
        io: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
        other_streams: usize,
        keep_alive: Arc<KeepAlive>,
    ) -> io::Result<Self> {
        let usage = Arc::<ConnectionUsage>::default();
        let handshake = Builder::new()
            .initial_window_size(if other_streams < STREAMS_MAX { STREAM_WINDOW } else { BUSY_STREAM_WINDOW })
            .initial_connection_window_size(CONNECTION_WINDOW)
            .initial_max_send_streams(0)
            .max_header_list_size(HEAD_LEN_MAX as u32)
            .max_local_error_reset_streams(None) // late frames of cancelled streams count towards this limit
            .enable_push(false)
            .handshake(H2Socket::new(io, usage.last_read.clone()));
        let (sender, mut driver) = handshake.await.map_err(handshake_error)?;
        let pings = driver.ping_pong().expect("this is the first call");
        let settings = poll_fn(|cx| match Pin::new(&mut driver).poll(cx) {
            polled if sender.current_max_send_streams() > 0 => Poll::Ready(Ok(polled.is_pending())),
            Poll::Ready(Ok(())) => Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into())),
            Poll::Ready(Err(error)) => Poll::Ready(Err(handshake_error(error))),
            Poll::Pending => Poll::Pending,
        });

        let timed_out = |_| io::Error::new(io::ErrorKind::TimedOut, "the HTTP/2 handshake timed out");
        let is_open = timeout(CONNECT_TIMEOUT, settings).await.map_err(timed_out)??;
        usage.unused_since.store(keep_alive::now(), Relaxed);
        if is_open {
            let usage = usage.clone();
            let unused_max = keep_alive.limit_max + PROBE_TIME;
            ringway_runtime::spawn(async move {
                // Errors reach the requests through their streams, also when the driver is dropped.
                tokio::select! {
                    biased;
                    _ = driver => {}
                    () = usage.keep_alive(pings, unused_max) => {}
                }
            });
        }
        Ok(Self { sender, usage, keep_alive })
    }

    /// Returns false after GOAWAY, a refused stream or an error, and for an idle connection without streams.
    pub(super) fn is_usable(&mut self) -> bool {
        self.is_open()
            && !self.usage.has_refused.load(Relaxed)
            && self.usage.unused_for().is_none_or(|age| age < self.keep_alive.limit() && !self.is_idle())
    }

    /// Drops an unusable connection, and uses its idle time to refine the estimate of the server's idle timeout.
    pub(super) fn discard(self) {
        if let Some(age) = self.usage.unused_for()
            && !self.usage.has_refused.load(Relaxed)
        {
            self.keep_alive.clone().discard(self, age);
        }
    }

    pub(super) fn streams(&self) -> usize {
        self.usage.streams.load(Relaxed)
    }

    pub(super) fn is_available(&self) -> bool {
        self.streams() < self.sender.current_max_send_streams().min(STREAMS_MAX)
            && !self.usage.has_bulk_request.load(Relaxed)
            && !self.is_idle()
    }

    /// Returns whether nothing was read for so long that a NAT may have dropped the connection. A request lost there
    /// could not be retried, so it gets a new connection.
    fn is_idle(&self) -> bool {
        self.usage.last_read.elapsed() >= Duration::from_millis(self.keep_alive.limit_max)
    }

    pub(super) fn reserve(&self, is_bulk: bool) -> StreamSlot {
        self.usage.streams.fetch_add(1, Relaxed);
        self.usage.has_bulk_request.fetch_or(is_bulk, Relaxed);
        let bulk = is_bulk.then(|| BulkPermit(self.usage.clone()));
        StreamSlot { sender: self.sender.clone(), permit: StreamPermit(self.usage.clone()), bulk }
    }
}

impl Reusable for H2Connection {
    fn is_open(&mut self) -> bool {
        matches!(self.sender.poll_ready(&mut Context::from_waker(Waker::noop())), Poll::Ready(Ok(())))
    }

    fn is_ready(&self) -> bool {
        self.is_available()
    }

    fn move_to_this_core(self) -> Option<Self> {
        Some(self) // the connection's task stays on its core
    }
}

impl ConnectionUsage {
    /// Returns the time since the last stream ended, or `None` while there are streams.
    fn unused_for(&self) -> Option<Ms> {
        let is_unused = self.streams.load(Acquire) == 0;
        is_unused.then(|| keep_alive::now().saturating_sub(self.unused_since.load(Relaxed)))
    }

    /// Sends PINGs while the connection is idle. Returns once it is dead, or has been unused for `unused_max`.
    async fn keep_alive(&self, mut pings: PingPong, unused_max: Ms) {
        loop {
            self.last_read.wait_idle_for(PING_AFTER).await;
            let unused_for = self.unused_for();
            if unused_for.is_some_and(|age| age >= unused_max) {
                return;
            }

            let has_pinged_recently =
                self.has_pinged.load(Relaxed) && self.last_read.elapsed() < PING_AGAIN_AFTER;
            if unused_for.is_some() || has_pinged_recently {
                sleep(PING_AFTER).await;
                continue;
            }

            self.has_pinged.store(true, Relaxed);
            let ping_timeout = async {
                sleep(PING_TIMEOUT).await;
                self.last_read.wait_idle_for(PING_TIMEOUT).await;
            };

            tokio::select! {
                biased;
                Ok(_) = pings.ping(Ping::opaque()) => {}
                () = ping_timeout => {
                    tracing::warn!("closing an HTTP/2 connection: the upstream does not respond to PING");
                    return;
                }
            }
        }
    }
}

impl StreamPermit {
    pub(super) fn record_response(&self) {
        self.0.has_pinged.store(false, Relaxed);
    }

    pub(super) fn record_refusal(&self) {
        self.0.has_refused.store(true, Relaxed);
    }
}

impl Drop for StreamPermit {
    fn drop(&mut self) {
        self.0.unused_since.store(keep_alive::now(), Relaxed);
        self.0.streams.fetch_sub(1, Release);
    }
}

impl Drop for BulkPermit {
    fn drop(&mut self) {
        self.0.has_bulk_request.store(false, Relaxed);
    }
}

fn handshake_error(error: h2::Error) -> io::Error {
    let kind = error.get_io().map_or(io::ErrorKind::InvalidData, io::Error::kind);
    io::Error::new(kind, format!("the HTTP/2 handshake failed: {error}"))
}
