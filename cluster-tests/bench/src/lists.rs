//! The memory of idle merged sessions: each user connects to ten HTTP members, lists their tools, and stays.

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::{Method, Request, Response};
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use super::context::{Bench, progress};
use super::memory::stable_rss;
use super::report::{Figure, Goal, RINGWAY, Report, Spread};
use super::{accept, process};
use cluster_tests::real::{Plan, Route, mcp};

pub(super) const CASE: &str = "lists";

const MEMBERS: usize = 10;
const TOOLS_PER_MEMBER: usize = 50;
const DESCRIPTION_LEN: usize = 1_000;
const MEMORY_MIB: f64 = 512.0;
const CONCURRENT_USERS: usize = 4;

pub(super) async fn measure(bench: &Bench, report: &mut Report) -> anyhow::Result<()> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let backend = listener.local_addr()?;
    let mut serving = JoinSet::new();
    serving.spawn(accept::serve_forever(listener, serve_member));

    let paths: Vec<_> = (0..MEMBERS).map(|number| format!("/m{number}")).collect();
    let merged = Route::merge(&Vec::from_iter(paths.iter().map(|path| (path.as_str(), ""))));
    let mut config = format!("max_memory = '{MEMORY_MIB}MiB'\nauth = {{ header = 'X-User' }}\n{merged}");
    for path in &paths {
        config += &Route::upstream(&format!("http://{backend}{path}")).at(path).to_string();
    }
    let cluster = Plan::nodes(1).config(config).start().await?;
    let (url, pid) = (cluster.url("a"), cluster.node("a").process.pid());

    let users = bench.size.merged_sessions;
    let mut served = 0;
    let mut resident = Vec::new();
    for half in [0..users / 2, users / 2..users] {
        let visits = stream::iter(half).map(|user| connect(&url, user)).buffer_unordered(CONCURRENT_USERS);
        served += visits.try_collect::<Vec<_>>().await?.into_iter().filter(|is_served| *is_served).count();
        resident.push(stable_rss(pid).await? as f64);
        progress(&format!("{CASE}: {served} of {users} users are served"));
    }

    let each = Spread::new([(resident[1] - resident[0]) / (users / 2) as f64 / 1024.0]);
    let peak = Spread::new([process::peak_resident(pid)? as f64 / f64::from(1 << 20)]);
    let served = Spread::new([served as f64]);
    report.goal(
        format!("{CASE}: users with a whole list"),
        Goal::AtLeast(users as f64),
        "users",
        Some(&served),
    );
    report.goal(format!("{CASE}: the node's peak memory"), Goal::AtMost(MEMORY_MIB), "MiB", Some(&peak));
    let setting = format!("{users} idle merged sessions");
    report.row(Figure::new(CASE, &setting, "peak memory", "MiB"), RINGWAY, peak);
    report.row(Figure::new(CASE, &setting, "memory of one more session", "KiB"), RINGWAY, each);
    Ok(())
}

/// Opens a user's session and lists its tools. Returns false if the node is overloaded, and fails for a short list.
async fn connect(url: &str, user: usize) -> anyhow::Result<bool> {
    let is_overloaded = |reply: &Value| reply["error"]["data"]["reason"] == "overloaded";
    let name = format!("user{user}");
    let opened = mcp::post(url, &[("x-user", &name)], mcp::initialize(1)).await;
    if is_overloaded(&opened.reply()?) {
        return Ok(false);
    }

    let session = opened.header("mcp-session-id").with_context(|| opened.text())?;
    let headers = [("x-user", &*name), ("mcp-session-id", session), ("mcp-protocol-version", mcp::PROTOCOL)];
    mcp::post(url, &headers, json!({ "jsonrpc": "2.0", "method": "notifications/initialized" })).await;
    let listed = mcp::post(url, &headers, json!({ "jsonrpc": "2.0", "id": name, "method": "tools/list" }))
        .await
        .reply()?;
    let count = listed["result"]["tools"].as_array().map_or(0, Vec::len);
    ensure!(count == MEMBERS * TOOLS_PER_MEMBER || is_overloaded(&listed), "{name} got {count} tools");
    Ok(count > 0)
}

/// Serves a member that has sessions, offers no stream, and names its tools after its path.
async fn serve_member(request: Request<Incoming>) -> Response<Full<Bytes>> {
    let (head, body) = request.into_parts();
    let body = body.collect().await.unwrap_or_default().to_bytes();
    let message: Value = serde_json::from_slice(&body).unwrap_or_default();
    let mut response = Response::builder().header("content-type", "application/json");
    let result = match message["method"].as_str() {
        Some("initialize") => {
            response = response.header("mcp-session-id", "0123456789abcdef0123456789abcdef");
            let server = json!({ "name": "member", "version": "1" });
            json!({ "protocolVersion": mcp::PROTOCOL, "capabilities": { "tools": {} }, "serverInfo": server })
                .to_string()
        }
        Some("tools/list") => tool_list(&head.uri.path()[1..]),
        _ => "{}".to_owned(),
    };
    let response = match message.get("id") {
        Some(id) => response.body(format!(r#"{{"jsonrpc":"2.0","id":{id},"result":{result}}}"#).into()),
        None => response.status(if head.method == Method::GET { 405 } else { 202 }).body(Full::default()),
    };
    response.expect("valid headers")
}

fn tool_list(member: &str) -> String {
    let description = "x".repeat(DESCRIPTION_LEN);
    let tools = (0..TOOLS_PER_MEMBER).map(|number| {
        format!(r#"{{"name":"{member}_{number}","description":"{description}","inputSchema":{{"type":"object"}}}}"#)
    });
    format!(r#"{{"tools":[{}]}}"#, Vec::from_iter(tools).join(","))
}
