//! Tests upstream health reporting and `ringway retire`.

use std::time::Duration;

use cluster_tests::real::{Cluster, Plan, Route, http, mcp, wait_for};
use serde_json::{Value, json};

use super::prepare::{HttpSetup, counting_children, counting_cluster};
use super::upstreams::{json_response, server};

/// Nodes poll every second, and gossip takes another second. The rest is margin for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(30);

async fn upstreams(cluster: &Cluster, name: &str) -> anyhow::Result<Value> {
    cluster.admin_json(name, "/v1/upstreams").await
}

/// Returns the only row for the upstream `url`.
fn row<'a>(answer: &'a Value, url: &str) -> &'a Value {
    let rows: Vec<_> =
        answer["upstreams"].as_array().unwrap().iter().filter(|row| row["upstream"] == url).collect();
    let [row] = rows[..] else { panic!("{url} has {} rows: {answer}", rows.len()) };
    row
}

async fn wait_for_state(cluster: &Cluster, url: &str, state: &str) {
    for name in cluster.names() {
        wait_for(&format!("{name} shows that {url} is {state}"), TIMEOUT, async || {
            let answer = upstreams(cluster, &name).await?;
            anyhow::ensure!(row(&answer, url)["state"] == state, "{answer}");
            Ok(())
        })
        .await;
    }
}

/// Waits until a node's event stream has an event of `kind` for the upstream `url`.
async fn wait_for_event(cluster: &Cluster, name: &str, kind: &str, url: &str) {
    let events = cluster.node(name).admin_url("/v1/events");
    let mut stream = http::open_stream("GET", &events, &[], "").await.unwrap();
    loop {
        let event = stream.event(TIMEOUT).await.unwrap_or_else(|error| panic!("{kind}: {error:#}"));
        let event: Value = serde_json::from_str(&event.expect("it goes on").data).unwrap();
        if event["kind"] == kind && event["upstream"] == url {
            return;
        }
    }
}

#[tokio::test]
async fn dead_upstream_shows_in_list_metrics_and_events() {
    let HttpSetup { cluster, mut upstreams } = counting_cluster(3, 2).await;
    let (dead, alive) = (upstreams[0].url.clone(), upstreams[1].url.clone());
    let sessions = cluster.open_sessions(6).await;
    let before = self::upstreams(&cluster, "b").await.unwrap();
    assert_eq!(before["unreachable"], json!([]), "{before}");
    let session_counts = [&dead, &alive].map(|url| row(&before, url)["sessions"].as_u64().unwrap());
    assert_eq!(session_counts.iter().sum::<u64>(), 6, "{before}");
    assert!([&dead, &alive].iter().all(|url| row(&before, url)["state"] == "up"), "{before}");

    upstreams[0].process.kill().await.unwrap();
    // A failure is only detected when a request uses the upstream.
    for (session, url) in sessions.iter().zip(cluster.urls().iter().cycle()) {
        session.count(url, 1).await.unwrap();
    }
    wait_for_state(&cluster, &dead, "unreachable").await;
    wait_for_state(&cluster, &alive, "up").await;
    let output = cluster.run_cli("c", &["upstreams"]).await;
    let line = output.stdout.lines().find(|line| line.contains(&dead)).unwrap_or_default();
    assert!(output.code == Some(0) && line.contains("unreachable"), "{}{}", output.stdout, output.stderr);
    let output = cluster.run_cli("c", &["upstreams", "--json", "--scope", "node"]).await;
    let own: Value = serde_json::from_str(&output.stdout).unwrap();
    assert_eq!(row(&own, &alive)["nodes"].as_array().unwrap().len(), 1, "{own}");

    for name in cluster.names() {
        wait_for_event(&cluster, &name, "upstream_unreachable", &dead).await;
    }
    let metric = async |url: &str, metric: &str| {
        cluster.metric_total(metric, &[("route", "/mcp"), ("upstream", url)]).await.unwrap()
    };
    assert_eq!(metric(&alive, "ringway_upstream_up").await, 3.0);
    assert!(metric(&dead, "ringway_upstream_up").await < 3.0);
    assert!(metric(&dead, "ringway_upstream_failures_total").await > 0.0);
    assert_eq!(metric(&alive, "ringway_upstream_failures_total").await, 0.0);
}

