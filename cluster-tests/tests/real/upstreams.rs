//! Tests how a cluster handles misbehaving upstreams.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use cluster_tests::real::mcp::{self, POST_HEADERS, call, initialize};
use cluster_tests::real::{Cluster, Plan, Route, Session, http, ports, server, wait_for, wait_until};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, client};
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Notify;

use super::prepare::{HttpSetup, counting_cluster};

const TIMEOUT: Duration = Duration::from_secs(15);

/// Generates an HTTP/1.1 and an HTTP/2 test from each function, which takes the `http_version` setting.
macro_rules! over_both_versions {
    ($($test:ident),+ $(,)?) => {$(
        mod $test {
            #[tokio::test]
            async fn http_1() {
                super::$test("1.1").await;
            }

            #[tokio::test]
            async fn http_2() {
                super::$test("2").await;
            }
        }
    )+};
}
pub(crate) use over_both_versions;

/// Starts a cluster that uses this HTTP version for its upstreams.
pub(crate) async fn cluster_over(version: &str, nodes: usize, urls: &[String]) -> anyhow::Result<Cluster> {
    Plan::nodes(nodes).routes(&[Route::upstreams(urls).text("http_version", version)]).start().await
}

/// Returns a URL that refuses connections.
pub(crate) async fn unreachable_url() -> String {
    format!("http://127.0.0.1:{}", ports::free_port().unwrap())
}

/// Starts an HTTP/1.1 and HTTP/2 server with the handler `answer`, and returns its URL.
pub(crate) async fn server<F, Answering>(answer: F) -> String
where
    F: Fn(Request<Bytes>) -> Answering + Send + Sync + 'static,
    Answering: Future<Output = Response<Full<Bytes>>> + Send + 'static,
{
    let answer = Arc::new(answer);
    let handler = move |request: Request<Incoming>| {
        let answer = answer.clone();
        async move {
            let (head, body) = request.into_parts();
            let Ok(body) = body.collect().await else { return self::json_response(400, "incomplete body") };
            answer(Request::from_parts(head, body.to_bytes())).await
        }
    };
    format!("http://{}", server::start(handler).await)
}

pub(crate) fn json_response(status: u16, body: impl Into<Bytes>) -> Response<Full<Bytes>> {
    let response = Response::builder().status(status).header("content-type", "application/json");
    response.body(Full::new(body.into())).unwrap()
}

/// Responds like a minimal MCP server with the single session id `only`.
pub(crate) fn mcp_response(request: &Request<Bytes>) -> Response<Full<Bytes>> {
    let message: Value = serde_json::from_slice(request.body()).unwrap_or_default();
    if message["id"].is_null() {
        return json_response(202, "");
    }
    let result = json!({"protocolVersion": "2025-11-25", "capabilities": {}, "content": [{"text": "1"}],
        "serverInfo": {"name": "x", "version": "1"}});
    let reply = json!({"jsonrpc": "2.0", "id": message["id"], "result": result}).to_string();
    let mut response = json_response(200, reply);
    response.headers_mut().insert("mcp-session-id", "only".parse().unwrap());
    response
}

async fn unreachable_replica_is_skipped(version: &str) {
    let dead = unreachable_url().await;
    let good = server(async |_| json_response(200, "{}")).await;
    let replicas = Route::upstreams(&[dead, good]).text("http_version", version);
    let free = replicas.clone().at("/free").text("affinity", "none");
    let keyed = replicas.at("/keyed").table("affinity", &[("query", "k")]);
    let cluster = Plan::nodes(2).routes(&[free, keyed]).start().await.unwrap();
    for number in 0..8 {
        for node in ["a", "b"] {
            for path in ["/free".to_owned(), format!("/keyed?k={number}")] {
                for (method, body) in [("GET", ""), ("POST", "{}")] {
                    let url = cluster.node(node).url(&path);
                    let response = http::request(method, &url, &[], body).await.unwrap();
                    assert_eq!(response.status, 200, "{method} {path}: {}", response.text());
                }
            }
        }
    }
}

