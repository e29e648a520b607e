//! Plants faults in a running cluster. `ringway status` must name each one's cause, until the fault is gone.

use std::fs;

use anyhow::ensure;
use cluster_tests::real::mcp::{call, initialize, post};
use cluster_tests::real::{
    Issuer, Plan, Route, Session, Upstream, issuer, places, run_ringway, wait_for, wait_until,
};
use serde_json::{Value, json};
use std::time::Duration;

use super::{Office, SERVER, TIMEOUT, server};
use crate::upstreams::{self, json_response, mcp_response};

#[tokio::test]
async fn healthy_cluster_shows_nothing_until_nodes_fail() {
    let web = Upstream::fixture().await.unwrap();
    let routes = [
        Route::merge(&[("/notes", ""), ("/web", "")]),
        server("/notes", &["{state}"]).text("state", "caller"),
        Route::upstream(&web.url).at("/web"),
    ];
    let mut office = Office::start(3, "", &routes).await;
    for (user, url) in ["ann", "bob", "ann"].into_iter().zip(office.cluster.urls()) {
        let session = office.open(user, &url).await.unwrap();
        session.call(&url, 2, "note", json!({})).await.unwrap();
        session.count(&url, 3).await.unwrap();
        session.delete(&url).await.unwrap();
    }
    let cluster = &mut office.cluster;
    cluster.wait_until_healthy("a").await.unwrap();
    wait_for("the command finds nothing", TIMEOUT, async || {
        let output = cluster.run_cli("a", &["status"]).await;
        ensure!(
            output.code == Some(0) && output.stdout.starts_with("No problems. 3 nodes are active"),
            "{}",
            output.stdout
        );
        Ok(())
    })
    .await;
    assert_eq!(cluster.admin_json("b", "/v1/failures").await.unwrap()["failures"], json!([]));

    cluster.freeze("b").unwrap();
    assert!(cluster.run_cli("a", &["status"]).await.assert_code(1).stdout.contains(" at b\n"));
    cluster.thaw("b").unwrap();
    cluster.wait_until_healthy("a").await.unwrap();

    cluster.kill("c").await.unwrap();
    assert_eq!(cluster.wait_for_problem("a", "node_dead", "forget").await["nodes"], json!(["c"]));
    cluster.wait_for_metric("b", "ringway_problems", &[("kind", "node_dead")], |count| count == 1.0).await;
    cluster.run_cli("a", &["status", "--json"]).await.assert_code(1);
    wait_until("c is forgotten", TIMEOUT, async || {
        cluster.run_cli("a", &["forget", "c", "--yes"]).await.code == Some(0)
    })
    .await;
    cluster.wait_until_healthy("a").await.unwrap();
    cluster.drain("b", TIMEOUT).await.unwrap();
    cluster.wait_until_healthy("a").await.unwrap();
}

#[tokio::test]
async fn warns_before_a_restart_that_would_fail() {
    let folder = places::scratch("files").unwrap();
    let (token, logs) = (folder.join("token"), folder.join("logs"));
    let restore = || (fs::write(&token, "a-token").unwrap(), fs::create_dir_all(&logs).unwrap());
    restore();
    let route = server("/mcp", &[&format!("${{file:{}}}", token.display())]).toml("public_arguments", "true");
    let office = Office::start(1, &format!("audit = {:?}", logs.join("audit")), &[route]).await;
    let cluster = &office.cluster;

    let prepend = |line: &str| cluster.write_config(&format!("{line}\n{}", office.config)).unwrap();
    let taken = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let dns = format!(
        "dns_name = 'mcp.example'\ndns_servers = ['ns.example']\ndns_listen = '{}'",
        taken.local_addr().unwrap()
    );
    // A reload refuses some of these files, which is then their only problem.
    let faults: [(&dyn Fn(), &str, &str); 4] = [
        (&|| prepend(&dns), "restart_would_fail", "in use"),
        (&|| fs::remove_file(&token).unwrap(), "file_refused", "token"),
        (&|| fs::remove_dir_all(&logs).unwrap(), "restart_would_fail", "audit"),
        (&|| prepend("max_sesions = 5"), "file_refused", "max_sesions"),
    ];
    for (plant, kind, cause) in faults {
        cluster.wait_until_healthy("a").await.unwrap();
        plant();
        cluster.wait_for_problem("a", kind, cause).await;
        if kind == "file_refused" {
            cluster.wait_for_problem("a", kind, "a restart would fail").await;
        }
        assert!(cluster.start_unseeded("restarted", &[]).await.is_err(), "{cause}");
        restore();
        prepend("");
    }
}

