//! The client-facing HTTP/1 fast path against hyper. The fast path reads a prefix of a connection and hands the rest to
//! hyper; together they must see exactly the requests that hyper alone sees.

use super::cuts::split_into_chunks;
use bytes::{Bytes, BytesMut};
use http_body_util::{BodyExt, Empty};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{HeaderMap, Method, Response, Version};
use hyper_util::rt::TokioIo;
use ringway_gateway::front::take_request;
use ringway_http::request::Request;
use std::cell::RefCell;
use std::pin::pin;
use std::task::{Context, Poll, Waker};

pub(super) const TOKENS: &[&str] = &[
    "GET /mcp HTTP/1.1\r\nhost: localhost\r\naccept: text/event-stream\r\n\r\n",
    "content-length: 2\r\n",
    "Content-Length: +2\r\n",
    "content-length: 18446744073709551615\r\n",
    "transfer-encoding: chunked\r\n",
    "connection: keep-alive\r\n",
    "connection: close\r\n",
    "upgrade: h2c\r\n",
    "expect: 100-continue\r\n",
    "0\r\n\r\n",
    "HTTP/1.0",
    "http://a",
    "\r\n",
    "\n",
    "\r",
    " ",
    "\t",
    "0",
    "#",
    "é",
];

#[derive(Debug, PartialEq)]
struct ParsedRequest {
    line: (Method, String, Version),
    headers: HeaderMap,
    /// `None` if the body is malformed or incomplete.
    body: Option<Bytes>,
}

pub fn requests(input: &[u8]) {
    let (text, pieces) = split_into_chunks(input);
    let mut seen = Vec::new();
    let mut buffer = BytesMut::new();
    let mut is_handed_over = false;
    for piece in pieces.iter().flat_map(|piece| piece.chunks(8 * 1024)) {
        buffer.extend_from_slice(piece);
        while !is_handed_over {
            match take_request(&mut buffer) {
                Ok(Some(request)) => seen.push(block_on(collect_request(request))),
                Ok(None) => break,
                Err(_) => is_handed_over = true,
            }
        }
    }
    assert!(text.ends_with(&buffer), "hyper gets the unread bytes unchanged");

    if buffer.len() < text.len() {
        seen.extend(parse_with_hyper(&buffer));
        assert_eq!(seen, parse_with_hyper(text));
    }
}

fn parse_with_hyper(bytes: &[u8]) -> Vec<ParsedRequest> {
    let seen = RefCell::new(Vec::new());
    let service = service_fn(|request: hyper::Request<Incoming>| async {
        let request = collect_request(request.into()).await;
        seen.borrow_mut().push(request);
        Ok::<_, hyper::Error>(Response::new(Empty::<Bytes>::new()))
    });
    let io = TokioIo::new(tokio::io::join(bytes, tokio::io::sink()));
    let _ = block_on(http1::Builder::new().half_close(true).serve_connection(io, service)); // malformed input ends it
    seen.into_inner()
}

async fn collect_request(Request { method, uri, version, headers, body, .. }: Request) -> ParsedRequest {
    let body = body.collect().await.ok().map(|body| body.to_bytes());
    ParsedRequest { line: (method, uri.to_string(), version), headers: (&headers).into(), body }
}

/// Polls a future that does only in-memory IO to completion.
fn block_on<T>(future: impl Future<Output = T>) -> T {
    let mut future = pin!(future);
    for _ in 0..1_000_000 {
        if let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            return output;
        }
    }
    panic!("the future makes no progress");
}
