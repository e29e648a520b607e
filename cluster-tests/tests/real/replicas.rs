//! One of several replicas is gone, hangs, fails or has restarted: its sessions continue or end according to
//! their route, and new ones are opened at the others.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use cluster_tests::real::cluster::{Cluster, Plan};
use cluster_tests::real::http;
use cluster_tests::real::mcp::{POST_HEADERS, Session, call, initialize};
use cluster_tests::real::route::Route;
use cluster_tests::real::upstream::{Upstream, urls};
use cluster_tests::real::wait::wait_for;
use serde_json::{Value, json};

use super::prepare::{Parts, counting_cluster};
use super::upstreams::{answer, cluster_over, mcp_answer, over_both_versions, server};

/// A replica is taken for gone after 5 s of refused connections; the rest is for a busy machine.
const DECIDED: Duration = Duration::from_secs(20);
/// SDK clients give up after this time.
const PATIENCE: Duration = Duration::from_secs(30);

#[tokio::test]
async fn sessions_of_a_replica_that_is_gone_go_on_at_another() {
    let Parts { cluster, mut upstreams } = counting_cluster(2, 2).await;
    let sessions = opened(&cluster, 6).await;
    for session in &sessions {
        assert_eq!(session.count(&cluster.url("a"), 1).await.unwrap(), 1);
    }
    upstreams[0].process.kill().await.unwrap();
    let mut renewed = 0;
    for (number, session) in sessions.iter().enumerate() {
        let url = cluster.url(["a", "b"][number % 2]);
        // It waits until it is decided, and no client hears of an error.
        let counted = tokio::time::timeout(DECIDED, session.count(&url, 2)).await.expect("in time").unwrap();
        assert!((1..=2).contains(&counted), "{counted}");
        renewed += usize::from(counted == 1);
        assert_eq!(session.count(&url, 3).await.unwrap(), counted + 1, "it stays there");
    }
    assert!((1..6).contains(&renewed), "{renewed} of 6 lived at the replica that is gone");
}

#[tokio::test]
async fn sessions_of_a_replica_that_is_gone_end_where_the_route_says_so() {
    let mut replicas = Upstream::several(2, Upstream::fixture).await.unwrap();
    let route = Route::upstreams(&urls(&replicas)).text("on_loss", "expire");
    let cluster = Plan::nodes(2).routes(&[route]).start().await.unwrap();
    let sessions = opened(&cluster, 4).await;
    replicas[1].process.kill().await.unwrap();
    let mut ended = 0;
    for session in &sessions {
        let (url, count) = (cluster.url("b"), call(2, "count", json!({})));
        let told = tokio::time::timeout(DECIDED, session.post(&url, &count)).await.expect("in time").unwrap();
        assert!([200, 404].contains(&told.status), "{}", told.text());
        assert!(told.status == 404 || told.reply().unwrap()["error"].is_null(), "{}", told.text());
        ended += usize::from(told.status == 404);
    }
    assert!((1..4).contains(&ended), "{ended} of 4 lived at the replica that is gone");
}

async fn a_restarted_replica_has_forgotten_its_sessions_and_their_clients_do_not_notice(version: &str) {
    let mut replica = Upstream::fixture().await.unwrap();
    let cluster = cluster_over(version, 2, std::slice::from_ref(&replica.url)).await.unwrap();
    let [session, listened, deleted, also_deleted] = &opened(&cluster, 4).await[..] else { panic!("four") };
    assert_eq!(session.count(&cluster.url("a"), 1).await.unwrap(), 1);
    let address = replica.address().unwrap().to_string();
    replica.process.kill().await.unwrap();
    // Ended while there is nobody to tell, and after that one has forgotten it.
    assert_eq!(deleted.delete(&cluster.url("a")).await.unwrap().status, 200);
    // One is called before it is back.
    let (calling, url) = (session.clone(), cluster.url("b"));
    let early = tokio::spawn(async move { calling.count(&url, 2).await });
    let _replica = Upstream::fixture_at(&[], &address).await.unwrap();
    assert_eq!(early.await.unwrap().unwrap(), 1, "a new server counts from 1");
    assert_eq!(session.count(&cluster.url("a"), 3).await.unwrap(), 2);
    assert_eq!(listened.listen(&cluster.url("b")).await.unwrap().status, 200);
    assert_eq!(also_deleted.delete(&cluster.url("b")).await.unwrap().status, 200);
    for gone in [deleted, also_deleted] {
        let told = gone.post(&cluster.url("a"), &call(4, "count", json!({}))).await.unwrap();
        assert_eq!(told.status, 404, "what was deleted does not begin anew: {}", told.text());
    }
}

