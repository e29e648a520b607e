//! Tests that the admin API and the CLI report the same data on every node.

use std::time::Duration;

use cluster_tests::real::cluster::names_in_phase;
use cluster_tests::real::mcp::call;
use cluster_tests::real::{Cluster, Plan, Session, metrics, wait_for, wait_until};
use serde_json::{Value, json};

use super::prepare::{HttpSetup, counting_cluster};

/// The fields of a node that stay constant in a stable cluster.
const STABLE_FIELDS: [&str; 7] = ["name", "incarnation", "phase", "listen", "peer", "admin", "version"];

const TIMEOUT: Duration = Duration::from_secs(30);

async fn run_cli_json(cluster: &Cluster, name: &str, command: &[&str]) -> Value {
    let output = cluster.run_cli(name, &[command, &["--json"]].concat()).await.assert_code(0);
    serde_json::from_str(&output.stdout)
        .unwrap_or_else(|error| panic!("{command:?}: {error}: {}", output.stdout))
}

/// Returns the view id and each node's stable fields.
fn stable_fields(membership: &Value) -> (String, Vec<Vec<Value>>) {
    let rows = membership["members"].as_array().unwrap();
    let rows = rows.iter().map(|node| STABLE_FIELDS.iter().map(|key| node[key].clone()).collect()).collect();
    (membership["view"].as_str().unwrap().to_owned(), rows)
}

#[tokio::test]
async fn every_node_reports_the_same_membership() {
    let HttpSetup { cluster, upstreams: _upstreams } = counting_cluster(3, 1).await;
    let expected = stable_fields(&cluster.admin_json("a", "/v1/members").await.unwrap());
    assert_eq!(expected.1.len(), 3);
    for name in cluster.names() {
        let membership = cluster.admin_json(&name, "/v1/members").await.unwrap();
        assert_eq!(stable_fields(&membership), expected, "{name}");
        for listed_node in membership["members"].as_array().unwrap() {
            assert_eq!(listed_node["self"], listed_node["name"] == name.as_str(), "{name}: {listed_node}");
            let node = cluster.node(listed_node["name"].as_str().unwrap());
            let addresses = [("listen", node.listen), ("peer", node.peer), ("admin", node.admin)];
            for (key, address) in addresses {
                assert_eq!(listed_node[key], address.to_string(), "{name}: {listed_node}");
            }
            assert!(listed_node["sessions"].is_u64() && listed_node["incarnation"].is_u64(), "{listed_node}");
        }
        assert_eq!(stable_fields(&run_cli_json(&cluster, &name, &["members"]).await), expected, "{name}");
        let table = cluster.run_cli(&name, &["members"]).await.assert_code(0).stdout;
        for node in cluster.names() {
            let peer = cluster.node(&node).peer.to_string();
            let row = table.lines().find(|line| line.split_whitespace().any(|word| word == node));
            assert!(row.is_some_and(|row| row.contains("active")), "no row for {node} ({peer}):\n{table}");
        }
    }
}

