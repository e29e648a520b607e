//! Tests of HTTP/2-specific faults, against a server scripted frame by frame.

use super::upload::REPLAY_LEN_MAX;
use super::*;
use crate::http::keep_alive::KeepAlive;
use crate::http::tests::{chunked, client, message, pattern, post, read, with_timeout};
use crate::timers::{PING_AFTER, PING_AGAIN_AFTER, PING_TIMEOUT};
use proto::wire::{Reason, Refusal};
use ringway_http::body::BodyError;
use ringway_http::payload::RequestBody;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{Instant, sleep};

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
const WINDOW_UPDATE: u8 = 8;
const END_STREAM: u8 = 1;
const ACK: u8 = 1;
const END_HEADERS: u8 = 4;
const NO_ERROR: u32 = 0;
const INTERNAL_ERROR: u32 = 2;
const REFUSED_STREAM: u32 = 7;

type Call = JoinHandle<Result<Response, Refusal>>;

/// The server's end of a connection.
struct ScriptedServer<T>(T);

impl<T: AsyncRead + AsyncWrite + Unpin> ScriptedServer<T> {
    /// Completes the handshake, with windows of 1 MiB.
    async fn handshake(mut io: T) -> Self {
        io.read_exact(&mut [0; 24]).await.expect("the preface");
        let mut peer = Self(io);
        peer.send(SETTINGS, 0, 0, &[0, 4, 0, 0x10, 0, 0]).await;
        peer.send(SETTINGS, ACK, 0, &[]).await;
        peer.send(WINDOW_UPDATE, 0, 0, &[0, 0x10, 0, 0]).await;
        peer
    }

