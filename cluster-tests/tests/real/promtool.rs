//! Checks the files for Prometheus and Grafana in `deploy/` with Prometheus itself.

use std::collections::BTreeSet;
use std::time::Duration;

use cluster_tests::real::prometheus::{Prometheus, promtool};
use cluster_tests::real::upstream::fixture_stdio;
use cluster_tests::real::{Cluster, Cost, Plan, Route, Session, Upstream, http, places, wait_for};
use serde_json::Value;

use super::prepare::{HttpSetup, counting_cluster};

/// A rate needs two scrapes, one second apart.
const SCRAPE_TIMEOUT: Duration = Duration::from_secs(60);

/// Metrics that have no samples in a healthy cluster.
const MAY_BE_EMPTY: [&str; 7] = [
    "ringway_server_stops_total",
    "ringway_spans_",
    "ringway_upstream_errors_total",
    "ringway_upstream_failures_total",
    "ringway_session_not_found_total",
    "ringway_reattached_total",
    "ringway_sessions_ended_total",
];

#[tokio::test]
#[ignore = "needs Prometheus"]
async fn promtool_accepts_rules_tests_and_example_config() {
    let _cpu = Cost::HalfCore.reserve().await;
    let dir = places::workspace().join("deploy/prometheus");
    for (arguments, output) in [
        (["check", "rules", "alerts.yml"], "30 rules found"),
        (["check", "config", "prometheus.yml"], "is valid prometheus config"),
        (["test", "rules", "alerts_test.yml"], "SUCCESS"),
    ] {
        let text = promtool(&arguments, &dir, "").await.unwrap();
        assert!(text.contains(output), "{arguments:?}: {text}");
    }
    // Every alert has a test in which it fires.
    let rules = std::fs::read_to_string(dir.join("alerts.yml")).unwrap();
    let tests = std::fs::read_to_string(dir.join("alerts_test.yml")).unwrap();
    for alert in rules.lines().filter_map(|line| line.trim().strip_prefix("- alert: ")) {
        assert!(tests.contains(&format!("alertname: {alert}\n        exp_alerts:\n          - ")), "{alert}");
    }
}

#[tokio::test]
#[ignore = "needs Prometheus"]
async fn every_grafana_query_finds_scraped_data() {
    let _cpu = Cost::HalfCore.reserve().await;
    let server = Upstream::fixture().await.unwrap();
    let routes = [Route::upstream(&server.url), Route::command(&fixture_stdio().await.unwrap()).at("/stdio")];
    let mut cluster = Plan::nodes(3).routes(&routes).start().await.unwrap();
    let mut sessions = Vec::new();
    for url in cluster.urls().iter().cycle().take(9) {
        sessions.push((Session::open(url).await.unwrap(), 0));
    }
    let text = cluster.admin("a", "/metrics").await.unwrap().text();
    let output = promtool(&["check", "metrics"], &places::workspace(), &text).await.unwrap();
    assert_eq!(output.trim(), "", "no complaints about\n{text}");

    let alerts = places::workspace().join("deploy/prometheus/alerts.yml");
    let prometheus = Prometheus::start(&cluster, &alerts).await.unwrap();
    let panels = panel_queries();
    assert!(panels.len() >= 30, "{panels:?}");
    call_all(&cluster, &mut sessions).await;
    let up = async || {
        let up = prometheus.query("sum(up)").await?;
        anyhow::ensure!(up.first().is_some_and(|up| up["value"][1] == "3"), "{up:?}");
        Ok(())
    };
    wait_for("all nodes are scraped", SCRAPE_TIMEOUT, up).await;
    cluster.kill_and_detect("a").await.unwrap();
    wait_for("every panel shows something", SCRAPE_TIMEOUT, async || {
        call_all(&cluster, &mut sessions).await;
        for expression in &panels {
            let found = prometheus.query(expression).await?;
            let may_be_empty = MAY_BE_EMPTY.iter().any(|name| expression.contains(name));
            anyhow::ensure!(may_be_empty || !found.is_empty(), "{expression} finds nothing");
        }
        Ok(())
    })
    .await;
    // Prometheus has samples for each value of the `way` label.
    for way in ["local", "forwarded", "takeover"] {
        let count =
            prometheus.query(&format!("sum(ringway_request_seconds_count{{way=\"{way}\"}}) > 0")).await;
        assert_eq!(count.unwrap().len(), 1, "{way}");
    }
    let rules = prometheus.get("rules").await.unwrap();
    let rules = rules["groups"][0]["rules"].as_array().unwrap().clone();
    assert!(rules.len() == 30 && rules.iter().all(|rule| rule["health"] == "ok"), "{rules:?}");
}

