//! Tests that every node returns the same session list, paginated without gaps or duplicates, even during membership
//! changes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use cluster_tests::real::cluster::names_in_phase;
use cluster_tests::real::{Cluster, Cost, Session, http, wait_for};
use serde_json::{Value, json};

use super::prepare::{HttpSetup, cluster_for_silence, counting_cluster};

/// A verdict normally takes under 2 s. The rest is margin for a busy machine.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(30);

/// Fetches all pages of a session list. Returns the rows and the unreachable nodes.
async fn fetch_all_pages(
    cluster: &Cluster,
    name: &str,
    query: &str,
) -> anyhow::Result<(Vec<Value>, Vec<Value>)> {
    let mut all = Vec::new();
    let mut unreachable = Vec::new();
    let mut after = String::new();
    loop {
        let path = format!("/v1/sessions?{query}&after={after}");
        let page = cluster.admin_json(name, &path).await?;
        all.extend(page["sessions"].as_array().context("no sessions")?.iter().cloned());
        unreachable.extend(page["unreachable"].as_array().into_iter().flatten().cloned());
        match page["next"].as_str() {
            Some(next) => after = next.to_owned(),
            None => return Ok((all, unreachable)),
        }
    }
}

fn ids(rows: &[Value]) -> Vec<String> {
    rows.iter().map(|row| row["id"].as_str().unwrap_or_default().to_owned()).collect()
}

/// Returns the fields of each row that do not change over time.
fn stable_fields(rows: &[Value]) -> Vec<Vec<Value>> {
    let keys = ["id", "route", "owner", "epoch", "client", "protocol"];
    rows.iter().map(|row| keys.iter().map(|key| row[key].clone()).collect()).collect()
}

#[tokio::test]
async fn all_nodes_and_page_sizes_give_the_same_list() {
    let _cpu = Cost::Core.reserve().await;
    let HttpSetup { cluster, upstreams: _upstreams } = counting_cluster(3, 1).await;
    let sessions = cluster.open_sessions(250).await;
    let mut known: Vec<String> = sessions.iter().map(|session| session.id.clone()).collect();
    known.sort();
    let (expected, unreachable) =
        fetch_all_pages(&cluster, "a", "scope=cluster&limit=1000&full=1").await.unwrap();
    assert!(unreachable.is_empty(), "{unreachable:?}");
    let mut listed = ids(&expected);
    listed.sort();
    assert_eq!(listed, known, "each once, by the ids that clients have");
    for row in &expected {
        assert_eq!((&row["route"], &row["epoch"]), (&json!("/mcp"), &json!(1)), "{row}");
        // On a busy machine the first session may have been idle for a minute.
        assert!(row["state"] == "live" || row["idle_s"].as_u64() >= Some(60), "{row}");
        assert_eq!(row["protocol"], "2025-11-25", "{row}");
        assert!(row["client"].as_str().is_some_and(|client| !client.is_empty()), "{row}");
        assert!(row["age_s"].is_u64() && row["idle_s"].is_u64() && row["streams"] == 0, "{row}");
    }
    for name in cluster.names() {
        for limit in [1_000, 100, 30] {
            let query = format!("scope=cluster&limit={limit}&full=1");
            let (rows, _) = fetch_all_pages(&cluster, &name, &query).await.unwrap();
            assert_eq!(stable_fields(&rows), stable_fields(&expected), "{name}, {limit} at once");
        }
        let (own, _) = fetch_all_pages(&cluster, &name, "scope=node&limit=30&full=1").await.unwrap();
        let theirs: Vec<_> = expected.iter().filter(|row| row["owner"] == name.as_str()).cloned().collect();
        assert_eq!(stable_fields(&own), stable_fields(&theirs), "{name}'s own");
        let membership = cluster.admin_json(&name, "/v1/members").await.unwrap();
        let own_count = membership["members"].as_array().unwrap().iter().find(|node| node["self"] == true);
        assert_eq!(own_count.unwrap()["sessions"], own.len(), "{name}");
    }
}

#[tokio::test]
async fn pagination_is_exact_during_session_churn() {
    let _cpu = Cost::Core.reserve().await;
    let HttpSetup { cluster, upstreams: _upstreams } = counting_cluster(3, 1).await;
    let stable: BTreeSet<String> =
        cluster.open_sessions(120).await.into_iter().map(|session| session.id).collect();
    let urls = cluster.urls();
    let churn = async {
        loop {
            for url in &urls {
                let session = Session::open(url).await.unwrap();
                session.delete(url).await.unwrap();
            }
        }
    };
    let listing = async {
        for round in 0..8 {
            let name = &cluster.names()[round % 3];
            let (rows, _) = fetch_all_pages(&cluster, name, "scope=cluster&limit=10&full=1").await.unwrap();
            let listed = ids(&rows);
            let distinct: BTreeSet<_> = listed.iter().cloned().collect();
            assert_eq!(distinct.len(), listed.len(), "one was listed twice");
            assert!(distinct.is_superset(&stable), "{:?} are missing", stable.difference(&distinct));
        }
    };
    tokio::select! {
        () = churn => unreachable!("it goes on for ever"),
        () = listing => {}
    }
}

#[tokio::test]
async fn shortened_id_works_for_lookup_but_not_for_calls() {
    let HttpSetup { cluster, upstreams: _upstreams } = counting_cluster(2, 1).await;
    let session = Session::open(&cluster.url("a")).await.unwrap();
    let (rows, _) = fetch_all_pages(&cluster, "b", "scope=cluster").await.unwrap();
    let short = rows[0]["id"].as_str().unwrap().to_owned();
    assert!(session.id.starts_with(&short) && short.len() < 30, "{short} of {}", session.id);
    let forged = Session { id: short.clone(), ..session.clone() };
    forged.assert_not_found(&[cluster.url("a")]).await;
    let whole = cluster.lookup("a", &session.id).await.unwrap();
    for name in cluster.names() {
        let found = cluster.admin_json(&name, &format!("/v1/ring/lookup?session={short}")).await.unwrap();
        for key in ["owner", "home", "state", "epoch", "why", "valid"] {
            assert_eq!(found[key], whole[key], "{name} {key}");
        }
    }
}