    async fn send(&mut self, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
        let len = (payload.len() as u32).to_be_bytes();
        let frame = [&len[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat();
        self.0.write_all(&frame).await.expect("an open connection");
    }

    /// Returns the flags, stream id and payload of the next frame of `kind`, or `None` if the connection closes first.
    async fn next(&mut self, kind: u8) -> Option<(u8, u32, Vec<u8>)> {
        loop {
            let len_and_kind = self.0.read_u32().await.ok()?;
            let flags = self.0.read_u8().await.ok()?;
            let stream = self.0.read_u32().await.ok()?;
            let mut payload = vec![0; len_and_kind as usize >> 8];
            self.0.read_exact(&mut payload).await.ok()?;
            if len_and_kind as u8 == kind {
                return Some((flags, stream, payload));
            }
        }
    }

    /// Returns the stream id and body of the next request.
    async fn request(&mut self) -> (u32, Vec<u8>) {
        let mut body = Vec::new();
        loop {
            let (flags, stream, data) = with_timeout(self.next(DATA)).await.expect("a request");
            body.extend(data);
            if flags == END_STREAM {
                return (stream, body);
            }
        }
    }

    /// Responds to the next request with 200 and its own body, setting `flags` on the DATA frame.
    async fn echo(&mut self, flags: u8) {
        let (stream, body) = self.request().await;
        self.send(HEADERS, END_HEADERS, stream, &[0x88]).await;
        self.send(DATA, flags, stream, &body).await;
    }

    async fn go_away(&mut self, last_stream: u32, code: u32) {
        self.send(GOAWAY, 0, 0, &[last_stream.to_be_bytes(), code.to_be_bytes()].concat()).await;
    }

    async fn reset(&mut self, stream: u32, code: u32) {
        self.send(RST_STREAM, 0, stream, &code.to_be_bytes()).await;
    }

    /// Waits until the client has processed all frames so far.
    async fn sync(&mut self) {
        self.send(PING, 0, 0, &[0; 8]).await;
        with_timeout(self.next(PING)).await.expect("an acknowledgement");
    }
}

async fn accept(listener: &TcpListener) -> ScriptedServer<TcpStream> {
    let (stream, _) = with_timeout(listener.accept()).await.expect("a connection");
    stream.set_nodelay(true).expect("an open socket");
    ScriptedServer::handshake(stream).await
}

async fn start(payload: RequestBody) -> (Call, TcpListener) {
    let (http, listener) = client(HttpVersion::Http2).await;
    (tokio::spawn(post(http, "/", payload)), listener)
}

async fn result(call: Call) -> Result<Response, Refusal> {
    call.await.expect("no panic")
}

/// Opens an in-memory connection, for tests with a paused clock.
async fn in_memory() -> (H2Connection, ScriptedServer<DuplexStream>) {
    in_memory_with(KeepAlive::new(Duration::from_secs(5))).await
}

async fn in_memory_with(keep_alive: Arc<KeepAlive>) -> (H2Connection, ScriptedServer<DuplexStream>) {
    let (client, server) = tokio::io::duplex(4096);
    let (connection, peer) =
        tokio::join!(H2Connection::handshake(client, 0, keep_alive), ScriptedServer::handshake(server));
    (connection.expect("a handshake"), peer)
}

#[tokio::test]
async fn goaway_finishes_open_streams_and_moves_new_calls() {
    let (http, listener) = client(HttpVersion::Http2).await;
    let mut open = Vec::new();
    for last_stream in [1, i32::MAX as u32, 1] {
        let call = tokio::spawn(post(http.clone(), "/", message()));
        let mut peer = accept(&listener).await;
        peer.echo(0).await;
        peer.go_away(last_stream, NO_ERROR).await;
        peer.sync().await;
        open.push((call, peer));
    }

    for (call, mut peer) in open {
        peer.send(DATA, END_STREAM, 1, b"!").await;
        assert_eq!(read(result(call).await).await, Ok("{}!".into()));
        assert_eq!(with_timeout(peer.next(HEADERS)).await, None);
    }
}

#[tokio::test]
async fn retries_unprocessed_requests() {
    let data = pattern(10_000);
    for payload in [RequestBody::Buffered(data.clone()), chunked(data.clone())] {
        let (call, listener) = start(payload).await;
        let mut servers = Vec::new();
        for is_goaway in [true, true, false, true] {
            let mut peer = accept(&listener).await;
            assert_eq!(peer.request().await.1, data);
            if is_goaway {
                peer.go_away(i32::MAX as u32, NO_ERROR).await;
                peer.go_away(0, NO_ERROR).await;
            } else {
                peer.reset(1, REFUSED_STREAM).await;
            }
            servers.push(peer);
        }
        let mut peer = accept(&listener).await;
        peer.echo(END_STREAM).await;
        assert_eq!(read(result(call).await).await, Ok(data.clone()));
    }
}

#[tokio::test]
async fn burst_survives_one_request_per_connection() {
    let (http, listener) = client(HttpVersion::Http2).await;
    let burst: JoinSet<_> = (0..30).map(|_| post(http.clone(), "/", message())).collect();
    let mut servers = Vec::new();
    for _ in 0..30 {
        let mut peer = accept(&listener).await;
        peer.echo(END_STREAM).await;
        peer.go_away(1, NO_ERROR).await;
        servers.push(peer);
    }
    assert!(burst.join_all().await.iter().all(Result::is_ok));
}

#[tokio::test]
async fn retries_are_bounded() {
    for (payload, attempts) in [(message(), ATTEMPTS_MAX), (chunked(pattern(REPLAY_LEN_MAX + 1)), 1)] {
        let (call, listener) = start(payload).await;
        let mut servers = Vec::new();
        for _ in 0..attempts {
            let mut peer = accept(&listener).await;
            peer.request().await;
            peer.reset(1, REFUSED_STREAM).await;
            servers.push(peer);
        }
        assert_eq!(result(call).await.err(), Some(Refusal::not_run(Reason::Overloaded)));
    }
}

#[tokio::test]
async fn never_retries_request_that_may_have_run() {
    for frame in [Some(GOAWAY), Some(RST_STREAM), None] {
        for code in [NO_ERROR, INTERNAL_ERROR, REFUSED_STREAM] {
            let (call, listener) = start(message()).await;
            let mut peer = accept(&listener).await;
            peer.request().await;
            match frame {
                Some(GOAWAY) => peer.go_away(1, code).await,
                Some(_) if code != REFUSED_STREAM => peer.reset(1, code).await,
                _ => {}
            }
            drop(peer);
            let broke = Refusal::maybe_run(Reason::UpstreamBroke);
            assert_eq!(result(call).await.err(), Some(broke), "{frame:?} {code}");
        }
    }
}

#[tokio::test]
async fn only_end_stream_completes_a_response() {
    for frame in [Some(GOAWAY), Some(RST_STREAM), None] {
        for (flags, expected) in [(0, Err(BodyError::Upstream)), (END_STREAM, Ok("{}".into()))] {
            let (http, listener) = client(HttpVersion::Http2).await;
            let call = tokio::spawn(post(http.clone(), "/", message()));
            let mut peer = accept(&listener).await;
            peer.echo(flags).await;
            let response = result(call).await;
            match frame {
                Some(GOAWAY) => peer.go_away(0, NO_ERROR).await,
                Some(_) => peer.reset(1, NO_ERROR).await,
                None => {}
            }
            drop(peer);
            assert_eq!(read(response).await, expected, "{frame:?}");
        }
    }
}

#[tokio::test]
async fn tolerates_empty_and_tiny_frames() {
    let (call, listener) = start(message()).await;
    let mut peer = accept(&listener).await;
    peer.echo(0).await;
    for _ in 0..500 {
        peer.send(DATA, 0, 1, b"").await;
        peer.send(DATA, 0, 1, b" ").await;
    }
    peer.sync().await;
    peer.send(DATA, END_STREAM, 1, b"").await;
    assert_eq!(read(result(call).await).await.map(|body| body.len()), Ok(502));
}

#[tokio::test]
async fn shared_connect_survives_cancelled_request() {
    for succeeds in [true, false] {
        let (http, listener) = client(HttpVersion::Http2).await;
        let first = tokio::spawn(post(http.clone(), "/", message()));
        let others: JoinSet<_> = (0..10).map(|_| post(http.clone(), "/", message())).collect();
        let (mut stream, _) = with_timeout(listener.accept()).await.expect("a connection");
        first.abort();
        assert!(first.await.is_err());

        if succeeds {
            let mut peer = ScriptedServer::handshake(&mut stream).await;
            for _ in 0..10 {
                peer.echo(END_STREAM).await;
            }
        } else {
            stream.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n").await.expect("an open connection");
        }

        for response in others.join_all().await {
            assert_eq!(response.err(), (!succeeds).then_some(Refusal::not_run(Reason::UpstreamUnreachable)));
        }
        assert!(listener.into_std().expect("a socket").accept().is_err(), "a second connection");
    }
}

#[tokio::test]
async fn windows_shrink_with_many_streams() {
    let (http, listener) = client(HttpVersion::Http2).await;
    let _calls: JoinSet<_> = (0..101).map(|_| post(http.clone(), "/", message())).collect();
    let mut servers = Vec::new();
    for window in [256 * 1024_u32, 64 * 1024] {
        let mut peer = accept(&listener).await;
        let (_, _, settings) = with_timeout(peer.next(SETTINGS)).await.expect("the client's settings");
        let initial_window = settings.chunks(6).find_map(|setting| setting.strip_prefix(&[0, 4]));
        assert_eq!(initial_window, Some(&window.to_be_bytes()[..]));
        servers.push(peer);
    }
}

#[tokio::test]
async fn retries_an_interrupted_handshake() {
    let (call, listener) = start(message()).await;
    drop(with_timeout(listener.accept()).await);
    let mut peer = accept(&listener).await;
    peer.echo(END_STREAM).await;
    assert_eq!(read(result(call).await).await, Ok("{}".into()));
}

#[tokio::test(start_paused = true)]
async fn silent_connection_is_unavailable_until_peer_responds() {
    let (mut connection, mut peer) = in_memory().await;
    let _stream = connection.reserve(false);
    assert!(connection.is_available());
    sleep(Duration::from_secs(5)).await;
    assert!(!connection.is_available() && connection.is_usable());
    peer.sync().await;
    assert!(connection.is_available());
}

#[tokio::test(start_paused = true)]
async fn idle_connection_is_reused_after_a_probe() {
    let keep_alive = KeepAlive::new(Duration::from_secs(60));
    for is_proven in [false, true] {
        let (mut connection, _peer) = in_memory_with(keep_alive.clone()).await;
        drop(connection.reserve(false));
        sleep(Duration::from_secs(30)).await;
        assert_eq!(connection.is_usable(), is_proven);
        connection.discard();
        sleep(Duration::from_secs(3)).await; // the server keeps the connection open
    }
}

#[tokio::test(start_paused = true)]
async fn pings_back_off_until_next_response() {
    let (connection, mut peer) = in_memory().await;
    let stream = connection.reserve(false);
    for _ in 0..2 {
        for pause in [PING_AFTER, PING_AGAIN_AFTER, PING_AGAIN_AFTER] {
            let since = Instant::now();
            let (_, _, payload) = peer.next(PING).await.expect("a PING");
            assert!((pause..=pause + PING_AFTER).contains(&since.elapsed()), "{:?}", since.elapsed());
            peer.send(PING, ACK, 0, &payload).await;
        }
        stream.permit.record_response();
    }
    drop(stream);
    assert_eq!(peer.next(PING).await, None, "an unused connection is closed");
}

#[tokio::test(start_paused = true)]
async fn ping_timeout_fails_open_streams() {
    let (mut connection, _peer) = in_memory().await;
    let mut slot = connection.reserve(false);
    let since = Instant::now();
    let request = hyper::Request::get("http://server/").body(()).expect("a request");
    let (response, _) = slot.sender.send_request(request, true).expect("a stream");
    assert!(response.await.expect_err("no response").is_io());
    assert_eq!(since.elapsed().as_secs(), (PING_AFTER + PING_TIMEOUT).as_secs());
    assert!(!connection.is_usable());
}
