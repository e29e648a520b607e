//! Tests the PROXY protocol, with which TCP balancers report their clients' addresses.

use std::net::SocketAddr;
use std::time::Duration;

use cluster_tests::real::haproxy::Haproxy;
use cluster_tests::real::https::Client;
use cluster_tests::real::keep_alive::{self, READ_TIMEOUT, Transport};
use cluster_tests::real::{Authority, Cluster, Plan, Recorder, Route, http, ports, wait_until};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::principals::request_from;

const TIMEOUT: Duration = Duration::from_secs(30);
const ENABLED: &str = "proxy_protocol = true\n";
const VERSION_1: &[u8] = b"PROXY TCP4 192.0.2.1 127.0.0.1 40000 80\r\n";
/// Names 192.0.2.2.
const VERSION_2: &[u8] = b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x0c\xc0\0\x02\x02\x7f\0\0\x01\x9c\x40\0\x50";
const LOCAL: &[u8] = b"\r\n\r\n\0\r\nQUIT\n\x20\0\0\0";
const REQUEST: &[u8] = b"GET /x HTTP/1.1\r\nhost: 127.0.0.1\r\nx-forwarded-for: 198.51.100.9\r\n\r\n";

fn config(settings: &str, recorder: &Recorder) -> String {
    format!("{settings}{}", Route::plain("/x", &recorder.url()))
}

async fn start(settings: &str) -> (Cluster, Recorder) {
    let recorder = Recorder::start().await.unwrap();
    (Plan::nodes(1).config(config(settings, &recorder)).start().await.unwrap(), recorder)
}

async fn connect(to: SocketAddr, header: &[u8]) -> TcpStream {
    let mut stream = TcpStream::connect(to).await.unwrap();
    stream.write_all(header).await.unwrap();
    stream
}

/// Returns the response's status line.
async fn send(stream: impl Transport, request: &[u8]) -> String {
    let mut client = keep_alive::Client::new(stream, READ_TIMEOUT);
    client.exchange(request).await.unwrap().head.lines().next().unwrap().to_owned()
}

async fn get(to: SocketAddr, header: &[u8], tls: Option<&Client>) -> String {
    let stream = connect(to, header).await;
    match tls {
        Some(tls) => send(tls.handshake(to, stream).await.unwrap(), REQUEST).await,
        None => send(stream, REQUEST).await,
    }
}

/// Sends a header that the node must refuse, and waits until it has.
async fn send_refused(to: SocketAddr, header: &[u8]) {
    let mut response = String::new();
    timeout(TIMEOUT, connect(to, header).await.read_to_string(&mut response)).await.unwrap().unwrap();
    assert!(response.starts_with("HTTP/1.1 400") && response.contains("proxy_protocol"), "{response}");
}

fn forwarded_for(recorder: &Recorder) -> String {
    recorder.requests().pop().unwrap().headers["x-forwarded-for"].to_str().unwrap().to_owned()
}

#[tokio::test]
async fn scheme_comes_from_the_ssl_extension_or_the_setting() {
    const WITH_SSL: &[u8] =
        b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x14\xc0\0\x02\x02\x7f\0\0\x01\x9c\x40\0\x50\x20\0\x05\x01\0\0\0\0";
    for (setting, unreported) in [("", "http"), ("clients_use_https = true\n", "https")] {
        let (cluster, recorder) = start(&format!("{ENABLED}{setting}")).await;
        for (header, scheme) in [(WITH_SSL, "https"), (VERSION_2, unreported), (b"", unreported)] {
            assert_eq!(get(cluster.listen("a"), header, None).await, "HTTP/1.1 200 OK");
            assert_eq!(recorder.requests().pop().unwrap().headers["x-forwarded-proto"], scheme, "{setting}");
        }
    }
}

#[tokio::test]
async fn reported_address_replaces_the_balancers() {
    let authority = Authority::new();
    for (settings, tls) in [(String::new(), None), (authority.renew(), Some(authority.client(&[])))] {
        let (cluster, recorder) = start(&format!("{ENABLED}{settings}")).await;
        // Only the balancer's own connections keep its right to name a client in a header.
        let own = "198.51.100.9, 127.0.0.1";
        for (header, seen) in [(VERSION_1, "192.0.2.1"), (VERSION_2, "192.0.2.2"), (LOCAL, own), (b"", own)] {
            assert_eq!(get(cluster.listen("a"), header, tls.as_ref()).await, "HTTP/1.1 200 OK");
            assert_eq!(forwarded_for(&recorder), seen);
        }
        let check = connect(cluster.node("a").admin, LOCAL).await;
        assert_eq!(send(check, b"GET /readyz HTTP/1.1\r\nhost: 127.0.0.1\r\n\r\n").await, "HTTP/1.1 200 OK");
    }
}

#[tokio::test]
async fn header_may_arrive_in_pieces() {
    let (cluster, recorder) = start(ENABLED).await;
    let mut stream = connect(cluster.listen("a"), &VERSION_1[..3]).await;
    // The node has had time to see the first piece once it has served a later connection.
    get(cluster.listen("a"), VERSION_2, None).await;
    stream.write_all(&VERSION_1[3..]).await.unwrap();
    assert_eq!(send(stream, REQUEST).await, "HTTP/1.1 200 OK");
    assert_eq!(forwarded_for(&recorder), "192.0.2.1");
}

