//! Tests rolling upgrades and rollbacks under load. Released and current nodes must form one cluster and take over each
//! other's sessions.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use cluster_tests::real::binaries::ringway;
use cluster_tests::real::{
    Cluster, Cost, Plan, Refusal, Route, Session, Stream, Upstream, prepared, upstream,
};
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::prepare::open_owned_by;
use super::rolling::RollingRestart;

/// For events that take under a second, with margin for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Delay between the calls of a session.
const PACE: Duration = Duration::from_millis(150);
const CURRENT_VERSION: &str = env!("CARGO_PKG_VERSION");

#[tokio::test]
#[ignore = "needs other versions of Ringway, Node.js and Python"]
async fn upgrades_from_0_8_0_and_rolls_back() {
    let _cpu = Cost::HalfCore.reserve().await;
    upgrade_and_roll_back(&prepared::ringway("0.8.0").unwrap(), &ringway().await.unwrap()).await;
}

/// The node `b` is killed between an upgraded node and one of 0.8.0: once in each version. Clients enter at the other
/// nodes, because no connection survives its entry node.
#[tokio::test]
#[ignore = "needs other versions of Ringway, Node.js and Python"]
async fn upgrades_from_0_8_0_and_rolls_back_despite_kills() {
    let _cpu = Cost::HalfCore.reserve().await;
    let release = prepared::ringway("0.8.0").unwrap();
    let (cluster, _upstreams) = start_cluster(&release).await;
    let mut rolling = RollingRestart::start(cluster, &["a", "c"].map(String::from), 8, PACE).await;

    for (program, version) in [(ringway().await.unwrap(), CURRENT_VERSION), (release, "0.8.0")] {
        rolling.cluster.set_program(program);
        rolling.replace("a").await;
        assert_eq!(versions(&rolling.cluster).await, ["0.8.0", CURRENT_VERSION]);

        rolling.kill_and_restart("b").await;
        rolling.replace("c").await;
        assert_eq!(versions(&rolling.cluster).await, [version]);
    }
    rolling.finish().await;
}

/// The synthetic version adds a field and a variant to every message, fields to records and ids, and new messages.
#[tokio::test]
#[ignore = "needs other versions of Ringway, Node.js and Python"]
async fn upgrades_to_synthetic_next_version_and_back() {
    let _cpu = Cost::HalfCore.reserve().await;
    let cluster = upgrade_and_roll_back(&ringway().await.unwrap(), &prepared::ringway("next").unwrap()).await;
    for name in cluster.names() {
        let log = cluster.node(&name).process.log();
        assert!(!log.contains("ERROR"), "{log}");
    }
}

#[tokio::test]
#[ignore = "needs other versions of Ringway"]
async fn takeovers_work_with_0_8_0() {
    let _cpu = Cost::HalfCore.reserve().await;
    let (release, current) = (prepared::ringway("0.8.0").unwrap(), ringway().await.unwrap());
    assert_takeover("0.8.0", &release, &current).await;
    assert_takeover("0.8.0", &current, &release).await;
}

async fn start_cluster(program: &Path) -> (Cluster, Vec<Upstream>) {
    let upstreams = Upstream::replicas(2, Upstream::fixture).await.unwrap();
    let plan =
        Plan::nodes(3).upstreams(&upstream::urls(&upstreams)).program(program.to_owned()).name_edition();
    (plan.start().await.unwrap(), upstreams)
}

/// Starts a cluster with `earlier`, and replaces its nodes one by one with `later`, then with `earlier` again.
async fn upgrade_and_roll_back(earlier: &Path, later: &Path) -> Cluster {
    let (cluster, _upstreams) = start_cluster(earlier).await;
    let names = cluster.names();
    let mut rolling = RollingRestart::start(cluster, &names, 6, PACE).await;
    let url = rolling.balancer.url("/mcp");
    let checkers: Vec<_> = (0..3).map(|_| StreamChecker::start(url.clone())).collect();

    for program in [later, earlier] {
        let before = versions(&rolling.cluster).await;
        rolling.cluster.set_program(program.to_owned());
        for name in &names {
            rolling.replace(name).await;
        }
        let after = versions(&rolling.cluster).await;
        assert!(after.len() == 1 && after != before, "{before:?}, then {after:?}");
    }

    for checker in checkers {
        assert!(checker.finish().await > 0, "a stream outlasted its entry node");
    }
    rolling.finish().await
}

/// Returns the distinct versions of the active nodes.
async fn versions(cluster: &Cluster) -> Vec<String> {
    let membership = cluster.admin_json(&cluster.names()[0], "/v1/members").await.unwrap();
    let active = membership["members"].as_array().unwrap().iter().filter(|node| node["phase"] == "active");
    let versions: BTreeSet<_> = active.map(|node| node["version"].as_str().unwrap().to_owned()).collect();
    versions.into_iter().collect()
}

/// A task that makes its server announce consecutive numbers, checks them on the GET stream, and resumes the stream
/// when it ends.
struct StreamChecker {
    received: JoinHandle<(u64, usize)>,
    /// Dropping this stops the task.
    running: watch::Sender<()>,
}

