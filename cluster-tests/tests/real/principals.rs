//! Tests that a session is bound to its principal, whether identified by a JWT or by a trusted proxy. Every other
//! caller gets 404 at every node.

use std::net::SocketAddr;
use std::time::Duration;

use cluster_tests::real::issuer::{AUDIENCE, ISSUER, auth_config, auth_config_for_file};
use cluster_tests::real::mcp::{self, POST_HEADERS, PROTOCOL, call, initialize};
use cluster_tests::real::{
    Cluster, Cost, DriverConfig, HttpResponse, Issuer, Plan, Refusal, Route, Sdk, Session, Stream, Tool,
    Upstream, http, upstream, wait_for,
};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpSocket;

use super::bad_input::tampered;
use super::modern::raw_upstream::RawUpstream;

/// A death is detected in 50 ms, and a request waits at most 10 s. The rest is margin for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(20);

/// A client that authenticates as `name` with tokens from `issuer`.
struct Caller<'a> {
    issuer: &'a Issuer,
    name: &'a str,
}

impl Caller<'_> {
    /// Returns a client with a fresh token, as after a refresh.
    fn client(&self) -> http::Client {
        http::Client::with_token(&self.issuer.token(self.name))
    }

    fn session(&self, id: &str) -> Session {
        Session { id: id.to_owned(), protocol: PROTOCOL.to_owned(), client: self.client() }
    }

    async fn send(&self, method: &str, url: &str, session: Option<&str>, body: String) -> HttpResponse {
        self.client().request(method, url, &headers(None, session), body).await.unwrap()
    }

    async fn post(&self, url: &str, session: Option<&str>, message: &Value) -> HttpResponse {
        self.send("POST", url, session, message.to_string()).await
    }

    async fn open(&self, url: &str) -> String {
        Session::open_as(self.client(), url).await.unwrap().id
    }

    async fn count(&self, url: &str, session: &str) -> u64 {
        self.session(session).count(url, 7).await.unwrap()
    }

    async fn listen(&self, url: &str, session: &str) -> Stream {
        self.session(session).listen(url).await.unwrap()
    }
}

pub(super) fn headers<'a>(bearer: Option<&'a str>, session: Option<&'a str>) -> Vec<(&'a str, &'a str)> {
    let bearer = bearer.map(|bearer| ("authorization", bearer));
    let session = session.map(|session| [("mcp-session-id", session), ("mcp-protocol-version", PROTOCOL)]);
    POST_HEADERS.into_iter().chain(bearer).chain(session.into_iter().flatten()).collect()
}

/// Starts three nodes in front of a fixture server.
async fn start_with_auth(auth: &str) -> (Cluster, Upstream) {
    let server = Upstream::fixture().await.unwrap();
    let config = format!("{auth}{}", Route::upstream(&server.url));
    (Plan::nodes(3).config(config).start().await.unwrap(), server)
}

/// Returns a response's status, headers and body, without the `Date` header.
fn response_parts(response: &HttpResponse) -> (u16, Vec<String>, String) {
    let headers = response.headers.iter().filter(|(name, _)| *name != "date");
    let mut headers: Vec<_> = headers.map(|(name, value)| format!("{name}: {value:?}")).collect();
    headers.sort();
    (response.status, headers, response.text())
}

