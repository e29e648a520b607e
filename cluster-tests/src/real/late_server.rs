//! An HTTP+SSE server with legal but unusual behavior: it requires a token and a sticky cookie, advertises an internal
//! host as its endpoint, and responds to a call's POST only once the tool has finished.

use std::convert::Infallible;
use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, Full, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::header::{AUTHORIZATION, CONTENT_TYPE, COOKIE, HeaderValue, SET_COOKIE, WWW_AUTHENTICATE};
use hyper::{Method, Request, Response, StatusCode};
use serde_json::{Value, json};
use tokio::sync::{Notify, mpsc};
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::UnboundedReceiverStream;

use super::server;

/// The `WWW-Authenticate` value for requests without a token.
pub const CHALLENGE: &str = "Bearer resource_metadata=\"https://tools.example/.well-known/oauth\"";
const STICKY: &str = "server=7";

/// Starts a server for one session and returns its URL. Its tools return the caller's token; `slow` waits for a call
/// of `quick`.
pub async fn start() -> String {
    let state = Arc::<State>::default();
    format!("http://{}/sse", server::start(move |request| state.clone().handle(request)).await)
}

#[derive(Debug, Default)]
struct State {
    stream: Mutex<Option<mpsc::UnboundedSender<Bytes>>>,
    quick: Notify,
}

impl State {
    async fn handle(
        self: Arc<Self>,
        request: Request<Incoming>,
    ) -> Response<UnsyncBoxBody<Bytes, Infallible>> {
        let (head, body) = request.into_parts();
        let mut response = Response::new(Full::default().boxed_unsync());
        let Some(token) = head.headers.get(AUTHORIZATION).and_then(|token| token.to_str().ok()) else {
            *response.status_mut() = StatusCode::UNAUTHORIZED;
            response.headers_mut().insert(WWW_AUTHENTICATE, HeaderValue::from_static(CHALLENGE));
            return response;
        };
        if head.method == Method::GET {
            let (stream, events) = mpsc::unbounded_channel();
            let _ = stream.send("event: endpoint\ndata: http://internal.example/messages\n\n".into());
            *self.stream.lock().unwrap_or_else(PoisonError::into_inner) = Some(stream);
            let frames = UnboundedReceiverStream::new(events).map(|event| Ok(Frame::data(event)));
            response = Response::new(StreamBody::new(frames).boxed_unsync());
            response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/event-stream"));
            response.headers_mut().insert(SET_COOKIE, HeaderValue::from_static(STICKY));
            return response;
        }
        if head.headers.get(COOKIE).is_none_or(|cookie| cookie != STICKY) {
            *response.status_mut() = StatusCode::NOT_FOUND; // without the cookie, a balancer would pick another server
            return response;
        }
        let body = body.collect().await.map(|body| body.to_bytes()).unwrap_or_default();
        let message: Value = serde_json::from_slice(&body).unwrap_or_default();
        if let Some(result) = self.result_for(&message, token).await {
            let reply = json!({"jsonrpc": "2.0", "id": message["id"], "result": result});
            let stream = self.stream.lock().unwrap_or_else(PoisonError::into_inner);
            let _ = stream.as_ref().map(|stream| stream.send(format!("data: {reply}\n\n").into()));
        }
        *response.status_mut() = StatusCode::ACCEPTED;
        response
    }

    async fn result_for(&self, message: &Value, token: &str) -> Option<Value> {
        if message["method"] == "initialize" {
            let info = json!({"name": "late", "version": "1"});
            return Some(json!({"protocolVersion": "2024-11-05", "capabilities": {}, "serverInfo": info}));
        }
        match message["params"]["name"].as_str()? {
            "slow" => self.quick.notified().await,
            _ => self.quick.notify_one(),
        }
        Some(json!({"content": [{"type": "text", "text": token}]}))
    }
}
