//! Puts a marked secret in every setting and request field that can hold one, and checks that none reaches any
//! operator-facing output.

use std::time::Duration;

use cluster_tests::real::mcp::{call, initialize};
use cluster_tests::real::upstream::fixture_stdio;
use cluster_tests::real::{
    Cluster, Issuer, Plan, Recorder, Route, Upstream, http, places, wait_for, wait_until,
};
use data_encoding::BASE64URL_NOPAD;
use ring::digest::{SHA256, digest};
use serde_json::json;

use super::prepare::api_keys;
use super::principals::headers;
use super::upstreams::{json_response, server, unreachable_url};

/// The prefix of every secret, so that one search finds them all.
const MARK: &str = "kept-secret";
const TIMEOUT: Duration = Duration::from_secs(20);

fn marked(place: &str) -> String {
    format!("{MARK}-{place}")
}

/// Starts an issuer whose token response echoes the request body.
async fn issuer() -> String {
    server(async |request| {
        let at = format!("http://{}", request.headers()["host"].to_str().unwrap());
        match request.uri().path() {
            "/token" => {
                let form = String::from_utf8_lossy(request.body()).into_owned();
                assert!(form.contains(&marked("client_secret_file")), "{form}");
                let tokens = json!({"access_token": marked("access-token"), "refresh_token": marked("refresh-token"),
                    "token_type": "Bearer", "told": form});
                json_response(200, tokens.to_string())
            }
            _ => {
                let [authorization, token] = ["authorize", "token"].map(|path| format!("{at}/{path}"));
                let document = json!({"issuer": at, "authorization_endpoint": authorization, "token_endpoint": token});
                json_response(200, document.to_string())
            }
        }
    })
    .await
}

/// Writes a marked secret to a file and returns its path.
fn secret_file(name: &str) -> String {
    places::scratch_file(name, format!("{}\n", marked(name))).unwrap().display().to_string()
}

/// Sends a message with secrets in its headers, cookie and query.
async fn post(url: &str, bearer: &str, session: Option<&str>, body: String) -> http::HttpResponse {
    let cookie = format!("sid={}", marked("cookie"));
    let own = marked("own-header");
    let others = [("cookie", cookie.as_str()), ("x-api-key", &own), ("proxy-authorization", &own)];
    let headers: Vec<_> = headers(Some(bearer), session).into_iter().chain(others).collect();
    http::request("POST", &format!("{url}?token={}", marked("query")), &headers, body).await.unwrap()
}

/// Logs in at a route with a marked state, code and verifier. Returns the access token and the refresh token.
async fn log_in(url: &str) -> [String; 2] {
    let redirect = "http://127.0.0.1:1/done";
    let metadata = json!({"client_name": "app", "redirect_uris": [redirect]}).to_string();
    let registered = http::request("POST", &format!("{url}/register"), &[], metadata).await.unwrap();
    let client = format!("client_id={}", registered.json().unwrap()["client_id"].as_str().unwrap());

    let (state, verifier) = (marked("state"), marked("verifier"));
    let challenge = BASE64URL_NOPAD.encode(digest(&SHA256, verifier.as_bytes()).as_ref());
    let query = format!("{client}&redirect_uri={redirect}&code_challenge={challenge}&state={state}");
    let page = http::get(&format!("{url}/authorize?{query}")).await.unwrap();
    let html = page.text();
    let request = html.split('"').find(|part| part.starts_with("rws1.")).expect(&html);
    let cookie = [("cookie", page.header("set-cookie").unwrap())];
    let form = format!("decision=allow&request={request}");
    let approval = http::request("POST", &format!("{url}/consent"), &cookie, form).await.unwrap();

    let callback = format!("{url}/callback?code={}&state={}", marked("code"), redirected(&approval, "state"));
    let cookie = [("cookie", approval.header("set-cookie").unwrap())];
    let result = http::request("GET", &callback, &cookie, "").await.unwrap();

    let code = redirected(&result, "code");
    let form = format!("grant_type=authorization_code&{client}&code={code}&code_verifier={verifier}");
    let tokens = http::request("POST", &format!("{url}/token"), &[], form).await.unwrap();
    assert_eq!(tokens.status, 200, "{}", tokens.text());
    ["access_token", "refresh_token"].map(|name| tokens.json().unwrap()[name].as_str().unwrap().to_owned())
}

