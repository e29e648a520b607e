//! Tests who may use a route and for how long: `require`, `caller_claim`, and streams whose credential ends.

use std::time::{Duration, UNIX_EPOCH};

use cluster_tests::real::http::Client;
use cluster_tests::real::issuer::{self, Issuer};
use cluster_tests::real::mcp::{self, call, initialize};
use cluster_tests::real::{
    HttpResponse, Plan, Route, Session, Stream, Upstream, binaries, places, wait_for, wait_until,
};
use serde_json::{Value, json};

use super::frozen_owner::announce;
use super::prepare::api_keys;
use super::principals::headers;

const TIMEOUT: Duration = Duration::from_secs(30);

/// Returns a client whose token is accepted for six more seconds, including the allowed clock skew.
fn expiring(issuer: &Issuer) -> Client {
    Client::with_token(
        &issuer.sign(
            &json!({"sub": "ann", "groups": "hr", "exp": UNIX_EPOCH.elapsed().unwrap().as_secs() - 54}),
        ),
    )
}

async fn post(client: &Client, url: &str, message: Value) -> HttpResponse {
    client.request("POST", url, &headers(None, None), message.to_string()).await.unwrap()
}

async fn send_sessionless(client: &Client, url: &str, method: &str, params: Value) -> Stream {
    let mut request = json!({"jsonrpc": "2.0", "id": 1, "method": method, "params": params});
    mcp::add_sessionless_meta(&mut request, json!({}));
    let headers = Vec::from_iter(mcp::mirrored_headers(&request).chain([
        ("mcp-protocol-version", "2026-07-28"),
        ("content-type", "application/json"),
        ("accept", "application/json, text/event-stream"),
    ]));
    client.open_stream("POST", url, &headers, request.to_string()).await.unwrap()
}

/// Reads a stream until it ends or has `text`. Returns what it has read, and the last event id.
async fn read(stream: &mut Stream, text: Option<&str>) -> (String, Option<String>) {
    assert_eq!(stream.status, 200);
    let (mut all, mut last_id) = (String::new(), None);
    while text.is_none_or(|text| !all.contains(text)) {
        let Some(event) = stream.event(TIMEOUT).await.unwrap() else {
            assert_eq!(text, None, "the stream has ended: {all}");
            break;
        };
        all += &event.data;
        last_id = event.id.or(last_id);
    }
    (all, last_id)
}

/// Opens an HTTP+SSE session at `base`, and returns its stream and the URL for its messages.
async fn open_http_sse(client: &Client, base: &str) -> (Stream, String) {
    let accept = [("accept", "text/event-stream")];
    let mut stream =
        client.open_stream("GET", &format!("{base}/mcp/sse"), &accept, String::new()).await.unwrap();
    let url = base.to_owned() + &read(&mut stream, Some("sessionId")).await.0;
    post(client, &url, initialize(1)).await;
    read(&mut stream, Some("serverInfo")).await;
    post(client, &url, json!({"jsonrpc": "2.0", "method": "notifications/initialized"})).await;
    (stream, url)
}