#[tokio::test]
async fn placement_avoids_node_with_dead_upstream() {
    let HttpSetup { cluster, upstreams: _upstreams } = counting_cluster(1, 1).await;
    let dead = format!("{}/mcp", unreachable_url().await);
    // `b` has the fewest sessions, so placement prefers it, but its upstream is down.
    let seed = cluster.node("a").peer.to_string();
    let flags = [["--upstream", &dead], ["--seed", &seed], cluster.secret_flag()].concat();
    let broken_node = Plan::nodes(0).start().await.unwrap().start_unseeded("b", &flags).await.unwrap();
    wait_for("a knows b", TIMEOUT, async || {
        let membership = cluster.admin_json("a", "/v1/members").await?;
        anyhow::ensure!(membership["members"].as_array().is_some_and(|all| all.len() == 2), "{membership}");
        Ok(())
    })
    .await;
    for _ in 0..10 {
        for url in [cluster.url("a"), broken_node.url("/mcp")] {
            let session = Session::open(&url).await.unwrap();
            assert_eq!(session.count(&url, 1).await.unwrap(), 1);
        }
    }
}

/// Python's `HTTPServer` works this way. A second connection from the node would block until the first closes.
#[tokio::test]
async fn single_connection_upstream_serves_all_clients() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/mcp", listener.local_addr().unwrap());
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let service = service_fn(async |request: Request<Incoming>| {
                let (head, body) = request.into_parts();
                let request = Request::from_parts(head, body.collect().await?.to_bytes());
                Ok::<_, hyper::Error>(mcp_response(&request))
            });
            let _ = http1::Builder::new().serve_connection(TokioIo::new(stream), service).await;
        }
    });
    let cluster = Cluster::start(1, &[url]).await.unwrap();
    // The clients keep their connections, which are spread over the node's cores.
    let mut clients = Vec::new();
    for _ in 0..4 {
        let stream = TcpStream::connect(cluster.listen("a")).await.unwrap();
        let (client, connection) = client::conn::http1::handshake(TokioIo::new(stream)).await.unwrap();
        tokio::spawn(connection);
        clients.push(client);
    }
    for _ in 0..2 {
        for client in &mut clients {
            let mut request = Request::post("/mcp").header("host", "node");
            for (name, value) in POST_HEADERS {
                request = request.header(name, value);
            }
            let request = request.body(Full::new(Bytes::from(initialize(1).to_string()))).unwrap();
            client.ready().await.unwrap();
            let sending = tokio::time::timeout(TIMEOUT, client.send_request(request));
            let response = sending.await.expect("an answer").unwrap();
            assert_eq!(response.status(), 200);
            response.into_body().collect().await.unwrap();
        }
    }
}

async fn upstream_404_on_get_does_not_end_session(version: &str) {
    let url = server(async |request: Request<Bytes>| match *request.method() {
        Method::POST => mcp_response(&request),
        _ => json_response(404, "Cannot GET /mcp"),
    });
    let cluster = cluster_over(version, 2, &[format!("{}/mcp", url.await)]).await.unwrap();
    let session = Session::open(&cluster.url("a")).await.unwrap();
    for url in cluster.urls() {
        assert_eq!(session.listen(&url).await.unwrap().status, 405, "which every client accepts");
        assert_eq!(session.count(&url, 2).await.unwrap(), 1);
    }
}

async fn upstream_503_fails_call_and_404_ends_session(version: &str) {
    let has_forgotten = Arc::new(AtomicBool::new(false));
    let url = server(move |request: Request<Bytes>| {
        let message: Value = serde_json::from_slice(request.body()).unwrap_or_default();
        let response = match (message["params"]["name"].as_str(), message["method"].as_str()) {
            (Some("busy"), _) => json_response(503, "busy"),
            (Some("forget"), _) => {
                has_forgotten.store(true, Ordering::Relaxed);
                json_response(404, "no such session")
            }
            (_, Some("ping")) if has_forgotten.load(Ordering::Relaxed) => {
                json_response(404, "no such session")
            }
            _ => mcp_response(&request),
        };
        async { response }
    });
    let cluster = cluster_over(version, 2, &[format!("{}/mcp", url.await)]).await.unwrap();
    let session = Session::open(&cluster.url("a")).await.unwrap();
    for url in cluster.urls() {
        let reply = session.post(&url, &call(5, "busy", json!({}))).await.unwrap();
        assert_eq!(reply.status, 200, "a 5xx kills real clients");
        let error = reply.json().unwrap();
        assert_eq!((&error["id"], &error["error"]["code"]), (&json!(5), &json!(-31001)));
        let data = json!({"reason": "upstream_status", "status": 503, "mayHaveRun": true});
        assert_eq!(error["error"]["data"], data);
    }
    for url in cluster.urls() {
        let reply = session.post(&url, &call(6, "forget", json!({}))).await.unwrap();
        assert_eq!((reply.status, &reply.json().unwrap()["error"]["code"]), (404, &json!(-32001)));
        assert_eq!(cluster.lookup("a", &session.id).await.unwrap()["state"], "lost");
    }
}