#[tokio::test]
async fn names_servers_that_fail() {
    let mut web = Upstream::fixture().await.unwrap();
    let broken = places::scratch("server").unwrap().join("broken");
    let script = format!("[ ! -e {broken:?} ] || {{ echo 'Error: no database' >&2; exit 3; }}{}", SERVER);
    let routes = [
        Route::command(&["sh".into(), "-c".into(), script]).number("max_sessions", 1),
        Route::upstream(&web.url).at("/web"),
    ];
    let office = Office::start(1, "", &routes).await;
    let (cluster, url) = (&office.cluster, office.cluster.url("a"));
    cluster.wait_until_healthy("a").await.unwrap();

    fs::write(&broken, "").unwrap();
    assert!(office.open("bob", &url).await.is_err());
    cluster.wait_for_problem("a", "route_down", "Error: no database").await;
    let problems = cluster.problems("a").await.unwrap();
    assert!(problems.iter().filter(|problem| problem["subject"] == "/mcp").count() == 1, "{problems:?}");
    assert!(
        cluster
            .run_cli("a", &["failures", "--caller", "bob"])
            .await
            .stdout
            .contains("stderr: Error: no database")
    );
    fs::remove_file(&broken).unwrap();
    let session = wait_for("the server starts", TIMEOUT, async || office.open("bob", &url).await).await;
    cluster.wait_until_healthy("a").await.unwrap();
    let problem = cluster.wait_for_problem("a", "requests_failing", "of bob failed in the last minute").await;
    assert!(problem["cause"].to_string().contains("no database"), "{problem}");

    session.call(&url, 2, "note", json!({})).await.unwrap();
    assert!(office.open("ann", &url).await.is_err());
    cluster.wait_for_problem("a", "requests_failing", "max_sessions").await;

    web.process.kill().await.unwrap();
    assert!(office.open("ann", &cluster.node("a").url("/web")).await.is_err());
    cluster.wait_for_problem("a", "route_down", &web.url).await;
}

#[tokio::test]
async fn names_a_tool_list_that_fails_while_sessions_open() {
    let faults = [
        ("error", json!({ "code": -32603, "message": "no database" }), "in answer to tools/list"),
        ("result", json!({ "tools": [{ "name": "note" }] }), "Clients refuse a list"),
    ];
    for (field, value, cause) in faults {
        let list = json!({ "jsonrpc": "2.0", "id": 2, field: value });
        let web = upstreams::server(move |request| {
            let message: Value = serde_json::from_slice(request.body()).unwrap_or_default();
            let is_list = message["method"] == "tools/list";
            std::future::ready(if is_list {
                json_response(200, list.to_string())
            } else {
                mcp_response(&request)
            })
        })
        .await;
        let office = Office::start(1, "", &[Route::upstream(&web)]).await;
        let (cluster, url) = (&office.cluster, office.cluster.url("a"));
        for user in ["ann", "bob"] {
            let session = office.open(user, &url).await.unwrap();
            session.post(&url, &json!({ "jsonrpc": "2.0", "id": 2, "method": "tools/list" })).await.unwrap();
        }
        cluster.wait_for_problem("a", "requests_failing", cause).await;

        let session = office.open("ann", &url).await.unwrap();
        session.post(&url, &call(3, "note", json!({}))).await.unwrap();
        let is_healthy = async || cluster.problems("a").await.unwrap().is_empty();
        // Failed requests expire after a minute, so the wait must be shorter.
        wait_until("the call ends the problem", Duration::from_secs(30), is_healthy).await;
    }
}

