//! Tests a server that is a gateway itself, with many paths and long session ids.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use cluster_tests::real::{Cluster, Plan, Route, Session, http, mcp, server, wait_until};
use http_body_util::{BodyExt, Full};
use hyper::Response;
use serde_json::{Value, json};

const TIMEOUT: Duration = Duration::from_secs(30);

/// Serves every path. A session's id is its path, padded to the length that the last segment names. Also returns the
/// sessions that were opened and deleted.
async fn start_gateway() -> (String, Arc<Mutex<Vec<String>>>) {
    let log = Arc::<Mutex<Vec<String>>>::default();
    let shared = log.clone();
    let address = server::start(move |request| {
        let log = shared.clone();
        async move {
            let (head, body) = request.into_parts();
            let body = body.collect().await.map(|body| body.to_bytes()).unwrap_or_default();
            let message: Value = serde_json::from_slice(&body).unwrap_or_default();
            let path = head.uri.path();
            let id = format!("{path:.<0$}", path.rsplit('/').next().unwrap().parse().unwrap_or(0));
            let opens = message["method"] == "initialize";
            if opens || head.method == "DELETE" {
                log.lock().unwrap().push(format!("{} {path}", head.method));
            }
            let status = match head.headers.get("mcp-session-id") {
                _ if head.method == "GET" => 405,
                sent if !opens && sent.is_none_or(|sent| *sent != *id) => 404,
                _ if message["id"].is_null() => 202,
                _ => 200,
            };
            let result =
                json!({ "protocolVersion": mcp::PROTOCOL, "content": [{ "type": "text", "text": path }] });
            let response = Response::builder()
                .status(status)
                .header("content-type", "application/json")
                .header("mcp-session-id", id);
            response.body(Full::<Bytes>::from(mcp::result(&message["id"], result).to_string())).unwrap()
        }
    });
    (format!("http://{}", address.await), log)
}

async fn call(cluster: &Cluster, session: &Session, path: &str) -> anyhow::Result<String> {
    session.call(&cluster.urls_at(path)[0], 2, "work", json!({})).await
}

#[tokio::test]
async fn session_keeps_its_path_and_long_id_across_a_takeover() {
    let (url, log) = start_gateway().await;
    let mut cluster =
        Plan::nodes(3).routes(&[Route::upstream(&format!("{url}/gw")).at("/mcp/*")]).start().await.unwrap();
    let session = Session::open(&cluster.node("a").url("/mcp/16384")).await.unwrap();
    assert!(session.id.len() < 300, "{}", session.id);
    for other in ["/mcp", "/mcp/files"] {
        session.assert_not_found(&cluster.urls_at(other)).await;
    }

    let opened = log.lock().unwrap().len();
    cluster.kill_and_detect(&cluster.owner("a", &session.id).await.unwrap()).await.unwrap();
    assert_eq!(call(&cluster, &session, "/mcp/16384").await.unwrap(), "/gw/16384");
    let name = &cluster.names()[0];
    cluster.run_cli(name, &["end", &session.id]).await.assert_code(0);
    wait_until("the first session is deleted at its path", TIMEOUT, async || {
        log.lock().unwrap()[opened..] == ["DELETE /gw/16384"]
    })
    .await;

    let error = Session::open(&cluster.node(name).url("/mcp/16385")).await.unwrap_err();
    assert!(format!("{error:#}").contains("longer than 16384 bytes"), "{error:#}");
    assert!(cluster.run_cli(name, &["status"]).await.stdout.contains("16384 bytes"));
}

#[tokio::test]
async fn http_sse_works_at_a_path_below_and_behind_a_prefix() {
    let (url, _) = start_gateway().await;
    let cluster = Plan::nodes(1).routes(&[Route::upstream(&url).at("/mcp/*")]).start().await.unwrap();
    let node = cluster.node("a");
    let headers = [("accept", "text/event-stream"), ("x-forwarded-prefix", "/tools/")];
    let mut stream = http::open_stream("GET", &node.url("/mcp/files/sse"), &headers, "").await.unwrap();
    let endpoint = stream.event(TIMEOUT).await.unwrap().unwrap().data;
    let url = node.url(endpoint.strip_prefix("/tools").unwrap());
    assert_eq!(mcp::post(&url.replace("/files/", "/other/"), &[], mcp::initialize(1)).await.status, 404);
    assert_eq!(mcp::post(&url, &[], mcp::initialize(1)).await.status, 202);
    mcp::assert_result(&stream.message(TIMEOUT).await.unwrap().unwrap(), 1, "/mcp/files");
}

#[tokio::test]
async fn specific_route_wins_over_an_earlier_one() {
    let (url, _) = start_gateway().await;
    let routes =
        format!("{}{}", Route::plain("/", &url), Route::upstream(&url).toml("tools", "[{ name = 'other' }]"));
    let cluster = Plan::nodes(1).config(&routes).start().await.unwrap();
    cluster.wait_until_healthy("a").await.unwrap();
    let session = Session::open(&cluster.url("a")).await.unwrap();
    assert!(format!("{:?}", call(&cluster, &session, "/mcp").await).contains("Unknown tool"));
}
