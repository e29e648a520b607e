//! Tests that the members of a merged session that have no state run at one node.

use std::collections::BTreeSet;

use cluster_tests::real::{Cluster, Plan, Route, Session, marked, places, wait_until};
use serde_json::json;

use super::TIMEOUT;
use crate::prepare::open_owned_by;

const NODES: [&str; 3] = ["a", "b", "c"];

/// Answers every request with the name of its node. A call with a `gate` creates that file, and lasts until it is removed.
const SERVER: &str = r#"while read -r line; do
    case $line in *'"gate":"'*)
        gate=${line#*'"gate":"'}; gate=${gate%%\"*}; : >"$gate"; while [ -e "$gate" ]; do sleep 0.1; done
    esac
    case $line in *'"id":'*) id=${line#*'"id":'}; printf "$RESULT\n" "${id%%[,\}]*}" "$HOST_NAME"; esac
done"#;
const RESULT: &str = concat!(
    r#"{"jsonrpc":"2.0","id":%s,"result":{"content":[{"type":"text","text":"%s"}],"protocolVersion":"2025-11-25","#,
    r#""tools":[{"name":"host","inputSchema":{"type":"object"}}],"capabilities":{"tools":{}},"#,
    r#""serverInfo":{"name":"host","version":"1"}}}"#
);

fn member(mark: &str) -> Route {
    Route::command(&["sh", "-c", SERVER].map(str::to_owned))
        .toml("stateless", "true")
        .pass_env("HOST_NAME")
        .env(&[("RESULT", RESULT), (marked::VARIABLE, mark)])
}

async fn start(files: Route, git: Route) -> Cluster {
    start_with(&[Route::merge(&[("/files", "files_"), ("/git", "git_")]), files.at("/files"), git.at("/git")])
        .await
}

async fn start_with(routes: &[Route]) -> Cluster {
    let name_host = |plan: Plan, name| plan.wrapper(name, vec!["env".into(), format!("HOST_NAME={name}")]);
    NODES.into_iter().fold(Plan::nodes(3).routes(routes), name_host).start().await.unwrap()
}

async fn host(cluster: &Cluster, session: &Session, member: &str) -> String {
    let text = session.call(&cluster.url("a"), 1, &format!("{member}_host"), json!({})).await.unwrap();
    assert!(NODES.contains(&text.as_str()), "{text}");
    text
}

/// Opens sessions, and starts only their first member.
async fn open_sessions(cluster: &Cluster, count: usize) -> Vec<Session> {
    let (mut sessions, mut hosts) = (Vec::new(), BTreeSet::new());
    for _ in 0..count {
        let session = Session::open(&cluster.url("a")).await.unwrap();
        hosts.insert(host(cluster, &session, "files").await);
        sessions.push(session);
    }
    assert!(hosts.len() > 1, "the sessions are spread");
    sessions
}

async fn assert_together(cluster: &Cluster, sessions: &[Session]) {
    for session in sessions.iter().rev() {
        let hosts = [host(cluster, session, "git").await, host(cluster, session, "files").await];
        let owner = cluster.owner("a", &session.id).await.unwrap();
        assert_eq!(hosts, [owner.as_str(); 2]);
    }
}

async fn separations(cluster: &Cluster) -> f64 {
    cluster.metric_total("ringway_member_events_total", &[("event", "separated")]).await.unwrap()
}

#[tokio::test]
async fn members_stay_together_through_drains_and_crashes() {
    let mark = marked::new("together");
    let mut cluster = start(member(&mark), member(&mark)).await;
    let sessions = open_sessions(&cluster, 12).await;
    // The other sessions open their second member after a move.
    assert_together(&cluster, &sessions[..6]).await;
    for (name, drains) in [("a", true), ("b", false)] {
        if drains {
            assert!(cluster.drain(name, TIMEOUT).await.unwrap().success());
        } else {
            cluster.kill_and_detect(name).await.unwrap();
        }
        cluster.join(name).await.unwrap();
        assert_together(&cluster, &sessions).await;
    }
    assert_eq!(separations(&cluster).await, 0.0);
}

#[tokio::test]
async fn idle_members_wait_for_a_busy_one_in_a_drain() {
    let member = member(&marked::new("waiting")).toml("sandbox", "false");
    let routes = [
        Route::merge(&[("/files", "files_"), ("/git", "git_"), ("/late", "late_")]),
        member.clone().at("/files"),
        member.clone().at("/git"),
        member.at("/late"),
    ];
    let cluster = start_with(&routes).await;
    let session = open_owned_by(&cluster, "b", "/mcp").await;
    let unused = open_owned_by(&cluster, "b", "/mcp").await;
    assert_eq!(host(&cluster, &session, "files").await, "b");

    let (url, gate) = (cluster.url("a"), places::scratch("gate").unwrap().join("closed"));
    let (busy, ()) = tokio::join!(session.call(&url, 2, "git_host", json!({ "gate": gate })), async {
        wait_until("the call runs", TIMEOUT, async || gate.exists()).await;
        cluster.begin_drain("b", TIMEOUT * 10).await.unwrap();
        let has_moved = async || cluster.owner("a", &unused.id).await.is_ok_and(|owner| owner != "b");
        wait_until("idle sessions have moved", TIMEOUT, has_moved).await;
        for member in ["files", "late"] {
            assert_eq!(host(&cluster, &session, member).await, "b", "{member}");
        }
        std::fs::remove_file(&gate).unwrap();
    });
    assert_eq!(busy.unwrap(), "b");

    wait_until("the members have moved", TIMEOUT, async || host(&cluster, &session, "git").await != "b")
        .await;
    let heir = host(&cluster, &session, "git").await;
    for member in ["files", "late"] {
        assert_eq!(host(&cluster, &session, member).await, heir, "{member}");
    }
}

#[tokio::test]
async fn members_wake_at_their_sessions_owner() {
    let mark = marked::new("sleeper");
    let sleeper = member(&mark).text("sleep_after", "1s");
    let cluster = start(sleeper.clone(), sleeper).await;
    let sessions = open_sessions(&cluster, 9).await;
    assert_together(&cluster, &sessions).await;
    wait_until("all members sleep", TIMEOUT, async || marked::all(&mark).is_empty()).await;
    assert_together(&cluster, &sessions).await;
}

/// Takes the only place of `/git` at `node`. A node that is above its share gets a session only once its peers are full.
async fn fill_git_route(cluster: &Cluster, node: &str) {
    let url = cluster.node(node).url("/git");
    let mut elsewhere = Vec::new();
    loop {
        let session = Session::open(&url).await.unwrap();
        if session.call(&url, 1, "host", json!({})).await.unwrap() == node {
            break;
        }
        elsewhere.push(session);
        assert!(elsewhere.len() < NODES.len());
    }
    for session in elsewhere {
        assert!(session.delete(&url).await.unwrap().status < 300);
    }
}

#[tokio::test]
async fn full_node_reports_a_separated_member() {
    let mark = marked::new("separated");
    let cluster = start(member(&mark), member(&mark).number("max_sessions", 1)).await;
    wait_until("the lists are prefetched", TIMEOUT, async || marked::all(&mark).is_empty()).await;
    let session = Session::open(&cluster.url("a")).await.unwrap();
    let owner = cluster.owner("a", &session.id).await.unwrap();

    fill_git_route(&cluster, &owner).await;
    assert_eq!(host(&cluster, &session, "files").await, owner);
    assert_ne!(host(&cluster, &session, "git").await, owner);
    cluster.wait_for_log(&owner, "may not see the other members' files").await;
    assert_eq!(separations(&cluster).await, 1.0);
}
