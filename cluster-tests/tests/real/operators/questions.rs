//! Asks the questions of the story with the commands.

use cluster_tests::real::mcp::call;
use cluster_tests::real::{Plan, Route, Session, Upstream, http, wait_for, wait_until};
use serde_json::{Value, json};

use super::story::{BUSY_CALLS, FAILED_CALLS, REPORT_TIME, Story, TIMEOUT};
use crate::upstreams::{json_response, server};

/// Returns the cells of a table's column, without the heading and the last line.
fn column<'a>(table: &'a [Vec<String>], heading: &str) -> Vec<&'a str> {
    let index = table[0].iter().position(|cell| cell == heading).expect(heading);
    table[1..table.len() - 1].iter().map(|row| row[index].as_str()).collect()
}

fn sorted(mut cells: Vec<&str>) -> Vec<&str> {
    cells.sort_unstable();
    cells
}

#[tokio::test]
async fn sessions_have_callers_and_replicas() {
    let story = Story::start().await;
    assert_eq!(sorted(column(&story.ask(&["sessions"]).await, "CALLER")), ["ann", "bob", "carol"]);
    assert_eq!(column(&story.ask(&["sessions", "--caller", "bob"]).await, "REPLICA"), [&story.canary]);
    assert!(column(&story.ask(&["sessions", "--route", "/other"]).await, "ID").is_empty());

    // A filtered list has pages too.
    let first = story.ask(&["sessions", "--replica", &story.old, "--limit", "1"]).await;
    let next = first.last().unwrap().last().unwrap();
    let second =
        story.ask(&["sessions", "--replica", &story.old, "--limit", "1", &format!("--after={next}")]).await;
    assert_eq!(sorted([column(&first, "CALLER"), column(&second, "CALLER")].concat()), ["ann", "carol"]);
    assert_eq!(second.last().unwrap(), &["1", "session"]);

    let located = story.ask(&["locate", &format!("mcp-session-id: \"{}\"", story.bob.id)]).await;
    for row in [["caller", "bob"], ["replica", &story.canary]] {
        assert!(located.iter().any(|line| *line == row), "{located:?}");
    }
    let unknown = story.cluster.run_cli("a", &["locate", "--key", "job-1", "--json"]).await.assert_code(1);
    assert_eq!(serde_json::from_str::<Value>(&unknown.stdout).unwrap()["owner"], Value::Null);

    story.ask(&["retire", &story.canary, "--yes"]).await;
    let upstreams = story.ask(&["upstreams"]).await;
    let [.., title, _, user] = &upstreams[..] else { panic!("{upstreams:?}") };
    assert!(title.contains(&story.canary) && user[0] == "bob", "{upstreams:?}");
}

#[tokio::test]
async fn calls_show_the_bad_canary_the_slow_tool_and_the_busy_user() {
    let story = Story::start().await;
    let failed = FAILED_CALLS.to_string();

    let tools = story.ask(&["calls", "--by", "tool"]).await;
    assert_eq!((column(&tools, "TOOL")[0], column(&tools, "ERRORS")), ("add", vec![&*failed, "0", "0"]));
    let report = story.cluster.admin_json("b", "/v1/calls?by=tool&tool=report").await.unwrap();
    let median_ms = report["groups"][0]["p50_ms"].as_f64().unwrap();
    assert!(median_ms >= REPORT_TIME.as_millis() as f64 * 7.0 / 8.0, "{report}");

    let callers = story.ask(&["calls", "--by", "caller", "--limit", "1"]).await;
    assert_eq!(column(&callers, "CALLER"), ["carol"]);
    assert!(column(&callers, "CALLS")[0].parse::<u64>().unwrap() > BUSY_CALLS);
    assert!(callers.last().unwrap().contains(&"more:".to_owned()), "{callers:?}");

    let replicas = story.ask(&["calls", "--by", "replica", "--tool", "add"]).await;
    assert_eq!(column(&replicas, "REPLICA"), [&story.canary, &story.old]);
    assert_eq!([column(&replicas, "CALLS"), column(&replicas, "ERRORS")], [[&failed, "6"], [&failed, "0"]]);

    // The busy user has not displaced these.
    let latest = story.ask(&["calls", "--caller", "bob", "--tool", "add"]).await;
    assert_eq!(column(&latest, "OUTCOME"), ["tool_error"; FAILED_CALLS as usize]);
    assert_eq!(column(&latest, "REPLICA"), [&story.canary; FAILED_CALLS as usize]);
    assert_eq!(latest.last().unwrap(), &[&failed, "calls"]);
    let all = story.ask(&["calls"]).await;
    assert!(all.last().unwrap().join(" ").starts_with("20 calls; earlier"), "{all:?}");

    let failures = story.ask(&["failures", "--replica", &story.canary]).await;
    assert_eq!(failures[0][1..6], ["bob", "/mcp", "add", "tool_error", &format!("({failed}")]);
    assert_eq!(failures[2], ["replica:", &story.canary]);
    assert!(story.ask(&["failures", "--replica", &story.old]).await.is_empty());
}