/// Returns a parameter of the URL to which `response` redirects.
fn redirected<'a>(response: &'a http::HttpResponse, name: &str) -> &'a str {
    let location = response.header("location").unwrap_or_else(|| panic!("{}", response.text()));
    location.split(['?', '&']).find_map(|pair| pair.strip_prefix(name)?.strip_prefix('=')).expect(location)
}

/// Returns the concatenated responses of all of a node's admin endpoints.
async fn admin_output(cluster: &Cluster, name: &str, token: &str, session: &str) -> String {
    let bearer = format!("Bearer {token}");
    let send_request = async |path: &str| {
        let url = cluster.node(name).admin_url(path);
        let response = http::request("GET", &url, &[("authorization", &bearer)], "").await.unwrap();
        format!("{path}: {}\n", response.text())
    };
    let known = send_request("/no/such/path").await;
    let paths = known.split(['"', ' ', ',']).filter(|word| word.starts_with('/') && *word != "/v1/events");
    let mut printed = String::new();
    for path in paths {
        printed += &send_request(&path.replace("ID", session)).await;
    }
    assert!(printed.contains("/metrics: ") && printed.contains("/v1/upstreams: "), "{known}");
    printed += &send_request(&format!("/v1/sessions/{session}")).await;
    printed += &send_request("/v1/sessions?scope=cluster").await;
    printed + &send_request("/").await
}

