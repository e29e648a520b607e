use super::*;
use crate::pipe::{ClientRequestInfo, ServerBoundMessage};
use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::header::HeaderValue;
use hyper::service::service_fn;
use hyper::{Method, Request, Response};
use hyper_util::rt::TokioIo;
use ringway_config::{Upstream, UpstreamUrl};
use ringway_http::body::{BodyError, BodyStream, channel_body, full};
use ringway_http::headers::SESSION_ID;
use ringway_http::headers::{EVENT_STREAM, Headers};
use ringway_http::response::Response as Answer;
use ringway_mcp::{self as mcp, Message};
use serde_json::json;
use std::sync::Mutex;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::sync::oneshot;

const TIMEOUT: Duration = Duration::from_secs(10);

/// An HTTP+SSE server whose events and POST responses the test controls.
struct FakeSseServer {
    replica: Arc<Replica>,
    events: mpsc::Sender<Bytes>,
    requests: mpsc::Receiver<ReceivedRequest>,
}

struct ReceivedRequest {
    path: String,
    headers: Headers,
    body: Bytes,
    /// Sets the response status of a POST.
    respond: oneshot::Sender<u16>,
}

impl ReceivedRequest {
    fn respond(self, status: u16) {
        self.respond.send(status).expect("a pending POST");
    }
}

impl FakeSseServer {
    async fn start(first: &str) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("a bound socket");
        let (events, event_rx) = mpsc::channel(8);
        let (request_tx, requests) = mpsc::channel(8);
        let stream = Arc::new(Mutex::new(Some(event_rx)));
        tokio::spawn(async move {
            while let Ok((connection, _)) = listener.accept().await {
                let (stream, request_tx) = (stream.clone(), request_tx.clone());
                let service = service_fn(move |request| answer(request, stream.clone(), request_tx.clone()));
                let server = hyper::server::conn::http1::Builder::new();
                tokio::spawn(server.serve_connection(TokioIo::new(connection), service));
            }
        });

        let url = UpstreamUrl::parse(&format!("http://{address}/api/sse")).expect("a URL");
        let server =
            Self { replica: Arc::new(Replica::new(&Upstream::HttpSse(url.into()))), events, requests };
        server.send_event(first).await;
        server
    }

    async fn send_event(&self, text: &str) {
        self.events.send(Bytes::copy_from_slice(text.as_bytes())).await.expect("an open stream");
    }

    fn close_stream(&mut self) {
        self.events = mpsc::channel(1).0;
    }

    async fn open(&self) -> Result<Pipe, OpenPipeError> {
        let headers = Headers::from_iter([
            (header::AUTHORIZATION, HeaderValue::from_static("Bearer x")),
            (SESSION_ID.into(), HeaderValue::from_static("another transport's")),
            (header::CONTENT_LENGTH, HeaderValue::from_static("7")),
        ]);
        with_timeout(open(self.replica.clone(), headers)).await
    }

    /// Starts a server, opens a session, and consumes the GET.
    async fn opened(first: &str) -> (Self, Pipe) {
        let mut server = Self::start(first).await;
        let pipe = server.open().await.expect("a session");
        let request = server.next_request().await;
        assert_eq!(request.path, "GET /api/sse");
        assert_eq!(request.headers[header::ACCEPT].to_value(), EVENT_STREAM);
        (server, pipe)
    }

    async fn next_request(&mut self) -> ReceivedRequest {
        with_timeout(self.requests.recv()).await.expect("a request")
    }
}

async fn answer(
    request: Request<Incoming>,
    stream: Arc<Mutex<Option<mpsc::Receiver<Bytes>>>>,
    request_tx: mpsc::Sender<ReceivedRequest>,
) -> Result<Response<BodyStream>, BodyError> {
    let (head, body) = request.into_parts();
    let body = body.collect().await.expect("a request").to_bytes();
    let path = format!("{} {}", head.method, head.uri);
    let (respond, status) = oneshot::channel();
    let request = ReceivedRequest { path, headers: head.headers.into(), body, respond };
    request_tx.send(request).await.expect("the test reads");
    if head.method == Method::GET {
        let mut response = Response::new(match stream.lock().expect("no panic").take() {
            Some(events) => channel_body(events),
            None => full(""),
        });
        response.headers_mut().insert(header::CONTENT_TYPE, EVENT_STREAM);
        response.headers_mut().insert(header::SET_COOKIE, HeaderValue::from_static("node=7; Path=/"));
        return Ok(response);
    }

    let mut response = Response::new(full("Accepted"));
    *response.status_mut() = StatusCode::from_u16(status.await.unwrap_or(500)).expect("a status");
    response.headers_mut().insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
    Ok(response)
}

