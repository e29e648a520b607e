//! Behaviour that is the same over HTTP/1.1 and HTTP/2, against hyper's server.

use super::*;
use hyper::Request;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use ringway_config::{HttpVersion, ServerSettings};
use ringway_http::body::{full, pending_body, with_guard, with_prefix};
use std::future::pending;
use std::io;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

const VERSIONS: [HttpVersion; 2] = [HttpVersion::Http1, HttpVersion::Http2];

/// Returns a client, and the listener that it connects to.
pub(super) async fn client(http_version: HttpVersion) -> (Arc<HttpClient>, TcpListener) {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let url =
        UpstreamUrl::parse(&format!("http://{}", listener.local_addr().expect("bound"))).expect("a URL");
    let server = HttpServer { url, settings: ServerSettings { http_version, ..Default::default() }.into() };
    (
        Arc::new(HttpClient::new(&server, Credentials::without_command(&server), None, Arc::default())),
        listener,
    )
}

/// Returns a dialer that is never asked to connect.
pub(super) fn dialer(idle_time_max: Duration) -> Arc<Dialer> {
    let url = UpstreamUrl::parse("unix:/absent").expect("a URL");
    let server = HttpServer { url, settings: ServerSettings { idle_time_max, ..Default::default() }.into() };
    Arc::new(Dialer::new(&server, Credentials::without_command(&server), None, Arc::default()))
}

pub(super) async fn post(
    http: Arc<HttpClient>,
    target: &str,
    payload: RequestBody,
) -> Result<Response, Refusal> {
    with_timeout(http.send_mcp(target, Method::POST, Headers::new(), &payload)).await
}

pub(super) fn message() -> RequestBody {
    RequestBody::Buffered("{}".into())
}

/// A streaming body of unknown length.
pub(super) fn chunked(mut data: Bytes) -> RequestBody {
    RequestBody::streaming(with_prefix(data.split_to(data.len() / 2), full(data)))
}

pub(super) fn pattern(len: usize) -> Bytes {
    (0..len).map(|at| (at % 251) as u8).collect()
}

pub(super) async fn read(response: Result<Response, Refusal>) -> Result<Bytes, BodyError> {
    Ok(with_timeout(response.expect("a response").into_body().collect()).await?.to_bytes())
}

/// Turns a hang into a failure.
pub(super) async fn with_timeout<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(Duration::from_secs(60), future).await.expect("timed out")
}

async fn serve<F: Future<Output = BodyStream> + Send + 'static>(
    version: HttpVersion,
    streams_max: u32,
    answer: impl Fn(Request<Incoming>) -> F + Clone + Send + 'static,
) -> Arc<HttpClient> {
    let (http, listener) = client(version).await;
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            stream.set_nodelay(true).expect("an open socket");
            let answer = answer.clone();
            let service = service_fn(move |request: Request<Incoming>| {
                assert_eq!(request.version() == hyper::Version::HTTP_2, version == HttpVersion::Http2);
                let body = answer(request);
                async { io::Result::Ok(hyper::Response::new(body.await)) }
            });
            let mut server = auto::Builder::new(TokioExecutor::new());
            server.http2().max_concurrent_streams(streams_max);
            tokio::spawn(async move { server.serve_connection(TokioIo::new(stream), service).await });
        }
    });
    http
}

async fn echo(request: Request<Incoming>) -> BodyStream {
    request.into_body().map_err(|_| BodyError::Client).into_body_stream()
}

#[tokio::test]
async fn content_length_describes_the_body() {
    for version in VERSIONS {
        let http = serve(version, 100, async |request: Request<Incoming>| {
            let len = request.headers().get(header::CONTENT_LENGTH).map(|len| len.as_bytes().to_vec());
            request.collect().await.expect("a complete body");
            full(len.unwrap_or_default())
        })
        .await;
        let buffered = |len| RequestBody::Buffered(pattern(len));

        for (method, declared, payload, expected) in [
            (Method::POST, None, buffered(2), "2"),
            (Method::POST, Some(99), buffered(2), "2"),
            (Method::POST, Some(99), buffered(100_000), "100000"),
            (Method::POST, None, buffered(0), "0"),
            (Method::GET, Some(99), buffered(0), ""),
            (Method::DELETE, Some(99), buffered(0), ""),
            (Method::PUT, None, RequestBody::streaming(full("abc")), "3"),
            (Method::PUT, Some(500_000), chunked(pattern(500_000)), "500000"),
            (Method::PUT, None, chunked(pattern(9)), ""),
        ] {
            let headers: Headers =
                declared.iter().map(|len: &u32| (header::CONTENT_LENGTH, (*len).into())).collect();
            let response =
                with_timeout(http.send_mcp("/", method.clone(), headers.clone_to_extend(), &payload)).await;
            assert_eq!(read(response).await, Ok(expected.into()), "{version:?} {method} {payload:?}");
        }
    }
}

