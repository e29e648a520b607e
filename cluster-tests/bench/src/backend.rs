//! The benchmark's upstream: a minimal, stateless MCP server in its own process.
//!
//! A POST gets the [`Shape`] that it asks for. Otherwise it opens a session if it has no session id, or gets 190 bytes.
//! A GET streams one event, or periodic timestamps on request. At [`PAGE_PATH`], the server is a web application.

use std::convert::Infallible;
use std::io::Write as _;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use anyhow::Context as _;
use bytes::Bytes;
use http_body_util::{BodyExt as _, Either, Full, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::header::{CONTENT_TYPE, COOKIE, HeaderValue, SET_COOKIE, TRANSFER_ENCODING};
use hyper::{Method, Request, Response};
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::accept;
use super::shape::Shape;

pub(super) const RESPONSE_LEN: usize = 190;
pub(super) const NAME: &str = "bench-backend";

// These headers begin with `mcp-`, so that a route with `auth` passes them on.

/// The request header that asks for the response as a stream of one event.
pub(super) const AS_EVENT_HEADER: &str = "mcp-bench-as-event";

/// The request header with the [index](Shape::index) of the wanted response.
pub(super) const SHAPE_HEADER: &str = "mcp-bench-shape";

/// The request header that makes a stream send a timestamp at this interval in milliseconds.
pub(super) const TICK_MS: &str = "mcp-bench-tick-ms";

pub(super) const PAGE_PATH: &str = "/page";
pub(super) const PAGE_LEN: usize = 2_000;
/// Set for each request for the page that lacks it.
pub(super) const SESSION_COOKIE: &str = "sid";

const SESSION_ID: &str = "mcp-session-id";
const INITIALIZE_RESPONSE: &str = r#"{"jsonrpc":"2.0","id":1,"result":{"protocolVersion":"2025-11-25","capabilities":{"tools":{}},"serverInfo":{"name":"bench-backend","version":"1"}}}"#;

/// Serves on a free port and prints the URL as its ready line.
pub async fn run() -> anyhow::Result<()> {
    let listener = TcpListener::bind("127.0.0.1:0").await.context("binding the backend")?;
    LazyLock::force(&SHAPED);
    println!("{NAME} ready http://{}/mcp", listener.local_addr()?);

    accept::serve_forever(listener, handle_request).await
}

/// Serves one session on stdio, and answers each call with the shape at `index`. Every call must have the id 1.
pub fn run_stdio(index: usize) -> anyhow::Result<()> {
    let result = Shape::all().nth(index).context("no such shape")?.response() + "\n";
    for line in std::io::stdin().lines() {
        let line = line?;
        if line.contains(r#""tools/call""#) {
            std::io::stdout().write_all(result.as_bytes())?;
            continue;
        }
        let request: Value = serde_json::from_str(&line)?;
        let Some(id) = request.get("id") else { continue };
        let mut response = match request["method"].as_str() {
            Some("initialize") => serde_json::from_str(INITIALIZE_RESPONSE)?,
            Some("tools/list") => {
                json!({ "result": { "tools": [{ "name": "echo", "inputSchema": { "type": "object" } }] } })
            }
            _ => json!({ "error": { "code": -32601, "message": "Method not found" } }),
        };
        (response["jsonrpc"], response["id"]) = ("2.0".into(), id.clone());
        println!("{response}");
    }
    Ok(())
}

static SESSIONS_OPENED: AtomicU64 = AtomicU64::new(0);
static CALL_RESPONSE: LazyLock<Bytes> = LazyLock::new(|| call_response(RESPONSE_LEN).into());

/// The responses of all shapes.
static SHAPED: LazyLock<Vec<Response<Full<Bytes>>>> = LazyLock::new(|| {
    let build = |shape: Shape| match shape.is_event_stream {
        true => event_response(&shape.response()),
        false => json_response(shape.response().into()),
    };
    Shape::all().map(build).collect()
});

type EventBody = StreamBody<ReceiverStream<Result<Frame<Bytes>, Infallible>>>;

async fn handle_request(request: Request<Incoming>) -> Response<Either<Full<Bytes>, EventBody>> {
    if request.uri().path() == PAGE_PATH {
        return page(&request).map(Either::Left);
    }
    if request.method() == Method::GET {
        return stream(numeric_header(&request, TICK_MS).map(Duration::from_millis)).map(Either::Right);
    }
    handle_post(request).await.map(Either::Left)
}

async fn handle_post(request: Request<Incoming>) -> Response<Full<Bytes>> {
    let has_session = request.headers().contains_key(SESSION_ID);
    let as_event = request.headers().contains_key(AS_EVENT_HEADER);
    let shaped = numeric_header(&request, SHAPE_HEADER).and_then(|index| SHAPED.get(index as usize));
    // Drain the body without buffering it, so that the connection can be reused.
    let mut body = request.into_body();
    while let Some(Ok(_)) = body.frame().await {}
    if let Some(response) = shaped {
        return response.clone();
    }
    if as_event {
        return event_response(&call_response(RESPONSE_LEN));
    }
    let mut response = json_response(if has_session {
        CALL_RESPONSE.clone()
    } else {
        Bytes::from_static(INITIALIZE_RESPONSE.as_bytes())
    });
    if !has_session {
        let id = session_id(SESSIONS_OPENED.fetch_add(1, Ordering::Relaxed));
        response.headers_mut().insert(SESSION_ID, HeaderValue::from_str(&id).expect("hexadecimal digits"));
    }
    response
}

fn page(request: &Request<Incoming>) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(Bytes::from_static(&[b'x'; PAGE_LEN])));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/html"));
    let cookies = request.headers().get(COOKIE).and_then(|value| value.to_str().ok()).unwrap_or_default();
    if !cookies.split("; ").any(is_session_cookie) {
        // The process id keeps the replicas' ids apart.
        let id = session_id(SESSIONS_OPENED.fetch_add(1, Ordering::Relaxed));
        let cookie = format!("{SESSION_COOKIE}={}-{id}; Path=/", std::process::id());
        response.headers_mut().insert(SET_COOKIE, HeaderValue::try_from(cookie).expect("ASCII"));
    }
    response
}