#[tokio::test]
async fn only_mcp_upstream_gets_its_own_host() {
    let url = server(async |request: Request<Bytes>| {
        let header = |name| request.headers().get(name).map(|value| value.to_str().unwrap().to_owned());
        let seen = json!({"host": header("host"), "forwarded": header("x-forwarded-host"), "own": header("ringway-node")});
        json_response(200, seen.to_string())
    })
    .await;
    let config = format!("trusted_proxies = []\n{}{}", Route::plain("/free", &url), Route::upstream(&url));
    let cluster = Plan::nodes(1).config(config).start().await.unwrap();
    let entry = cluster.listen("a").to_string();
    let spoofed = [("x-forwarded-host", "evil.example"), ("connection", "x-private"), ("x-private", "1")];
    for (path, host) in [("/free", &*entry), ("/mcp", url.strip_prefix("http://").unwrap())] {
        for headers in [&[][..], &spoofed] {
            let seen =
                mcp::post(&cluster.node("a").url(path), headers, mcp::initialize(1)).await.json().unwrap();
            assert_eq!([&seen["host"], &seen["forwarded"]], [host, &entry], "{path}");
        }
    }
}

#[tokio::test]
async fn drain_closes_port_but_finishes_forwarded_request() {
    let (go_on, waiting) = (Arc::new(Notify::new()), Arc::new(Notify::new()));
    let (released, arrived) = (go_on.clone(), waiting.clone());
    let url = server(move |_| {
        let (released, arrived) = (released.clone(), arrived.clone());
        async move {
            arrived.notify_one();
            released.notified().await;
            json_response(200, vec![b'x'; 1 << 20])
        }
    })
    .await;
    let route = Route::upstream(&url).at("/files").table("affinity", &[("query", "k")]);
    let mut cluster = Plan::nodes(2).routes(&[route]).start().await.unwrap();
    let owner = cluster.admin_json("a", "/v1/ring/lookup?key=1").await.unwrap()["owner"].clone();
    let (owner, entry) = if owner == "a" { ("a", "b") } else { ("b", "a") };
    let download = cluster.node(entry).url("/files?k=1");
    let download = tokio::spawn(async move { http::get(&download).await });
    waiting.notified().await;
    let leaving = cluster.listen(owner);
    let ended = cluster.terminate(owner, Duration::from_secs(40));
    let refused = async {
        let is_closed = async || TcpStream::connect(leaving).await.is_err();
        wait_until("the node that leaves refuses connections", TIMEOUT, is_closed).await;
        go_on.notify_one();
    };
    let (ended, ()) = tokio::join!(ended, refused);
    assert_eq!(ended.unwrap().code(), Some(0));
    let whole = download.await.unwrap().unwrap();
    assert_eq!((whole.status, whole.body.len()), (200, 1 << 20), "cut short by the drain");
}

#[tokio::test]
async fn cors_allows_only_localhost_origins() {
    let HttpSetup { cluster, upstreams: _upstreams } = counting_cluster(1, 1).await;
    let url = cluster.url("a");
    let page = ("origin", "http://localhost:6274");
    let preflight_headers = [
        page,
        ("access-control-request-method", "POST"),
        ("access-control-request-headers", "mcp-session-id,x-y"),
    ];
    let response = http::request("OPTIONS", &url, &preflight_headers, "").await.unwrap();
    assert_eq!(response.status, 204);
    assert_eq!(response.header("access-control-allow-origin"), Some(page.1));
    assert_eq!(response.header("access-control-allow-headers"), Some("mcp-session-id,x-y"));
    assert_eq!(response.header("access-control-allow-methods"), Some("GET, POST, DELETE"));
    let opened = mcp::post(&url, &[page], initialize(1)).await;
    assert_eq!((opened.status, opened.header("access-control-allow-origin")), (200, Some(page.1)));
    assert!(opened.header("access-control-expose-headers").unwrap().contains("mcp-session-id"));
    let foreign = [("origin", "http://evil.example"), preflight_headers[1]];
    let refused = http::request("OPTIONS", &url, &foreign, "").await.unwrap();
    assert_eq!((refused.status, refused.header("access-control-allow-origin")), (403, None));
}

over_both_versions!(
    unreachable_replica_is_skipped,
    upstream_404_on_get_does_not_end_session,
    upstream_503_fails_call_and_404_ends_session,
);