#[tokio::test]
async fn session_is_invisible_to_other_principals() {
    let issuer = Issuer::new().unwrap();
    let (cluster, _server) = start_with_auth(&auth_config_for_file(&issuer.file)).await;
    let [alice, bob] = ["alice", "bob"].map(|name| Caller { issuer: &issuer, name });
    let session = alice.open(&cluster.url("a")).await;
    let altered = tampered(&session, session.len() - 1);
    let deleted = alice.open(&cluster.url("b")).await;
    assert_eq!(alice.send("DELETE", &cluster.url("c"), Some(&deleted), String::new()).await.status, 200);
    for (counted, url) in (1..).zip(cluster.urls()) {
        assert_eq!(alice.count(&url, &session).await, counted, "every request with another token");
        for (method, body) in [
            ("POST", call(7, "count", json!({})).to_string()),
            ("GET", String::new()),
            ("DELETE", String::new()),
        ] {
            let foreign = response_parts(&bob.send(method, &url, Some(&session), body.clone()).await);
            assert_eq!(foreign.0, 404, "{foreign:?}");
            for unknown in [&altered, &deleted] {
                let unknown = response_parts(&bob.send(method, &url, Some(unknown), body.clone()).await);
                assert_eq!(foreign, unknown, "{method}: the response reveals that the session exists");
            }
        }
    }
    // None of bob's requests had an effect.
    assert_eq!(alice.count(&cluster.url("b"), &session).await, 4);
    let foreign = [("why", "foreign")];
    // The session that alice deleted also counts as foreign to bob.
    let times_reported = cluster.metric_total("ringway_session_not_found_total", &foreign).await.unwrap();
    assert_eq!(times_reported, 18.0);
    let mut stream = alice.listen(&cluster.url("c"), &session).await;
    assert_eq!(stream.status, 200);
    let params = json!({"uri": "test://watched-resource"});
    let watch = json!({"jsonrpc": "2.0", "id": 1, "method": "resources/subscribe", "params": params});
    assert_eq!(alice.post(&cluster.url("a"), Some(&session), &watch).await.status, 200);
    assert_eq!(alice.count(&cluster.url("b"), &session).await, 5);
    assert!(stream.message(TIMEOUT).await.unwrap().is_some());
}

#[tokio::test]
async fn invalid_token_gets_401_with_resource_metadata() {
    let issuer = Issuer::new().unwrap();
    let stranger = Issuer::new().unwrap();
    let (cluster, _server) = start_with_auth(&auth_config_for_file(&issuer.file)).await;
    let url = cluster.url("b");
    let metadata = "https://gw.example/.well-known/oauth-protected-resource/mcp";
    let wrong = [
        None,
        Some("Basic YTpi".to_owned()),
        Some("Bearer x".to_owned()),
        Some(format!("Bearer {}", stranger.token("alice"))),
        Some(format!("Bearer {}", issuer.sign(&json!({"sub": "alice", "exp": 1_000_000})))),
        Some(format!("Bearer {}", issuer.sign(&json!({"sub": "alice", "nbf": 9_000_000_000_u64})))),
        Some(format!("Bearer {}", issuer.sign(&json!({"sub": "alice", "aud": "https://other.example"})))),
        Some(format!("Bearer {}", issuer.sign(&json!({"sub": "alice", "iss": "https://other.example"})))),
        Some(format!("Bearer {}", issuer.sign(&json!({})))),
        Some(format!("Bearer {}", issuer.sign(&json!({"sub": "alice", "pad": "x".repeat(20_000)})))),
    ];
    for bearer in wrong {
        for (method, session) in [("POST", None), ("POST", Some("rw1.x")), ("GET", None), ("DELETE", None)] {
            let body = if method == "POST" { initialize(7).to_string() } else { String::new() };
            let headers = headers(bearer.as_deref(), session);
            let response = http::request(method, &url, &headers, body).await.unwrap();
            assert_eq!(response.status, 401, "{method} {bearer:?}: {}", response.text());
            let challenge = response.header("www-authenticate").unwrap();
            assert!(challenge.starts_with("Bearer ") && challenge.contains(metadata), "{challenge}");
            let is_token = bearer.as_ref().is_some_and(|bearer| bearer.starts_with("Bearer "));
            for part in ["error=\"invalid_token\"", "error_description=\""] {
                assert_eq!(challenge.contains(part), is_token, "{challenge}");
            }
            let error = response.json().unwrap();
            assert_eq!((&error["id"], &error["error"]["code"]), (&Value::Null, &json!(-32600)), "{error}");
        }
    }
    // A rejected request whose body is still arriving must not get a reset.
    let large = initialize(7).to_string() + &" ".repeat(3 * 1024 * 1024);
    assert_eq!(http::request("POST", &url, &POST_HEADERS, large).await.unwrap().status, 401);
    for name in cluster.names() {
        let at = cluster.node(&name).url("/.well-known/oauth-protected-resource/mcp");
        let page = [("origin", "http://localhost:6274")];
        let response = http::request("GET", &at, &page, "").await.unwrap();
        assert_eq!(response.status, 200, "{}", response.text());
        assert_eq!(response.header("access-control-allow-origin"), Some("http://localhost:6274"));
        let document = response.json().unwrap();
        assert_eq!(document["resource"], AUDIENCE);
        assert_eq!(document["authorization_servers"], json!([ISSUER]));
        assert_eq!(document["bearer_methods_supported"], json!(["header"]));
        let foreign = http::request("GET", &at, &[("origin", "https://evil.example")], "").await.unwrap();
        assert_eq!(foreign.status, 403);
    }
    let other = cluster.node("a").url("/.well-known/oauth-protected-resource/other");
    assert_eq!(http::get(&other).await.unwrap().status, 404);
}