/// Returns each session's owner, from the nodes' local lists.
async fn owners_by_local_lists(cluster: &Cluster) -> anyhow::Result<BTreeMap<String, String>> {
    let mut owners = BTreeMap::new();
    for name in cluster.names() {
        let (rows, _) = fetch_all_pages(cluster, &name, "scope=node&limit=1000&full=1").await?;
        for id in ids(&rows) {
            let other = owners.insert(id.clone(), name.clone());
            ensure!(other.is_none(), "{id} is owned by {name} and {other:?}");
        }
    }
    Ok(owners)
}

fn owners_by_id(rows: &[Value]) -> BTreeMap<String, String> {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    rows.iter().map(|row| (text(&row["id"]), text(&row["owner"]))).collect()
}

/// Waits until every node's cluster-wide list matches both the local lists and `known`.
async fn wait_for_consistent_lists(cluster: &Cluster, known: &BTreeSet<String>, when: &str) {
    wait_for(&format!("the list is what the nodes own {when}"), SETTLE_TIMEOUT, async || {
        let owned = owners_by_local_lists(cluster).await?;
        let ids: BTreeSet<String> = owned.keys().cloned().collect();
        ensure!(ids == *known, "missing {:?}, too many {:?}", known - &ids, &ids - known);
        for name in cluster.names() {
            let (rows, unreachable) =
                fetch_all_pages(cluster, &name, "scope=cluster&limit=1000&full=1").await?;
            ensure!(unreachable.is_empty(), "{name}: {unreachable:?}");
            ensure!(rows.len() == owned.len(), "{name} lists {} rows", rows.len());
            ensure!(owners_by_id(&rows) == owned, "{name} lists something else");
        }
        Ok(())
    })
    .await;
}

/// Lists sessions forever, counting the lists in `seen`. Each list must have every session once or name an unreachable
/// node.
async fn check_lists_forever(addresses: &[String], known: &BTreeSet<String>, seen: &mut usize) {
    loop {
        for admin in addresses {
            let url = format!("{admin}/v1/sessions?scope=cluster&limit=1000&full=1");
            // A node that is shutting down may not respond.
            let Ok(response) = http::get(&url).await else { continue };
            let Ok(page) = response.json() else { continue };
            let rows = page["sessions"].as_array().cloned().unwrap_or_default();
            let listed: BTreeSet<String> = ids(&rows).into_iter().collect();
            assert_eq!(listed.len(), rows.len(), "{admin} lists a session twice");
            assert!(listed.is_subset(known), "{admin} lists an unknown session");
            let missing = known.len() - listed.len();
            let is_named = page["unreachable"].as_array().is_some_and(|names| !names.is_empty());
            assert!(missing == 0 || is_named, "{admin} misses {missing} of {} without a word", known.len());
            *seen += 1;
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

#[tokio::test]
#[ignore = "runs five faults in turn"]
async fn list_stays_consistent_during_membership_changes() {
    let _cpu = Cost::Core.reserve().await;
    let HttpSetup { mut cluster, upstreams: _upstreams } = cluster_for_silence(4, 2).await;
    let sessions = cluster.open_sessions(40).await;
    let known: BTreeSet<String> = sessions.iter().map(|session| session.id.clone()).collect();
    wait_for_consistent_lists(&cluster, &known, "at first").await;
    let mut seen = 0;
    for (round, kind) in ["kill", "drain", "kill", "freeze", "drain"].into_iter().enumerate() {
        let victim = cluster.names()[1 + round % 3].clone();
        let others = cluster.names().into_iter().filter(|name| *name != victim);
        let watched: Vec<String> = others.map(|name| cluster.node(&name).admin_url("")).collect();
        let when = format!("after {kind} of {victim} (round {round})");
        let chaos = async {
            match kind {
                "kill" => cluster.kill(&victim).await.unwrap(),
                "drain" => {
                    let status = cluster.drain(&victim, Duration::from_secs(10)).await.unwrap();
                    assert_eq!(status.code(), Some(0));
                }
                _ => {
                    cluster.freeze(&victim).unwrap();
                    wait_for("the frozen node is declared dead", SETTLE_TIMEOUT, async || {
                        let membership = cluster.admin_json("a", "/v1/members").await?;
                        ensure!(names_in_phase(&membership, "dead").contains(&victim), "{membership}");
                        Ok(())
                    })
                    .await;
                    cluster.thaw(&victim).unwrap();
                    cluster.settled().await.unwrap();
                }
            }
            // A client's request makes its new owner recover a session whose copies were lost.
            for (at, session) in sessions.iter().enumerate() {
                let url = &cluster.urls()[at % cluster.urls().len()];
                wait_for("a session answers", SETTLE_TIMEOUT, async || session.count(url, 9).await).await;
            }
            wait_for_consistent_lists(&cluster, &known, &when).await;
            if kind != "freeze" {
                cluster.join(&victim).await.unwrap();
            }
        };
        tokio::select! {
            () = check_lists_forever(&watched, &known, &mut seen) => unreachable!("it goes on for ever"),
            () = chaos => {}
        }
    }
    wait_for_consistent_lists(&cluster, &known, "at last").await;
    assert!(seen > 15, "only {seen} lists were looked at");
}
