//! Tests with a real listener and a raw client. Each response names the request's parser: `fast` or `hyper`.

use super::*;
use crate::front::RequestGuard;
use crate::front::connection::listener::bind;
use http_body_util::BodyExt;
use ringway_http::body::{BodyError, full, poll_body};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

const TIMEOUT: Duration = Duration::from_secs(20);

struct TestServer {
    stop: CancellationToken,
    running: JoinHandle<()>,
    /// Set when a request is dropped before its response.
    cancelled: Arc<AtomicBool>,
}

struct SetOnDrop(Arc<AtomicBool>);

impl Drop for SetOnDrop {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Release);
    }
}

/// Echoes the request and how it was parsed. `/never` never responds, and `/stream` responds in two chunks.
/// `/ready/1,2,fail` has chunks of these lengths ready at once, and then fails.
async fn echo(request: Request, cancelled: Arc<AtomicBool>) -> Response {
    let parser = if matches!(request.body, IncomingBody::Buffered(_)) { "fast" } else { "hyper" };
    if request.uri.path() == "/never" {
        let _on_drop = SetOnDrop(cancelled);
        return std::future::pending().await;
    }
    if let Some(lens) = request.uri.path().strip_prefix("/ready/") {
        let chunk =
            |len: &str| len.parse().map(|len| vec![b'x'; len].into()).map_err(|_| BodyError::Upstream);
        let mut chunks = lens.split(',').map(chunk).collect::<Vec<_>>().into_iter();
        return Response::new(poll_body(move |_| Poll::Ready(chunks.next())));
    }

    if request.uri.path() == "/stream" {
        let (client_data, link) = ringway_http::upgrade::upgrade_body(ringway_http::body::BodyError::Client);
        tokio::spawn(async move {
            let (mut end, other) = tokio::io::duplex(64);
            end.write_all(b"one").await.expect("an open connection");
            tokio::task::yield_now().await;
            end.write_all(b"two").await.expect("an open connection");
            drop(end);
            link.run(other, full(""), None).await;
        });
        return Response::new(client_data);
    }

    let Request { method, uri, headers, body, .. } = request;
    let received = headers.get("x-said").map_or("", |received| received.to_str().expect("text")).to_owned();
    let body = body.collect().await.expect("a complete body").to_bytes();
    Response::new(full(format!("{parser} {method} {uri} {received} {}", String::from_utf8_lossy(&body))))
}

/// Starts a listener and connects a client to it.
async fn connect() -> (TestServer, TcpStream) {
    let limits = crate::front::connection::table::tests::limits(10, None);
    let listener =
        bind(([127, 0, 0, 1], 0).into(), limits, None, Default::default()).await.expect("a free port");
    let addr = listener.addr;
    let stop = CancellationToken::new();
    let cancelled = Arc::<AtomicBool>::default();
    let flag = cancelled.clone();
    let response = move |_, _: RequestGuard, request| Box::pin(echo(request, flag.clone()));
    let running = tokio::spawn(listener.run(response, stop.clone()));
    (TestServer { stop, running, cancelled }, TcpStream::connect(addr).await.expect("a listening port"))
}

/// Reads the head and body of the next response, which must have a `Content-Length`.
async fn read_response(client: &mut TcpStream) -> (String, String) {
    let reading = async {
        let mut received = Vec::new();
        loop {
            received.push(client.read_u8().await.expect("more of the response"));
            if received.ends_with(b"\r\n\r\n") {
                break;
            }
        }
        let head = String::from_utf8(received).expect("text");
        let len = head.lines().find_map(|line| line.strip_prefix("content-length: ")).expect("a length");
        let mut body = vec![0; len.parse().expect("a number")];
        client.read_exact(&mut body).await.expect("a complete body");
        (head, String::from_utf8(body).expect("text"))
    };
    tokio::time::timeout(TIMEOUT, reading).await.expect("an answer")
}

const CALL: &str = "POST /mcp?a=1 HTTP/1.1\r\nhost: x\r\nX-Said: hello\r\nContent-Length: 4\r\n\r\nbody";

