//! Collects the headers and error formats that Ringway exposes to clients and upstreams.

use cluster_tests::real::mcp::{initialize, post};
use cluster_tests::real::{Cluster, HttpResponse, Recorder, Session, http};
use serde_json::json;

use super::shape::Shape;

/// Generic HTTP headers and those set by the upstream, which are not Ringway's interface.
const COMMON: [&str; 8] = [
    "accept",
    "cache-control",
    "content-length",
    "content-type",
    "date",
    "host",
    "transfer-encoding",
    "x-accel-buffering",
];

/// Probes `/mcp`, a route without session capacity (`/full`) and the recorder (`/recorded` and `/plain`).
pub(super) async fn interface(cluster: &Cluster, recorder: &Recorder) -> Vec<String> {
    let session = Session::open(&cluster.url("a")).await.unwrap();
    let mcp = cluster.url("b");
    let full = cluster.node("b").url("/full");
    let list = json!({"jsonrpc": "2.0", "id": 1, "method": "tools/list"}).to_string();
    let hello = initialize(1).to_string();
    let without = post(&mcp, &[], &list).await;
    let mut answers = vec![
        post(&mcp, &[("mcp-session-id", "rw1.unknown")], &list).await,
        post(&mcp, &[], "no JSON").await,
        post(&mcp, &[("origin", "http://localhost")], &hello).await,
        post(&full, &[], &hello).await,
    ];
    let mut interface = Vec::new();
    for header in [
        ("mcp-session-id", session.id.as_str()),
        ("mcp-protocol-version", "2026-07-28"),
        ("origin", "http://elsewhere.example"),
    ] {
        let with = post(&mcp, &[header], &list).await;
        if with.text() != without.text() {
            interface.push(format!("header of clients {}", header.0));
        }
        answers.push(with);
    }
    answers.push(without);
    interface.extend(answers.iter().flat_map(headers));
    interface.extend(answers.iter().flat_map(error));

    http::get(&cluster.node("b").url("/plain")).await.unwrap();
    post(&cluster.node("b").url("/recorded"), &[], &hello).await;
    let requests = recorder.requests();
    let names = requests.iter().flat_map(|asked| asked.headers.keys()).map(|name| name.as_str());
    interface.extend(names.filter(is_special).map(|name| format!("header to servers {name}")));
    interface
}

/// Lists the response's Ringway-specific headers, including those exposed through CORS.
fn headers(response: &HttpResponse) -> Vec<String> {
    let readable =
        response.header("access-control-expose-headers").into_iter().flat_map(|list| list.split(", "));
    let names = response.headers.keys().map(|name| name.as_str()).chain(readable);
    names.filter(is_special).map(|name| format!("header to clients {name}")).collect()
}

fn is_special(name: &&str) -> bool {
    !COMMON.contains(name)
}

fn error(response: &HttpResponse) -> Vec<String> {
    let reply = response.reply().unwrap();
    let Some(error) = reply.get("error") else { return Vec::new() };
    let code = &error["code"];
    let data = Shape::from_json(&error["data"]).lines().map(|line| format!("error {code} data.{line}"));
    data.chain([format!("error {code} with status {}", response.status)]).collect()
}
