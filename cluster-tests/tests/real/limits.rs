//! Exceeds each limit of a node and records the response in `target/limits.md`.

use std::io::{Read, Write as _};
use std::net::SocketAddr;
use std::time::Duration;

use cluster_tests::real::{Cluster, HttpResponse, Plan, Route, http, mcp, places, wait_until};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::bursts::{CountingServer, open};

const TIMEOUT: Duration = Duration::from_secs(20);

/// One exceeded limit and the node's response.
struct Case {
    limit: &'static str,
    action: &'static str,
    /// The expected prefix and substring of the response.
    expected: [&'static str; 2],
    answer: String,
}

#[tokio::test]
async fn each_limit_gives_its_documented_response() {
    let server = CountingServer::start();
    let mut cases = Vec::new();
    let mut case = |limit, action, expected, answer| cases.push(Case { limit, action, expected, answer });

    let timeouts = "body_timeout = \"1s\"\nheader_timeout = \"1s\"\n";
    let cluster = start_node(&server, timeouts, |route| route.number("max_body_bytes", 1_000)).await;
    let to = cluster.listen("a");
    let head = "POST /mcp HTTP/1.1\r\nhost: x\r\ncontent-type: application/json\r\n";
    let exchange = async |bytes: String| send_raw(to, &bytes).await;
    case(
        "header_timeout",
        "the request head is incomplete",
        ["HTTP/1.1 408", "header_timeout"],
        exchange(head.into()).await,
    );
    let slow = exchange(format!("{head}content-length: 100\r\n\r\n{{")).await;
    case("body_timeout", "one byte of a body of 100", ["HTTP/1.1 408", "body_timeout"], slow);
    let long = exchange(format!("{head}content-length: 2000\r\n\r\n{}", "x".repeat(2_000))).await;
    let expected = ["HTTP/1.1 413", "larger than 1000 bytes"];
    case("max_body_bytes (route)", "a body of 2,000 bytes where 1,000 are allowed", expected, long);
    let long = exchange(format!("GET /mcp?{} HTTP/1.1\r\nhost: x\r\n\r\n", "x".repeat(20_000))).await;
    case("16 KiB of target", "a target of 20,000 bytes", ["HTTP/1.1 414", "16 KiB"], long);
    let long = exchange(format!("{head}x-long: {}\r\n\r\n", "x".repeat(70_000))).await;
    case("64 KiB of head", "a head of 70,000 bytes", ["HTTP/1.1 431", "64 KiB"], long);
    let longer = exchange(format!("{head}x-long: {}\r\n\r\n", "x".repeat(200_000))).await;
    case("128 KiB of head", "a head of 200,000 bytes", ["HTTP/1.1 431", ""], longer);
    let many: String = (0..150).map(|number| format!("x-{number}: 1\r\n")).collect();
    case(
        "100 header lines",
        "150 of them",
        ["HTTP/1.1 431", ""],
        exchange(format!("{head}{many}\r\n")).await,
    );

    let limits = |route: Route| route.number("max_sessions", 2).number("max_sessions_per_client", 1);
    let cluster = start_node(&server, "", limits).await;
    assert!(open(&cluster.url("a"), "one").await.header("mcp-session-id").is_some());
    let refused = overload_summary(&open(&cluster.url("a"), "one").await);
    let expected = ["200", "\"limit\":\"max_sessions_per_client\""];
    case("max_sessions_per_client (route)", "a second session of one client", expected, refused);
    assert!(open(&cluster.url("a"), "two").await.header("mcp-session-id").is_some());
    let refused = overload_summary(&open(&cluster.url("a"), "three").await);
    let expected = ["200", "\"scope\":\"route\""];
    case("max_sessions (route)", "a third session on a route for two", expected, refused);

    let cluster = start_node(&server, "max_sessions = 1\n", |route| route).await;
    assert!(open(&cluster.url("a"), "one").await.header("mcp-session-id").is_some());
    let refused = overload_summary(&open(&cluster.url("a"), "two").await);
    case("max_sessions", "a second session at a node for one", ["200", "\"scope\":\"node\""], refused);

    let cluster = start_node(&server, "new_sessions_per_second = 1\n", |route| route).await;
    let mut answers = tokio::task::JoinSet::new();
    let url = cluster.url("a");
    for _ in 0..12 {
        let url = url.clone();
        answers.spawn(async move { open(&url, "one").await });
    }
    let refused = loop {
        let response = answers.join_next().await.unwrap().unwrap();
        if response.header("mcp-session-id").is_none() {
            break overload_summary(&response);
        }
    };
    answers.abort_all();
    let expected = ["200", "\"retryAfterMs\":"];
    case("new_sessions_per_second", "twelve at once where one a second is allowed", expected, refused);

    // Each held connection occupies a slot with an unfinished response.
    let cluster = start_node(&server, "max_connections = 3\n", |route| route).await;
    let held = hold_connections(&cluster, 3).await;
    let refused = send_raw(cluster.listen("a"), "GET / HTTP/1.1\r\nhost: x\r\n\r\n").await;
    let expected = ["HTTP/1.1 503", "retry-after: 1"];
    case("max_connections", "one more than that, and all are being served", expected, refused);
    drop(held);
    wait_until("there is room again", TIMEOUT, async || open(&cluster.url("a"), "again").await.status == 200)
        .await;
    let cluster = start_node(&server, "max_connections_per_client = 2\n", |route| route).await;
    let held = hold_connections(&cluster, 2).await;
    let refused = send_raw(cluster.listen("a"), "GET / HTTP/1.1\r\nhost: x\r\n\r\n").await;
    let expected = ["HTTP/1.1 429", "max_connections_per_client"];
    case("max_connections_per_client", "one more than that of one address", expected, refused);
    drop(held);

    let cluster = start_node(&server, "max_connections = 3\n", |route| route).await;
    let mut loris = TcpStream::connect(cluster.listen("a")).await.unwrap();
    loris.write_all(b"POST ").await.unwrap();
    let held = hold_connections(&cluster, 3).await;
    let mut received = Vec::new();
    let _ = timeout(TIMEOUT, loris.read_to_end(&mut received)).await.unwrap(); // closed or reset
    let response = match received.is_empty() {
        true => "closed without an answer".to_owned(),
        false => String::from_utf8_lossy(&received).into_owned(),
    };
    let expected = ["closed without an answer", ""];
    case("max_connections", "others come while it has sent half a head", expected, response);
    drop(held);

    let row = |case: &Case| {
        format!("| `{}` | {} | {} |\n", case.limit, case.action, case.answer.replace('|', "\\|"))
    };
    let table: String = cases.iter().map(row).collect();
    let listing = format!("| limit | what was done | the answer |\n|---|---|---|\n{table}");
    println!("{listing}");
    std::fs::write(places::target().join("limits.md"), listing).unwrap();
    for Case { limit, expected: [begins, contains], answer, .. } in &cases {
        assert!(answer.starts_with(begins), "{limit}: {answer}");
        assert!(answer.contains(contains), "{limit}: {answer} without {contains}");
    }
}

#[tokio::test]
async fn connection_burst_is_served_or_rejected_with_503() {
    const MAX_CONNECTIONS: usize = 20;
    let server = CountingServer::start();
    let cluster = start_node(&server, &format!("max_connections = {MAX_CONNECTIONS}\n"), |route| route).await;
    let to = cluster.listen("a");
    // Use blocking sockets, so that each client connects and sends without yielding. Run them on another thread, since
    // the upstream needs this test's runtime.
    let connect_all = move || {
        let send_request = |_| {
            let mut stream = std::net::TcpStream::connect(to)?;
            stream.write_all(b"GET /held HTTP/1.1\r\nhost: x\r\n\r\n")?;
            stream.set_read_timeout(Some(TIMEOUT))?;
            Ok(stream)
        };
        let mut streams = (0..20 * MAX_CONNECTIONS).map(send_request).collect::<std::io::Result<Vec<_>>>()?;
        let read_response = |stream: &mut std::net::TcpStream| {
            let mut received = [0; 1_024];
            let len = Read::read(stream, &mut received)?;
            Ok(String::from_utf8_lossy(&received[..len]).into_owned())
        };
        streams.iter_mut().map(read_response).collect::<std::io::Result<Vec<_>>>()
    };
    let received = tokio::task::spawn_blocking(connect_all).await.unwrap().unwrap();
    let is_served = |head: &&String| head.starts_with("HTTP/1.1 200");
    let served = received.iter().filter(is_served).count();
    for received in received.iter().filter(|received| !is_served(received)) {
        assert!(
            received.starts_with("HTTP/1.1 503") && received.contains("retry-after: 1\r\n"),
            "{received:?}"
        );
    }
    assert_eq!(served, MAX_CONNECTIONS);
}

#[tokio::test]
async fn admin_port_has_separate_connection_limit() {
    let server = CountingServer::start();
    let cluster = start_node(&server, "max_connections = 1\n", |route| route).await;
    let _held = hold_connections(&cluster, 1).await;
    assert_eq!(cluster.admin("a", "/livez").await.unwrap().status, 200);
    let mut slow = Vec::new();
    for _ in 0..300 {
        let mut stream = TcpStream::connect(cluster.node("a").admin).await.unwrap();
        let _ = stream.write_all(b"GET ").await; // some connections have already been evicted
        slow.push(stream);
    }
    assert_eq!(cluster.admin("a", "/livez").await.unwrap().status, 200, "300 slow ones beside it");
}

async fn start_node(server: &CountingServer, more: &str, keys: impl Fn(Route) -> Route) -> Cluster {
    let route = keys(Route::upstream(&server.url));
    // `/held` keeps requests open, since its upstream never finishes a response.
    let held = Route::plain("/held", &format!("http://{}", endless_upstream().await));
    Plan::nodes(1).config(format!("{more}{route}{held}")).start().await.unwrap()
}

/// Starts a server that sends the start of an event stream and never finishes it. The node would keep any other
/// response open after its client has closed, since that client might still read.
async fn endless_upstream() -> SocketAddr {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        let mut open = Vec::new();
        while let Ok((mut stream, _)) = listener.accept().await {
            let head = b"HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\n\
                         transfer-encoding: chunked\r\n\r\n2\r\nhi\r\n";
            let mut request = [0; 1_024];
            let _ = stream.read(&mut request).await; // responding before the request arrives would be an error
            let _ = stream.write_all(head).await;
            open.push(stream);
        }
    });
    address
}