async fn with_timeout<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(TIMEOUT, future).await.expect("not in time")
}

async fn send(pipe: &Pipe, message: &'static str) {
    pipe.to.send(Message::parse(message.into()).expect("JSON-RPC").into()).await.expect("an open pipe");
}

async fn recv(pipe: &mut Pipe) -> Option<String> {
    with_timeout(pipe.from.recv()).await.map(|message| String::from_utf8(message.to_vec()).expect("text"))
}

const NOTICE: &str = r#"{"jsonrpc":"2.0", "method":"a"}"#;
const ENDPOINT: &str = "event: endpoint\ndata: /api/messages?sessionId=7\n\n";

#[tokio::test]
async fn messages_go_both_ways() {
    let (mut server, mut pipe) = FakeSseServer::opened(&format!("\u{feff}{ENDPOINT}: hello\n\n")).await;
    for message in [r#"{"jsonrpc":"2.0","id":1,"method":"a"}"#, r#"{"jsonrpc":"2.0","method":"b"}"#] {
        send(&pipe, message).await;
        let request = server.next_request().await;
        assert_eq!(request.path, "POST /api/messages?sessionId=7");
        assert_eq!(request.body, message);
        assert_eq!(request.headers[header::AUTHORIZATION], "Bearer x");
        assert_eq!(request.headers[header::COOKIE], "node=7", "the balancer's cookie is returned");
        assert!(!request.headers.contains_key(SESSION_ID) && request.headers[header::CONTENT_TYPE] == JSON);
        request.respond(202);
    }

    let two_lines = NOTICE.replace(' ', "\ndata: ");
    server
        .send_event(&format!("event: message\ndata: {two_lines}\n\n: ping\n\ndata: [{NOTICE},{NOTICE}]"))
        .await;
    server.send_event("\n\n").await;
    for _ in 0..3 {
        assert_eq!(recv(&mut pipe).await.as_deref(), Some(NOTICE));
    }
    drop(pipe.to);
    assert_eq!(with_timeout(pipe.from.recv()).await, None);
    with_timeout(server.events.closed()).await; // the server sees the stream close
}

#[tokio::test]
async fn only_valid_json_leaves_the_pipe() {
    let (server, mut pipe) = FakeSseServer::opened(ENDPOINT).await;
    let rows = "1,".repeat(7_500);
    server.send_event("data: Server listening\n\n").await;
    server.send_event(&format!("data: {{\"jsonrpc\":\"2.0\",\"id\":7,\"result\":[{rows}NaN]}}\n\n")).await;
    let error: serde_json::Value = recv(&mut pipe).await.expect("a message").parse().expect("JSON");
    assert_eq!((&error["id"], &error["error"]["data"]["reason"]), (&json!(7), &json!("upstream_invalid")));
}