async fn a_server_that_keeps_no_session_is_not_asked_for_one_again_and_again(version: &str) {
    // It forgets each session after one call.
    let (begun, is_known) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicBool::new(false)));
    let counted = begun.clone();
    let url = server(move |request| {
        let message: Value = serde_json::from_slice(request.body()).unwrap_or_default();
        let forgotten = match message["method"].as_str() {
            Some("initialize") => {
                counted.fetch_add(1, Ordering::Relaxed);
                is_known.store(true, Ordering::Relaxed);
                false
            }
            Some("tools/call") => !is_known.swap(false, Ordering::Relaxed),
            _ => !is_known.load(Ordering::Relaxed),
        };
        let told = if forgotten { answer(404, "unknown") } else { mcp_answer(&request) };
        async { told }
    })
    .await;
    let cluster = cluster_over(version, 1, &[format!("{url}/mcp")]).await.unwrap();
    let session = Session::open(&cluster.url("a")).await.unwrap();
    for number in 1.. {
        let told = session.post(&cluster.url("a"), &call(number, "count", json!({}))).await.unwrap();
        if told.status == 404 {
            break; // so that its client knows, after some
        }
        assert!(told.status == 200 && number < 20, "{number}: {}", told.text());
    }
    assert!((2..20).contains(&begun.load(Ordering::Relaxed)), "{begun:?}");
}

#[tokio::test]
async fn a_replica_that_hangs_gets_no_new_sessions_until_it_answers_again() {
    let Parts { cluster, upstreams } = counting_cluster(2, 2).await;
    upstreams[0].process.freeze().unwrap();
    for wave in 0..2 {
        let opening: Vec<_> =
            (0..8).map(|number| tokio::spawn(open(cluster.url(["a", "b"][number % 2])))).collect();
        for session in opening {
            let session = session.await.unwrap();
            assert_eq!(session.count(&cluster.url("a"), 1).await.unwrap(), 1, "wave {wave}");
        }
    }
    upstreams[0].process.thaw().unwrap();
    let back = format!("{}:", upstreams[0].process.pid());
    wait_for("it has its share again", Duration::from_secs(40), async || {
        let session = Session::open(&cluster.url("a")).await?;
        let whoami = session.call(&cluster.url("a"), 1, "whoami", json!({})).await?;
        anyhow::ensure!(whoami.starts_with(&back), "{whoami}");
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn a_node_whose_own_server_hangs_has_its_sessions_opened_by_others() {
    let mut servers = Vec::new();
    let mut cluster = Plan::nodes(0).start().await.unwrap();
    for name in ["a", "b", "c"] {
        let server = Upstream::fixture().await.unwrap();
        cluster.add(name, &["--upstream", &server.url]).await.unwrap();
        servers.push(server);
    }
    cluster.settled().await.unwrap();
    servers[0].process.freeze().unwrap();
    for _ in 0..3 {
        let opening: Vec<_> = cluster.urls().into_iter().map(|url| tokio::spawn(open(url))).collect();
        for session in opening {
            let session = session.await.unwrap();
            assert_eq!(session.count(&cluster.url("a"), 1).await.unwrap(), 1);
        }
    }
}

#[tokio::test]
async fn a_slow_server_opens_sessions_where_no_other_does() {
    // Longer than one is waited for alone, and than a node is.
    const SLOW: Duration = Duration::from_secs(12);
    let url = server(async |request| {
        let message: Value = serde_json::from_slice(request.body()).unwrap_or_default();
        if message["method"] == "initialize" {
            tokio::time::sleep(SLOW).await;
        }
        mcp_answer(&request)
    })
    .await;
    let cluster = Cluster::start(2, &[format!("{url}/mcp")]).await.unwrap();
    let first = tokio::spawn(open(cluster.url("a")));
    wait_for("it is known to be slow", SLOW, async || {
        anyhow::ensure!(cluster.node("a").process.log().contains("no answer to initialize"));
        Ok(())
    })
    .await;
    open(cluster.url("a")).await;
    first.await.unwrap();
}

async fn a_replica_that_fails_to_open_a_session_is_passed_over_and_nothing_has_run(version: &str) {
    let broken = format!("{}/mcp", server(async |_| answer(500, "out of order")).await);
    let good = Upstream::fixture().await.unwrap();
    let cluster = cluster_over(version, 1, &[broken.clone(), good.url.clone()]).await.unwrap();
    for _ in 0..6 {
        open(cluster.url("a")).await;
    }
    let cluster = cluster_over(version, 2, &[broken]).await.unwrap();
    for url in cluster.urls() {
        let told = http::request("POST", &url, &POST_HEADERS, initialize(1).to_string()).await.unwrap();
        let data = json!({"reason": "upstream_status", "status": 500, "mayHaveRun": false});
        assert_eq!((told.status, &told.reply().unwrap()["error"]["data"]), (200, &data));
    }
}

/// A session, opened before its client would have given up.
async fn open(url: String) -> Session {
    tokio::time::timeout(PATIENCE, Session::open(&url)).await.expect("no client waits longer").unwrap()
}

/// Sessions opened one after the other through all nodes.
async fn opened(cluster: &Cluster, count: usize) -> Vec<Session> {
    let mut sessions = Vec::new();
    for url in cluster.urls().iter().cycle().take(count) {
        sessions.push(Session::open(url).await.unwrap());
    }
    sessions
}

over_both_versions!(
    a_restarted_replica_has_forgotten_its_sessions_and_their_clients_do_not_notice,
    a_server_that_keeps_no_session_is_not_asked_for_one_again_and_again,
    a_replica_that_fails_to_open_a_session_is_passed_over_and_nothing_has_run,
);