#[tokio::test]
async fn names_a_malformed_tool_in_a_long_list() {
    let long =
        json!({ "name": "long", "description": "x".repeat(600_000), "inputSchema": { "type": "object" } });
    let list =
        json!({ "jsonrpc": "2.0", "id": 2, "result": { "tools": [long, { "name": "note" }] } }).to_string();
    let web = upstreams::server(move |request| {
        let message: Value = serde_json::from_slice(request.body()).unwrap_or_default();
        let is_list = message["method"] == "tools/list";
        std::future::ready(if is_list { json_response(200, list.clone()) } else { mcp_response(&request) })
    })
    .await;
    let office = Office::start(1, "", &[Route::upstream(&web)]).await;
    let (cluster, url) = (&office.cluster, office.cluster.url("a"));
    let session = office.open("ann", &url).await.unwrap();
    session.post(&url, &json!({ "jsonrpc": "2.0", "id": 2, "method": "tools/list" })).await.unwrap();
    wait_for("status names the list", TIMEOUT, async || {
        let text = cluster.run_cli("a", &["status"]).await.stdout;
        ensure!(text.contains("Clients refuse a list"), "{text}");
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn names_the_limit_that_undoes_a_call() {
    let route = server("/mcp", &["{state}"]).text("state", "caller").number("max_state_bytes", 1);
    let office = Office::start(1, "", &[route]).await;
    let (cluster, url) = (&office.cluster, office.cluster.url("a"));
    let _ = office.open("bob", &url).await.unwrap().call(&url, 2, "note", json!({})).await;
    cluster.wait_for_problem("a", "state_unsaved", "max_state_bytes").await;
    assert!(cluster.run_cli("a", &["failures", "--caller", "bob"]).await.stdout.contains("max_state_bytes"));
}

#[tokio::test]
async fn names_a_wrong_backup_key() {
    let (store, key) = (places::scratch("store").unwrap(), places::scratch("key").unwrap().join("key"));
    let renew_key = async || fs::write(&key, run_ringway(&["secret"]).await.unwrap().stdout).unwrap();
    renew_key().await;
    let settings = format!("backup = {{ url = {store:?}, key = \"${{file:{}}}\" }}", key.display());
    let routes = [server("/mcp", &["{state}"]).text("state", "caller")];
    let first = Office::start(1, &settings, &routes).await;
    wait_until("the backup is claimed", TIMEOUT, async || {
        first.cluster.admin_json("a", "/v1/status").await.unwrap()["backup"]["role"] == "writer"
    })
    .await;
    first.cluster.wait_until_healthy("a").await.unwrap();

    renew_key().await;
    first.cluster.wait_for_problem("a", "restart_needed", "backup").await;
    let second = Office::start(1, &settings, &routes).await;
    second.cluster.wait_for_problem("a", "backup_unreadable", "made with another key").await;
    assert!(second.open("ann", &second.cluster.url("a")).await.is_err());
    second.cluster.wait_for_problem("a", "requests_failing", "state_unavailable").await;
}

#[tokio::test]
async fn names_an_issuer_that_is_down_and_tokens_that_dont_fit() {
    let issuer = Issuer::new().unwrap();
    let auth = issuer::auth_config(&issuer.serve().await.unwrap())
        .replace(issuer::AUDIENCE, "https://other.example/mcp");
    issuer.start_outage();
    let cluster = Plan::nodes(1)
        .config(format!("sandbox = false\n{auth}{}", server("/mcp", &[])))
        .start()
        .await
        .unwrap();
    cluster.wait_for_problem("a", "issuer_unknown", "all tokens are refused").await;
    issuer.end_outage().unwrap();
    cluster.wait_until_healthy("a").await.unwrap();

    // A client's first request has no token.
    assert!(Session::open(&cluster.url("a")).await.is_err());
    assert_eq!(cluster.admin_json("a", "/v1/failures").await.unwrap()["failures"], json!([]));
    for _ in 0..5 {
        assert!(
            Session::open_as(super::Client::with_token(&issuer.token("ann")), &cluster.url("a"))
                .await
                .is_err()
        );
    }
    cluster.wait_for_problem("a", "requests_failing", "another audience").await;
}

#[tokio::test]
async fn replaced_keys_are_a_problem_until_users_succeed() {
    let office = Office::start(2, "", &[server("/mcp", &[])]).await;
    let cluster = &office.cluster;
    cluster.wait_until_healthy("a").await.unwrap();
    for number in 0..10 {
        let stranger = super::Client::with_token(&format!("{}{number}", office.keys[0].0));
        assert!(Session::open_as(stranger, &cluster.url("a")).await.is_err());
        assert!(Session::open(&cluster.node("b").url("/sse")).await.is_err());
    }
    let has_failures =
        async || cluster.problems("a").await.unwrap().iter().any(|problem| problem["failures"].is_object());
    assert!(!has_failures().await, "strangers are no problem");

    let keys = fs::read(&office.key_file).unwrap();
    let count_served = async || {
        let opened =
            [office.open("ann", &cluster.url("a")).await, office.open("bob", &cluster.url("b")).await];
        opened.iter().flatten().count()
    };
    fs::write(&office.key_file, issuer::api_key("dave").await.unwrap().1).unwrap();
    // Each node reads the file at its own time, so the users keep trying.
    wait_for("both users are refused", TIMEOUT, async || {
        let served = count_served().await;
        let problems = cluster.problems("a").await?;
        let is_named = |problem: &serde_json::Value| {
            problem["kind"] == "requests_failing"
                && problem["nodes"] == json!(["a", "b"])
                && problem["cause"].to_string().contains("The API key is not known")
        };
        ensure!(served == 0 && problems.iter().any(is_named), "{problems:?}");
        Ok(())
    })
    .await;

    fs::write(&office.key_file, keys).unwrap();
    wait_until("both users are served", TIMEOUT, async || count_served().await == 2).await;
    assert!(!has_failures().await, "{:?}", cluster.problems("a").await);
}

#[tokio::test]
async fn one_user_with_a_former_key_is_a_problem_unless_the_user_was_removed() {
    let office = Office::start(1, "", &[server("/mcp", &[])]).await;
    let (cluster, anns_line) = (&office.cluster, &office.keys[0].1);
    let rotated = format!("{anns_line}\n{}", issuer::api_key("bob").await.unwrap().1);
    for (keys, is_problem) in [(&rotated, true), (anns_line, false)] {
        fs::write(&office.key_file, keys).unwrap();
        wait_for("status follows the keys", TIMEOUT, async || {
            ensure!(office.open("bob", &cluster.url("a")).await.is_err());
            office.open("ann", &cluster.url("a")).await?.delete(&cluster.url("a")).await?;
            let problems = cluster.problems("a").await?;
            let names_bob = problems.iter().any(|problem| problem["failures"]["reason"] == "unauthorized");
            ensure!(names_bob == is_problem, "{problems:?}");
            Ok(())
        })
        .await;
    }
}

#[tokio::test]
async fn one_user_who_can_call_nothing_is_a_problem() {
    let rules = "[{ name = '*', caller = 'ann' }, { name = '*', caller = 'Bob' }]";
    let office = Office::start(1, "", &[server("/mcp", &[]).toml("tools", rules)]).await;
    let url = office.cluster.url("a");
    let sessions = [office.open("bob", &url).await.unwrap(), office.open("ann", &url).await.unwrap()];
    wait_for("status names bob", TIMEOUT, async || {
        for session in &sessions {
            let _ = session.call(&url, 2, "note", json!({})).await;
        }
        let problems = office.cluster.problems("a").await?;
        ensure!(problems.iter().any(|it| it["failures"]["reason"] == "tool_denied"), "{problems:?}");
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn names_the_reload_and_the_gist_of_errors_that_all_users_get() {
    let office = Office::start(1, "", &[server("/mcp", &[])]).await;
    let (cluster, url) = (&office.cluster, office.cluster.url("a"));
    cluster.write_config(&office.config.replace("hunter2", "Token hunter2 has expired")).unwrap();
    let sessions = wait_for("the new command runs", TIMEOUT, async || {
        let ann = office.open("ann", &url).await?;
        ensure!(ann.post(&url, &call(2, "fails", json!({}))).await?.text().contains("expired"));
        Ok([ann, office.open("bob", &url).await?])
    })
    .await;
    for (id, session) in (3..9).zip(sessions.iter().cycle()) {
        session.post(&url, &call(id, "fails", json!({}))).await.unwrap();
    }
    let problem = cluster.wait_for_problem("a", "many_errors", "token ... has expired").await;
    assert!(problem["cause"].as_str().unwrap().ends_with("a reload changed command of /mcp"), "{problem}");
    assert!(!cluster.run_cli("a", &["failures"]).await.stdout.contains("expired"));
}

#[tokio::test]
async fn proxy_that_drops_keys_is_a_problem_but_strangers_are_not() {
    let office = Office::start(1, "trusted_proxies = ['127.0.0.1']", &[server("/mcp", &[])]).await;
    let open =
        async |headers: &[(&str, &str)]| post(&office.cluster.url("a"), headers, initialize(1)).await.status;
    let key = format!("Bearer {}", office.keys[0].0);
    assert_eq!(open(&[("x-forwarded-for", "192.0.2.1"), ("authorization", &key)]).await, 200);
    for (from, is_problem) in [("192.0.2.2", false), ("192.0.2.1", true)] {
        for _ in 0..3 {
            assert_eq!(open(&[("x-forwarded-for", from)]).await, 401);
        }
        let problems = office.cluster.problems("a").await.unwrap();
        assert_eq!(problems.iter().any(|it| it["failures"]["reason"] == "unauthorized"), is_problem);
    }
}

#[tokio::test]
async fn command_that_has_yet_to_start_is_named() {
    let may_start = places::scratch("server").unwrap().join("may-start");
    let script = format!("until [ -e {may_start:?} ]; do sleep 0.1; done{}", SERVER);
    let route = Route::command(&["sh".into(), "-c".into(), script]);
    let office = Office::start(1, "", &[route.toml("start_timeout", "'5m'")]).await;
    let is_named = async || {
        let status = office.cluster.admin_json("a", "/v1/status").await.unwrap();
        status["summary"].as_str().unwrap().contains("Still installing or starting: /mcp.")
    };
    assert!(is_named().await);
    std::fs::write(&may_start, "").unwrap();
    wait_until("the probe has ended", TIMEOUT, async || !is_named().await).await;
}