#[tokio::test]
async fn start_failure_is_reported_to_operators_and_clients() {
    let crashes = ["sh", "-c", "echo no such folder >&2; exit 3"].map(str::to_owned);
    let per_caller = |route: Route| route.text("state", "caller").table("auth", &[("header", "X-User")]);
    let missing = Route::command(&["no-such-program".to_owned()]);
    let silent = Route::command(&["sleep", "600"].map(str::to_owned)).text("start_timeout", "2s");
    let cases = [
        (missing.clone(), "program that was not found", "can't start no-such-program"),
        (per_caller(missing), "program that was not found", "can't start no-such-program"),
        (Route::command(&crashes), "exited with status 3", "status 3 at its start; stderr: no such folder"),
        (Route::command(&crashes).toml("state", "true"), "exited with status 3", "stderr: no such folder"),
        (per_caller(Route::command(&crashes)), "exited with status 3", "stderr: no such folder"),
        (silent, "did not answer its first request", "did not answer its first request"),
    ];
    let path = |number: usize| format!("/case{number}");
    let routes: String =
        cases.iter().enumerate().map(|(number, case)| case.0.clone().at(&path(number)).to_string()).collect();
    let cluster = Plan::nodes(2).config(format!("sandbox = false\n{routes}")).start().await.unwrap();

    for (number, (_, cause, error)) in cases.iter().enumerate() {
        let path = path(number);
        let response =
            mcp::post(&cluster.node("a").url(&path), &[("x-user", "ann")], mcp::initialize(1)).await;
        let reply = response.reply().unwrap();
        let message = reply["error"]["message"].as_str().unwrap();
        assert!(message.contains(cause) && !message.contains("folder"), "{path}: {reply}");
        assert_eq!(
            reply["error"]["data"],
            json!({"reason": "upstream_unreachable", "mayHaveRun": false}),
            "{path}"
        );

        let listed = upstreams(&cluster, "b").await.unwrap();
        let row = listed["upstreams"].as_array().unwrap().iter().find(|row| row["route"] == path).unwrap();
        assert!(
            row["state"] == "failing" && row["last_error"]["what"].as_str().unwrap().contains(error),
            "{row}"
        );
    }
    let sessionless = [("mcp-protocol-version", "2026-07-28"), ("mcp-method", "tools/list")];
    let list = json!({"jsonrpc": "2.0", "id": 1, "method": "tools/list"});
    let response = mcp::post(&cluster.node("a").url(&path(2)), &sessionless, list).await;
    assert!(response.text().contains("exited with status 3"), "{}", response.text());

    wait_for_event(&cluster, "b", "upstream_failing", "no-such-program (stdio)").await;
    cluster.wait_for_total("ringway_upstream_up", &[("route", "/case0")], |up| up < 2.0).await;
    let log = cluster.node("a").process.log();
    assert!(!log.contains("Undelivered") && !log.contains("Some("), "{log}");
}

#[tokio::test]
async fn upstream_with_wrong_path_is_listed_as_failing() {
    let HttpSetup { cluster: _, upstreams: servers } = counting_cluster(0, 1).await;
    let url = servers[0].url.replace("/mcp", "/mpc");
    let cluster = Cluster::start(1, std::slice::from_ref(&url)).await.unwrap();
    assert_eq!(mcp::post(&cluster.url("a"), &[], mcp::initialize(1)).await.status, 404);
    wait_for_state(&cluster, &url, "failing").await;
}

#[tokio::test]
async fn client_errors_do_not_mark_upstream_as_failing() {
    // The request's headers select the response.
    let url = server(async |request| {
        let header = |name: &str| request.headers()[name].to_str().unwrap().to_owned();
        let body = match header("x-code").parse::<i64>().unwrap() {
            0 => mcp::result(&json!(1), json!({})),
            1 => json!({"status": "ok"}),
            code => json!({"jsonrpc": "2.0", "id": 1, "error": {"code": code, "message": "no"}}),
        };
        let mut response = json_response(header("x-status").parse().unwrap(), body.to_string());
        response.headers_mut().insert("content-type", header("x-type").parse().unwrap());
        response.headers_mut().insert("location", "https://login.example/".parse().unwrap());
        response
    })
    .await;
    let with_token = Route::upstream(&url).at("/token").table("headers", &[("Authorization", "Bearer old")]);
    let cluster = Plan::nodes(1).routes(&[Route::upstream(&url), with_token]).start().await.unwrap();
    let row_after = async |path: &str, message: &Value, status: &str, media_type: &str, code: &str| {
        let headers = [("x-status", status), ("x-type", media_type), ("x-code", code)];
        mcp::post(&cluster.node("a").url(path), &headers, message).await;
        let listed = upstreams(&cluster, "a").await.unwrap();
        listed["upstreams"].as_array().unwrap().iter().find(|row| row["route"] == path).unwrap().clone()
    };

    let (initialize, call) = (mcp::initialize(1), mcp::call(1, "count", json!({})));
    let incomplete = json!({"jsonrpc": "2.0", "id": 1, "method": "initialize", "params": {}});
    let json = "application/json";
    for (path, message, status, media_type, code, error) in [
        ("/mcp", &initialize, "200", json, "-32603", Some("error -32603")),
        ("/mcp", &initialize, "200", "text/html; charset=utf-8", "0", Some("not an MCP message")),
        ("/mcp", &initialize, "200", json, "1", Some("not an MCP message")),
        ("/mcp", &initialize, "302", json, "0", Some("redirects")),
        ("/mcp", &call, "500", json, "0", Some("500")),
        ("/token", &initialize, "401", json, "0", Some("401")),
        ("/token", &call, "401", json, "0", Some("401")),
        ("/mcp", &initialize, "401", json, "0", None),
        ("/mcp", &initialize, "200", json, "-32602", None),
        ("/mcp", &initialize, "404", json, "-32601", None),
        ("/mcp", &incomplete, "200", json, "-32603", None),
        ("/mcp", &call, "500", json, "-32602", None),
        ("/mcp", &call, "404", json, "0", None),
    ] {
        let row = row_after(path, message, status, media_type, code).await;
        assert_eq!(row["state"] == "failing", error.is_some(), "{status} {code} to {message}: {row}");
        assert!(error.is_none_or(|error| row["last_error"]["what"].to_string().contains(error)), "{row}");
        assert_eq!(row_after(path, message, "200", json, "0").await["state"], "up");
    }
}

