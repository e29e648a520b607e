//! Tests that a plain HTTP route changes nothing but hop-by-hop and forwarding headers (docs/plain-http.md).

mod comparison;
mod connections;
mod exchanges;
mod wire;

use std::convert::Infallible;
use std::future::pending;
use std::net::SocketAddr;

use bytes::Bytes;
use cluster_tests::real::{Cluster, Plan, server};
use http_body_util::{BodyExt as _, Either, Empty, StreamBody};
use hyper::body::{Body as _, Frame, Incoming};
use hyper::client::conn::http2;
use hyper::{HeaderMap, Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use wire::{End, listen};

/// Two nodes with a route at `/` to a sidecar.
struct Site {
    /// The node that serves the key `k`.
    local: SocketAddr,
    forwarding: SocketAddr,
    _cluster: Cluster,
}

impl Site {
    async fn start(server: SocketAddr, settings: &str) -> Site {
        let config = format!(
            "trusted_proxies = ['127.0.0.1']\n[[route]]\npath = '/'\n\
             upstream = 'http://{server}'\naffinity.header = 'X-Key'\n{settings}"
        );
        let cluster = Plan::nodes(2).config(config).start().await.unwrap();
        let found = cluster.admin_json("a", "/v1/ring/lookup?key=k").await.unwrap();
        let (owner, other) = if found["owner"] == "a" { ("a", "b") } else { ("b", "a") };
        Site { local: cluster.listen(owner), forwarding: cluster.listen(other), _cluster: cluster }
    }

    fn ways(&self) -> [(&'static str, SocketAddr); 2] {
        [("local", self.local), ("forwarded", self.forwarding)]
    }
}

fn request(start: &str, lines: &str, body: &str) -> String {
    format!("{start} HTTP/1.1\nHost: shop.test\nX-Key: k\n{lines}\n{body}")
}

fn ok(body: &str) -> String {
    format!("HTTP/1.1 200 OK\nContent-Length: {}\n\n{body}", body.len())
}

/// Responds with the request's header that the path names.
async fn echo_header(mut end: End) -> Option<()> {
    loop {
        let request = end.request().await?;
        let (_, name) = request.start.split_once('/')?;
        end.send(&ok(request.field(name).unwrap_or("none"))).await;
    }
}

#[tokio::test]
async fn headers_choose_the_host() {
    let server = listen(echo_header).await;
    let own = server.to_string();
    for (settings, expected) in [
        ("", "shop.test"),
        ("headers.Host = 'fixed.test'", "fixed.test"),
        ("headers.Host = '${header:Host}'", "shop.test"),
        ("headers.Host = '${header:X-Absent}'", &own),
    ] {
        let site = Site::start(server, settings).await;
        for ((way, entry), hops) in site.ways().into_iter().zip(["0", "1"]) {
            let response = End::connect(entry).await.ask(&request("GET /host", "", "")).await.unwrap();
            assert_eq!(response.body, expected, "{way}: {settings}");
            assert_eq!(response.field("ringway-hops"), Some(hops));
        }
    }
}

#[tokio::test]
async fn loop_is_detected_without_via() {
    let site = Site::start(listen(echo_header).await, "").await;
    let mut client = End::connect(site.local).await;
    assert_eq!(client.ask(&request("GET /via", "", "")).await.unwrap().body, "none");
    let entry = client.ask(&request("GET /cdn-loop", "", "")).await.unwrap().body;
    let refused = client.ask(&request("GET /", &format!("CDN-Loop: other, {entry}\n"), "")).await.unwrap();
    assert_eq!((&*refused.start, refused.field("content-type")), ("508", Some("text/plain")));
}

#[tokio::test]
async fn own_page_may_post_despite_auth() {
    let site = Site::start(listen(echo_header).await, "auth.header = 'X-User'").await;
    for (origin, status) in
        [("https://shop.test", "200"), ("http://shop.test", "403"), ("https://a.test", "403")]
    {
        let lines = format!("X-User: ann\nX-Forwarded-Proto: https\nOrigin: {origin}\n");
        let response = End::connect(site.local).await.ask(&request("POST /", &lines, "")).await.unwrap();
        assert_eq!(
            (&*response.start, response.field("access-control-allow-origin")),
            (status, None),
            "{origin}"
        );
    }
}

#[tokio::test]
async fn limits_and_failures_give_readable_errors() {
    let server = listen(async |mut end: End| {
        let request = end.request().await.filter(|request| request.is_complete)?;
        match &*request.start {
            "POST /hang" => pending().await,
            "POST /crash" => {}
            _ => end.send("HTTP/1.1 200 OK\nConnection: close\n\n").await,
        }
        None
    });
    let site = Site::start(server.await, "call_timeout = '3s'\nmax_body_bytes = 4").await;
    let chunked = "Transfer-Encoding: chunked\n";
    for (way, entry) in site.ways() {
        for (text, status, words) in [
            (request("POST /", chunked, "4\nabcd\n0\n\n"), "200", ""),
            (request("POST /", chunked, "4\nabcd\n1\ne\n0\n\n"), "413", "larger than 4 bytes"),
            (request("POST /", "Content-Length: 5\n", "abcde"), "413", "larger than 4 bytes"),
            (request("POST /crash", "", ""), "502", "upstream_broke"),
            (request("POST /hang", "", ""), "504", "call_timeout"),
        ] {
            let response = End::connect(entry).await.ask(&text).await.unwrap();
            assert_eq!(response.start, status, "{way}: {text}");
            assert!(
                response.body.contains(words) && !response.body.contains("jsonrpc"),
                "{way}: {response:?}"
            );
        }
    }
}

/// gRPC needs `TE`, both directions at once, and trailers. An error without data is a head that ends its stream.
#[tokio::test]
async fn grpc_streams_and_errors_pass() {
    let server = server::start(async |request: Request<Incoming>| {
        assert_eq!(request.headers()["te"], "trailers");
        match request.uri().path() {
            "/echo" => Response::new(Either::Left(request.into_body())),
            _ => Response::builder()
                .header("grpc-status", "5")
                .body(Either::Right(Empty::<Bytes>::new()))
                .unwrap(),
        }
        .map(|body| body.map_err(std::io::Error::other))
    });
    let site = Site::start(server.await, "http_version = '2'").await;
    for (way, entry) in site.ways() {
        let stream = TokioIo::new(TcpStream::connect(entry).await.unwrap());
        let (mut sender, connection) = http2::handshake(TokioExecutor::new(), stream).await.unwrap();
        tokio::spawn(connection);
        let mut call = async |path: &str| {
            let (frames, body) = mpsc::channel::<Result<Frame<Bytes>, Infallible>>(1);
            let request = Request::post(format!("http://shop.test{path}"))
                .header("te", "trailers")
                .header("x-key", "k");
            let request = request.body(StreamBody::new(ReceiverStream::new(body))).unwrap();
            (frames, sender.send_request(request).await.unwrap())
        };

        let (frames, mut response) = call("/echo").await;
        frames.send(Ok(Frame::data("a".into()))).await.unwrap();
        assert_eq!(response.frame().await.unwrap().unwrap().into_data().unwrap(), "a", "{way}");
        let trailers = HeaderMap::from_iter([("grpc-status".parse().unwrap(), 0.into())]);
        frames.send(Ok(Frame::trailers(trailers.clone()))).await.unwrap();
        assert_eq!(response.frame().await.unwrap().unwrap().into_trailers().unwrap(), trailers, "{way}");

        let (_frames, response) = call("/fail").await;
        assert_eq!(response.headers()["grpc-status"], "5", "{way}");
        assert!(response.body().is_end_stream(), "{way}");
    }
}
