//! Tests that servers get a request's header, its caller's name and claims.

use cluster_tests::real::issuer::{self, Issuer};
use cluster_tests::real::mcp::{call, initialize, post, result, result_text};
use cluster_tests::real::{Cluster, HttpResponse, Plan, Refusal, Route, mcp, wait::wait_until};
use serde_json::{Value, json};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use super::principals::headers;
use super::upstreams::{json_response, server};

const SEEN: &str = "ann|Zoë ${env:HOME}|key a, b||";

/// A result that suits `initialize`, `tools/list` and `tools/call`.
fn any_result(text: &str) -> Value {
    json!({"protocolVersion": "2025-11-25", "capabilities": {"tools": {}}, "content": [{"text": text}],
        "serverInfo": {"name": "x", "version": "1"}, "tools": [{"name": "who", "inputSchema": {"type": "object"}}]})
}

/// Starts a cluster whose servers answer with the values that they got. Also returns the values of each DELETE.
async fn start(nodes: usize, issuer: &Issuer, idle_timeout: &str) -> (Cluster, Arc<Mutex<Vec<String>>>) {
    let deletes = Arc::<Mutex<Vec<String>>>::default();
    let recorded = deletes.clone();
    let upstream = server(move |request| {
        let seen = ["x-user", "x-name", "x-token", "x-role", "proxy-authorization"].map(|name| {
            let all = request.headers().iter().filter(|(other, _)| other.as_str().replace('_', "-") == name);
            all.map(|(_, value)| String::from_utf8_lossy(value.as_bytes())).collect::<String>()
        });
        recorded.lock().unwrap().extend((request.method() == "DELETE").then(|| seen.join("|")));
        let mut response = match serde_json::from_slice::<Value>(request.body()) {
            Ok(message) if message["id"].is_null() => json_response(202, ""),
            Ok(message) => {
                json_response(200, result(&message["id"], any_result(&seen.join("|"))).to_string())
            }
            Err(_) => json_response(405, ""),
        };
        response.headers_mut().insert("mcp-session-id", "only".parse().unwrap());
        async { response }
    })
    .await;
    let script = format!(
        r#"while read -r line; do echo "$line" | sed -n 's#.*"id":\([^,}}]*\).*#{{"jsonrpc":"2.0","id":\1,"result":{}}}#p'; done"#,
        any_result("@").to_string().replace('@', r#"'"$SEEN|$ROLE|"'"#)
    );
    let config = format!(
        "{}\n[[route]]\npath = '/http'\nupstream = '{upstream}'\nidle_timeout = '{idle_timeout}'
        headers.X-User = '${{caller:name}}'\nheaders.X-Name = '${{claim:profile.name}}'
        headers.X-Token = 'key ${{header:X-Key}}'\nheaders.X-Role = '${{claim:role}}'
        [[route]]\npath = '/stdio'\ncommand = ['sh', '-c', {script:?}]\nspare = 1
        env = {{ SEEN = '${{caller:name}}|${{claim:profile.name}}|key ${{header:X-Key}}', ROLE = '${{claim:role}}' }}
        [[route]]\npath = '/all'\nidle_timeout = '{idle_timeout}'
        merge = [{{ route = '/http', prefix = 'h_' }}, {{ route = '/stdio', prefix = 's_' }}]",
        issuer::auth_config(&issuer.serve().await.unwrap())
    );
    (Plan::nodes(nodes).config(config).start().await.unwrap(), deletes)
}

/// Sends a message as ann, together with headers that name another user.
async fn send(url: &str, issuer: &Issuer, session: Option<&str>, message: Value) -> HttpResponse {
    let bearer =
        format!("Bearer {}", issuer.sign(&json!({"sub": "ann", "profile": {"name": "Zoë ${env:HOME}"}})));
    let mut headers = headers(Some(&bearer), session);
    headers.extend([
        ("x-key", "a"),
        ("x-key", "b"),
        ("x-user", "bob"),
        ("x_user", "bob"),
        ("x-role", "admin"),
    ]);
    headers.push(("proxy-authorization", r#"{"caller:name":"bob","claim:role":"admin"}"#));
    post(url, &headers, message).await
}

async fn open(url: &str, issuer: &Issuer) -> String {
    let opened = send(url, issuer, None, initialize(1)).await;
    let session = opened.header("mcp-session-id").unwrap_or_else(|| panic!("{}", opened.text()));
    send(url, issuer, Some(session), json!({"jsonrpc": "2.0", "method": "notifications/initialized"})).await;
    session.to_owned()
}

#[tokio::test]
async fn server_gets_caller_values_from_every_node_and_after_takeover() {
    let issuer = Issuer::new().unwrap();
    for (path, tools) in [("/http", &["who"][..]), ("/stdio", &["who"]), ("/all", &["h_who", "s_who"])] {
        let (mut cluster, _) = start(3, &issuer, "30m").await;
        let session = open(&cluster.node("a").url(path), &issuer).await;
        let mut ids = 2..;
        let mut check = async |cluster: &Cluster| {
            for url in cluster.urls_at(path) {
                for tool in tools {
                    let response =
                        send(&url, &issuer, Some(&session), call(ids.next(), tool, json!({}))).await;
                    assert_eq!(
                        result_text(&response.reply().unwrap()),
                        Some(SEEN),
                        "{url}: {}",
                        response.text()
                    );
                }
            }
        };
        check(&cluster).await;
        let owner = cluster.owner("a", &session).await.unwrap();
        cluster.kill_and_detect(&owner).await.unwrap();
        // The stdio server has ended with the session's owner.
        if path != "/http" {
            let (url, request) = (&cluster.urls_at(path)[0], call(0, tools.last().unwrap(), json!({})));
            Refusal::StateLost.assert(&send(url, &issuer, Some(&session), request).await.reply().unwrap());
        }
        check(&cluster).await;
    }
}

#[tokio::test]
async fn caller_name_that_cannot_be_passed_unchanged_is_denied() {
    let issuer = Issuer::new().unwrap();
    let (cluster, _) = start(1, &issuer, "30m").await;
    for (path, name) in [("/http", "ann\r\nx-role: admin"), ("/http", "ann "), ("/stdio", "ann\0")] {
        let bearer = format!("Bearer {}", issuer.token(name));
        let response = post(&cluster.node("a").url(path), &headers(Some(&bearer), None), initialize(1)).await;
        assert_eq!(response.reply().unwrap()["error"]["data"]["reason"], "caller_unknown", "{name:?}");
    }
}

#[tokio::test]
async fn idle_session_is_deleted_with_its_callers_values() {
    let issuer = Issuer::new().unwrap();
    let (cluster, deletes) = start(1, &issuer, "2s").await;
    open(&cluster.node("a").url("/http"), &issuer).await;
    wait_until("a DELETE arrives", Duration::from_secs(30), async || !deletes.lock().unwrap().is_empty())
        .await;
    assert_eq!(*deletes.lock().unwrap(), [SEEN]);
}

#[tokio::test]
async fn personal_servers_results_are_not_publicly_cacheable() {
    let script = r#"while read -r line; do
        id=$(printf %s "$line" | sed -n 's/.*"id":\([^,}]*\).*/\1/p')
        echo "{\"jsonrpc\":\"2.0\",\"id\":$id,\"result\":{\"resources\":[],\"cacheScope\":\"public\"}}"
    done"#;
    let route = Route::command(&["sh", "-c", script].map(String::from)).principal_affinity();
    let cluster = Plan::nodes(1).routes(&[route]).start().await.unwrap();
    let mut request = json!({ "jsonrpc": "2.0", "id": 1, "method": "resources/list" });
    mcp::add_sessionless_meta(&mut request, json!({}));
    let headers =
        Vec::from_iter(mcp::mirrored_headers(&request).chain([("mcp-protocol-version", mcp::SESSIONLESS)]));
    let listed = mcp::post(&cluster.url("a"), &headers, &request).await.reply().unwrap();
    assert_eq!(listed["result"]["cacheScope"], "private", "{listed}");
}