/// Opens `count` connections, each with a response in progress.
async fn hold_connections(cluster: &Cluster, count: usize) -> Vec<TcpStream> {
    let mut held = Vec::new();
    for _ in 0..count {
        let mut stream = TcpStream::connect(cluster.listen("a")).await.unwrap();
        stream.write_all(b"GET /held HTTP/1.1\r\nhost: x\r\n\r\n").await.unwrap();
        let mut begun = Vec::new();
        while !begun.ends_with(b"hi\r\n") {
            assert_ne!(timeout(TIMEOUT, stream.read_buf(&mut begun)).await.unwrap().unwrap(), 0, "{begun:?}");
        }
        held.push(stream);
    }
    held
}

/// Asserts that the response is an `overloaded` JSON-RPC error, and formats it as one line.
fn overload_summary(response: &HttpResponse) -> String {
    let reply = response.reply().unwrap();
    mcp::assert_error(&reply, 1, -31001);
    assert_eq!(reply["error"]["data"]["reason"], "overloaded");
    format!("{} {}", response.status, reply["error"])
}

/// Sends a raw request and returns the response's status line, `Retry-After` header and body as one line.
async fn send_raw(to: SocketAddr, bytes: &str) -> String {
    let bytes = bytes.replacen("\r\n", "\r\nconnection: close\r\n", 1);
    let received = http::raw(to, bytes.as_bytes(), TIMEOUT).await.unwrap();
    let received = String::from_utf8_lossy(&received);
    let (head, body) = received.split_once("\r\n\r\n").unwrap_or((&received, ""));
    let lines: Vec<_> = head
        .lines()
        .filter(|line| line.starts_with("HTTP/") || line.to_ascii_lowercase().starts_with("retry-after"))
        .collect();
    format!("{} {}", lines.join("; "), body.trim()).trim().to_owned()
}
