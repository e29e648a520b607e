//! Tests that `/v1/events` on every node reports each cluster event once.

use std::cell::Cell;
use std::time::Duration;

use cluster_tests::real::binaries::ringway;
use cluster_tests::real::process::{Process, Ready};
use cluster_tests::real::{Cluster, Stream, http, metrics, places, wait_until};
use serde_json::{Value, json};
use tokio::process::Command;

use super::prepare::{HttpSetup, counting_cluster};

/// A verdict takes under 2 s, and draining idle sessions 5 s. The rest is margin for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(30);

async fn listen(cluster: &Cluster, name: &str, last: Option<u64>) -> Stream {
    let url = cluster.node(name).admin_url("/v1/events");
    let last = last.map(|id| id.to_string());
    let headers: Vec<(&str, &str)> = last.iter().map(|id| ("last-event-id", id.as_str())).collect();
    let stream = http::open_stream("GET", &url, &headers, "").await.unwrap();
    assert_eq!(stream.header("content-type"), Some("text/event-stream"));
    stream
}

/// Reads events up to and including the first that matches `is_last`.
async fn read_until(stream: &mut Stream, is_last: impl Fn(&Value) -> bool) -> Vec<Value> {
    let mut all: Vec<Value> = Vec::new();
    loop {
        let next = stream.event(TIMEOUT).await;
        let event = next.unwrap_or_else(|error| panic!("{error:#}; so far {all:#?}")).expect("it goes on");
        let value: Value = serde_json::from_str(&event.data).unwrap();
        assert_eq!(event.name.as_deref(), value["kind"].as_str(), "{value}");
        assert_eq!(event.id, Some(value["id"].to_string()), "{value}");
        assert!(value["at"].is_u64() && value["node"].is_string(), "{value}");
        assert!(all.last().is_none_or(|last| last["id"].as_u64() < value["id"].as_u64()), "{value}");
        all.push(value);
        if all.last().is_some_and(&is_last) {
            return all;
        }
    }
}

fn of_kind<'a>(events: &'a [Value], kind: &str) -> Vec<&'a Value> {
    events.iter().filter(|event| event["kind"] == kind).collect()
}

#[tokio::test]
async fn every_node_reports_death_and_takeover_counts() {
    let HttpSetup { mut cluster, upstreams: _upstreams } = counting_cluster(4, 1).await;
    cluster.open_sessions(40).await;
    let rows = cluster.admin_json("b", "/v1/sessions?scope=node&limit=1000").await.unwrap();
    let owned = rows["sessions"].as_array().unwrap().len() as u64;
    assert!(owned > 0);
    let mut streams = Vec::new();
    for name in ["a", "c", "d"] {
        let mut stream = listen(&cluster, name, None).await;
        // Past events are replayed first.
        let before = read_until(&mut stream, |event| event["kind"] == "active" && event["name"] == "d").await;
        assert!(of_kind(&before, "died").is_empty(), "{before:#?}");
        streams.push(stream);
    }
    cluster.kill("b").await.unwrap();
    for stream in &mut streams {
        let (taken, died, verdict) = (Cell::new(0), Cell::new(false), Cell::new(false));
        let events = read_until(stream, |event| {
            match event["kind"].as_str() {
                Some("takeover") => {
                    assert_eq!(event["from"], "b", "{event}");
                    taken.set(taken.get() + event["sessions"].as_u64().unwrap());
                }
                Some("died") => died.set(true),
                Some("verdict") => verdict.set(true),
                Some(_) | None => {}
            }
            // Takeover events from other nodes may arrive before this node detects the death.
            taken.get() == owned && died.get() && verdict.get()
        })
        .await;
        let [died] = of_kind(&events, "died")[..] else { panic!("it dies once: {events:#?}") };
        assert_eq!(died["name"], "b", "{died}");
        // The node detected the death or learned of it from others, without waiting for a timeout.
        assert!(died["how"] == "proven" || died["how"] == "agreed", "{died}");
        let [verdict] = of_kind(&events, "verdict")[..] else { panic!("one verdict: {events:#?}") };
        assert_eq!(verdict["name"], "b", "{verdict}");
        let heirs = verdict["heirs"].as_array().unwrap();
        let takers: Vec<&Value> = of_kind(&events, "takeover").iter().map(|event| &event["node"]).collect();
        assert!(takers.iter().all(|heir| heirs.contains(heir)), "{events:#?}");
    }
    // Each event is also logged and counted.
    let log = cluster.node("a").process.log();
    assert_eq!(log.matches("a node has died").count(), 1, "{log}");
    let text = cluster.admin("a", "/metrics").await.unwrap().text();
    assert_eq!(metrics::sum(&text, "ringway_events_total", &[("kind", "died")]), 1.0, "{text}");

    cluster.join("b").await.unwrap();
    for stream in &mut streams {
        let events = read_until(stream, |event| event["kind"] == "active" && event["name"] == "b").await;
        assert_eq!(of_kind(&events, "joined").len(), 1, "{events:#?}");
    }
}

