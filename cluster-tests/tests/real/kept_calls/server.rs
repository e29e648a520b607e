//! A server that can't resume anything, as most can't: it answers in JSON, or in an event stream that it does not store.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use cluster_tests::real::{Route, mcp, server};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::{Request, Response};
use serde_json::{Value, json};
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;

type Frames = UnboundedReceiverStream<Result<Frame<Bytes>, Infallible>>;

/// Each path is a route, and a way to answer.
pub(super) const JSON: &str = "/json";
/// Sends the head of its JSON at once.
pub(super) const EARLY_HEAD: &str = "/early-head";
/// Reports progress before and after the gate.
pub(super) const EVENTS: &str = "/events";
/// Like [`EVENTS`], but sends nothing before the gate.
pub(super) const LATE_EVENTS: &str = "/late-events";
/// Like [`EVENTS`], with event ids. The TypeScript SDK behaves so: it stores no event while the stream is closed.
pub(super) const EVENTS_WITH_IDS: &str = "/events-with-ids";
/// Like [`JSON`], without a session.
pub(super) const STATELESS: &str = "/stateless";

pub(super) const STREAMING: [&str; 3] = [EVENTS, LATE_EVENTS, EVENTS_WITH_IDS];

/// Starts the server, and returns its routes. A call waits at its argument `gate`, and returns `len` times `x`.
pub(super) async fn start() -> String {
    let sessions = Arc::<AtomicU64>::default();
    let address = server::start(move |request| respond(sessions.clone(), request)).await;
    let route = |path| Route::upstream(&format!("http://{address}{path}")).at(path).to_string();
    [JSON, EARLY_HEAD, EVENTS, LATE_EVENTS, EVENTS_WITH_IDS, STATELESS].map(route).concat()
}

async fn respond(sessions: Arc<AtomicU64>, request: Request<Incoming>) -> Response<StreamBody<Frames>> {
    let (head, body) = request.into_parts();
    let body = body.collect().await.map(|body| body.to_bytes()).unwrap_or_default();
    let message: Value = serde_json::from_slice(&body).unwrap_or_default();
    let path = head.uri.path();

    let (sender, frames) = mpsc::unbounded_channel();
    let send = move |text: String| _ = sender.send(Ok(Frame::data(text.into())));
    let mut response = Response::builder().header("content-type", "application/json");
    if head.method != "POST" {
        response = response.status(405);
    } else if message["id"].is_null() {
        response = response.status(202);
    } else if message["method"] != "tools/call" {
        if message["method"] == "initialize" && path != STATELESS {
            response = response.header("mcp-session-id", sessions.fetch_add(1, Ordering::Relaxed));
        }
        let result = json!({
            "protocolVersion": mcp::PROTOCOL, "capabilities": { "tools": {} },
            "serverInfo": { "name": "plain", "version": "1" }, "tools": [{ "name": "work", "inputSchema": { "type": "object" } }],
        });
        send(mcp::result(&message["id"], result).to_string());
    } else if STREAMING.contains(&path) {
        response = Response::builder().header("content-type", "text/event-stream");
        if path == LATE_EVENTS {
            wait_at_gate(&message).await;
        }
        let (waits, has_ids) = (path != LATE_EVENTS, path == EVENTS_WITH_IDS);
        tokio::spawn(async move {
            let send = |number: u8, message: Value| {
                let id = if has_ids { format!("id: {number}\r\n") } else { String::new() };
                send(format!("event: message\r\n{id}data: {message}\r\n\r\n"));
            };
            send(1, progress(1));
            if waits {
                wait_at_gate(&message).await;
            }
            send(2, progress(2));
            send(3, result(&message));
        });
    } else {
        let answering = tokio::spawn(async move {
            wait_at_gate(&message).await;
            send(result(&message).to_string());
        });
        if path != EARLY_HEAD {
            answering.await.unwrap();
        }
    }
    response.body(StreamBody::new(UnboundedReceiverStream::new(frames))).unwrap()
}

async fn wait_at_gate(call: &Value) {
    let gate: SocketAddr = serde_json::from_value(call["params"]["arguments"]["gate"].clone()).unwrap();
    let _ = TcpStream::connect(gate).await.unwrap().read(&mut [0]).await;
}

pub(super) fn progress(step: u64) -> Value {
    json!({"jsonrpc": "2.0", "method": "notifications/progress", "params": {"progressToken": 1, "progress": step}})
}

pub(super) fn result(call: &Value) -> Value {
    let text = "x".repeat(call["params"]["arguments"]["len"].as_u64().unwrap_or(1) as usize);
    mcp::result(&call["id"], json!({"content": [{"type": "text", "text": text}]}))
}