#[tokio::test]
async fn no_secret_reaches_logs_traces_audit_or_admin() {
    let server = Upstream::fixture().await.unwrap();
    let collector = Recorder::start().await.unwrap();
    let ([api_key], key_file) = api_keys(["alice"]).await;
    let trail = places::scratch("audit").unwrap().join("audit.jsonl");
    let token_file = secret_file("admin_token_file");
    let jwks = Issuer::new().unwrap().file;
    let issuer = issuer().await;
    let jwt = format!(
        "{{ jwt = {{ issuer = {issuer:?}, audience = \"x\", jwks = {jwks:?}, client_id = \"x\", client_secret_file = {:?} }} }}",
        secret_file("client_secret_file")
    );
    let with_query = |url: &str| [format!("{url}?key={}", marked("upstream"))];
    let from_file = format!("Bearer ${{file:{}}}", secret_file("headers"));
    let child =
        [vec!["sh".to_owned(), "-c".to_owned(), "exec \"$0\"".to_owned()], fixture_stdio().await.unwrap()];
    let child = [child.concat(), vec![marked("command")]].concat();
    let broken = ["no-such-program".to_owned(), marked("command")];
    let routes = [
        Route::upstreams(&with_query(&server.url))
            .table("headers", &[("X-Key", &marked("headers")), ("Authorization", &from_file)])
            .table("auth", &[("api_keys", &key_file)]),
        Route::command(&child).at("/child").env(&[("TOKEN", &marked("env"))]),
        Route::command(&broken).at("/broken").env(&[("TOKEN", &marked("env"))]),
        Route::upstreams(&with_query(&format!("{}/mcp", unreachable_url().await))).at("/away"),
        Route::upstreams(&with_query(&server.url)).at("/login").toml("auth", &jwt),
    ];
    let routes = routes.map(|route| route.to_string()).concat();
    let tracing = format!("otlp = {:?}\notlp_sample = 1.0", collector.url());
    let config = format!("admin_token_file = {token_file:?}\naudit = {trail:?}\n{tracing}\n{routes}");
    let mut cluster = Plan::nodes(0).config(&config).flags(&["--log", "trace"]).start().await.unwrap();
    for name in ["a", "b"] {
        cluster.add(name, &[]).await.unwrap();
    }

    let count = call(2, "count", json!({"password": marked("argument")})).to_string();
    let mut sessions = Vec::new();
    for (path, bearer) in [
        ("/mcp", &api_key),
        ("/mcp", &marked("wrong-key")),
        ("/child", &marked("token")),
        ("/broken", &marked("token")),
        ("/away", &marked("token")),
        ("/login", &marked("token")),
    ] {
        let bearer = format!("Bearer {bearer}");
        let [a, b] = ["a", "b"].map(|name| cluster.node(name).url(path));
        let opened = post(&a, &bearer, None, initialize(1).to_string()).await;
        let session = opened.header("mcp-session-id").map(str::to_owned);
        for url in [&a, &b] {
            let response = post(url, &bearer, session.as_deref(), count.clone()).await;
            assert_eq!(
                session.is_some(),
                response.status == 200 && response.reply().unwrap()["error"].is_null()
            );
            post(url, &bearer, session.as_deref(), format!("{{\"method\": {}", marked("broken-json"))).await;
            post(url, &bearer, Some(&marked("session")), count.clone()).await;
        }
        sessions.extend(session);
    }
    assert_eq!(sessions.len(), 2);
    let read = json!({"jsonrpc": "2.0", "id": 3, "method": "resources/read",
        "params": {"uri": format!("notes://all?key={}", marked("uri"))}});
    post(&cluster.node("b").url("/child"), "Bearer x", Some(&sessions[1]), read.to_string()).await;
    let [access_token, refresh_token] = log_in(&cluster.node("a").url("/login")).await;
    let callback = format!("/login/callback?code={}&state={}", marked("code"), marked("state"));
    assert_eq!(http::get(&cluster.node("a").url(&callback)).await.unwrap().status, 400);
    let wrong = format!("Bearer {}", marked("wrong-admin-token"));
    let admin_url = cluster.node("a").admin_url("/v1/members");
    assert_eq!(http::request("GET", &admin_url, &[("authorization", &wrong)], "").await.unwrap().status, 401);
    // Config errors next to secrets, which the error messages might quote.
    for invalid in [
        format!("{config}\nheaders = {{ X-Key = \"{}\" \n", marked("headers")),
        config.replace("X-Key\" = \"", "X Key\" = \""),
        config.replace("client_id = \"x\"", "client_id = 1"),
    ] {
        assert_ne!(invalid, config);
        let refused = || cluster.node("a").process.log().matches("refused").count();
        let before = refused();
        cluster.write_config(&invalid).unwrap();
        wait_until("the mistake is reported", TIMEOUT, async || refused() > before).await;
    }

    let mut output = String::new();
    for name in ["a", "b"] {
        for session in &sessions {
            output += &admin_output(&cluster, name, &marked("admin_token_file"), &session[..22]).await;
        }
        output += &cluster.node(name).process.log();
    }
    for command in [
        &["upstreams"][..],
        &["routes"],
        &["stderr", "/child"],
        &["sessions", "--scope", "cluster"],
        &["locate", &sessions[0][..22]],
        &["events", "--session", &sessions[0][..22]],
    ] {
        let args = [command, &["--token-file", &token_file]].concat();
        let shown = cluster.run_cli("a", &args).await.assert_code(0);
        output += &[shown.stdout, shown.stderr].concat();
    }
    wait_for("the calls are in the audit trail", TIMEOUT, async || {
        let trail = std::fs::read_to_string(&trail)?;
        anyhow::ensure!(trail.matches("\"count\"").count() >= 4, "{trail}");
        anyhow::ensure!(trail.contains("notes://all?..."), "{trail}");
        Ok(())
    })
    .await;
    output += &std::fs::read_to_string(&trail).unwrap();
    wait_until("spans are sent", TIMEOUT, async || collector.spans().len() > 4).await;
    output += &collector.spans().iter().map(|span| format!("{span}\n")).collect::<String>();
    for hidden in [MARK, &api_key, &access_token, &refresh_token, &sessions[0], &sessions[1]] {
        let lines: Vec<_> = output.lines().filter(|line| line.contains(hidden)).take(5).collect();
        assert!(lines.is_empty(), "{hidden} was leaked: {lines:#?}");
    }
}