#[tokio::test]
async fn drain_reports_start_progress_end_and_no_death() {
    let HttpSetup { mut cluster, upstreams: _upstreams } = counting_cluster(3, 1).await;
    cluster.open_sessions(6).await;
    let rows = cluster.admin_json("c", "/v1/sessions?scope=node").await.unwrap();
    let owned = rows["sessions"].as_array().unwrap().len();
    let mut streams = Vec::new();
    for name in ["a", "b"] {
        streams.push(listen(&cluster, name, None).await);
    }
    cluster.drain("c", Duration::from_secs(10)).await.unwrap();
    for stream in &mut streams {
        let mut events = read_until(stream, |event| event["kind"] == "left" && event["name"] == "c").await;
        if of_kind(&events, "drain_ended").is_empty() {
            events.extend(read_until(stream, |event| event["kind"] == "drain_ended").await);
        }
        let [began] = of_kind(&events, "drain_began")[..] else { panic!("it begins once: {events:#?}") };
        assert_eq!((&began["node"], &began["sessions"]), (&json!("c"), &json!(owned)), "{began}");
        assert_eq!(began["deadline_s"], 10.0, "{began}");
        let progress = of_kind(&events, "drain_progress");
        assert!(progress.iter().all(|event| event["node"] == "c"), "{events:#?}");
        assert!(!progress.is_empty(), "{events:#?}");
        let [ended] = of_kind(&events, "drain_ended")[..] else { panic!("it ends once: {events:#?}") };
        assert_eq!(ended["lost"], 0, "{ended}");
        let draining = of_kind(&events, "draining");
        assert_eq!(draining.len(), 1, "{events:#?}");
        assert!(of_kind(&events, "died").is_empty(), "{events:#?}");
    }
    let log = cluster.node("a").process.log();
    assert!(!log.contains("a node has died"), "{log}");

    cluster.kill("b").await.unwrap();
    cluster.wait_for_phase("a", "dead", &["b", "c"]).await;
    let table = cluster.run_cli("a", &["members"]).await.assert_code(0).stdout;
    let phases: Vec<_> =
        table.lines().skip(1).take(3).filter_map(|row| row.split_whitespace().nth(1)).collect();
    assert_eq!(phases, ["active", "dead", "left"], "{table}");
}

#[tokio::test]
async fn planned_stops_and_restarts_emit_no_death_event() {
    let HttpSetup { mut cluster, upstreams: _upstreams } = counting_cluster(3, 1).await;
    cluster.open_sessions(6).await;
    let mut stopped = Vec::new();
    for (name, deadline_s) in [("a", 10), ("b", 0)] {
        cluster.begin_drain(name, Duration::from_secs(deadline_s)).await.unwrap();
        let mut process = cluster.take(name).process;
        assert!(process.wait(TIMEOUT).await.unwrap().success());
        stopped.push(process.log());
        cluster.join(name).await.unwrap();
    }
    let mut processes: Vec<_> = cluster.names().iter().map(|name| cluster.take(name).process).collect();
    for process in &processes {
        process.signal(libc::SIGTERM).unwrap();
    }
    for process in &mut processes {
        assert!(process.wait(TIMEOUT).await.unwrap().success());
        stopped.push(process.log());
    }
    for log in stopped {
        assert!(log.contains(" lost=0"), "{log}");
        assert!(!log.contains("has died") && !log.contains("declared this node dead"), "{log}");
    }
}

/// A seed lists a joining node a few gossip rounds later than that node lists the seed.
#[tokio::test]
async fn seed_stopping_during_join_emits_no_death_event() {
    let HttpSetup { mut cluster, upstreams: _upstreams } = counting_cluster(1, 1).await;
    cluster.add("b", &[]).await.unwrap();
    let log = |cluster: &Cluster| cluster.node("b").process.log();
    let knows_a = async || {
        cluster.admin_json("b", "/v1/members").await.is_ok_and(|list| list["members"][1].is_object())
    };
    wait_until("b knows a", TIMEOUT, knows_a).await;
    assert!(cluster.drain("a", Duration::from_secs(30)).await.unwrap().success());
    wait_until("a has left", TIMEOUT, async || log(&cluster).contains("a node has left")).await;
    assert!(!log(&cluster).contains("has died"), "{}", log(&cluster));
}

#[tokio::test]
async fn resumed_stream_replays_only_missed_events() {
    let HttpSetup { mut cluster, upstreams: _upstreams } = counting_cluster(2, 1).await;
    let mut stream = listen(&cluster, "a", None).await;
    let before = read_until(&mut stream, |event| event["kind"] == "active" && event["name"] == "b").await;
    drop(stream);
    let last = before.last().unwrap()["id"].as_u64();
    cluster.kill("b").await.unwrap();
    let mut stream = listen(&cluster, "a", last).await;
    let events = read_until(&mut stream, |event| event["kind"] == "died").await;
    assert!(events.iter().all(|event| event["id"].as_u64() > last), "{events:#?}");
    assert!(of_kind(&events, "joined").is_empty(), "{events:#?}");
}

#[tokio::test]
async fn events_command_streams_until_node_exits() {
    let HttpSetup { mut cluster, upstreams: _upstreams } = counting_cluster(2, 1).await;
    let dir = places::scratch("events").unwrap();
    let mut processes = Vec::new();
    for flag in [None, Some("--json")] {
        let mut command = Command::new(ringway().await.unwrap());
        command.args(["events", "--admin", &cluster.node("a").admin_url("")]).args(flag);
        let first = if flag.is_some() { "{" } else { "2" }; // text lines start with the year
        let name = format!("events{}", flag.unwrap_or_default());
        let (process, _) = Process::spawn(&name, command, &dir, Ready::Stdout(first), TIMEOUT).await.unwrap();
        processes.push(process);
    }
    cluster.kill("b").await.unwrap();
    for process in &processes {
        wait_until("the command prints the death", TIMEOUT, async || {
            process.stdout().iter().any(|line| line.contains("died") && line.contains('b'))
        })
        .await;
    }
    for line in processes[1].stdout() {
        let event: Value = serde_json::from_str(&line).unwrap();
        assert!(event["kind"].is_string() && event["id"].is_u64(), "{line}");
    }
    cluster.kill("a").await.unwrap();
    for process in &mut processes {
        assert_eq!(process.wait(TIMEOUT).await.unwrap().code(), Some(1));
        assert!(process.log().contains("stopped sending events"), "{}", process.log());
    }
}
