//! Tests connection upgrades, mostly WebSocket, on plain HTTP routes.

use std::net::SocketAddr;
use std::time::Duration;

use cluster_tests::real::{Cluster, Plan, Route, http, ports};
use futures_util::SinkExt as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::StreamExt as _;
use tokio_tungstenite::tungstenite::client::IntoClientRequest as _;
use tokio_tungstenite::tungstenite::handshake::{client, server};
use tokio_tungstenite::tungstenite::http::{Response, StatusCode};
use tokio_tungstenite::tungstenite::protocol::CloseFrame;
use tokio_tungstenite::tungstenite::{Error, Message};
use tokio_tungstenite::{WebSocketStream, accept_hdr_async, client_async};

/// Each step takes milliseconds. The rest is margin for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(15);
/// The key owners to test. Clients enter at `a`, which serves its own keys and forwards those of `b`.
const OWNERS: [&str; 2] = ["a", "b"];

#[tokio::test]
async fn websocket_works_locally_and_over_a_hop() {
    let (server, _ended) = websocket_server().await;
    let cluster = cluster(server).await;
    for owner in OWNERS {
        let mut socket = connect(&cluster, owner).await;
        for text in ["hello", "", "good bye"] {
            socket.send(Message::text(text)).await.unwrap();
            assert_eq!(next_message(&mut socket).await.unwrap(), Message::text(text));
        }
        // 32 times the flow control window of a hop.
        let large = Message::binary(vec![7; 8 << 20]);
        socket.send(large.clone()).await.unwrap();
        assert!(next_message(&mut socket).await.unwrap() == large, "8 MiB came back as something else");
    }
}

#[tokio::test]
async fn websocket_close_frames_pass_both_ways() {
    let (server, mut ended) = websocket_server().await;
    let cluster = cluster(server).await;
    let frame = |code: u16| CloseFrame { code: code.into(), reason: "enough".into() };
    for owner in OWNERS {
        let mut socket = connect(&cluster, owner).await;
        socket.close(Some(frame(4_001))).await.unwrap();
        // The server echoes it (RFC 6455, 5.5.1).
        assert_eq!(next_message(&mut socket).await.unwrap(), Message::Close(Some(frame(4_001))));
        assert_eq!(next_close_reason(&mut ended).await, CloseReason::Closed(Some(frame(4_001))));
        drop(socket);

        let mut socket = connect(&cluster, owner).await;
        socket.send(Message::text("close")).await.unwrap();
        assert_eq!(next_message(&mut socket).await.unwrap(), Message::Close(Some(frame(4_002))));
        assert!(socket.next().await.is_none(), "closed, and then");
        assert_eq!(next_close_reason(&mut ended).await, CloseReason::Closed(Some(frame(4_002))));
        drop(socket);
        cluster.wait_for_metric("a", "ringway_streams", &[], |open| open == 0.0).await;
    }
}

#[tokio::test]
async fn dropped_websocket_is_noticed_at_other_end() {
    let (server, mut ended) = websocket_server().await;
    let cluster = cluster(server).await;
    for owner in OWNERS {
        let mut socket = connect(&cluster, owner).await;
        socket.send(Message::text("die")).await.unwrap();
        let error = next_message(&mut socket).await.unwrap_err();
        assert!(matches!(error, Error::Protocol(_) | Error::Io(_)), "not a clean end: {error}");
        assert_eq!(next_close_reason(&mut ended).await, CloseReason::Died);
        drop(socket);

        drop(connect(&cluster, owner).await);
        assert_eq!(next_close_reason(&mut ended).await, CloseReason::Lost);
        cluster.wait_for_metric("a", "ringway_streams", &[], |open| open == 0.0).await;
    }
}

#[tokio::test]
async fn rejected_upgrade_passes_as_normal_response() {
    let (server, _ended) = websocket_server().await;
    let cluster = cluster(server).await;
    for owner in OWNERS {
        let key = key_of(&cluster, owner).await;
        let upgrade_headers = [
            ("connection", "Upgrade"),
            ("upgrade", "websocket"),
            ("sec-websocket-version", "13"),
            ("sec-websocket-key", "dGhlIHNhbXBsZSBub25jZQ=="),
            ("x-job", &key),
        ];
        let url = cluster.node("a").url("/ws/refused");
        let response = http::request("GET", &url, &upgrade_headers, "").await.unwrap();
        assert_eq!((response.status, response.text()), (400, "not here".to_owned()));
        assert_eq!(response.header("ringway-hops"), Some(hops_to(owner)));
        assert_eq!(response.header("upgrade"), None);
    }
}

