//! Tests authentication at the admin API.

use std::path::PathBuf;
use std::time::Duration;

use cluster_tests::real::binaries::ringway;
use cluster_tests::real::{
    Cluster, HttpResponse, Plan, Session, Upstream, http, places, run_ringway, wait_for, wait_until,
};

use super::prepare::{HttpSetup, counting_cluster};

const TOKEN: &str = "0123456789abcdef0123456789abcdef";
const OTHER: &str = "fedcba9876543210fedcba9876543210";
/// The token file is polled every second and reloaded once two polls agree.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(20);
/// Acquiring a lease takes milliseconds. The rest is margin for a busy machine.
const LEASE_TIMEOUT: Duration = Duration::from_secs(20);

async fn start_with_token() -> (Cluster, Upstream, PathBuf) {
    let file = places::scratch_file("admin.token", format!("{TOKEN}\n")).unwrap();
    let upstream = Upstream::fixture().await.unwrap();
    let config = format!("admin_token_file = {:?}\nupstream = [{:?}]\n", file, upstream.url);
    let mut cluster = Plan::nodes(0).config(config).start().await.unwrap();
    cluster.add("a", &[]).await.unwrap();
    (cluster, upstream, file)
}

async fn request(cluster: &Cluster, method: &str, path: &str, token: Option<&str>) -> HttpResponse {
    let bearer = token.map(|token| format!("Bearer {token}"));
    let headers: Vec<(&str, &str)> = bearer.iter().map(|token| ("authorization", token.as_str())).collect();
    http::request(method, &cluster.node("a").admin_url(path), &headers, "").await.unwrap()
}

async fn status(cluster: &Cluster, method: &str, path: &str, token: Option<&str>) -> u16 {
    let response = request(cluster, method, path, token).await;
    if response.status == 401 {
        assert!(response.header("www-authenticate").is_some_and(|scheme| scheme.starts_with("Bearer")));
        assert!(!response.text().contains(TOKEN), "{}", response.text());
    }
    response.status
}

/// Returns the paths and methods that the node lists in its 404 response.
async fn known_paths(cluster: &Cluster, token: Option<&str>) -> Vec<(String, &'static str)> {
    let response = request(cluster, "GET", "/no/such/path", token).await;
    assert_eq!(response.status, 404);
    let text = response.json().unwrap()["error"].as_str().unwrap().to_owned();
    let listed = text.strip_prefix("known are ").unwrap().split(", ");
    listed
        .map(|one| match one.split_once(' ') {
            None => (one.to_owned(), "GET"),
            Some((path, "(DELETE)")) => (path.to_owned(), "DELETE"),
            Some((path, "(POST)")) => (path.to_owned(), "POST"),
            Some((path, "(PUT)")) => (path.to_owned(), "PUT"),
            Some(other) => panic!("{other:?}"),
        })
        .collect()
}

#[tokio::test]
async fn token_guards_all_but_health_and_is_reloaded() {
    let (cluster, _upstream, file) = start_with_token().await;
    let log = cluster.node("a").process.log();
    assert!(!log.contains(TOKEN), "the token is in the log");
    let paths = known_paths(&cluster, Some(TOKEN)).await;
    assert_eq!(paths.len(), 45, "{paths:?}");
    for (path, method) in &paths {
        // An accepted drain request would stop the node.
        let is_open = matches!(path.as_str(), "/livez" | "/readyz");
        for wrong in [None, Some(OTHER), Some("")] {
            let found = status(&cluster, method, path, wrong).await;
            assert_eq!(found == 401, !is_open, "{method} {path} with {wrong:?}: {found}");
        }
    }
    assert_eq!(status(&cluster, "GET", "/no/such/path", None).await, 401);
    assert_eq!(status(&cluster, "GET", "/v1/members", Some(TOKEN)).await, 200);
    std::fs::write(&file, "").unwrap();
    cluster.wait_for_log("a", "refused").await;
    assert_eq!(status(&cluster, "GET", "/v1/members", Some(TOKEN)).await, 200, "the old token is accepted");
    std::fs::write(&file, "short").unwrap();
    cluster.wait_for_log("a", "refusing all admin tokens").await;
    for token in [Some(TOKEN), Some("short"), None] {
        assert_eq!(status(&cluster, "GET", "/v1/members", token).await, 401, "{token:?}");
    }
    std::fs::write(&file, OTHER).unwrap();
    wait_until("the new token is accepted", RELOAD_TIMEOUT, async || {
        status(&cluster, "GET", "/v1/members", Some(OTHER)).await == 200
    })
    .await;
    assert_eq!(status(&cluster, "GET", "/v1/members", Some(TOKEN)).await, 401);
    assert!(!cluster.node("a").process.log().contains(OTHER), "the token is in the log");
}