#[tokio::test]
async fn request_parses_at_any_split_point() {
    let (_server, mut client) = connect().await;
    client.set_nodelay(true).expect("a socket");
    for cut in 0..CALL.len() {
        client.write_all(&CALL.as_bytes()[..cut]).await.expect("an open connection");
        tokio::task::yield_now().await;
        client.write_all(&CALL.as_bytes()[cut..]).await.expect("an open connection");
        let (head, body) = read_response(&mut client).await;
        assert_eq!(body, "fast POST /mcp?a=1 hello body", "cut at {cut}");
        assert!(head.starts_with("HTTP/1.1 200 OK\r\n") && head.contains("\r\ndate: "), "{head}");
    }
}

#[tokio::test]
async fn pipelined_requests_are_served_in_order() {
    let (_server, mut client) = connect().await;
    let more = "GET /second HTTP/1.1\r\nhost: x\r\nconnection: keep-alive\r\n\r\n";
    client.write_all(format!("{CALL}{more}{CALL}").as_bytes()).await.expect("an open connection");
    assert_eq!(read_response(&mut client).await.1, "fast POST /mcp?a=1 hello body");
    assert_eq!(read_response(&mut client).await.1, "fast GET /second  ");
    assert_eq!(read_response(&mut client).await.1, "fast POST /mcp?a=1 hello body");
}

#[tokio::test]
async fn unusual_requests_hand_their_connection_to_hyper() {
    let long = "x".repeat(LEN_MAX);
    for (request, response) in [
        (
            "POST /a HTTP/1.1\r\nhost: x\r\ntransfer-encoding: chunked\r\n\r\n4\r\nbody\r\n0\r\n\r\n"
                .to_owned(),
            "hyper POST /a  body".to_owned(),
        ),
        (
            format!("POST /a HTTP/1.1\r\nhost: x\r\ncontent-length: {LEN_MAX}\r\n\r\n{long}"),
            format!("hyper POST /a  {long}"),
        ),
        (
            "PUT /a HTTP/1.1\r\nhost: x\r\ncontent-length: 4\r\n\r\nbody".to_owned(),
            "hyper PUT /a  body".to_owned(),
        ),
        (
            "POST /a HTTP/1.1\r\nhost: x\r\ncontent-length: 4\r\ncontent-length: 4\r\n\r\nbody".to_owned(),
            "hyper POST /a  body".to_owned(),
        ),
        ("GET /a HTTP/1.1\r\nhost: x\r\nconnection: x, y\r\n\r\n".to_owned(), "hyper GET /a  ".to_owned()),
    ] {
        let (_server, mut client) = connect().await;
        client.write_all(CALL.as_bytes()).await.expect("an open connection");
        assert_eq!(read_response(&mut client).await.1, "fast POST /mcp?a=1 hello body");
        client.write_all(request.as_bytes()).await.expect("an open connection");
        assert_eq!(read_response(&mut client).await.1, response);
        client.write_all(CALL.as_bytes()).await.expect("an open connection");
        assert_eq!(read_response(&mut client).await.1, "hyper POST /mcp?a=1 hello body");
    }
}

#[tokio::test]
async fn invalid_head_is_rejected() {
    for request in [
        "POST /a HTTP/1.1\r\nhost: x\r\ncontent-length: +4\r\n\r\nbody",
        "POST /a HTTP/1.1\r\nhost: x\r\ncontent-length: 4\r\ncontent-length: 5\r\n\r\nbody5",
        "POST /a b HTTP/1.1\r\nhost: x\r\n\r\n",
        "POST /a HTTP/1.1\r\nhost: x\r\n folded: 1\r\n\r\n",
        "POST /a HTTP/1.1\r\nho st: x\r\n\r\n",
        "POST /a HTTP/1.1\r\nhost: x\r\ncontent-length: 18446744073709551615\r\n\r\n",
        "POST /a HTTP/1.1\r\nhost: x\r\ncontent-length: 18446744073709551616\r\n\r\n",
    ] {
        let (_server, mut client) = connect().await;
        client.write_all(request.as_bytes()).await.expect("an open connection");
        let (head, _) = read_response(&mut client).await;
        assert!(head.starts_with("HTTP/1.1 400 ") || head.starts_with("HTTP/1.1 431 "), "{request}: {head}");
    }
}

