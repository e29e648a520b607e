//! Servers over stdio that keep their state in files: a session's next child goes on with them.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use cluster_tests::real::cluster::{Cluster, Plan};
use cluster_tests::real::cpu::Cost;
use cluster_tests::real::http_sse::OldClient;
use cluster_tests::real::marked;
use cluster_tests::real::mcp::{Session, call, said};
use cluster_tests::real::places;
use cluster_tests::real::prepared::npm;
use cluster_tests::real::route::Route;
use cluster_tests::real::upstream;
use cluster_tests::real::wait::{wait_for, wait_until};
use serde_json::json;

use super::prepare::opened_at;

const SOON: Duration = Duration::from_secs(30);

/// A node whose children keep their state, and where.
async fn keeping(route: Route, env: &[(&str, &str)], more: &str) -> (Cluster, String, PathBuf) {
    let (mark, dir) = (marked::new("state"), places::scratch("state").unwrap());
    let all: Vec<_> = env.iter().copied().chain([(marked::VARIABLE, mark.as_str())]).collect();
    let route = route.toml("state", "true").env(&all);
    let config = format!("state_dir = {:?}\n{more}\n{route}", dir.to_str().unwrap());
    (Plan::nodes(1).config(config).start().await.unwrap(), mark, dir)
}

/// The sessions' folders below one that belongs to the test.
fn folders(dir: &Path) -> Vec<PathBuf> {
    let below =
        |folder: &Path| fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()).collect::<Vec<_>>();
    below(dir).iter().flat_map(|root| below(root)).filter(|path| path.is_dir()).collect()
}

#[tokio::test]
#[ignore = "needs Node.js"]
async fn what_a_server_keeps_in_its_folder_outlives_its_child_and_ends_with_its_session() {
    let _cpu = Cost::QuarterCore.reserve().await;
    let npm = npm("typescript").unwrap();
    let script = npm.module("@modelcontextprotocol/server-memory/dist/index.js");
    let command = ["node".to_owned(), script.to_str().unwrap().to_owned()];
    let route = Route::command(&command).text("sleep_after", "2s");
    let env = [("MEMORY_FILE_PATH", "{state}/graph.jsonl")];
    let (mut cluster, mark, dir) = keeping(route, &env, "").await;
    let url = cluster.url("a");
    let sessions = [Session::open(&url).await.unwrap(), Session::open(&url).await.unwrap()];
    for (session, name) in sessions.iter().zip(["Ann", "Bob"]) {
        let entities = json!({"entities": [{"name": name, "entityType": "person", "observations": []}]});
        session.call(&url, 2, "create_entities", entities).await.unwrap();
    }
    assert_eq!(folders(&dir).len(), 2);
    for round in 0..2 {
        if round == 0 {
            marked::kill_all(&mark);
        } // and then they sleep
        wait_until("its owner knows", SOON, async || {
            cluster.metric_of_all("ringway_children", &[]).await.is_ok_and(|children| children == 0.0)
        })
        .await;
        for (session, [own, others]) in sessions.iter().zip([["Ann", "Bob"], ["Bob", "Ann"]]) {
            let graph = session.call(&url, 3 + round, "read_graph", json!({})).await.unwrap();
            assert!(graph.contains(own) && !graph.contains(others), "{graph}");
        }
    }
    assert_eq!(sessions[0].delete(&url).await.unwrap().status, 200);
    wait_until("one folder is left", SOON, async || folders(&dir).len() == 1).await;
    assert!(cluster.terminate("a", SOON).await.unwrap().success());
    assert_eq!(fs::read_dir(&dir).unwrap().count(), 0, "a node leaves nothing");
}