#[tokio::test]
async fn upstream_is_retired_on_all_nodes_until_undone() {
    let HttpSetup { mut cluster, upstreams } = counting_cluster(2, 2).await;
    let (url, other) = (upstreams[0].url.as_str(), upstreams[1].url.as_str());
    let unasked = cluster.run_cli("a", &["retire", url]).await;
    assert!(unasked.code == Some(2) && unasked.stderr.contains("--yes"), "{}", unasked.stderr);
    let unknown = cluster.run_cli("a", &["retire", "http://127.0.0.1:9/x", "--yes"]).await;
    assert!(unknown.code == Some(1) && unknown.stderr.contains(url), "{}", unknown.stderr);
    wait_for_state(&cluster, url, "up").await;

    let retired = cluster.run_cli("a", &["retire", url, "--yes", "--wait"]).await.assert_code(0);
    assert!(retired.stdout.ends_with(&format!("{url} has 0 sessions\n")), "{}", retired.stdout);
    wait_for_state(&cluster, url, "retired").await;
    wait_for_state(&cluster, other, "up").await;
    wait_for_event(&cluster, "b", "upstream_retired", url).await;

    // New nodes learn of the retirement even after the node that received the command is gone.
    cluster.join("c").await.unwrap();
    wait_for_state(&cluster, url, "retired").await;
    cluster.kill_and_detect("a").await.unwrap();
    cluster.join("d").await.unwrap();
    wait_for_state(&cluster, url, "retired").await;

    cluster.run_cli("d", &["retire", url, "--undo", "--yes"]).await.assert_code(0);
    wait_for("b has heard of it", TIMEOUT, async || {
        let answer = cluster.admin_json("b", "/v1/upstreams").await?;
        anyhow::ensure!(answer["retired"] == json!([]), "{answer}");
        Ok(())
    })
    .await;
    wait_for_event(&cluster, "b", "upstream_restored", url).await;
    let again = cluster.run_cli("b", &["retire", url, "--undo", "--yes"]).await;
    assert!(again.code == Some(1) && again.stderr.contains("is not retired"), "{}", again.stderr);
    cluster.join("e").await.unwrap();
    wait_for_state(&cluster, url, "up").await;
}

#[tokio::test]
async fn stdio_upstream_is_listed_but_cannot_be_retired() {
    let children = counting_children(1).await;
    let answer = upstreams(&children.cluster, "a").await.unwrap();
    let name = answer["upstreams"][0]["upstream"].as_str().unwrap();
    assert!(name.ends_with(" (stdio)"), "{answer}");
    let output = children.cluster.run_cli("a", &["retire", name, "--yes"]).await;
    assert!(
        output.code == Some(1) && output.stderr.contains("none that could be retired"),
        "{}",
        output.stderr
    );
}

#[tokio::test]
async fn invalid_upstream_admin_requests_are_rejected() {
    let cluster = Plan::nodes(1).upstreams(&["http://127.0.0.1:9/mcp".to_owned()]).start().await.unwrap();
    let node = cluster.node("a");
    for (method, path, body, status) in [
        ("GET", "/v1/upstreams?scope=world", "", 400),
        ("POST", "/v1/retired", "{}", 400),
        ("POST", "/v1/retired", r#"{"upstream": "http://127.0.0.1:9/mcp", "address": "here"}"#, 400),
        ("POST", "/v1/retired", r#"{"upstream": "http://127.0.0.1:9/mcp", "address": "10.0.0.1:9"}"#, 404),
        ("POST", "/v1/retired", r#"{"upstream": "http://127.0.0.1:9/"}"#, 404),
        ("DELETE", "/v1/retired", "", 400),
        ("DELETE", "/v1/retired?upstream=http://127.0.0.1:9/mcp", "", 404),
        ("GET", "/v1/retired", "", 405),
    ] {
        let response = http::request(method, &node.admin_url(path), &[], body).await.unwrap();
        assert_eq!(response.status, status, "{method} {path} {body}: {}", response.text());
        assert!(response.json().unwrap()["error"].is_string(), "{}", response.text());
    }
}
