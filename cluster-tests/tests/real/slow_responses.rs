//! Tests the streams that a node begins for a server that answers slowly in JSON.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use cluster_tests::real::{
    Balancer, Cost, Gate, Plan, Route, Session, Upstream, mcp, places, prepared, server,
};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::{Request, Response};
use serde_json::{Value, json};
use tokio::process::Command;

use super::logins::User;

const TIMEOUT: Duration = Duration::from_secs(30);
pub(crate) const SDKS: [&str; 4] = ["python", "python-v2", "typescript-v1", "typescript-v2"];

#[tokio::test]
async fn slow_json_becomes_a_stream_that_outlives_its_node() {
    let server = Upstream::fixture_with_json().await.unwrap();
    let mut cluster = Plan::nodes(3).routes(&[Route::upstream(&server.url)]).start().await.unwrap();
    let session = Session::open(&cluster.url("a")).await.unwrap();
    let gate = Gate::closed().await;
    let mut stream = session.post_stream(&cluster.url("a"), &gate.call(2)).await.unwrap();
    assert_eq!(stream.header("content-type"), Some("text/event-stream"));
    gate.open();
    Gate::assert_result(&stream.message(TIMEOUT).await.unwrap().unwrap(), 2);

    let gate = Gate::closed().await;
    let mut stream = session.post_stream(&cluster.url("a"), &gate.call(3)).await.unwrap();
    let id = stream.event(TIMEOUT).await.unwrap().unwrap().id.unwrap();
    cluster.kill("a").await.unwrap();
    let mut resumed = session.resume(&cluster.url("b"), &id).await.unwrap();
    mcp::assert_error(&resumed.message(TIMEOUT).await.unwrap().unwrap(), 3, -31001);
    gate.open();
    assert_eq!(session.count(&cluster.url("b"), 4).await.unwrap(), 1);
}

/// A server with its own OAuth, whose calls are slow. At `/NAME/STATUS`, the token or session of the first call gets that status.
#[derive(Default)]
struct LateServer {
    issued: u64,
    refused_by_path: HashMap<String, String>,
}

async fn respond(server: Arc<Mutex<LateServer>>, request: Request<Incoming>) -> Response<Full<Bytes>> {
    let (head, body) = request.into_parts();
    let body = body.collect().await.map(|body| body.to_bytes()).unwrap_or_default();
    let message: Value = serde_json::from_slice(&body).unwrap_or_default();
    let is_call = message["method"] == "tools/call";
    if is_call {
        tokio::time::sleep(Duration::from_secs(4)).await;
    }

    let header = |name: &str| head.headers.get(name).map_or("", |value| value.to_str().unwrap());
    let (origin, path) = (format!("http://{}", header("x-forwarded-host")), head.uri.path());
    let refusal = path.rsplit('/').next().unwrap().parse().unwrap_or(200);
    let credential = header(if refusal == 404 { "mcp-session-id" } else { "authorization" });
    let mut server = server.lock().unwrap();
    server.issued += 1;
    if is_call {
        server.refused_by_path.entry(path.into()).or_insert(credential.into());
    }
    let result = json!({
        "protocolVersion": mcp::PROTOCOL, "capabilities": { "tools": {} }, "serverInfo": { "name": "late", "version": "1" },
        "tools": [], "content": [{ "type": "text", "text": "done" }],
    });
    let metadata = json!({
        "resource": origin, "authorization_servers": [format!("{origin}/")], "issuer": format!("{origin}/"),
        "authorization_endpoint": format!("{origin}/authorize"), "token_endpoint": format!("{origin}/token"),
        "response_types_supported": ["code"],
    });
    let is_refused =
        refusal != 200 && server.refused_by_path.get(path).is_some_and(|refused| refused == credential);
    let (status, body) = match path {
        "/token" => (200, json!({ "access_token": server.issued.to_string(), "token_type": "Bearer" })),
        _ if path.starts_with("/.well-known/") => (200, metadata),
        _ if head.method != "POST" => (405, json!({})),
        _ if header("authorization").is_empty() => (401, json!({})),
        _ if is_refused => (refusal, json!({})),
        _ if message["id"].is_null() => (202, json!({})),
        _ => (200, mcp::result(&message["id"], result)),
    };
    let mut response = Response::builder().status(status).header("content-type", "application/json");
    if status == 403 {
        response = response.header("www-authenticate", r#"Bearer error="insufficient_scope", scope="more""#);
    }
    if message["method"] == "initialize" {
        response = response.header("mcp-session-id", server.issued);
    }
    response.body(body.to_string().into()).unwrap()
}

/// Runs a script of `clients/remote` with one of the [`SDKS`].
pub(crate) fn sdk_command(name: &str, script: &str) -> Command {
    let sources = places::client_sources().join("remote");
    let Some(version) = name.strip_prefix("typescript-v") else {
        let mut python = Command::new(prepared::python(name).unwrap());
        python.arg(sources.join(format!("{script}.py")));
        return python;
    };
    let mut node = Command::new("node");
    node.args([
        "--input-type=module",
        "--eval",
        &std::fs::read_to_string(sources.join(format!("{script}.mjs"))).unwrap(),
    ]);
    node.current_dir(prepared::npm("typescript").unwrap().dir).env("SDK", version);
    node
}

#[tokio::test]
#[ignore = "needs Node.js and Python"]
async fn all_sdks_act_on_a_late_refusal() {
    let _cpu = Cost::Core.reserve().await;
    let state = Arc::<Mutex<LateServer>>::default();
    let address = server::start(move |request| respond(state.clone(), request)).await;
    let paths = |sdk| [200, 401, 403, 404].map(|status| format!("/{sdk}/{status}"));
    let route = |path: String| {
        Route::upstream(&format!("http://{address}")).at(&path).text("on_loss", "expire").to_string()
    };
    let routes: String = SDKS.into_iter().flat_map(paths).map(route).collect();
    let cluster = Plan::nodes(2).config(routes).start().await.unwrap();
    let balancer = Balancer::for_browsers(cluster.listen_addrs()).unwrap();

    let users =
        SDKS.map(|sdk| User::start(sdk_command(sdk, "twice"), &paths(sdk).map(|path| balancer.url(&path))));
    for (sdk, mut user) in SDKS.into_iter().zip(users) {
        let seen = user.read_line().await;
        // The second call succeeds only with a new token.
        let expected = [
            ["done", "done"],
            ["status 401", "done"],
            ["status 403", "done"],
            ["Session not found", "Session "],
        ];
        for (index, calls) in expected.into_iter().enumerate() {
            assert!(
                (0..2).all(|call| seen[index][call].to_string().contains(calls[call])),
                "{sdk}: {seen:?}"
            );
        }
    }
}