impl StreamChecker {
    fn start(url: String) -> StreamChecker {
        let (running, stopped) = watch::channel(());
        let received = tokio::spawn(async move {
            let session = Session::open(&url).await.unwrap();
            let mut stream = session.listen(&url).await.unwrap();
            let mut last = String::new();
            let mut returns = 0;
            for n in 1.. {
                if stopped.has_changed().is_err() {
                    return (n - 1, returns);
                }
                let result = session.call(&url, n, "announce", json!({"n": n})).await.unwrap();
                assert_eq!(result, "Announced");
                loop {
                    let Some(event) = stream.event(TIMEOUT).await.unwrap() else {
                        stream = session.resume(&url, &last).await.unwrap();
                        assert_eq!(stream.status, 200, "after {last}");
                        returns += 1;
                        continue;
                    };
                    last = event.id.unwrap_or(last);
                    if !event.data.is_empty() {
                        let message: Value = serde_json::from_str(&event.data).unwrap();
                        assert_eq!(
                            message["params"]["data"]["announced"], n,
                            "an event was lost or repeated"
                        );
                        break;
                    }
                }
                tokio::time::sleep(PACE).await;
            }
            unreachable!("it does not count that far")
        });
        StreamChecker { received, running }
    }

    /// Stops the task and returns the number of reconnects.
    async fn finish(self) -> usize {
        drop(self.running);
        let (received, returns) = self.received.await.expect("nothing was lost");
        println!("{received} events were heard on {} streams", returns + 1);
        assert!(received > 20, "{received}");
        returns
    }
}

/// Kills a node of one version next to two of another. Some of its sessions use a shared upstream; the others' upstream
/// dies too, so they must be reinitialized.
async fn assert_takeover(release: &str, killed: &Path, others: &Path) {
    let shared = Upstream::fixture().await.unwrap();
    let route = Route::upstream(&shared.url).at("/shared");
    let mut cluster = Plan::nodes(0).routes(&[route]).name_edition().start().await.unwrap();
    let mut own = BTreeMap::new();
    for (name, program) in [("a", killed), ("b", others), ("c", others)] {
        let server = Upstream::fixture().await.unwrap();
        cluster.set_program(PathBuf::from(program));
        cluster.add(name, &["--upstream", &server.url]).await.unwrap();
        own.insert(name, server);
    }
    cluster.settled().await.unwrap();
    assert_eq!(versions(&cluster).await, [release, CURRENT_VERSION]);

    let mut kept = Vec::new();
    for path in ["/shared", "/mcp", "/shared", "/mcp", "/shared", "/mcp"] {
        kept.push(SubscribedSession::open(&cluster, path).await);
    }
    cluster.kill_and_detect("a").await.unwrap();
    own.remove("a").unwrap().process.kill().await.unwrap();
    for kept in &mut kept {
        // A node of 0.8.0 runs the first call after a loss.
        if kept.path == "/mcp" && others == ringway().await.unwrap() {
            kept.session.expect_refusal(&cluster.url("b"), "count", Refusal::StateLost).await;
        }
        let counted = if kept.path == "/shared" { 3 } else { 1 };
        for (counted, name) in (counted..).zip(["b", "c"]) {
            let url = cluster.node(name).url(kept.path);
            assert_eq!(kept.count(&url).await, (counted, false), "{} at {name}", kept.path);
        }
    }
    let reinitialized = [("how", "reinitialize"), ("outcome", "served")];
    assert_eq!(cluster.metric_total("ringway_takeovers_total", &reinitialized).await.unwrap(), 3.0);
}

/// A session owned by node `a` with a GET stream at `b`, a subscription to the counter and the log level `warning`.
struct SubscribedSession {
    path: &'static str,
    session: Session,
    stream: Stream,
}

impl SubscribedSession {
    async fn open(cluster: &Cluster, path: &'static str) -> SubscribedSession {
        let session = open_owned_by(cluster, "a", path).await;
        let entry = cluster.node("b").url(path);
        let stream = session.listen(&entry).await.unwrap();
        let mut kept = SubscribedSession { path, session, stream };
        kept.configure(&entry, "resources/subscribe", json!({"uri": "test://watched-resource"})).await;
        assert_eq!(kept.count(&entry).await, (1, true), "a server logs by default");
        kept.configure(&entry, "logging/setLevel", json!({"level": "warning"})).await;
        assert_eq!(kept.count(&entry).await, (2, false));
        kept
    }

    /// Sends a request that sets session state at the server.
    async fn configure(&self, url: &str, method: &str, params: Value) {
        let request = json!({"jsonrpc": "2.0", "id": 7, "method": method, "params": params});
        let reply = self.session.post(url, &request).await.unwrap().reply().unwrap();
        assert!(reply.get("result").is_some(), "{reply}");
    }

    /// Calls `count` and waits for its notification. Returns the counter and whether the server sent log messages.
    async fn count(&mut self, url: &str) -> (u64, bool) {
        self.session.call(url, 8, "test_tool_with_logging", json!({})).await.unwrap();
        let counted = self.session.count(url, 9).await.unwrap();
        let mut has_logged = false;
        loop {
            let message = self.stream.message(TIMEOUT).await.unwrap().expect("the stream ends");
            match message["method"].as_str() {
                Some("notifications/resources/updated") if message["params"]["_meta"]["count"] == counted => {
                    return (counted, has_logged);
                }
                Some("notifications/message") => has_logged |= message["params"]["logger"] != "ringway",
                // Reinitialization reports the lists and the resource as changed.
                Some(method) if method.ends_with("/list_changed") || method.ends_with("/updated") => {}
                _ => panic!("{message}"),
            }
        }
    }
}