#[tokio::test]
async fn upgrade_to_unreachable_upstream_gets_503() {
    let closed_address = ports::free_address().unwrap();
    let cluster = cluster(closed_address).await;
    for owner in OWNERS {
        let key = key_of(&cluster, owner).await;
        let error = upgrade(&cluster, "a", &key).await.unwrap_err();
        let Error::Http(answer) = error else { panic!("{error}") };
        assert_eq!(answer.status(), StatusCode::SERVICE_UNAVAILABLE);
    }
}

#[tokio::test]
async fn custom_protocol_upgrade_supports_half_close() {
    let cluster = cluster(start_reversing_server().await).await;
    for owner in OWNERS {
        let key = key_of(&cluster, owner).await;
        let mut stream = TcpStream::connect(cluster.listen("a")).await.unwrap();
        let request = format!(
            "POST /ws HTTP/1.1\r\nhost: x\r\nconnection: keep-alive, Upgrade\r\nupgrade: reverse/1\r\nx-job: {key}\r\n\r\n"
        );
        // Bytes sent before the 101 response are buffered.
        stream.write_all(format!("{request}drawer ").as_bytes()).await.unwrap();
        let mut received = vec![0; "HTTP/1.1 101".len()];
        stream.read_exact(&mut received).await.unwrap();
        assert_eq!(received, b"HTTP/1.1 101");
        stream.write_all(b"reviled").await.unwrap();
        stream.shutdown().await.unwrap();
        let mut rest = String::new();
        timeout(TIMEOUT, stream.read_to_string(&mut rest)).await.unwrap().unwrap();
        let (head, received) = rest.split_once("\r\n\r\n").unwrap();
        assert!(head.contains("upgrade: reverse/1") && head.contains("connection: upgrade"), "{head}");
        assert_eq!(received, "welcome deliver reward");
    }
}

#[tokio::test]
async fn unrequested_or_disallowed_upgrade_is_rejected() {
    let server = start_reversing_server().await;
    let routes = [keyed_route(server), Route::upstream(&format!("http://{server}/mcp"))];
    let cluster = Plan::nodes(1).routes(&routes).start().await.unwrap();
    let (plain, mcp) = (cluster.node("a").url("/ws"), cluster.node("a").url("/mcp"));
    let upgrade_headers = [("connection", "upgrade"), ("upgrade", "reverse/1")];
    let h2c = [("connection", "upgrade"), ("upgrade", "h2c")];
    // This server accepts every upgrade. An unrequested 101 counts as an upstream error.
    for (url, headers, status) in
        [(&plain, [].as_slice(), 502), (&plain, &h2c, 502), (&mcp, &upgrade_headers, 503)]
    {
        let response = http::request("GET", url, headers, "").await.unwrap();
        assert_eq!(response.status, status, "{url} {headers:?}");
    }
    assert_eq!(http::request("GET", &plain, &upgrade_headers, "").await.unwrap().status, 101);
}

#[tokio::test]
async fn drain_closes_only_that_nodes_upgraded_connections() {
    let (server, mut ended) = websocket_server().await;
    let mut cluster = cluster(server).await;
    let mut open = Vec::new();
    for (entry, owner) in [("a", "a"), ("a", "b"), ("b", "a"), ("b", "b")] {
        let key = key_of(&cluster, owner).await;
        open.push(upgrade(&cluster, entry, &key).await.unwrap().0);
    }
    let mut stays = open.pop().unwrap();
    let read_to_end = async |mut socket| {
        let message = next_message(&mut socket).await.unwrap();
        socket.next().await; // sends the echo
        message
    };
    let (status, messages) = tokio::join!(
        cluster.drain("a", Duration::from_secs(10)),
        futures_util::future::join_all(open.into_iter().map(read_to_end))
    );
    assert_eq!(status.unwrap().code(), Some(0));
    let restart = CloseFrame { code: 1_012.into(), reason: "".into() };
    assert_eq!(messages, [(); 3].map(|()| Message::Close(Some(restart.clone()))));
    // The client's echo can't reach a server whose own node has left.
    let mut reasons = Vec::new();
    for _ in &messages {
        reasons.push(next_close_reason(&mut ended).await);
    }
    assert!(reasons.contains(&CloseReason::Closed(Some(restart))), "{reasons:?}");
    stays.send(Message::text("still here")).await.unwrap();
    assert_eq!(next_message(&mut stays).await.unwrap(), Message::text("still here"));
}

fn keyed_route(upstream: SocketAddr) -> Route {
    Route::upstream(&format!("http://{upstream}")).at("/ws").table("affinity", &[("header", "x-job")])
}