#[tokio::test]
async fn body_of_unknown_length_arrives_with_any_method() {
    for version in VERSIONS {
        let (arrived, mut arrivals) = mpsc::channel(1);
        let http = serve(version, 100, move |request: Request<Incoming>| {
            let arrived = arrived.clone();
            async move {
                let is_chunked = request.headers().contains_key(header::TRANSFER_ENCODING);
                let body = request.collect().await.expect("a complete body").to_bytes();
                arrived.send((body, is_chunked)).await.expect("the test waits");
                full("")
            }
        })
        .await;
        let methods = [Method::GET, Method::HEAD, Method::DELETE, Method::OPTIONS, Method::POST];

        for (method, len) in methods.map(|method| (method, 9)).into_iter().chain([(Method::GET, 0)]) {
            let payload = chunked(pattern(len));
            with_timeout(http.send_mcp("/", method.clone(), Headers::new(), &payload))
                .await
                .expect("a response");
            let expected = (pattern(len), len > 0 && version == HttpVersion::Http1);
            assert_eq!(arrivals.recv().await, Some(expected), "{version:?} {method}");
        }
    }
}

#[tokio::test]
async fn head_response_has_no_body() {
    for version in VERSIONS {
        let http = serve(version, 100, async |_| full("abc")).await;
        let headers = Headers::new();
        let empty = RequestBody::Buffered(Bytes::new());
        let response =
            with_timeout(http.send_mcp("/", Method::HEAD, headers.clone_to_extend(), &empty)).await;
        assert_eq!(response.expect("a response").into_body().size_hint().exact(), Some(0), "{version:?}");
    }
}

#[tokio::test]
async fn upload_continues_after_response_head() {
    let data = pattern(3 << 20);
    for version in VERSIONS {
        let http = serve(version, 100, echo).await;
        for payload in [RequestBody::Buffered(data.clone()), chunked(data.clone())] {
            assert!(read(post(http.clone(), "/", payload).await).await == Ok(data.clone()), "{version:?}");
        }
    }
}

#[tokio::test]
async fn stalled_responses_block_no_others() {
    for version in VERSIONS {
        let data = pattern(400_000);
        let http = serve(version, 1000, move |_| std::future::ready(full(data.clone()))).await;
        let mut stalled = Vec::new();
        for _ in 0..120 {
            stalled.push(post(http.clone(), "/", message()).await);
        }
        while let Some(latest) = stalled.pop() {
            assert_eq!(read(latest).await.map(|body| body.len()), Ok(400_000), "{version:?}");
        }
    }
}

#[tokio::test]
async fn stalled_upload_blocks_no_others() {
    for version in VERSIONS {
        let (arrived, mut arrivals) = mpsc::channel(1);
        let http = serve(version, 100, move |request| {
            let arrived = arrived.clone();
            async move {
                if request.uri().path() == "/unread" {
                    arrived.send(()).await.expect("the test waits");
                    pending::<()>().await;
                }
                echo(request).await
            }
        })
        .await;
        tokio::spawn(post(http.clone(), "/unread", RequestBody::Buffered(vec![0; 4 << 20].into())));
        with_timeout(arrivals.recv()).await;
        assert_eq!(read(post(http, "/", message()).await).await, Ok("{}".into()), "{version:?}");
    }
}

#[tokio::test]
async fn burst_beyond_stream_limit_succeeds() {
    for version in VERSIONS {
        let http = serve(version, 3, async |_| pending_body()).await;
        let burst: JoinSet<_> = (0..40).map(|_| post(http.clone(), "/", message())).collect();
        assert!(burst.join_all().await.iter().all(Result::is_ok), "{version:?}");
    }
}