#[tokio::test]
async fn pipelined_requests_survive_half_close() {
    let (_server, mut client) = connect().await;
    client.write_all(format!("{CALL}{CALL}").as_bytes()).await.expect("an open connection");
    client.shutdown().await.expect("one direction");
    assert_eq!(read_response(&mut client).await.1, "fast POST /mcp?a=1 hello body");
    assert_eq!(read_response(&mut client).await.1, "fast POST /mcp?a=1 hello body");
}

#[tokio::test]
async fn body_without_length_is_chunked() {
    let (_server, mut client) = connect().await;
    client.write_all(b"GET /stream HTTP/1.1\r\nhost: x\r\n\r\n").await.expect("an open connection");
    let mut received = Vec::new();
    let reading = async {
        while !received.ends_with(b"0\r\n\r\n") {
            received.push(client.read_u8().await.expect("more of the response"));
        }
    };
    tokio::time::timeout(TIMEOUT, reading).await.expect("the last chunk");

    let received = String::from_utf8(received).expect("text");
    let (head, body) = received.split_once("\r\n\r\n").expect("a head");
    assert!(head.contains("\r\ntransfer-encoding: chunked"), "{head}");
    let data: String = body.split("\r\n").skip(1).step_by(2).collect();
    assert_eq!(data, "onetwo", "{body}");
    client.write_all(CALL.as_bytes()).await.expect("the connection goes on");
    assert_eq!(read_response(&mut client).await.1, "fast POST /mcp?a=1 hello body");
}

#[tokio::test]
async fn ready_chunks_of_any_size_arrive_before_the_end_or_failure() {
    let lens = [1, 2048, 2049, 17, 70_000].into_iter().chain([2000; 10]).chain([5]);
    let path = lens.clone().map(|len| len.to_string()).collect::<Vec<_>>().join(",");
    let chunks: String = lens.map(|len| format!("{len:x}\r\n{}\r\n", "x".repeat(len))).collect();
    for (last, end) in [("", "0\r\n\r\n"), (",fail", "")] {
        let (server, mut client) = connect().await;
        let request = format!("GET /ready/{path}{last} HTTP/1.1\r\nhost: a\r\n\r\n");
        client.write_all(request.as_bytes()).await.expect("an open connection");
        client.readable().await.expect("a response");
        server.stop.cancel();
        let mut response = String::new();
        let reading = tokio::time::timeout(TIMEOUT, client.read_to_string(&mut response));
        reading.await.expect("the connection closes").expect("text");
        let (_, body) = response.split_once("\r\n\r\n").expect("a head");
        assert!(body.strip_prefix(&chunks) == Some(end), "{last}: {} bytes", body.len());
    }
}

#[tokio::test]
async fn a_request_is_cancelled_when_its_client_disconnects() {
    let (server, mut client) = connect().await;
    client.write_all(b"GET /never HTTP/1.1\r\nhost: x\r\n\r\n").await.expect("an open connection");
    drop(client);
    let cancelled = async {
        while !server.cancelled.load(Ordering::Acquire) {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, cancelled).await.expect("the request is cancelled");
}

#[tokio::test]
async fn idle_connections_close_with_listener() {
    let (server, mut client) = connect().await;
    client.write_all(CALL.as_bytes()).await.expect("an open connection");
    read_response(&mut client).await;
    server.stop.cancel();
    let mut rest = Vec::new();
    let end = tokio::time::timeout(TIMEOUT, client.read_to_end(&mut rest));
    end.await.expect("an end in time").expect("a clean close");
    assert!(rest.is_empty(), "{rest:?}");
    tokio::time::timeout(TIMEOUT, server.running).await.expect("an end in time").expect("without a panic");
}