async fn cluster(upstream: SocketAddr) -> Cluster {
    Plan::nodes(2).routes(&[keyed_route(upstream)]).start().await.unwrap()
}

async fn key_of(cluster: &Cluster, owner: &str) -> String {
    for key in 0..100 {
        let found = cluster.admin_json("a", &format!("/v1/ring/lookup?key=key-{key}")).await.unwrap();
        if found["owner"] == owner {
            return format!("key-{key}");
        }
    }
    panic!("{owner} owns none of a hundred keys");
}

type Socket = WebSocketStream<TcpStream>;

/// Opens a WebSocket at `a` for a key of `owner`.
async fn connect(cluster: &Cluster, owner: &str) -> Socket {
    let (socket, response) = upgrade(cluster, "a", &key_of(cluster, owner).await).await.unwrap();
    assert_eq!(response.headers()["ringway-hops"], hops_to(owner));
    socket
}

fn hops_to(owner: &str) -> &'static str {
    if owner == "a" { "0" } else { "1" }
}

async fn upgrade(cluster: &Cluster, entry: &str, key: &str) -> Result<(Socket, client::Response), Error> {
    let listen = cluster.listen(entry);
    let mut request = format!("ws://{listen}/ws").into_client_request().unwrap();
    request.headers_mut().insert("x-job", key.parse().unwrap());
    let stream = TcpStream::connect(listen).await.unwrap();
    timeout(TIMEOUT, client_async(request, stream)).await.expect("an answer")
}

async fn next_message(socket: &mut Socket) -> Result<Message, Error> {
    timeout(TIMEOUT, socket.next()).await.expect("a word").expect("not the end")
}

/// How a connection ended, from the server's point of view.
#[derive(Debug, PartialEq)]
enum CloseReason {
    Closed(Option<CloseFrame>),
    /// The connection closed without a close frame.
    Lost,
    /// The server dropped the connection itself.
    Died,
}

async fn next_close_reason(ended: &mut mpsc::UnboundedReceiver<CloseReason>) -> CloseReason {
    timeout(TIMEOUT, ended.recv()).await.expect("the server noticed").expect("the server runs")
}

/// Starts a WebSocket echo server that reports how each connection ends. The message `close` makes it close the
/// connection, and `die` drop it. It rejects upgrades at `/ws/refused`.
async fn websocket_server() -> (SocketAddr, mpsc::UnboundedReceiver<CloseReason>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let (sender, ended) = mpsc::unbounded_channel();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let sender = sender.clone();
            tokio::spawn(async move {
                if let Ok(socket) = accept_hdr_async(stream, check_handshake).await {
                    let _ = sender.send(echo(socket).await);
                }
            });
        }
    });
    (address, ended)
}

fn check_handshake(
    request: &server::Request,
    answer: server::Response,
) -> Result<server::Response, server::ErrorResponse> {
    if request.uri().path() != "/ws/refused" {
        return Ok(answer);
    }
    let mut refusal = Response::new(Some("not here".to_owned()));
    *refusal.status_mut() = StatusCode::BAD_REQUEST;
    refusal.headers_mut().insert("content-length", 8.into());
    Err(refusal)
}

async fn echo(mut socket: Socket) -> CloseReason {
    let mut closed = None;
    while let Some(Ok(message)) = socket.next().await {
        match message {
            Message::Text(text) if text == "die" => return CloseReason::Died,
            Message::Text(text) if text == "close" => {
                let frame = CloseFrame { code: 4_002.into(), reason: "enough".into() };
                let _ = socket.close(Some(frame)).await;
            }
            Message::Close(frame) => closed = Some(frame),
            Message::Text(_)
            | Message::Binary(_)
            | Message::Ping(_)
            | Message::Pong(_)
            | Message::Frame(_) => {
                let _ = socket.send(message).await;
            }
        }
    }
    closed.map_or(CloseReason::Lost, CloseReason::Closed)
}

/// Starts a server that accepts every upgrade, sends a greeting, reads to EOF and sends the bytes back reversed.
pub(crate) async fn start_reversing_server() -> SocketAddr {
    const GRANTED: &[u8] =
        b"HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: reverse/1\r\n\r\nwelcome ";
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            tokio::spawn(async move {
                let mut asked = Vec::new();
                while !asked.ends_with(b"\r\n\r\n") {
                    asked.push(stream.read_u8().await?);
                }
                stream.write_all(GRANTED).await?;
                let mut received = Vec::new();
                stream.read_to_end(&mut received).await?;
                received.reverse();
                stream.write_all(&received).await
            });
        }
    });
    address
}