#[tokio::test]
async fn principal_binding_survives_owner_death() {
    let issuer = Issuer::new().unwrap();
    let (mut cluster, _server) = start_with_auth(&auth_config_for_file(&issuer.file)).await;
    let [alice, bob] = ["alice", "bob"].map(|name| Caller { issuer: &issuer, name });
    let session = alice.open(&cluster.url("a")).await;
    assert_eq!(alice.count(&cluster.url("b"), &session).await, 1);
    let owner = cluster.owner("b", &session).await.unwrap();
    cluster.kill_and_detect(&owner).await.unwrap();
    for (counted, url) in (2..).zip(cluster.urls()) {
        let foreign = bob.post(&url, Some(&session), &call(7, "count", json!({}))).await;
        assert_eq!(foreign.status, 404, "{}", foreign.text());
        assert_eq!(alice.count(&url, &session).await, counted);
        let foreign = bob.send("DELETE", &url, Some(&session), String::new()).await;
        assert_eq!(foreign.status, 404, "{}", foreign.text());
    }
}

#[tokio::test]
async fn principal_binding_survives_reinitialization() {
    let issuer = Issuer::new().unwrap();
    let route = Route::command(&upstream::fixture_stdio().await.unwrap());
    let config = format!("{}{route}", auth_config_for_file(&issuer.file));
    let mut cluster = Plan::nodes(3).config(config).start().await.unwrap();
    let [alice, bob] = ["alice", "bob"].map(|name| Caller { issuer: &issuer, name });
    let session = alice.open(&cluster.url("a")).await;
    assert_eq!(alice.count(&cluster.url("b"), &session).await, 1);
    let owner = cluster.owner("b", &session).await.unwrap();
    cluster.kill_and_detect(&owner).await.unwrap();
    let url = cluster.urls().remove(0);
    // A foreign request arrives first and must not reinitialize the session.
    assert_eq!(bob.post(&url, Some(&session), &call(7, "count", json!({}))).await.status, 404);
    let refused = alice.post(&url, Some(&session), &call(8, "count", json!({}))).await;
    Refusal::StateLost.assert(&refused.reply().unwrap());
    assert_eq!(alice.count(&url, &session).await, 1, "a new child");
}

#[tokio::test]
async fn callers_survive_key_rotation_and_issuer_outage() {
    let mut issuer = Issuer::new().unwrap();
    let url = issuer.serve().await.unwrap();
    let (cluster, _server) = start_with_auth(&auth_config(&url)).await;
    let at = cluster.url("c");
    let session = Caller { issuer: &issuer, name: "alice" }.open(&at).await;
    let old = issuer.token("alice");
    issuer.add_key().unwrap();
    for (counted, at) in (1..).zip(cluster.urls()) {
        assert_eq!(Caller { issuer: &issuer, name: "alice" }.count(&at, &session).await, counted);
    }
    issuer.start_outage();
    assert_eq!(Caller { issuer: &issuer, name: "alice" }.count(&at, &session).await, 4);
    // The node learns that the old key was withdrawn when it refetches the keys for an unknown key id.
    issuer.end_outage().unwrap();
    issuer.withdraw_old_keys().unwrap();
    issuer.add_key().unwrap();
    assert_eq!(Caller { issuer: &issuer, name: "alice" }.count(&at, &session).await, 5);
    let bearer = format!("Bearer {old}");
    let shown = headers(Some(&bearer), Some(&session));
    let response = http::request("POST", &at, &shown, initialize(1).to_string()).await.unwrap();
    assert_eq!(response.status, 401);
}