#[tokio::test]
async fn stream_ends_with_its_token_and_resumes_without_loss() {
    let (issuer, server) = (Issuer::new().unwrap(), Upstream::fixture().await.unwrap());
    let (plain, merged) =
        (Route::upstream(&server.url).at("/own").text("require.sub", "ann"), Route::merge(&[("/own", "")]));
    let config = format!("{}{plain}{merged}", issuer::auth_config_for_file(&issuer.file));
    let cluster = Plan::nodes(2).config(config).start().await.unwrap();
    let check = async |path| {
        let [a, b] = &cluster.urls_at(path)[..] else { unreachable!() };
        let fresh = Session::open_as(Client::with_token(&issuer.token("ann")), a).await.unwrap();
        fresh.count(a, 1).await.unwrap();
        let old = Session { client: expiring(&issuer), ..fresh.clone() };
        let mut stream = old.listen(b).await.unwrap();
        let filter = json!({"notifications": {"toolsListChanged": true}});
        let mut subscription = send_sessionless(&old.client, b, "subscriptions/listen", filter).await;
        old.call(b, 2, "slow", json!({"ms": 8_000})).await.expect("the call outlasts its token");
        assert!(read(&mut subscription, None).await.0.contains("acknowledged"));
        let (_, last_id) = read(&mut stream, None).await;
        assert_eq!(old.listen(b).await.unwrap().status, 401);

        let response = fresh.post(a, &call(3, "announce", json!({"n": 77}))).await.unwrap();
        let resumed = match last_id {
            Some(id) => fresh.resume(a, &id).await,
            None => fresh.listen(a).await,
        };
        // A merged session may deliver a log message with the call that is running.
        if path == "/own" || !response.text().contains(r#""announced":77"#) {
            read(&mut resumed.unwrap(), Some(r#""announced":77"#)).await;
        }
    };
    tokio::join!(check("/own"), check("/mcp"));
}

#[tokio::test]
async fn http_sse_session_lasts_while_its_client_refreshes() {
    let (issuer, server) = (Issuer::new().unwrap(), Upstream::fixture().await.unwrap());
    let route = Route::upstream(&server.url).text("idle_timeout", "2s");
    let config = format!("{}{route}", issuer::auth_config_for_file(&issuer.file));
    let cluster = Plan::nodes(1).config(config).start().await.unwrap();
    let (old, fresh) = (expiring(&issuer), Client::with_token(&issuer.token("ann")));
    let (mut kept, url) = open_http_sse(&old, &cluster.node("a").url("")).await;
    let (mut abandoned, _) = open_http_sse(&old, &cluster.node("a").url("")).await;
    post(&fresh, &url, call(2, "count", json!({}))).await;
    read(&mut abandoned, None).await;
    post(&fresh, &url, call(3, "announce", json!({"n": 77, "after_ms": 0}))).await;
    read(&mut kept, Some(r#""announced":77"#)).await;
}

#[tokio::test]
async fn revoked_key_ends_its_streams_after_running_calls() {
    let ([revoked, other], file) = api_keys(["ann", "ann"]).await;
    let server = Upstream::fixture().await.unwrap();
    let route = Route::upstream(&server.url).table("auth", &[("api_keys", &file)]);
    let cluster = Plan::nodes(2).routes(&[route]).start().await.unwrap();
    let (a, b) = (cluster.url("a"), cluster.url("b"));
    let revoked = Session::open_as(Client::with_token(&revoked), &a).await.unwrap();
    let other = Session::open_as(Client::with_token(&other), &a).await.unwrap();
    let (mut ending, mut lasting) = (revoked.listen(&b).await.unwrap(), other.listen(&b).await.unwrap());
    let (mut legacy, url) = open_http_sse(&revoked.client, &cluster.node("b").url("")).await;
    post(&revoked.client, &url, call(9, "slow", json!({"ms": 4_000}))).await;

    std::fs::write(&file, std::fs::read_to_string(&file).unwrap().lines().last().unwrap()).unwrap();
    read(&mut ending, None).await;
    assert!(read(&mut legacy, None).await.0.contains(r#""id":9,"result""#));
    announce(&a, &other, 77).await;
    read(&mut lasting, Some(r#""announced":77"#)).await;
}

#[tokio::test]
async fn require_guards_a_route_and_its_place_in_a_merged_route() {
    let (issuer, server) = (Issuer::new().unwrap(), Upstream::fixture().await.unwrap());
    let config = |groups| {
        let own = Route::upstream(&server.url).at("/hr").toml("require.groups", groups);
        format!("{}{own}{}", issuer::auth_config_for_file(&issuer.file), Route::merge(&[("/hr", "hr_")]))
    };
    let cluster = Plan::nodes(2).config(config("['hr', 'board']")).start().await.unwrap();
    let (a, b) = (cluster.url("a"), cluster.url("b"));
    for (claims, is_admitted) in [
        (json!({"sub": "bob", "groups": ["staff"]}), false),
        (json!({"sub": "cy", "_claim_names": {"groups": "elsewhere"}}), false),
        (json!({"sub": "ann", "groups": ["staff", "hr"]}), true),
    ] {
        let token = issuer.sign(&claims);
        let client = Client::with_token(&token);
        let own_url = cluster.node("a").url("/hr");
        assert_eq!(post(&client, &own_url, initialize(1)).await.status, if is_admitted { 200 } else { 403 });
        assert_eq!(
            mcp::post(&format!("{own_url}?access_token={token}"), &[], initialize(1)).await.status,
            401
        );

        let session = Session::open_as(client, &a).await.unwrap();
        assert_eq!(session.call(&b, 1, "hr_count", json!({})).await.is_ok(), is_admitted);
        let listed = session.post(&b, &json!({"jsonrpc": "2.0", "id": 2, "method": "resources/list"})).await;
        assert_eq!(listed.unwrap().text().contains("uri"), is_admitted);
        let header = format!("authorization: Bearer {token}");
        let called =
            binaries::run_ringway(&["call", &b, "hr_test_simple_text", "--protocol=modern", "-H", &header])
                .await
                .unwrap();
        assert_eq!(called.code == Some(0), is_admitted, "{}", called.stderr);

        if is_admitted {
            let mut stream = session.listen(&a).await.unwrap();
            cluster.write_config(&config("'board'")).unwrap();
            read(&mut stream, None).await;
        }
    }
}

#[tokio::test]
async fn caller_claim_names_a_caller_whose_state_stays_with_the_subject() {
    let issuer = Issuer::new().unwrap();
    let audit = places::scratch("audit").unwrap().join("audit.jsonl");
    let demo = [binaries::ringway().await.unwrap().display().to_string(), "mcp-demo".to_owned()];
    let route = Route::command(&demo).text("state", "caller").toml("sandbox", "false");
    let auth = issuer::auth_config_for_file(&issuer.file).replace("jwks =", "caller_claim = 'email', jwks =");
    let cluster = Plan::nodes(2).config(format!("audit = {audit:?}\n{auth}{route}")).start().await.unwrap();
    let count = async |subject, email| {
        let client = Client::with_token(&issuer.sign(&json!({"sub": subject, "email": email})));
        let session = Session::open_as(client, &cluster.url("a")).await.unwrap();
        session.call(&cluster.url("a"), 1, "count", json!({})).await.unwrap().remove(0)
    };
    assert_eq!(count("id-1", "ann@corp.test").await, '1');
    for (path, rows) in [("/v1/sessions?scope=cluster", "sessions"), ("/v1/state", "states")] {
        let row = &cluster.admin_json("b", path).await.unwrap()[rows][0];
        assert!(
            row["caller_name"] == "ann@corp.test"
                && row["caller_subject"] == "id-1"
                && row["orphaned"].is_null(),
            "{row}"
        );
    }
    for name in ["/mcp:ann@corp.test", "/mcp:id-1", "/mcp:token:id-1"] {
        let arguments = ["state", "history", name, "--admin", &cluster.node("b").admin_url("")];
        binaries::run_ringway(&arguments).await.unwrap().assert_code(0);
    }
    assert_eq!([count("id-1", "new@corp.test").await, count("id-2", "ann@corp.test").await], ['2', '1']);
    let listed = cluster.admin_json("b", "/v1/state").await.unwrap().to_string();
    assert!(listed.contains(r#""caller_name":"new@corp.test","caller_subject":"id-1""#), "{listed}");
    let line = r#""caller":"new@corp.test","subject":"id-1""#;
    wait_until(line, TIMEOUT, async || std::fs::read_to_string(&audit).unwrap().contains(line)).await;

    let settings = binaries::run_ringway(&["tools", &cluster.url("a"), "--settings"]).await.unwrap().stdout;
    assert!(settings.contains("with a login") && !settings.contains("API_KEY"), "{settings}");
}

#[tokio::test]
async fn restarted_node_verifies_tokens_while_the_issuer_is_down() {
    let (issuer, server) = (Issuer::new().unwrap(), Upstream::fixture().await.unwrap());
    let dir = places::scratch("state").unwrap();
    let auth = issuer::auth_config(&issuer.serve().await.unwrap());
    let start = || {
        Plan::nodes(1).config(format!("state_dir = {dir:?}\n{auth}{}", Route::upstream(&server.url))).start()
    };
    let mut cluster = start().await.unwrap();
    wait_for("the keys are saved", TIMEOUT, async || {
        anyhow::ensure!(
            dir.read_dir()?.flatten().any(|file| file.path().extension() == Some("json".as_ref()))
        );
        Ok(())
    })
    .await;
    issuer.start_outage();
    cluster.kill("a").await.unwrap();
    let cluster = start().await.unwrap();
    Session::open_as(Client::with_token(&issuer.token("ann")), &cluster.url("a")).await.unwrap();
}

#[tokio::test]
async fn merged_session_collects_no_events_of_a_member_after_its_token_has_expired() {
    let (issuer, server) = (Issuer::new().unwrap(), Upstream::fixture().await.unwrap());
    let (open, merged) =
        (Route::upstream(&server.url).at("/open"), Route::merge(&[("/hr", "hr_"), ("/open", "")]));
    let restricted = open.clone().at("/hr").text("require.groups", "hr");
    let config = format!("{}{open}{restricted}{merged}", issuer::auth_config_for_file(&issuer.file));
    let cluster = Plan::nodes(1).config(config).start().await.unwrap();
    let url = &cluster.url("a");
    let outsider = Session::open_as(Client::with_token(&issuer.token("ann")), url).await.unwrap();
    let insider = Session { client: expiring(&issuer), ..outsider.clone() };
    insider.call(url, 1, "hr_announce", json!({"n": 66, "after_ms": 9_000})).await.unwrap();
    let response = outsider.post(url, &call(2, "slow", json!({"ms": 10_000}))).await.unwrap().text();
    assert!(response.contains("slept") && !response.contains("announced"), "{response}");

    let mut stream = outsider.listen(url).await.unwrap();
    outsider.call(url, 3, "announce", json!({"n": 77, "after_ms": 100, "times": 100})).await.unwrap();
    assert!(!read(&mut stream, Some(r#""announced":77"#)).await.0.contains(r#""announced":66"#));
}

#[tokio::test]
async fn reload_that_adds_auth_ends_anonymous_streams() {
    let server = Upstream::fixture().await.unwrap();
    let route = Route::upstream(&server.url);
    let cluster = Plan::nodes(3).config(route.to_string()).start().await.unwrap();
    let session = Session::open(&cluster.url("a")).await.unwrap();
    let mut streams = vec![session.listen(&cluster.url("a")).await.unwrap()];
    for _ in 0..6 {
        streams.push(open_http_sse(&session.client, &cluster.node("a").url("")).await.0); // at several owners
    }
    cluster.write_config(&route.text("auth.header", "X-User").to_string()).unwrap();
    for mut stream in streams {
        read(&mut stream, None).await;
    }
}