/// `cookie` has the form `name=value`.
pub(super) fn is_session_cookie(cookie: &str) -> bool {
    cookie.split_once('=').is_some_and(|(name, _)| name == SESSION_COOKIE)
}

fn json_response(message: Bytes) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(message));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}

/// Returns a call result as a chunked event stream, as SDK servers do by default.
fn event_response(message: &str) -> Response<Full<Bytes>> {
    let event = format!("event: message\ndata: {message}\n\n");
    let mut response = Response::new(Full::from(event));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/event-stream"));
    response.headers_mut().insert(TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
    response
}

fn numeric_header(request: &Request<Incoming>, header: &str) -> Option<u64> {
    request.headers().get(header).and_then(|value| value.to_str().ok()?.parse().ok())
}

fn stream(tick: Option<Duration>) -> Response<EventBody> {
    let (events, receiver) = mpsc::channel(1);
    tokio::spawn(async move {
        let mut number = 0_u64;
        loop {
            let event = format!("id: {number}\ndata: {}\n\n", clock_ns());
            if events.send(Ok(Frame::data(Bytes::from(event)))).await.is_err() {
                return;
            }
            number += 1;
            match tick {
                Some(tick) => tokio::time::sleep(tick).await,
                None => return events.closed().await,
            }
        }
    });
    let mut response = Response::new(StreamBody::new(ReceiverStream::new(receiver)));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/event-stream"));
    response
}

/// Returns the wall clock in nanoseconds, which both processes can compare.
pub(super) fn clock_ns() -> u128 {
    SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_nanos()
}

/// Formats a session id with the length of a UUID, as SDK servers use.
fn session_id(number: u64) -> String {
    format!("00000000-0000-4000-8000-{number:012x}")
}

/// Builds a call response of `len` bytes, or the smallest possible one.
fn call_response(len: usize) -> String {
    let wrap = |text: &str| {
        format!(r#"{{"jsonrpc":"2.0","id":1,"result":{{"content":[{{"type":"text","text":"{text}"}}]}}}}"#)
    };
    wrap(&"x".repeat(len.saturating_sub(wrap("").len())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn responses_are_json_of_requested_size() {
        let called = [RESPONSE_LEN, 65_536].map(call_response);
        assert_eq!([called[0].len(), called[1].len()], [RESPONSE_LEN, 65_536]);
        for text in [called[0].as_str(), called[1].as_str(), INITIALIZE_RESPONSE] {
            let json: serde_json::Value = serde_json::from_str(text).expect("JSON");
            assert_eq!(json["id"], 1);
        }
        assert_eq!(session_id(7).len(), 36);
    }
}
