//! Tests what operators see of the service: routes, callers, merged sessions, states, stderr, and nodes that differ.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context as _;
use cluster_tests::real::mcp::{call, initialize};
use cluster_tests::real::upstream::fixture_stdio;
use cluster_tests::real::{Cluster, HttpResponse, Plan, Route, Upstream, http, issuer, places, wait_for};
use serde_json::{Value, json};

use super::principals::headers;

const TIMEOUT: Duration = Duration::from_secs(40);
/// A caller's name that would become an element if it were rendered as HTML.
pub(super) const BOB: &str = "<b>bob</b>";
const NOTES_SCRIPT: &str =
    r#"echo note > "$1/note"; printf '<i>ready</i> \033[2J with %s\n' "$TOKEN" >&2; exec "$0""#;
const RULES: &str =
    r#"[{ name = "whoami", caller = "ann", deny = true }, { name = "*", calls_per_minute = 600 }]"#;

/// Three nodes with separate config files, and two callers who have each used a merged route.
pub(super) struct Team {
    pub(super) cluster: Cluster,
    folder: PathBuf,
    anns_line: String,
    _server: Upstream,
}

impl Team {
    pub(super) async fn start() -> Self {
        let server = Upstream::fixture().await.unwrap();
        let keys = [issuer::api_key("ann").await.unwrap(), issuer::api_key(BOB).await.unwrap()];
        let folder = places::scratch("team").unwrap();
        let mut cluster = Plan::nodes(0).start().await.unwrap();
        let routes = routes(&server).await;
        for name in ["a", "b", "c"] {
            std::fs::write(folder.join(name), format!("{}{}", keys[0].1, keys[1].1)).unwrap();
            let config = folder.join(format!("{name}.toml"));
            let settings = format!("auth = {{ api_keys = {name:?} }}\ntrusted_proxies = [\"127.0.0.0/8\"]");
            std::fs::write(&config, format!("{settings}\n{routes}")).unwrap();
            cluster.add(name, &["--config", config.to_str().unwrap()]).await.unwrap();
        }
        cluster.settled().await.unwrap();
        for ((key, _), url) in keys.iter().zip(cluster.urls()) {
            let opened = post(&url, key, None, initialize(1)).await;
            for (id, tool) in (2..).zip(["notes_count", "web_count", "web_test_error_handling"]) {
                let response =
                    post(&url, key, opened.header("mcp-session-id"), call(id, tool, json!({}))).await;
                assert!(response.reply().unwrap()["result"].is_object(), "{}", response.text());
            }
        }
        assert_eq!(post(&cluster.url("b"), "rwkey1.00", None, initialize(1)).await.status, 401);
        Self { cluster, folder, anns_line: keys[0].1.clone(), _server: server }
    }

    pub(super) fn revoke_bob(&self, node: &str) {
        std::fs::write(self.folder.join(node), &self.anns_line).unwrap();
    }

    /// Waits until a command's output at node c satisfies `condition`.
    async fn output(&self, arguments: &[&str], condition: impl Fn(&str) -> bool) -> String {
        wait_for(&format!("the output of {arguments:?}"), TIMEOUT, async || {
            let output = self.cluster.run_cli("c", arguments).await;
            anyhow::ensure!(condition(&output.stdout), "{}{}", output.stdout, output.stderr);
            Ok(output.stdout)
        })
        .await
    }
}

async fn routes(server: &Upstream) -> String {
    let program = fixture_stdio().await.unwrap().remove(0);
    let command = ["sh", "-c", NOTES_SCRIPT, &program, "{state}"].map(str::to_owned);
    let routes = [
        Route::merge(&[("/notes", "notes_"), ("/web", "web_")]),
        Route::command(&command).at("/notes").text("state", "caller").env(&[("TOKEN", "a-secret-token")]),
        Route::upstream(&server.url).at("/web").toml("tools", RULES),
        Route::upstream(&server.url).at("/sso").table("auth", &[("header", "x-user")]),
        Route::plain("/plain", &server.url).text("auth", "none"),
    ];
    routes.map(|route| route.to_string()).concat()
}

async fn post(url: &str, key: &str, session: Option<&str>, message: Value) -> HttpResponse {
    let bearer = format!("Bearer {key}");
    http::request("POST", url, &headers(Some(&bearer), session), message.to_string()).await.unwrap()
}

#[tokio::test]
async fn cli_shows_routes_and_sessions_of_other_nodes() {
    let team = Team::start().await;
    assert_routes(&team).await;
    assert_grouped_sessions(&team).await;
    assert_top(&team).await;
    team.output(&["state"], |text| text.contains("caller ann") && text.contains(BOB)).await;

    let stderr = team.output(&["stderr", "notes"], |text| text.matches("<i>ready</i>").count() >= 2).await;
    assert!(stderr.contains("with ***") && !stderr.contains('\u{1b}'), "{stderr}");
    let rejected = team.cluster.run_cli("c", &["stderr", "/web"]).await.assert_code(1);
    assert!(rejected.stderr.contains("this node has /notes"), "{}", rejected.stderr);

    // Only node a sees this caller's name.
    let named = [headers(None, None), vec![("x-user", "eve@example.com")]].concat();
    http::request("POST", &team.cluster.node("a").url("/sso"), &named, initialize(1).to_string())
        .await
        .unwrap();
    team.output(&["sessions", "--scope", "cluster"], |text| text.contains("eve@example.com")).await;
}