/// Waits until the output of `ringway members` at `name` has each of `phases` in a row, and contains `note`.
async fn wait_for_node_list(cluster: &Cluster, name: &str, phases: &[[&str; 2]], note: &str) {
    wait_for(&format!("{name} shows {phases:?} and {note:?}"), TIMEOUT, async || {
        let table = cluster.run_cli(name, &["members"]).await.assert_code(0).stdout;
        let is_shown = |phase: &[&str; 2]| table.lines().any(|row| row.split_whitespace().take(2).eq(*phase));
        anyhow::ensure!(phases.iter().all(is_shown) && table.contains(note), "{table}");
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn members_command_shows_zones_and_unhealthy_nodes() {
    let unused = ["http://127.0.0.1:1/mcp".to_owned()];
    let mut cluster = Plan::nodes(0).upstreams(&unused).default_takeover_after().start().await.unwrap();
    for (name, zone) in [("a", "east"), ("b", "east"), ("c", "west")] {
        cluster.add(name, &["--zone", zone]).await.unwrap();
    }
    wait_for_node_list(&cluster, "a", &[], "run nodes in at least 3 zones").await;
    cluster.add("d", &["--zone", "west"]).await.unwrap();
    cluster.add("e", &["--zone", "north"]).await.unwrap();
    cluster.settled().await.unwrap();
    wait_for_node_list(&cluster, "d", &[["e", "active"]], "survives the loss of any one zone").await;

    // Two nodes of five are no majority, so `d` and `e` park, and still hear each other.
    ["a", "b", "c"].iter().for_each(|name| cluster.freeze(name).unwrap());
    let members = wait_for("a node is silent before it is dead", TIMEOUT, async || {
        let membership = cluster.admin_json("d", "/v1/members").await?["members"].take();
        anyhow::ensure!((0..3).any(|at| membership[at]["silent"] == true), "{membership}");
        Ok(membership)
    })
    .await;
    assert_eq!(members[4]["zone"], "north");
    wait_for_node_list(&cluster, "d", &[["d", "parked"], ["e", "parked"]], "may not survive").await;
    let ring = cluster.run_cli("d", &["ring"]).await.assert_code(0).stdout;
    assert!(ring.lines().any(|row| row.split_whitespace().take(2).eq(["d", "parked"])), "{ring}");
    let membership = cluster.admin_json("d", "/v1/members").await.unwrap();
    assert_eq!(membership["members"][4]["phase"], "active", "the released field keeps its meaning");

    ["a", "b", "c"].iter().for_each(|name| cluster.thaw(name).unwrap());
    wait_for_node_list(&cluster, "d", &["a", "b", "c", "d", "e"].map(|name| [name, "active"]), "").await;
}

#[tokio::test]
async fn every_node_reports_the_same_ring() {
    let HttpSetup { cluster, upstreams: _upstreams } = counting_cluster(3, 1).await;
    let expected = cluster.admin_json("a", "/v1/ring").await.unwrap();
    assert_eq!(expected["points_per_node"], 128);
    let shares: Vec<f64> =
        expected["nodes"].as_array().unwrap().iter().map(|node| node["share"].as_f64().unwrap()).collect();
    let sum: f64 = shares.iter().sum();
    // Three shares rounded to four decimal places are off by at most 0.00015.
    assert!((sum - 1.0).abs() < 0.000_2, "{shares:?}");
    // With 128 points, a share's relative standard deviation is 1/sqrt(128) = 9 %. Allow four of them.
    assert!(shares.iter().all(|share| (share * 3.0 - 1.0).abs() < 0.36), "{shares:?}");
    for name in cluster.names() {
        assert_eq!(cluster.admin_json(&name, "/v1/ring").await.unwrap(), expected, "{name}");
        assert_eq!(run_cli_json(&cluster, &name, &["ring"]).await, expected, "{name}");
        let table = cluster.run_cli(&name, &["ring"]).await.assert_code(0).stdout;
        assert!(cluster.names().iter().all(|node| table.contains(node.as_str())), "{table}");
    }
}

#[tokio::test]
async fn every_node_reports_the_same_session_owner() {
    let HttpSetup { cluster, upstreams: _upstreams } = counting_cluster(3, 1).await;
    for url in cluster.urls() {
        let session = Session::open(&url).await.unwrap();
        let response = session.post(&url, &call(1, "count", json!({}))).await.unwrap();
        let owner = response.header("ringway-node").unwrap().to_owned();
        let path = format!("/v1/ring/lookup?session={}", session.id);
        let expected = cluster.admin_json("a", &path).await.unwrap();
        assert_eq!(expected["owner"], owner.as_str(), "{expected}");
        assert_eq!((&expected["valid"], &expected["state"]), (&json!(true), &json!("live")), "{expected}");
        assert_eq!(expected["home"], owner.as_str(), "the session has not moved: {expected}");
        assert!(expected["epoch"].is_u64() && expected["successors"].is_array(), "{expected}");
        let listed = cluster.admin_json(&owner, "/v1/sessions?scope=node").await.unwrap();
        for row in listed["sessions"].as_array().unwrap() {
            let found = run_cli_json(&cluster, "a", &["locate", "--key", row["id"].as_str().unwrap()]).await;
            assert_eq!((&found["kind"], &found["owner"]), (&json!("session"), &json!(owner)), "{found}");
        }
        wait_for("the ring shows the owner's sessions", TIMEOUT, async || {
            let table = cluster.run_cli("a", &["ring"]).await.assert_code(0).stdout;
            let count = format!(" {}", listed["sessions"].as_array().unwrap().len());
            anyhow::ensure!(
                table.lines().any(|row| row.starts_with(&owner) && row.ends_with(&count)),
                "{table}"
            );
            Ok(())
        })
        .await;
        for name in cluster.names() {
            assert_eq!(cluster.admin_json(&name, &path).await.unwrap(), expected, "{name}");
            assert_eq!(
                run_cli_json(&cluster, &name, &["locate", "--key", &session.id]).await,
                expected,
                "{name}"
            );
            assert_eq!(run_cli_json(&cluster, &name, &["locate", &session.id]).await, expected, "{name}");
            let located = cluster.run_cli(&name, &["locate", &session.id]).await.assert_code(0);
            assert!(located.stdout.contains(&owner));
        }
    }
}

#[tokio::test]
async fn nodes_agree_on_key_lookup_and_reject_invalid_ids() {
    let HttpSetup { cluster, upstreams: _upstreams } = counting_cluster(3, 1).await;
    for key in ["job-1", "job-2", "b%C3%A9"] {
        let path = format!("/v1/ring/lookup?key={key}");
        let expected = cluster.admin_json("a", &path).await.unwrap();
        assert!(cluster.names().iter().any(|name| expected["home"] == name.as_str()), "{expected}");
        for name in cluster.names() {
            assert_eq!(cluster.admin_json(&name, &path).await.unwrap(), expected, "{name}");
        }
    }
    for name in cluster.names() {
        let found = cluster.admin_json(&name, "/v1/ring/lookup?session=rw1.nonsense").await.unwrap();
        assert_eq!((&found["valid"], &found["owner"]), (&json!(false), &Value::Null), "{found}");
        assert_eq!(found["state"], "unknown", "{found}");
        assert!(found["why"].as_str().is_some_and(|why| !why.is_empty()), "{found}");
    }
}

#[tokio::test]
async fn every_node_serves_health_checks_and_metrics() {
    let HttpSetup { cluster, upstreams: _upstreams } = counting_cluster(2, 1).await;
    let session = Session::open(&cluster.url("a")).await.unwrap();
    session.assert_counts(&cluster.urls(), 1).await;
    for name in cluster.names() {
        for path in ["/livez", "/readyz"] {
            assert_eq!(cluster.admin(&name, path).await.unwrap().status, 200, "{name}{path}");
        }
        let text = cluster.admin(&name, "/metrics").await.unwrap().text();
        assert_eq!(metrics::sum(&text, "ringway_members", &[("phase", "active")]), 2.0, "{text}");
        assert!(metrics::sum(&text, "ringway_requests_total", &[("route", "/mcp")]) > 0.0, "{text}");
        assert!(metrics::names(&text).contains(&"ringway_streams"), "{text}");
    }
    let owned = cluster.metric_total("ringway_sessions", &[("state", "live")]).await.unwrap();
    assert_eq!(owned, 1.0, "one session is live in the whole cluster");
    let forwards = cluster.metric_total("ringway_forwards_total", &[]).await.unwrap();
    assert!(forwards >= 1.0, "one of the two calls was forwarded");
}

#[tokio::test]
async fn lease_of_a_single_node_has_no_end() {
    let HttpSetup { mut cluster, upstreams: _upstreams } = counting_cluster(1, 1).await;
    let remaining = "ringway_lease_remaining_seconds";
    assert_eq!(cluster.metric("a", remaining, &[]).await.unwrap(), f64::INFINITY);

    // Of two nodes, one may have a quorum alone.
    cluster.join("b").await.unwrap();
    cluster.join("c").await.unwrap();
    wait_until("the lease has an end", TIMEOUT, async || {
        cluster.metric("a", remaining, &[]).await.unwrap().is_finite()
    })
    .await;
}

#[tokio::test]
async fn node_prints_only_ready_line_and_drains_on_sigterm() {
    let HttpSetup { mut cluster, upstreams: _upstreams } = counting_cluster(2, 1).await;
    let lines = cluster.node("b").process.stdout();
    assert!(matches!(lines.as_slice(), [line] if line.starts_with("ringway ready name=b ")), "{lines:?}");
    let status = cluster.terminate("b", Duration::from_secs(30)).await.unwrap();
    assert_eq!(status.code(), Some(0), "{status}");
    cluster.settled().await.unwrap();
    let session = Session::open(&cluster.url("a")).await.unwrap();
    assert_eq!(session.count(&cluster.url("a"), 1).await.unwrap(), 1);
}

#[tokio::test]
async fn drained_node_is_marked_dead_and_stays_dead() {
    let HttpSetup { mut cluster, upstreams: _upstreams } = counting_cluster(2, 1).await;
    let session = Session::open(&cluster.url("b")).await.unwrap();
    assert_eq!(cluster.owner("a", &session.id).await.unwrap(), "b");
    cluster.terminate("b", Duration::from_secs(30)).await.unwrap();
    let view = wait_for("the node is listed as dead", TIMEOUT, async || {
        let view = cluster.admin_json("a", "/v1/members").await?;
        anyhow::ensure!(names_in_phase(&view, "dead") == ["b"], "{view}");
        Ok(view)
    })
    .await;
    // The node announced its exit, so no failure was detected.
    assert_eq!(cluster.metric("a", "ringway_events_total", &[("kind", "died")]).await.unwrap(), 0.0);
    // Its session was handed over before it left.
    assert_eq!(cluster.owner("a", &session.id).await.unwrap(), "a");
    assert_eq!(session.count(&cluster.url("a"), 1).await.unwrap(), 1);
    let after = cluster.admin_json("a", "/v1/members").await.unwrap();
    assert_eq!(after["view"], view["view"], "the drained node is no longer listed as dead: {after}");
}