#[tokio::test]
async fn an_idle_session_has_no_child_until_its_next_request_and_its_stream_stays() {
    let (command, mark) = (upstream::fixture_stdio().await.unwrap(), marked::new("sleep"));
    let route = Route::command(&command).text("sleep_after", "3s").text("on_loss", "expire");
    let cluster = Plan::nodes(2).routes(&[route.env(&[(marked::VARIABLE, &mark)])]).start().await.unwrap();
    let session = Session::open(&cluster.url("a")).await.unwrap();
    let mut stream = session.listen(&cluster.url("a")).await.unwrap();
    for round in 1..=2u64 {
        wait_until("its child is gone", SOON, async || marked::all(&mark).is_empty()).await;
        assert_eq!(cluster.metric_of_all("ringway_sessions_asleep", &[]).await.unwrap(), 1.0);
        let announce = call(round, "announce", json!({"n": round, "after_ms": 300}));
        let reply = session.post(&cluster.url("b"), &announce).await.unwrap().reply().unwrap();
        assert_eq!(said(&reply), Some("To be announced"), "{reply}");
        let message = stream.message(SOON).await.unwrap().expect("the stream stays");
        assert_eq!(message["params"]["data"]["announced"], round, "{message}");
        assert_eq!(marked::all(&mark).len(), 1);
        assert_eq!(cluster.metric_of_all("ringway_sessions_asleep", &[]).await.unwrap(), 0.0);
    }
    assert_eq!(session.delete(&cluster.url("b")).await.unwrap().status, 200);
    wait_until("its child is gone", SOON, async || marked::all(&mark).is_empty()).await;
}

#[tokio::test]
async fn sessions_that_sleep_go_to_other_nodes_without_waking_and_old_clients_notice_nothing() {
    let (command, mark) = (upstream::fixture_stdio().await.unwrap(), marked::new("sleep"));
    let route = Route::command(&command).text("sleep_after", "3s").env(&[(marked::VARIABLE, &mark)]);
    let mut cluster = Plan::nodes(3).routes(&[route]).start().await.unwrap();
    let session = opened_at(&cluster, "a", "/mcp").await;
    let mut stream = session.listen(&cluster.url("b")).await.unwrap();
    let base = format!("http://{}", cluster.listen("b"));
    let mut old = OldClient::open(&base).await.unwrap();
    assert_eq!(old.count(&base, 1).await.unwrap(), 1);
    wait_until("no child is left", SOON, async || marked::all(&mark).is_empty()).await;
    assert!(cluster.drain("a", SOON).await.unwrap().success());
    let asleep = async || cluster.metric_of_all("ringway_sessions_asleep", &[]).await.unwrap_or_default();
    wait_until("both sleep", SOON, async || asleep().await == 2.0).await;
    assert_eq!(marked::all(&mark).len(), 0);
    let announce = call(2, "announce", json!({"n": 7, "after_ms": 300}));
    session.post(&cluster.url("c"), &announce).await.unwrap().reply().unwrap();
    loop {
        let message = stream.message(SOON).await.unwrap().expect("the stream stays");
        if message["params"]["data"]["announced"] == 7 {
            break;
        }
    }
    assert_eq!(old.count(&base, 2).await.unwrap(), 1, "by another process");
}

#[tokio::test]
async fn a_session_whose_folder_is_too_long_ends() {
    let fixture = upstream::fixture_stdio().await.unwrap().remove(0);
    let (cluster, _, dir) = keeping(Route::command(&[fixture]), &[], "max_state_bytes = 1000000").await;
    let url = cluster.url("a");
    let [long, short] = [Session::open(&url).await.unwrap(), Session::open(&url).await.unwrap()];
    assert_eq!((long.count(&url, 1).await.unwrap(), short.count(&url, 1).await.unwrap()), (1, 1));
    let first = folders(&dir).into_iter().min().unwrap();
    fs::write(first.join("b"), vec![b'x'; 2_000_000]).unwrap();
    wait_for("it ends", SOON, async || {
        let answer = long.post(&url, &call(2, "count", json!({}))).await?;
        anyhow::ensure!(answer.status == 404, "{}: {}", answer.status, answer.text());
        Ok(())
    })
    .await;
    assert_eq!(short.count(&url, 2).await.unwrap(), 2);
    assert!(cluster.node("a").process.log().contains("max_state_bytes"));
}