#[tokio::test]
async fn slow_post_does_not_block_later_messages() {
    let (mut server, mut pipe) = FakeSseServer::opened(ENDPOINT).await;
    send(&pipe, r#"{"jsonrpc":"2.0","method":"notifications/initialized"}"#).await;
    send(&pipe, r#"{"jsonrpc":"2.0","id":1,"method":"slow"}"#).await;
    let initialized = server.next_request().await;
    assert!(server.requests.try_recv().is_err(), "the call waits for the handshake");

    initialized.respond(202);
    let slow = server.next_request().await;
    send(&pipe, r#"{"jsonrpc":"2.0","id":2,"method":"quick"}"#).await;
    let quick = server.next_request().await;
    let reply = r#"{"jsonrpc":"2.0","id":1,"result":{}}"#;
    server.send_event(&format!("data: {reply}\n\n")).await;
    assert_eq!(recv(&mut pipe).await.as_deref(), Some(reply));

    slow.respond(500); // already replied, so no error follows
    quick.respond(500);
    assert!(recv(&mut pipe).await.expect("a response").contains("\"id\":2,\"error\""));
    server.close_stream();
    assert_eq!(recv(&mut pipe).await, None, "nobody gets a second answer");
}

#[tokio::test]
async fn post_uses_client_credentials_and_passes_on_401() {
    let (mut server, mut pipe) = FakeSseServer::opened(ENDPOINT).await;
    let headers = Headers::from_iter([
        (header::AUTHORIZATION, HeaderValue::from_static("Bearer newer")),
        (header::COOKIE, HeaderValue::from_static("theme=dark; node=1")),
    ]);
    let (refused, refusal) = oneshot::channel::<Answer>();
    let origin = Some(ClientRequestInfo { headers: Arc::new(headers), auth_failure: Some(refused) });
    let message = Message::request(1, "a", "{}");
    pipe.to.send(ServerBoundMessage { message, origin }).await.expect("an open pipe");

    let request = server.next_request().await;
    assert_eq!(request.headers[header::AUTHORIZATION], "Bearer newer");
    assert_eq!(request.headers[header::COOKIE], "node=7; theme=dark");
    request.respond(401);
    assert!(recv(&mut pipe).await.expect("a response").contains("\"status\":401"));

    let refusal = with_timeout(refusal).await.expect("the server's answer");
    assert_eq!(refusal.status(), StatusCode::UNAUTHORIZED);
    assert_eq!(refusal.headers()[header::WWW_AUTHENTICATE], "Bearer");
    send(&pipe, r#"{"jsonrpc":"2.0","id":"ours","error":{}}"#).await;
    let request = server.next_request().await;
    assert_eq!(request.headers[header::AUTHORIZATION], "Bearer newer", "the latest credentials are reused");
}

#[tokio::test]
async fn failed_post_fails_call_and_404_ends_session() {
    let (mut server, mut pipe) = FakeSseServer::opened("event: endpoint\ndata: messages\n\n").await;
    send(&pipe, r#"{"jsonrpc":"2.0","id":"a","method":"x"}"#).await;
    server.next_request().await.respond(500);
    let error: serde_json::Value =
        serde_json::from_str(&recv(&mut pipe).await.expect("a response")).expect("JSON");
    assert_eq!((&error["id"], &error["error"]["code"]), (&json!("a"), &json!(mcp::NOT_SERVED)));

    let expected = json!({"reason": "upstream_status", "status": 500, "mayHaveRun": true});
    assert_eq!(error["error"]["data"], expected);
    assert_eq!(server.replica.state(0).as_str(), "failing");
    send(&pipe, r#"{"jsonrpc":"2.0","method":"x"}"#).await;
    server.next_request().await.respond(400);
    send(&pipe, r#"{"jsonrpc":"2.0","id":2,"method":"x"}"#).await;
    server.next_request().await.respond(404);
    assert_eq!(recv(&mut pipe).await, None, "nothing answers a notification, and 404 is the end");
}

#[tokio::test]
async fn session_ends_with_event_stream() {
    let (mut server, mut pipe) =
        FakeSseServer::opened(&format!("event: endpoint\ndata: ?to\n\ndata: {NOTICE}\n\n")).await;
    server.close_stream();
    assert_eq!(recv(&mut pipe).await.as_deref(), Some(NOTICE));
    assert_eq!(recv(&mut pipe).await, None);
    assert!(
        with_timeout(pipe.to.send(Message::cancellation(1).into())).await.is_err() || pipe.to.is_closed()
    );
}

#[tokio::test]
async fn open_fails_without_valid_endpoint_event() {
    for first in ["event: endpoint\ndata: mailto:a@b\n\n", ": nothing\n\n"] {
        let mut server = FakeSseServer::start(first).await;
        server.close_stream();
        let Err(OpenPipeError::Refused(refusal)) = server.open().await else { panic!("{first}") };
        assert_eq!(refusal, Refusal::not_run(Reason::UpstreamInvalid));
    }
}
