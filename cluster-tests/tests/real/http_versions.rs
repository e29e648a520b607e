//! Tests HTTP/1.1 and HTTP/2 to upstreams, and upstream settings that change while sessions are open.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::ensure;
use bytes::Bytes;
use cluster_tests::real::mcp::{self, call};
use cluster_tests::real::nginx::Nginx;
use cluster_tests::real::{
    Cost, DriverConfig, Plan, Recorder, Route, Sdk, Session, Tool, Upstream, http, places, wait_for,
    wait_until,
};
use hyper::{Request, Version};
use serde_json::json;

use super::upstreams::{json_response, mcp_response, server};

const TIMEOUT: Duration = Duration::from_secs(30);
const RELOADS: usize = 10;

/// `RINGWAY_NGINX_CALLS` sets the minimum number of calls.
#[tokio::test]
#[ignore = "needs nginx and Node.js"]
async fn calls_survive_nginx_reloads() {
    let _cpu = Cost::HalfCore.reserve().await;
    let count: usize = std::env::var("RINGWAY_NGINX_CALLS").map_or(550, |count| count.parse().unwrap());
    let server = Upstream::everything().await.unwrap();
    let nginx = Nginx::start(server.address().unwrap()).await.unwrap();
    // Neither a repeated call nor a new upstream session may hide a failure.
    let route = nginx.route().toml("trust_annotations", "false").text("on_loss", "expire");
    let cluster = Plan::nodes(3).routes(&[route]).start().await.unwrap();
    let driver = DriverConfig::new(cluster.urls(), Tool::Echo);
    let running = driver.start(Sdk::TypeScriptV1).await.unwrap();
    let share = count.div_ceil(RELOADS + 1);
    let mut workers = Vec::new();
    for round in 0..=RELOADS {
        if round > 0 {
            nginx.reload().unwrap();
        }
        let deadline = TIMEOUT + Duration::from_millis(100) * share as u32;
        let worker = wait_for("a new worker has served its share", deadline, async || {
            let mut new = nginx.calls()?;
            new.retain(|call| !workers.contains(&call.worker));
            // Reading the log is costly, so wait longer while many calls are missing.
            tokio::time::sleep(Duration::from_millis(2) * share.saturating_sub(new.len()) as u32).await;
            ensure!(new.len() >= share, "{} of {share} calls", new.len());
            Ok(new[0].worker)
        })
        .await;
        workers.push(worker);
    }
    let report = running.finish().await.unwrap();
    report.assert_no_errors();
    assert_eq!(report.statuses["GET 200"], driver.sessions, "each event stream stayed open");
    wait_until("all calls are logged", TIMEOUT, async || nginx.calls().unwrap().len() >= report.calls).await;
    let calls = nginx.calls().unwrap();
    let distinct: BTreeSet<_> = calls.iter().map(|call| (&call.session, &call.body)).collect();
    assert_eq!((calls.len(), distinct.len()), (report.calls, report.calls), "each call ran once");
    assert!(calls.iter().all(|call| call.protocol == "HTTP/2.0"));
    println!("{} calls across {RELOADS} reloads", report.calls);
}

#[tokio::test]
#[ignore = "needs nginx"]
async fn changing_upstream_settings_keeps_sessions() {
    let server = Upstream::fixture().await.unwrap();
    let nginx = Nginx::start(server.address().unwrap()).await.unwrap();
    let cluster = Plan::nodes(1).routes(&[nginx.route()]).start().await.unwrap();
    let url = cluster.url("a");
    let session = Session::open(&url).await.unwrap();
    let mut stream = session.listen(&url).await.unwrap();
    let mut count = 0;
    for (version, protocol) in [("auto", "HTTP/2.0"), ("1.1", "HTTP/1.1"), ("2", "HTTP/2.0")] {
        let route = nginx.route().text("http_version", version).table("headers", &[("X-Team", version)]);
        cluster.write_config(&route.to_string()).unwrap();
        cluster.node("a").process.signal(libc::SIGHUP).unwrap();
        wait_until(protocol, TIMEOUT, async || {
            count += 1;
            assert_eq!(session.count(&url, count + 1).await.unwrap(), count);
            nginx.calls().unwrap().last().is_some_and(|call| call.protocol == protocol)
        })
        .await;
        let notice = stream.message(TIMEOUT).await.unwrap().unwrap();
        assert_eq!(notice["method"], "notifications/tools/list_changed");
    }
    session.call(&url, count + 2, "announce", json!({"n": 7})).await.unwrap();
    assert_eq!(stream.message(TIMEOUT).await.unwrap().unwrap()["params"]["data"]["announced"], 7);
}