#[tokio::test]
async fn jwks_file_is_reloaded_on_change() {
    let mut issuer = Issuer::new().unwrap();
    let (cluster, _server) = start_with_auth(&auth_config_for_file(&issuer.file)).await;
    let session = Caller { issuer: &issuer, name: "alice" }.open(&cluster.url("a")).await;
    issuer.add_key().unwrap();
    issuer.withdraw_old_keys().unwrap();
    for url in cluster.urls() {
        wait_for("the new key is known", TIMEOUT, async || {
            let alice = Caller { issuer: &issuer, name: "alice" };
            let response = alice.post(&url, Some(&session), &call(7, "count", json!({}))).await;
            anyhow::ensure!(response.status == 200, "{}", response.status);
            Ok(())
        })
        .await;
    }
}

#[tokio::test]
async fn unreachable_issuer_gives_keys_unknown_error() {
    let issuer = Issuer::new().unwrap();
    let url = issuer.serve().await.unwrap();
    issuer.start_outage();
    let (cluster, _server) = start_with_auth(&auth_config(&url)).await;
    let alice = Caller { issuer: &issuer, name: "alice" };
    let response = alice.post(&cluster.url("a"), None, &initialize(7)).await;
    let error = response.json().unwrap();
    assert_eq!((response.status, &error["id"], &error["error"]["code"]), (200, &json!(7), &json!(-31001)));
    assert_eq!(error["error"]["data"], json!({"reason": "keys_unknown", "mayHaveRun": false}));
    let done = json!({"jsonrpc": "2.0", "method": "notifications/initialized"});
    assert_eq!(alice.post(&cluster.url("a"), None, &done).await.status, 503);
    let anonymous = http::request("POST", &cluster.url("a"), &POST_HEADERS, initialize(7).to_string()).await;
    assert_eq!(anonymous.unwrap().status, 401, "a missing token is rejected without the issuer's keys");
    issuer.end_outage().unwrap();
    wait_for("the issuer's keys are known", TIMEOUT, async || {
        let response = alice.post(&cluster.url("a"), None, &initialize(7)).await;
        anyhow::ensure!(response.header("mcp-session-id").is_some(), "{}", response.text());
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn http_sse_accepts_messages_only_from_its_principal() {
    let issuer = Issuer::new().unwrap();
    let (cluster, _server) = start_with_auth(&auth_config_for_file(&issuer.file)).await;
    let [alice, bob] = ["alice", "bob"].map(|name| Caller { issuer: &issuer, name });
    let bearer = format!("Bearer {}", issuer.token("alice"));
    let stream_headers = [("accept", "text/event-stream"), ("authorization", bearer.as_str())];
    let stream = cluster.node("a").url("/mcp/sse");
    let unnamed = http::request("GET", &stream, &stream_headers[..1], "").await.unwrap();
    assert_eq!(unnamed.status, 401);
    let mut stream = http::open_stream("GET", &stream, &stream_headers, "").await.unwrap();
    let endpoint = stream.event(TIMEOUT).await.unwrap().unwrap().data;
    let mut hello = initialize(1);
    hello["params"]["protocolVersion"] = json!("2024-11-05");
    let taken = alice.post(&cluster.node("b").url(&endpoint), None, &hello).await;
    assert_eq!(taken.status, 202, "{}", taken.text());
    assert_eq!(stream.message(TIMEOUT).await.unwrap().unwrap()["id"], 1);
    for name in cluster.names() {
        let url = cluster.node(&name).url(&endpoint);
        let foreign = bob.post(&url, None, &call(9, "count", json!({}))).await;
        let unknown = bob.post(&url.replace("=rw1.", "=rw1.A"), None, &call(9, "count", json!({}))).await;
        assert_eq!(response_parts(&foreign), response_parts(&unknown));
        assert_eq!(foreign.status, 404, "{}", foreign.text());
    }
    let done = json!({"jsonrpc": "2.0", "method": "notifications/initialized"});
    assert_eq!(alice.post(&cluster.node("c").url(&endpoint), None, &done).await.status, 202);
    let counted = alice.post(&cluster.node("c").url(&endpoint), None, &call(2, "count", json!({}))).await;
    assert_eq!(counted.status, 202);
    let reply = stream.message(TIMEOUT).await.unwrap().unwrap();
    mcp::assert_result(&reply, 2, "1");
}

#[tokio::test]
async fn sessionless_requests_and_tasks_check_principal() {
    let issuer = Issuer::new().unwrap();
    let (cluster, _server) = start_with_auth(&auth_config_for_file(&issuer.file)).await;
    let capabilities = json!({"extensions": {"io.modelcontextprotocol/tasks": {}}});
    let meta = json!({
        "io.modelcontextprotocol/protocolVersion": "2026-07-28",
        "io.modelcontextprotocol/clientCapabilities": capabilities,
    });
    let request = |method: &str, mut params: Value| {
        params["_meta"] = meta.clone();
        json!({"jsonrpc": "2.0", "id": 1, "method": method, "params": params}).to_string()
    };
    let send_request =
        async |at: &str, method: &str, name: Option<&str>, params: Value, bearer: Option<&str>| {
            let mut headers = headers(bearer, None);
            headers.extend([("mcp-protocol-version", "2026-07-28"), ("mcp-method", method)]);
            headers.extend(name.map(|name| ("mcp-name", name)));
            http::request("POST", &cluster.url(at), &headers, request(method, params)).await.unwrap()
        };
    for method in ["server/discover", "tools/list"] {
        let bearer = format!("Bearer {}", issuer.token("alice"));
        assert_eq!(send_request("a", method, None, json!({}), None).await.status, 401, "{method}");
        assert_eq!(send_request("a", method, None, json!({}), Some(&bearer)).await.status, 200, "{method}");
    }
    let [alice, bob] = ["alice", "bob"].map(|name| format!("Bearer {}", issuer.token(name)));
    let arguments = json!({"name": "slow_compute", "arguments": {"seconds": 0, "label": "x"}});
    let made =
        send_request("a", "tools/call", Some("slow_compute"), arguments, Some(&alice)).await.reply().unwrap();
    let Some(task) = made["result"]["taskId"].as_str() else { panic!("it makes no task: {made}") };
    for at in ["a", "b", "c"] {
        let id = json!({"taskId": task});
        let mine = send_request(at, "tasks/get", Some(task), id.clone(), Some(&alice)).await.reply().unwrap();
        assert_eq!(mine["result"]["taskId"], task, "{mine}");
        let foreign = send_request(at, "tasks/get", Some(task), id, Some(&bob)).await.reply().unwrap();
        assert!(foreign["error"].is_object(), "{foreign}");
    }
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs the loopback address 127.0.0.2")]
async fn only_trusted_proxy_can_set_principal_header() {
    let auth = "auth = { header = \"X-Forwarded-User\" }\ntrusted_proxies = [\"127.0.0.2\"]\n";
    let upstream = RawUpstream::bind().await;
    let counting = Upstream::fixture().await.unwrap();
    let shown = Route::upstreams(&[upstream.url("/mcp")]).at("/shown");
    let plain = Route::plain("/plain", &upstream.url(""));
    let public = plain.clone().at("/public").text("auth", "none");
    let config = format!("{auth}{}{shown}{plain}{public}", Route::upstream(&counting.url));
    let cluster = Plan::nodes(3).config(config).start().await.unwrap();
    let (a, b) = (cluster.listen("a"), cluster.listen("b"));
    let hello = initialize(1).to_string();
    let opened = request_from("127.0.0.2", a, "POST /mcp", &[("x-forwarded-user", "alice")], &hello).await;
    assert!(opened.starts_with("HTTP/1.1 200"), "{opened}");
    let mut headers = opened.lines().filter_map(|line| line.split_once(": "));
    let session = headers.find(|(name, _)| name.eq_ignore_ascii_case("mcp-session-id")).unwrap().1.to_owned();
    let count = call(2, "count", json!({})).to_string();
    let of = |name: &'static str| vec![("x-forwarded-user", name), ("mcp-session-id", session.as_str())];
    for (from, headers, status) in [
        ("127.0.0.2", of("alice"), "200"),
        ("127.0.0.2", of("bob"), "404"),
        ("127.0.0.2", of(""), "401"),
        ("127.0.0.2", of("alice")[1..].to_vec(), "401"),
        ("127.0.0.2", [of("alice"), of("alice")[..1].to_vec()].concat(), "401"),
        ("127.0.0.1", of("alice"), "401"),
        ("127.0.0.3", of("alice"), "401"),
    ] {
        for node in [a, b] {
            let answer = request_from(from, node, "POST /mcp", &headers, &count).await;
            assert!(answer.starts_with(&format!("HTTP/1.1 {status}")), "{from} {headers:?}: {answer}");
            if status == "401" {
                assert!(answer.contains("www-authenticate: Trusted-Proxy"), "{answer}");
            }
        }
    }
    let refused = request_from("127.0.0.1", a, "POST /plain", &of("alice"), &count).await;
    assert!(refused.starts_with("HTTP/1.1 401"), "{refused}");

    // On every route, the caller header reaches the upstream only from a trusted proxy.
    for (from, path, expected) in [
        ("127.0.0.2", "/shown", Some("alice")),
        ("127.0.0.2", "/plain", Some("alice")),
        ("127.0.0.2", "/public", Some("alice")),
        ("127.0.0.1", "/public", None),
    ] {
        let pending = tokio::spawn(async move {
            let line = format!("POST {path}");
            request_from(from, a, &line, &[("x-forwarded-user", "alice")], &initialize(1).to_string()).await
        });
        let mut request = upstream.accept().await;
        assert_eq!(
            request.header("x-forwarded-user").as_deref(),
            expected,
            "{from} {path}: {}",
            request.head
        );
        request.respond("application/json", r#"{"jsonrpc":"2.0","id":1,"result":{}}"#).await;
        assert!(pending.await.unwrap().starts_with("HTTP/1.1 200"));
    }
}

/// Sends a request from the local address `from` and returns the raw response.
pub(crate) async fn request_from(
    from: &str,
    to: SocketAddr,
    line: &str,
    headers: &[(&str, &str)],
    body: &str,
) -> String {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind(SocketAddr::new(from.parse().unwrap(), 0)).unwrap();
    let mut connection = socket.connect(to).await.unwrap();
    let request = mcp::raw_request(line, &[&[("connection", "close")], headers].concat(), body);
    connection.write_all(request.as_bytes()).await.unwrap();
    let mut answer = String::new();
    tokio::time::timeout(TIMEOUT, connection.read_to_string(&mut answer)).await.unwrap().unwrap();
    answer
}

#[tokio::test]
#[ignore = "needs Node.js and Python"]
async fn sdk_sessions_survive_token_renewal() {
    let _cpu = Cost::HalfCore.reserve().await;
    let issuer = Issuer::new().unwrap();
    let (cluster, _server) = start_with_auth(&auth_config_for_file(&issuer.file)).await;
    let file = issuer.file.with_file_name("token");
    let renew = |token: String| {
        let new = file.with_extension("new");
        std::fs::write(&new, token).unwrap();
        std::fs::rename(&new, &file).unwrap();
    };
    for sdk in Sdk::ALL {
        renew(issuer.token("alice"));
        let mut driver = DriverConfig::new(cluster.urls(), Tool::Count);
        driver.token_file = Some(file.clone());
        driver.pace = Duration::from_millis(20);
        let answered = [("outcome", "answered")];
        let running = driver.start(sdk).await.unwrap();
        for _ in 0..5 {
            let before = cluster.metric_total("ringway_requests_total", &answered).await.unwrap();
            cluster.wait_for_total("ringway_requests_total", &answered, |now| now > before + 50.0).await;
            renew(issuer.token("alice"));
        }
        running.finish().await.unwrap().assert_no_errors();
        // With an invalid token, the client reports errors instead of hanging.
        renew("x".to_owned());
        let report = driver.run(sdk).await.unwrap();
        assert!(report.error_count >= driver.sessions && report.calls == 0, "{report:#?}");
        assert!(report.statuses.contains_key("POST 401"), "{report:#?}");
    }
}