async fn assert_routes(team: &Team) {
    http::get(&team.cluster.node("a").url("/plain")).await.unwrap();
    let expected = [
        "/mcp merged 6 2 1",
        "/notes stdio 2 0",
        "/web http 4 2",
        "/plain plain 1 0 0",
        "s API keys (2)",
        "/sso http 0 0 0 - - header x-user",
        "/mcp merges /notes, /web",
        "deny whoami for ann allow * up to 600/min otherwise deny",
    ];
    let has_all = |text: &str| {
        let text = text.split_whitespace().collect::<Vec<_>>().join(" ");
        expected.iter().all(|part| text.contains(part))
    };
    team.output(&["routes"], has_all).await;
}

async fn assert_top(team: &Team) {
    wait_for("both callers' servers are measured", TIMEOUT, async || {
        let mut listing: Value = serde_json::from_str(&team.output(&["top", "--json"], |_| true).await)?;
        let servers: [Value; 2] = serde_json::from_value(listing["servers"].take())?;
        let sizes = servers.each_ref().map(|server| server["memory_bytes"].as_f64().unwrap());
        anyhow::ensure!(sizes[0] >= sizes[1] && sizes[1] > 0.0, "{servers:?}");
        let total = team.cluster.metric_total("ringway_server_memory_bytes", &[("route", "/notes")]).await?;
        anyhow::ensure!(total == sizes[0] + sizes[1], "{total}: {servers:?}");

        let nodes: [Value; 3] = serde_json::from_value(listing["nodes"].take())?;
        for node in nodes {
            let count = servers.iter().filter(|server| server["node"] == node["name"]).count();
            assert_eq!(node["servers"], count);
            assert!(node["memory_used_bytes"].as_u64() < node["memory_limit_bytes"].as_u64(), "{node}");
        }
        Ok(())
    })
    .await;
    team.output(&["top"], |text| text.contains("/notes  ann") && text.contains(BOB)).await;
    team.output(&["top", "--sort", "cpu", "--limit", "1"], |text| text.contains("1 of 2 servers")).await;
}

async fn assert_grouped_sessions(team: &Team) {
    let mut after = String::new();
    let mut callers = Vec::new();
    for has_more in [true, false] {
        let arguments = ["sessions", "--scope", "cluster", "--limit", "1", &format!("--after={after}")];
        let text = team.output(&arguments, |text| text.contains("3 sessions")).await;
        let lines: Vec<_> = text.lines().collect();
        let last_word = |line: &str| line.rsplit(' ').next().unwrap().to_owned();
        let caller_at = lines[0].find("CALLER").unwrap();
        let caller = |line: &str| line[caller_at..].split(' ').next().unwrap().to_owned();
        assert!(lines[1].starts_with("rw1.") && lines[1].contains("/mcp"), "{text}");
        for node in &lines[2..4] {
            assert!(node.starts_with("  rw1.") && caller(node) == caller(lines[1]), "{text}");
        }
        assert!(text.contains("per caller") && text.contains("--after") == has_more, "{text}");
        callers.push(caller(lines[1]));
        after = last_word(lines[4]);
    }
    callers.sort();
    assert_eq!(callers, [BOB, "ann"]);
}

#[tokio::test]
async fn spare_is_listed_with_the_caller_that_took_it() {
    let route = Route::command(&fixture_stdio().await.unwrap()).table("auth", &[("header", "x-user")]);
    let config =
        format!("trusted_proxies = [\"127.0.0.0/8\"]\n{}", route.toml("spare", "1").toml("state", "false"));
    let cluster = Plan::nodes(1).config(config).start().await.unwrap();
    let list =
        async || cluster.admin_json("a", "/v1/servers").await.unwrap()["servers"].as_array().unwrap().clone();
    let named = [headers(None, None), vec![("x-user", "eve")]].concat();

    wait_for("a server without a caller gets one", TIMEOUT, async || {
        let spare = list().await.into_iter().find(|server| server["caller"].is_null());
        let pid = spare.context("no spare")?["pid"].take();
        http::request("POST", &cluster.url("a"), &named, initialize(1).to_string()).await?;
        let servers = list().await;
        let is_named = servers.iter().any(|server| server["pid"] == pid && server["caller_name"] == "eve");
        anyhow::ensure!(is_named, "{pid}: {servers:?}");
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn config_drift_is_reported_until_nodes_agree() {
    let mut team = Team::start().await;
    team.revoke_bob("a");
    team.revoke_bob("b");
    let config = team.folder.join("a.toml");
    let changed = std::fs::read_to_string(&config).unwrap().replace("whoami", "greet");
    std::fs::write(config, changed).unwrap();
    let notes = ["keys differ between nodes [a, b] and [c]", "rules differ between nodes [b, c] and [a]"];
    team.output(&["members"], |text| notes.iter().all(|note| text.contains(note))).await;
    assert_eq!(gauges(&team.cluster).await, [0.0, 1.0, 1.0]);

    team.revoke_bob("c");
    team.cluster.kill("a").await.unwrap();
    team.output(&["members"], |text| text.contains("dead") && !text.contains("differ")).await;
    assert_eq!(gauges(&team.cluster).await, [0.0; 3]);
    assert_eq!(team.cluster.node("c").process.log().matches("keys differ").count(), 1);
}

async fn gauges(cluster: &Cluster) -> Vec<f64> {
    let mut values = Vec::new();
    for part in ["routes", "rules", "keys"] {
        values.push(cluster.metric("c", "ringway_config_differs", &[("part", part)]).await.unwrap());
    }
    values
}