#[tokio::test]
async fn metrics_format_follows_accept_header() {
    let HttpSetup { cluster, upstreams: _upstreams } = counting_cluster(1, 1).await;
    let url = cluster.node("a").admin_url("/metrics");
    let open = "application/openmetrics-text;version=1.0.0;q=0.5,text/plain;version=0.0.4;q=0.3";
    let response = http::request("GET", &url, &[("accept", open)], "").await.unwrap();
    let content_type = response.header("content-type").unwrap();
    assert!(content_type.starts_with("application/openmetrics-text; version=1.0.0"));
    assert!(
        response.text().ends_with("# EOF\n") && response.text().contains("# TYPE ringway_deaths counter")
    );
    let response = http::get(&url).await.unwrap();
    assert!(response.header("content-type").unwrap().starts_with("text/plain; version=0.0.4"));
    assert!(!response.text().contains("# EOF"));
    assert!(response.text().contains("# TYPE ringway_deaths_total counter"));
    for (name, least) in [
        ("process_cpu_seconds_total", 0.0),
        ("process_resident_memory_bytes", 1e6),
        ("ringway_lease_held", 1.0),
    ] {
        let value = cluster.metric("a", name, &[]).await.unwrap();
        assert!(value >= least, "{name} {value}");
    }
}

/// Makes one call in each session, rotating over the nodes.
async fn call_all(cluster: &Cluster, sessions: &mut [(Session, u64)]) {
    let urls = cluster.urls();
    for (at, (session, calls)) in sessions.iter_mut().enumerate() {
        *calls += 1;
        let url = &urls[(at + *calls as usize) % urls.len()];
        assert_eq!(session.count(url, *calls).await.unwrap(), *calls);
    }
}

/// Validates the Grafana panels' ids, layout and targets, and returns their queries with the variables substituted.
fn panel_queries() -> Vec<String> {
    let path = places::workspace().join("deploy/grafana/ringway.json");
    let dashboard: Value = serde_json::from_str(&std::fs::read_to_string(path).unwrap()).unwrap();
    assert!(dashboard["schemaVersion"].is_u64() && dashboard["uid"] == "ringway", "{dashboard}");
    let variables = dashboard["templating"]["list"].as_array().unwrap();
    let variables: Vec<_> = variables.iter().map(|variable| variable["name"].as_str().unwrap()).collect();
    assert_eq!(variables, ["datasource", "cluster", "instance"]);
    let panels = dashboard["panels"].as_array().unwrap();
    let ids: BTreeSet<_> = panels.iter().map(|panel| panel["id"].as_u64().unwrap()).collect();
    assert_eq!(ids.len(), panels.len(), "two panels have one id");
    let mut panel_queries = Vec::new();
    for panel in panels {
        let at = |key: &str| panel["gridPos"][key].as_u64().unwrap();
        assert!(at("x") + at("w") <= 24 && at("h") > 0, "{panel}");
        assert!(panel["title"].as_str().is_some_and(|title| !title.is_empty()), "{panel}");
        let kind = panel["type"].as_str().unwrap();
        assert!(["row", "stat", "timeseries", "table"].contains(&kind), "{kind}");
        let targets = panel["targets"].as_array().map(Vec::as_slice).unwrap_or_default();
        assert_eq!(targets.is_empty(), kind == "row", "{panel}");
        let refs: BTreeSet<_> = targets.iter().map(|target| target["refId"].as_str().unwrap()).collect();
        assert_eq!(refs.len(), targets.len(), "{panel}");
        for target in targets {
            assert_eq!(target["datasource"]["uid"], "${datasource}", "{target}");
            let expression = target["expr"].as_str().unwrap();
            let chosen = expression.replace("$cluster", ".*").replace("$instance", ".*");
            let chosen = chosen.replace("$__rate_interval", "15s");
            assert!(!chosen.contains('$'), "{chosen}");
            panel_queries.push(chosen);
        }
    }
    panel_queries
}