#[tokio::test]
async fn hanging_tool_is_seen_before_its_response_ends() {
    let upstream = Upstream::fixture().await.unwrap();
    let cluster = Plan::nodes(2).routes(&[Route::upstream(&upstream.url)]).start().await.unwrap();
    let session = Session::open(&cluster.url("a")).await.unwrap();
    let mut hanging = Vec::new();
    for (id, url) in (1..).zip(cluster.urls()) {
        hanging.push(session.post_stream(&url, &call(id, "slow", json!({"ms": 600_000}))).await.unwrap());
    }
    let wait_for_pending = async |pending: u64| {
        wait_for("the tool has its figures", TIMEOUT, async || {
            let group = cluster.admin_json("a", "/v1/calls?by=tool").await?["groups"][0].clone();
            anyhow::ensure!(group["pending"] == pending && group["calls"] == 2, "{group}");
            Ok(group)
        })
        .await
    };

    let group = wait_for_pending(2).await;
    assert!(group["tool"] == "slow" && group["p50_ms"].as_f64().unwrap() >= 875.0, "{group}");
    let listed = cluster.run_cli("b", &["calls", "--replica", &upstream.url]).await.assert_code(0).stdout;
    assert_eq!(listed.matches(" pending ").count(), 2, "{listed}");

    session.delete(&cluster.url("a")).await.unwrap();
    drop(hanging);
    assert_eq!(wait_for_pending(0).await["errors"], 2);
}

#[tokio::test]
async fn flood_of_failures_has_one_count() {
    let story = Story::start().await;
    for id in 0..150 {
        story.bob.post(&story.cluster.url("a"), &call(id, "add", json!({}))).await.unwrap();
    }
    let total = (150 + FAILED_CALLS).to_string();
    assert_eq!(story.ask(&["failures", "--limit", "1000"]).await[0][5], format!("({total}"));
    assert_eq!(column(&story.ask(&["calls", "--by", "tool"]).await, "ERRORS")[0], total);
}

#[tokio::test]
async fn merged_call_counts_once_and_has_its_members_replica() {
    let member = Upstream::fixture().await.unwrap();
    let routes = [Route::upstream(&member.url).at("/notes"), Route::merge(&[("/notes", "notes_")])];
    let cluster = Plan::nodes(2).routes(&routes).start().await.unwrap();
    let session = Session::open(&cluster.url("a")).await.unwrap();
    session.call(&cluster.url("b"), 1, "notes_count", json!({})).await.unwrap();

    for (query, expected) in [
        ("by=caller", json!([null, null, 1])),
        ("by=tool", json!(["/mcp", null, 1])),
        ("by=tool&route=/notes", json!(["/notes", null, 1])),
        ("by=replica&route=/mcp", json!(["/notes", member.url, 1])),
        ("by=replica&tool=notes_count", json!(["/notes", member.url, 1])),
    ] {
        // The member's call is counted when its response has ended, which the client's may precede.
        wait_for(query, TIMEOUT, async || {
            let summary = cluster.admin_json("a", &format!("/v1/calls?{query}")).await?;
            let groups = summary["groups"].as_array().unwrap().iter();
            let found = Vec::from_iter(groups.map(|it| json!([it["route"], it["replica"], it["calls"]])));
            anyhow::ensure!(found == std::slice::from_ref(&expected), "{summary}");
            Ok(())
        })
        .await;
    }
}

#[tokio::test]
async fn server_errors_of_a_web_route_count_as_errors() {
    let site =
        server(async |request| json_response(if request.uri().path() == "/" { 200 } else { 500 }, "{}"))
            .await;
    let cluster = Plan::nodes(1).routes(&[Route::plain("/", &site)]).start().await.unwrap();
    for path in ["/", "/jobs/1?token=secret", "/jobs/2"] {
        http::get(&cluster.node("a").url(path)).await.unwrap();
    }

    let figures = cluster.admin_json("a", "/v1/routes").await.unwrap()["routes"][0]["last_minute"].take();
    assert_eq!((&figures["calls"], &figures["errors"]), (&json!(3), &json!(2)));
    for (path, rows) in [("/v1/failures?tool=GET+/jobs", "failures"), ("/v1/calls?by=tool", "groups")] {
        assert_eq!(cluster.admin_json("a", path).await.unwrap()[rows][0]["method"], "GET /jobs", "{path}");
    }
}

#[tokio::test]
async fn unused_replica_that_has_stopped_is_not_up() {
    let mut upstream = Upstream::fixture().await.unwrap();
    let cluster = Plan::nodes(1).routes(&[Route::upstream(&upstream.url)]).start().await.unwrap();
    upstream.process.kill().await.unwrap();
    wait_until("the replica is unreachable", TIMEOUT, async || {
        cluster.admin_json("a", "/v1/upstreams").await.unwrap()["upstreams"][0]["state"] == "unreachable"
    })
    .await;
}