#[tokio::test]
async fn dropped_response_cancels_the_request() {
    for version in VERSIONS {
        let (arrived, mut arrivals) = mpsc::channel(1);
        let http = serve(version, 100, move |request: Request<Incoming>| {
            let (alive, dropped) = tokio::sync::oneshot::channel::<()>();
            arrived.try_send(dropped).expect("one request at a time");
            async {
                with_guard(
                    if request.uri().path() == "/echo" { echo(request).await } else { pending_body() },
                    alive,
                )
            }
        })
        .await;

        for (target, payload) in [("/", message()), ("/echo", RequestBody::streaming(pending_body()))] {
            if version == HttpVersion::Http1 && target == "/echo" {
                continue; // hyper sends an HTTP/1.1 body to its end
            }
            drop(post(http.clone(), target, payload).await.expect("a response"));
            assert!(with_timeout(arrivals.recv().await.expect("a request")).await.is_err());
        }
    }
}

#[tokio::test]
async fn connect_failure_does_not_consume_body() {
    for version in VERSIONS {
        let url = UpstreamUrl::parse("unix:/absent/mcp.sock:/").expect("a URL");
        let settings = ServerSettings { http_version: version, ..Default::default() }.into();
        let server = HttpServer { url, settings };
        let http = HttpClient::new(&server, Credentials::without_command(&server), None, Arc::default());
        let payload = chunked(pattern(9));
        let sent = http.send_mcp("/", Method::POST, Headers::new(), &payload).await;
        assert_eq!(sent.err(), Some(Refusal::not_run(Reason::UpstreamUnreachable)));
        assert!(payload.take().is_some(), "{version:?}");
    }
}

#[tokio::test]
async fn forwarded_proto_http_is_not_sent_over_tls() {
    for (scheme, claim, is_sent) in
        [("https", "http", false), ("https", "https", true), ("http", "http", true)]
    {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let url = UpstreamUrl::parse(&format!("{scheme}://{}", listener.local_addr().expect("bound")));
        let server = HttpServer::from(url.expect("a URL"));
        let http = HttpClient::new(&server, Credentials::without_command(&server), None, Arc::default());
        let own = Headers::from_iter([(FORWARDED_PROTO, HeaderValue::from_static(claim))]);
        let mut headers = own.clone_to_extend();
        let body = message();
        tokio::select! {
            sent = http.exchange("/", Method::POST, &mut headers, &body, None) => panic!("{sent:?}"),
            _ = with_timeout(listener.accept()) => {}
        }
        assert_eq!(headers.get(FORWARDED_PROTO).is_some(), is_sent, "{scheme} {claim}");
    }
}

#[tokio::test]
async fn reuse_limit_follows_keep_alive_header_and_broken_calls() {
    // The fast path, and hyper.
    for payload in [message, || RequestBody::streaming(full("{}"))] {
        let (http, listener) = client(HttpVersion::Http1).await;
        let server = tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.expect("a connection");
            for response in ["HTTP/1.1 200 OK\r\nKeep-Alive: timeout=60\r\ncontent-length: 0\r\n\r\n", ""] {
                while stream.read_u8().await.expect("a request") != b'}' {}
                stream.write_all(response.as_bytes()).await.expect("an open connection");
            }
            listener
        });
        read(post(http.clone(), "/", payload()).await).await.expect("a body");
        assert_eq!(http.dialer.keep_alive.limit(), 5_000);

        tokio::task::yield_now().await; // hyper's task gets ready for the next request
        let broken = post(http.clone(), "/", payload()).await;
        assert_eq!(broken.err(), Some(Refusal::maybe_run(Reason::UpstreamBroke)));
        assert!(http.dialer.keep_alive.limit() <= 500);
        let listener = server.await.expect("no panic").into_std().expect("a socket");
        assert!(listener.accept().is_err(), "the call was repeated");
    }
}

#[tokio::test]
async fn busy_core_sends_nothing_after_the_servers_close() {
    let (http, listener) = client(HttpVersion::Http1).await;
    let answer_once = async || {
        let (mut stream, _) = listener.accept().await.expect("a connection");
        while stream.read_u8().await.expect("a request") != b'}' {}
        stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n").await.expect("an open connection");
        stream
    };
    for _ in 0..2 {
        let call = async { post(http.clone(), "/", message()).await.expect("a response") };
        let (_, stream) = tokio::join!(biased; call, answer_once());
        drop(stream);
        std::thread::sleep(Duration::from_millis(20)); // keeps the runtime from seeing the close
    }
}
