//! Tests of a connection's timeouts, on a paused clock.

use crate::front::connection::listener::bind;
use crate::front::connection::table::tests::limits;
use http_body_util::BodyExt;
use hyper_util::rt::{TokioExecutor, TokioIo};
use ringway_config::Limits;
use ringway_http::body::full;
use ringway_http::request::Request;
use ringway_http::response::Response;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

/// A request for the fast path, and one for hyper.
const REQUESTS: [&str; 2] = ["GET / HTTP/1.1\r\n\r\n", "PUT / HTTP/1.1\r\ncontent-length: 1\r\n\r\nx"];
const HALF_A_HEAD: &str = "GET / HTTP/1.1\r\nho";

/// Connects to a listener with a `header_timeout` of 10 s, which responds to `/slow` after 100 s.
async fn connect(idle_time_max: Duration) -> TcpStream {
    connect_until(idle_time_max, CancellationToken::new(), CancellationToken::new()).await
}

/// Like [`connect`], with a listener that closes its port on `stop`, and cancels `mark` at `/mark`.
async fn connect_until(
    idle_time_max: Duration,
    stop: CancellationToken,
    mark: CancellationToken,
) -> TcpStream {
    // A paused clock jumps to the next timer even while a socket has data, so the jumps must be short.
    tokio::spawn(async {
        loop {
            sleep(Duration::from_millis(50)).await;
        }
    });

    let limits = Limits { idle_time_max, ..limits(10, None) };
    let listener = bind(([127, 0, 0, 1], 0).into(), limits, None, Default::default()).await.expect("a port");
    let client = std::net::TcpStream::connect(listener.addr).expect("a listening port");
    client.set_nonblocking(true).and_then(|()| client.set_nodelay(true)).expect("an open socket");
    let respond = move |_, _, request: Request| {
        if request.uri.path() == "/mark" {
            mark.cancel();
        }
        async move {
            request.body.collect().await.expect("a complete body");
            if request.uri.path() == "/slow" {
                sleep(seconds(100)).await;
            }
            Response::new(full("done"))
        }
    };
    tokio::spawn(listener.run(respond, stop));
    TcpStream::from_std(client).expect("an open socket")
}

fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

async fn send(client: &mut TcpStream, text: &str) {
    client.write_all(text.as_bytes()).await.expect("an open connection");
}

async fn call(client: &mut TcpStream, request: &str) {
    send(client, request).await;
    let mut response = Vec::new();
    while !response.ends_with(b"done") {
        response.push(client.read_u8().await.expect("a response"));
    }
}

/// Returns the rest of the input, and the whole seconds until the connection was closed.
async fn read_to_close(client: &mut TcpStream) -> (String, u64) {
    let since = Instant::now();
    let mut rest = String::new();
    let reading = tokio::time::timeout(seconds(1_000), client.read_to_string(&mut rest));
    reading.await.expect("a close").expect("text");
    (rest, since.elapsed().as_secs_f64().round() as u64)
}

#[tokio::test(start_paused = true)]
async fn default_keep_alive_outlasts_a_balancers_idle_timeout() {
    for request in REQUESTS {
        let mut client = connect(Limits::default().idle_time_max).await;
        call(&mut client, request).await;
        sleep(seconds(620)).await;
        call(&mut client, request).await;
    }
}

#[tokio::test(start_paused = true)]
async fn idle_connection_closes_after_keep_alive_timeout() {
    for request in REQUESTS {
        for last in ["", "\r\n"] {
            let mut client = connect(seconds(30)).await;
            call(&mut client, request).await;
            sleep(seconds(20)).await;
            call(&mut client, &format!("{}{last}", request.replacen('/', "/slow", 1))).await;
            assert_eq!(read_to_close(&mut client).await, (String::new(), 30), "{request:?} {last:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn active_connection_serves_one_request_after_port_closes() {
    for request in REQUESTS {
        let stop = CancellationToken::new();
        let mut client = connect_until(seconds(600), stop.clone(), CancellationToken::new()).await;
        call(&mut client, request).await;
        stop.cancel();
        sleep(Duration::from_millis(400)).await;
        call(&mut client, &request.replacen('/', "/slow", 1)).await;
        assert_eq!(read_to_close(&mut client).await, (String::new(), 0), "{request:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn closed_connection_delivers_late_response_but_not_late_call() {
    for (fields, is_delivered) in [(r#""result":{}"#, true), (r#""method":"tools/call""#, false)] {
        let (stop, delivered) = (CancellationToken::new(), CancellationToken::new());
        let mut client = connect_until(seconds(600), stop.clone(), delivered.clone()).await;
        call(&mut client, REQUESTS[0]).await;
        stop.cancel();
        read_to_close(&mut client).await;
        let body = format!(r#"{{"jsonrpc":"2.0","id":1,{fields}}}"#);
        send(&mut client, &format!("POST /mark HTTP/1.1\r\ncontent-length: {}\r\n\r\n{body}", body.len()))
            .await;
        sleep(seconds(5)).await;
        assert_eq!(delivered.is_cancelled(), is_delivered, "{body}");
    }
}

#[tokio::test(start_paused = true)]
async fn idle_http_2_connection_closes_after_keep_alive_timeout() {
    let client = TokioIo::new(connect(seconds(200)).await);
    let handshake = hyper::client::conn::http2::handshake(TokioExecutor::new(), client);
    let (mut sender, connection) = handshake.await.expect("HTTP/2");
    let connection = tokio::spawn(connection);
    for pause in [0, 150] {
        sleep(seconds(pause)).await;
        let request = hyper::Request::get("http://node/slow").body(full("")).expect("a request");
        sender.send_request(request).await.expect("a response");
    }
    sleep(seconds(195)).await;
    assert!(!connection.is_finished());
    sleep(seconds(10)).await;
    assert!(connection.is_finished());
}

#[tokio::test(start_paused = true)]
async fn later_head_gets_408_after_header_timeout() {
    // The shorter `keep_alive_timeout` ends while the head is arriving.
    for idle_time_max in [seconds(5), seconds(600)] {
        for request in REQUESTS {
            let mut client = connect(idle_time_max).await;
            call(&mut client, request).await;
            sleep(seconds(3)).await;
            send(&mut client, HALF_A_HEAD).await;
            sleep(seconds(6)).await;
            send(&mut client, "s").await;
            let (rest, after) = read_to_close(&mut client).await;
            assert!(rest.starts_with("HTTP/1.1 408 ") && after == 4, "{request:?}: {rest:?} after {after} s");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn pipelined_head_is_timed_from_the_previous_response() {
    for request in REQUESTS {
        let mut client = connect(seconds(600)).await;
        call(&mut client, &format!("{}{HALF_A_HEAD}", request.replacen('/', "/slow", 1))).await;
        let (rest, after) = read_to_close(&mut client).await;
        assert!(rest.starts_with("HTTP/1.1 408 ") && after == 10, "{request:?}: {rest:?} after {after} s");
    }
}

#[tokio::test(start_paused = true)]
async fn slow_head_and_body_within_their_limits_are_served() {
    let mut client = connect(seconds(5)).await;
    call(&mut client, REQUESTS[1]).await;
    for (part, pause) in [("PUT / HTTP/1.1\r\n", 8), ("content-length: 1\r\n\r\n", 30)] {
        send(&mut client, part).await;
        sleep(seconds(pause)).await;
    }
    call(&mut client, "x").await;
    call(&mut client, REQUESTS[1]).await;
}