#[tokio::test]
async fn blank_token_file_is_not_applied_and_a_missing_file_delays_no_other() {
    let server = Recorder::start().await.unwrap();
    let file = places::scratch_file("token", "first\n").unwrap();
    let header = format!("Bearer ${{file:{}}}", file.display());
    let other = places::scratch_file("team", "red").unwrap();
    let team = format!("${{file:{}}}", other.display());
    let route = Route::plain("/mcp", &server.url())
        .table("headers", &[("Authorization", &header), ("X-Team", &team)]);
    let cluster = Plan::nodes(1).routes(&[route]).start().await.unwrap();
    let sent = async || {
        http::get(&cluster.url("a")).await.unwrap();
        server.requests().pop().unwrap().headers["authorization"].clone()
    };
    assert_eq!(sent().await, "Bearer first");
    std::fs::write(&file, "\n").unwrap();
    cluster.wait_for_log("a", "the file is empty").await;
    assert_eq!(sent().await, "Bearer first");
    std::fs::remove_file(other).unwrap();
    std::fs::write(&file, "second").unwrap();
    wait_until("the next token is applied", TIMEOUT, async || sent().await == "Bearer second").await;
    assert_eq!(server.requests().pop().unwrap().headers["x-team"], "red");
}

#[tokio::test]
async fn http_1_and_2_send_equivalent_upstream_requests() {
    let (one, two) =
        tokio::join!(requests_over("1.1", Version::HTTP_11), requests_over("2", Version::HTTP_2));
    assert_eq!(one, two);
    for expected in ["GET SERVER/health", "\"ping\"", "DELETE SERVER/mcp", "own=1", "replica=7", "x-team"] {
        assert!(one.iter().any(|request| request.contains(expected)), "no {expected} in {one:#?}");
    }
    assert_eq!(one.iter().filter(|request| request.contains("\"initialize\"")).count(), 2, "{one:#?}");
    assert!(!one.iter().any(|request| request.contains("x-hop")), "{one:#?}");
}

/// Returns the requests that an upstream receives for a session that it loses, Ringway reinitializes, and an operator
/// ends.
async fn requests_over(setting: &str, version: Version) -> BTreeSet<String> {
    let seen = Arc::new(Mutex::new(Vec::new()));
    let is_forgotten = Arc::new(AtomicBool::new(false));
    let (record, forgets) = (seen.clone(), is_forgotten.clone());
    let upstream = server(move |request: Request<Bytes>| {
        assert_eq!(request.version(), version);
        let described = describe(&request);
        forgets.fetch_and(!described.contains("\"initialize\""), Ordering::Relaxed);
        let is_unknown = forgets.load(Ordering::Relaxed) && request.uri().path() == "/mcp";
        let mut response =
            if is_unknown { json_response(404, "no such session") } else { mcp_response(&request) };
        response.headers_mut().insert("set-cookie", "replica=7".parse().unwrap());
        record.lock().unwrap().push(described);
        async { response }
    })
    .await;
    let route = Route::upstreams(&[format!("{upstream}/mcp?key=1")]).text("http_version", setting);
    let route = route.text("health_check", "/health").table("headers", &[("X-Team", "search")]);
    let cluster = Plan::nodes(1).routes(&[route]).start().await.unwrap();
    let session = Session::open(&cluster.url("a")).await.unwrap();
    is_forgotten.store(true, Ordering::Relaxed);
    let mut headers = vec![("mcp-session-id", session.id.as_str()), ("cookie", "own=1"), ("te", "gzip")];
    headers.extend([("connection", "x-hop"), ("x-hop", "1"), ("keep-alive", "timeout=5")]);
    let called = mcp::post(&cluster.url("a"), &headers, call(2, "count", json!({}))).await;
    assert!(called.reply().unwrap()["result"].is_object());
    let end = cluster.node("a").admin_url(&format!("/v1/sessions/{}", session.id));
    assert_eq!(http::request("DELETE", &end, &[], "").await.unwrap().status, 200);
    for method in ["GET", "DELETE"] {
        wait_until(method, TIMEOUT, async || seen.lock().unwrap().iter().any(|one| one.starts_with(method)))
            .await;
    }
    let server = upstream.trim_start_matches("http://");
    let node = cluster.listen("a").to_string();
    let seen = seen.lock().unwrap();
    seen.iter().map(|request| request.replace(server, "SERVER").replace(&node, "NODE")).collect()
}

/// Formats a request independently of its HTTP version.
fn describe(request: &Request<Bytes>) -> String {
    let uri = request.uri();
    let mut headers = request.headers().clone();
    headers.remove("via"); // differs between clusters
    let authority = match uri.authority() {
        Some(authority) => authority.to_string(),
        None => headers.remove("host").unwrap().to_str().unwrap().to_owned(),
    };
    let headers: BTreeSet<_> = headers.iter().map(|(name, value)| (name.as_str(), value)).collect();
    let target = uri.path_and_query().unwrap();
    let body = String::from_utf8_lossy(request.body());
    format!("{} {authority}{target} {headers:?} {body}", request.method())
}
