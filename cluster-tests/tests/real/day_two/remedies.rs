//! Breaks each route of one cluster in another way. `status` must give one problem for each, whose remedy ends it.

use anyhow::ensure;
use bytes::Bytes;
use cluster_tests::real::{Plan, Route, http, mcp, server as http_server, wait_for};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::{Request, Response};
use serde_json::{Value, json};

use super::{Office, TIMEOUT, server};

/// A server that has the fault which its path names.
async fn respond(request: Request<Incoming>) -> Response<Full<Bytes>> {
    let (head, body) = request.into_parts();
    let body = body.collect().await.map(|body| body.to_bytes()).unwrap_or_default();
    let message: Value = serde_json::from_slice(&body).unwrap_or_default();
    let is_note = message["params"]["name"] == "note";
    let mut result = json!({ "protocolVersion": "2025-11-25", "capabilities": {}, "content": [{ "type": "text", "text": "" }] });
    result["isError"] = (is_note && head.uri.path() == "/sick").into();
    let reply = mcp::result(&message["id"], result).to_string();
    let (status, body) = match head.uri.path() {
        "/host" if !head.headers["host"].as_bytes().starts_with(b"localhost:") => (421, ""),
        "/key" if head.headers["x-key"] != "valid" => (403, ""),
        "/missing" => (404, ""),
        "/moved" => (301, ""),
        "/quota" if is_note => (429, ""),
        "/cut" if is_note => (200, &reply[..20]),
        _ if message["id"].is_null() => (202, ""),
        _ => (200, &*reply),
    };
    let response = Response::builder()
        .status(status)
        .header("content-type", "application/json")
        .header("mcp-session-id", "s")
        .header("location", "/mcp");
    response.body(body.to_owned().into()).unwrap()
}

/// Each user calls a tool that works, and one that may fail.
async fn work(office: &Office, path: &str) {
    let urls = office.cluster.urls_at(path);
    for (user, url) in ["ann", "bob"].into_iter().zip(&urls) {
        let Ok(session) = office.open(user, url).await else { continue };
        for id in [2, 4, 6] {
            let _ = session.call(url, id, "limited", json!({})).await;
            let _ = session.call(url, id + 1, "note", json!({ "text": "x".repeat(3_000) })).await;
        }
        let _ = session.delete(url).await;
    }
}

#[tokio::test]
#[ignore = "waits for a minute"]
async fn each_fault_gives_one_problem_that_its_remedy_ends() {
    let address = http_server::start(respond).await;
    let web = |path: &str| Route::upstream(&format!("http://{address}{path}"));
    let key = |value| web("/key").table("headers", &[("X-Key", value)]);
    let helper = |script: &str| web("/mcp").toml("headers_command", &format!("['sh', '-c', '{script}']"));
    let rule =
        |tool: &str| web("/mcp").toml("tools", &format!("[{{ name = 'limited' }}, {{ name = '{tool}' }}]"));
    let body = |len| web("/mcp").number("max_body_bytes", len);
    let state = |len| server("/mcp", &["{state}"]).text("state", "caller").number("max_state_bytes", len);
    let host = format!("localhost:{}", address.port());
    // The broken route, words of its remedy, and the route after that remedy.
    let cases = [
        (
            web("/host"),
            r#"headers = { Host = "localhost:PORT" }"#,
            web("/host").table("headers", &[("Host", &host)]),
        ),
        (key("expired"), "set valid ones in the route's headers", key("valid")),
        (web("/missing"), "the path in the route's upstream", web("/mcp")),
        (web("/moved"), "use the final URL", web("/mcp")),
        (web("/quota"), "a quota or rate limit of the server", web("/mcp")),
        (web("/cut"), "repair the server", web("/mcp")),
        (helper("exit 1"), "run headers_command by hand", helper("echo {}")),
        (rule("ntoe"), "change the route's tools", rule("note")),
        (body(2_000), "raise the route's max_body_bytes", body(9_000)),
        (state(1), "raise the limit", state(1 << 20)),
    ];
    let paths = Vec::from_iter((0..cases.len()).map(|index| format!("/{index}")));
    let (broken, remedies, repaired): (Vec<_>, Vec<_>, Vec<_>) = cases
        .into_iter()
        .zip(&paths)
        .map(|((broken, remedy, repaired), path)| (broken.at(path), remedy, repaired.at(path).to_string()))
        .collect();
    let office = Office::start(2, "", &broken).await;

    for (path, remedy) in paths.iter().zip(remedies) {
        wait_for(&format!("{path} has one problem, with {remedy:?}"), TIMEOUT, async || {
            work(&office, path).await;
            let mut problems = office.cluster.problems("a").await?;
            problems.retain(|problem| problem["subject"] == **path);
            ensure!(
                problems.len() == 1 && problems[0]["remedy"].as_str().unwrap().contains(remedy),
                "{}",
                Value::from(problems)
            );
            Ok(())
        })
        .await;
    }

    let settings = office.config.split_once("[[route]]").unwrap().0;
    office.cluster.write_config(&format!("{settings}{}", repaired.concat())).unwrap();
    // No user returns, so some failures are listed for another minute.
    wait_for("all problems have ended", 3 * TIMEOUT, async || {
        let problems = office.cluster.problems("a").await?;
        ensure!(problems.is_empty(), "{}", Value::from(problems));
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn plain_route_reports_a_failing_method_and_a_redirect_loop() {
    let address = http_server::start(async |request: Request<Incoming>| {
        let status = match (request.method().as_str(), request.uri().path()) {
            ("POST", _) => 500,
            (_, path) if path.ends_with("/loop") => 302,
            _ => 200,
        };
        Response::builder()
            .status(status)
            .header("location", "/b/loop")
            .body(Full::<Bytes>::default())
            .unwrap()
    })
    .await;
    let routes = ["/a", "/b"].map(|path| Route::plain(path, &format!("http://{address}")).to_string());
    let cluster = Plan::nodes(1).config(routes.concat()).start().await.unwrap();
    wait_for("both faults are named", TIMEOUT, async || {
        for (method, path) in [("POST", "/a/jobs/1"), ("GET", "/a/jobs/1"), ("GET", "/b/loop"), ("GET", "/b")]
        {
            http::request(method, &cluster.node("a").url(path), &[], "").await?;
        }
        let problems = Value::from(cluster.problems("a").await?).to_string();
        ensure!(problems.contains("POST /a/jobs: ") && problems.contains("GET /b/loop: "), "{problems}");
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn replica_that_fails_every_call_is_named() {
    let address = http_server::start(respond).await;
    let office = Office::start(
        1,
        "",
        &[Route::upstreams(&["mcp", "sick"].map(|path| format!("http://{address}/{path}")))],
    )
    .await;
    let url = office.cluster.url("a");
    wait_for("the replica is named", TIMEOUT, async || {
        for user in ["ann", "ann", "bob", "bob"] {
            let _ = office.open(user, &url).await?.call(&url, 2, "note", json!({})).await;
        }
        let problems = Value::from(office.cluster.problems("a").await?).to_string();
        ensure!(problems.contains(&format!("only at the replica http://{address}/sick")), "{problems}");
        Ok(())
    })
    .await;
}