#[tokio::test]
async fn cli_reads_token_from_file_or_environment() {
    let (cluster, _upstream, file) = start_with_token().await;
    let admin = cluster.node("a").admin_url("");
    for command in [["members"].as_slice(), &["ring"], &["sessions"], &["locate", "rw1.x"], &["end", "rw1.x"]]
    {
        let stderr = cluster.run_cli("a", command).await.assert_code(1).stderr;
        assert!(stderr.contains("admin token") && stderr.contains("--token-file"), "{command:?}: {stderr}");
    }
    let path = file.to_str().unwrap();
    cluster.run_cli("a", &["members", "--token-file", path]).await.assert_code(0);
    cluster.run_cli("a", &["members", "--token-file", "/no/such/file"]).await.assert_code(2);
    let output = tokio::process::Command::new(ringway().await.unwrap())
        .args(["members", "--admin", &admin])
        .env("RINGWAY_ADMIN_TOKEN", TOKEN)
        .output();
    let output = tokio::time::timeout(RELOAD_TIMEOUT, output).await.unwrap().unwrap();
    assert_eq!(output.status.code(), Some(0), "{}", String::from_utf8_lossy(&output.stderr));
}

#[tokio::test]
async fn unusable_token_file_is_config_error() {
    let dir = places::scratch("token").unwrap();
    let config = dir.join("ringway.toml");
    std::fs::write(dir.join("empty"), "\n").unwrap();
    for (file, word) in [("empty", "visible ASCII"), ("absent", "No such file")] {
        std::fs::write(&config, format!("name = \"a\"\nadmin_token_file = \"{file}\"\n")).unwrap();
        let output = run_ringway(&["check", config.to_str().unwrap()]).await.unwrap().assert_code(2);
        assert!(output.stderr.contains("line 2") && output.stderr.contains(word), "{}", output.stderr);
    }
}

#[tokio::test]
async fn admin_paths_reject_wrong_method_with_allow_header() {
    let HttpSetup { cluster, upstreams: _upstreams } = counting_cluster(1, 1).await;
    let paths = known_paths(&cluster, None).await;
    assert!(paths.len() > 10, "{paths:?}");
    for (path, method) in paths {
        let wrong = request(&cluster, "PATCH", &path, None).await;
        let mut allowed = wrong.header("allow").unwrap_or_default().split(", ");
        assert!(wrong.status == 405 && allowed.any(|one| one == method), "{path}: {}", wrong.text());
    }
    let bad = cluster.admin("a", "/v1/sessions?limit=5000").await.unwrap();
    assert_eq!(bad.status, 400);
    assert!(bad.text().contains("1000"), "{}", bad.text());
    let rebound = [("host", "evil.example")];
    let url = cluster.node("a").admin_url("/v1/members");
    let response = http::request("GET", &url, &rebound, "").await.unwrap();
    assert_eq!(response.status, 403, "a name that somebody made lead here: {}", response.text());
}

#[tokio::test]
async fn every_node_reports_cluster_wide_traffic() {
    let HttpSetup { cluster, upstreams: _upstreams } = counting_cluster(3, 1).await;
    let session = Session::open(&cluster.url("a")).await.unwrap();
    for (call, url) in (1..).zip(cluster.urls()) {
        session.count(&url, call).await.unwrap();
    }
    // A node briefly has no lease after its witnesses change.
    let traffic = wait_for("all nodes have leases and report the same traffic", LEASE_TIMEOUT, async || {
        let traffic = cluster.admin_json("a", "/v1/traffic").await?;
        let mut nodes = traffic["nodes"].as_array().into_iter().flatten();
        anyhow::ensure!(nodes.all(|node| node["leased"] == true), "{traffic}");
        for name in cluster.names() {
            let other = cluster.admin_json(&name, "/v1/traffic").await?;
            anyhow::ensure!(other == traffic, "a says {traffic}, {name} says {other}");
        }
        Ok(traffic)
    })
    .await;
    assert_eq!(traffic["unreachable"].as_array().unwrap().len(), 0, "{traffic}");
    for name in cluster.names() {
        let nodes = traffic["nodes"].as_array().unwrap();
        let node = nodes.iter().find(|node| node["name"] == name.as_str()).unwrap();
        let requests = cluster.metric(&name, "ringway_requests_total", &[]).await.unwrap();
        assert_eq!(node["requests"].as_f64(), Some(requests), "{node}");
        let live = cluster.metric(&name, "ringway_sessions", &[("state", "live")]).await.unwrap();
        assert_eq!(node["sessions"]["live"].as_f64(), Some(live), "{node}");
        assert_eq!((&node["phase"], &node["leased"]), (&"active".into(), &true.into()), "{node}");
        for to in node["forwards"].as_array().unwrap() {
            let labels = [("peer", to["to"].as_str().unwrap()), ("outcome", "answered")];
            let answered = cluster.metric(&name, "ringway_forwards_total", &labels).await.unwrap();
            assert_eq!(to["answered"].as_f64(), Some(answered), "{node}");
        }
    }
}