#[tokio::test]
async fn invalid_or_unfinished_header_closes_the_connection() {
    let (cluster, recorder) = start(&format!("{ENABLED}header_timeout = '1s'\n")).await;
    let invalid = [b"PROXY TCP4 nobody 127.0.0.1 1 80\r\n", REQUEST].concat();
    for header in [&invalid, &VERSION_2[..20]] {
        let mut stream = connect(cluster.listen("a"), header).await;
        assert!(timeout(TIMEOUT, stream.read_u8()).await.unwrap().is_err());
    }
    assert!(recorder.requests().is_empty());
}

#[tokio::test]
async fn connection_limit_counts_reported_addresses() {
    let (cluster, _recorder) = start(&format!("{ENABLED}max_connections_per_client = 1\n")).await;
    let mut clients = Vec::new();
    for header in [VERSION_1, VERSION_2] {
        let mut client = keep_alive::Client::new(connect(cluster.listen("a"), header).await, READ_TIMEOUT);
        client.exchange(REQUEST).await.unwrap();
        clients.push(client);
    }

    // A second connection of one address displaces its idle one, and no other.
    let mut idle = connect(cluster.listen("a"), b"PROXY TCP4 192.0.2.3 127.0.0.1 1 80\r\n").await;
    send(&mut idle, REQUEST).await;
    // The first connection is busy until the node's write has returned, which can be after the client's read.
    wait_until("the first connection is idle", TIMEOUT, async || {
        let status = get(cluster.listen("a"), b"PROXY TCP4 192.0.2.3 127.0.0.1 2 80\r\n", None).await;
        assert!(["HTTP/1.1 200 OK", "HTTP/1.1 429 Too Many Requests"].contains(&&*status), "{status}");
        status == "HTTP/1.1 200 OK"
    })
    .await;
    assert!(timeout(TIMEOUT, idle.read_u8()).await.unwrap().is_err());
    for client in &mut clients {
        assert!(client.exchange(REQUEST).await.unwrap().head.starts_with("HTTP/1.1 200"));
    }
}

#[tokio::test]
async fn status_names_the_setting_until_a_reload_sets_it() {
    let authority = Authority::new();
    for (settings, tls) in [(String::new(), None), (authority.renew(), Some(authority.client(&[])))] {
        let (cluster, recorder) = start(&settings).await;
        send_refused(cluster.listen("a"), VERSION_2).await;
        assert!(cluster.problems("a").await.unwrap().is_empty(), "a stranger's single connection");

        send_refused(cluster.listen("a"), VERSION_1).await;
        send_refused(cluster.listen("a"), VERSION_2).await;
        let problem =
            cluster.wait_for_problem("a", "requests_failing", "127.0.0.1 sends the PROXY protocol").await;
        assert!(problem["remedy"].as_str().unwrap().contains("proxy_protocol = true"));
        assert_eq!(cluster.problems("a").await.unwrap().len(), 1);

        cluster.write_config(&config(&format!("{ENABLED}{settings}"), &recorder)).unwrap();
        wait_until("the header is accepted", TIMEOUT, async || {
            let check = connect(cluster.node("a").admin, LOCAL).await;
            send(check, b"GET /readyz HTTP/1.1\r\nhost: 127.0.0.1\r\n\r\n").await == "HTTP/1.1 200 OK"
        })
        .await;
        assert_eq!(get(cluster.listen("a"), VERSION_1, tls.as_ref()).await, "HTTP/1.1 200 OK");
    }
}

#[tokio::test]
async fn unlisted_sender_is_a_warning_while_others_are_served() {
    let (cluster, recorder) = start(&format!("{ENABLED}trusted_proxies = ['192.0.2.0/24']\n")).await;
    for header in [VERSION_1, VERSION_2, LOCAL] {
        send_refused(cluster.listen("a"), &[header, REQUEST].concat()).await;
    }
    assert!(recorder.requests().is_empty());

    wait_until("only a warning is left", TIMEOUT, async || {
        http::get(&cluster.node("a").url("/x")).await.unwrap();
        cluster.problems("a").await.unwrap().iter().map(|problem| &problem["kind"]).eq(["proxy_refused"])
    })
    .await;
}

#[tokio::test]
#[ignore = "needs HAProxy, and the loopback address 127.0.0.2"]
async fn haproxy_reports_its_clients_and_passes_its_checks() {
    let (cluster, recorder) = start(&format!("{ENABLED}trusted_proxies = ['127.0.0.1']\n")).await;
    let (listen, admin_port) = (cluster.listen("a"), cluster.node("a").admin.port());
    for flag in ["send-proxy", "send-proxy-v2", "send-proxy-v2 proxy-v2-options crc32c"] {
        let port = ports::free_port().unwrap();
        let config = format!(
            "defaults
    mode tcp
    timeout connect 5s
    timeout client 1m
    timeout server 1m
listen in
    bind 127.0.0.1:{port}
    log stderr format raw local0
    option log-health-checks
    option httpchk GET /readyz
    server a {listen} {flag} check port {admin_port} check-send-proxy
"
        );
        let haproxy = Haproxy::start(&config, port).await.unwrap();
        wait_until("a check has passed", TIMEOUT, async || {
            haproxy.process.log().contains("Layer7 check passed")
        })
        .await;

        let claim = [("x-forwarded-for", "198.51.100.9")];
        let response = request_from("127.0.0.2", ([127, 0, 0, 1], port).into(), "GET /x", &claim, "").await;
        assert!(response.starts_with("HTTP/1.1 200"), "{flag}: {response}");
        assert_eq!(forwarded_for(&recorder), "127.0.0.2", "{flag}");
    }
    assert!(cluster.problems("a").await.unwrap().is_empty());
}
