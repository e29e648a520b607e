//! A cluster is upgraded node by node while it serves, and rolled back: until all nodes have followed, those
//! of a release and those of the current version form one cluster, and take over each other's sessions.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use cluster_tests::real::binaries::ringway;
use cluster_tests::real::clients::Sdk;
use cluster_tests::real::cluster::{Cluster, Plan};
use cluster_tests::real::cpu::Cost;
use cluster_tests::real::http::Stream;
use cluster_tests::real::mcp::Session;
use cluster_tests::real::prepared;
use cluster_tests::real::route::Route;
use cluster_tests::real::upstream::{self, Upstream};
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::prepare::opened_at;
use super::rolling::Rolling;

/// What is expected to happen within a second; the rest is for a busy machine.
const SOON: Duration = Duration::from_secs(30);
/// Between two calls of a session.
const PACE: Duration = Duration::from_millis(150);
/// The version that this workspace's nodes say they are.
const TODAY: &str = env!("CARGO_PKG_VERSION");

#[tokio::test]
#[ignore = "needs other versions of Ringway, Node.js and Python"]
async fn three_nodes_are_upgraded_and_rolled_back_and_nobody_notices() {
    let _cpu = Cost::HalfCore.reserve().await;
    upgrade_three_nodes("0.1.0").await;
}

#[tokio::test]
#[ignore = "needs other versions of Ringway, Node.js and Python"]
async fn upgrades_from_0_2_0_and_rolls_back() {
    let _cpu = Cost::HalfCore.reserve().await;
    upgrade_three_nodes("0.2.0").await;
}

async fn upgrade_three_nodes(version: &str) {
    let release = prepared::ringway(version).unwrap();
    let (cluster, _upstreams) = cluster_of(3, &release).await;
    let names = cluster.names();
    let rolling = Rolling::begin(cluster, &names, &Sdk::ALL, 6, PACE).await;
    let today = ringway().await.unwrap();
    upgrade_and_roll_back(rolling, &names, (&release, &today), true).await;
}

/// That version adds a field and a variant to every message, fields to records and ids, and messages.
#[tokio::test]
#[ignore = "needs other versions of Ringway, Node.js and Python"]
async fn three_nodes_are_upgraded_to_a_made_up_next_version_and_back() {
    let _cpu = Cost::HalfCore.reserve().await;
    let today = ringway().await.unwrap();
    let (cluster, _upstreams) = cluster_of(3, &today).await;
    let names = cluster.names();
    let rolling = Rolling::begin(cluster, &names, &Sdk::ALL, 6, PACE).await;
    let cluster =
        upgrade_and_roll_back(rolling, &names, (&today, &prepared::ringway("made-up-next").unwrap()), true)
            .await;
    for name in names {
        let log = cluster.node(&name).process.log();
        assert!(!log.contains("ERROR"), "{log}");
    }
}

/// Of more than seven nodes of 0.1.0 some can't reach others' sessions, so clients come in at today's nodes only.
#[tokio::test]
#[ignore = "needs other versions of Ringway, Node.js and Python"]
async fn nine_nodes_are_upgraded_and_rolled_back_and_nobody_at_the_new_ones_notices() {
    let _cpu = Cost::Core.reserve().await;
    let first = prepared::ringway("0.1.0").unwrap();
    let (mut cluster, _upstreams) = cluster_of(9, &first).await;
    cluster.start_with(ringway().await.unwrap());
    cluster.terminate("a", SOON).await.unwrap();
    cluster.join("a").await.unwrap();
    let names = cluster.names();
    let (upgraded, others) = names.split_at(1);
    let rolling = Rolling::begin(cluster, upgraded, &Sdk::ALL, 4, 2 * PACE).await;
    let today = ringway().await.unwrap();
    upgrade_and_roll_back(rolling, others, (&first, &today), false).await;
}

#[tokio::test]
#[ignore = "needs other versions of Ringway"]
async fn nodes_of_today_take_over_from_one_of_0_1_0() {
    let _cpu = Cost::HalfCore.reserve().await;
    let first = prepared::ringway("0.1.0").unwrap();
    take_over("0.1.0", &first, &ringway().await.unwrap()).await;
}

#[tokio::test]
#[ignore = "needs other versions of Ringway"]
async fn nodes_of_0_1_0_take_over_from_one_of_today() {
    let _cpu = Cost::HalfCore.reserve().await;
    let first = prepared::ringway("0.1.0").unwrap();
    take_over("0.1.0", &ringway().await.unwrap(), &first).await;
}

#[tokio::test]
#[ignore = "needs other versions of Ringway"]
async fn takeovers_work_with_0_2_0() {
    let _cpu = Cost::HalfCore.reserve().await;
    let second = prepared::ringway("0.2.0").unwrap();
    let today = ringway().await.unwrap();
    take_over("0.2.0", &second, &today).await;
    take_over("0.2.0", &today, &second).await;
}

#[tokio::test]
#[ignore = "needs other versions of Ringway"]
async fn a_node_of_0_1_0_reaches_the_sessions_of_all_todays_nodes_however_many() {
    let _cpu = Cost::Core.reserve().await;
    let first = prepared::ringway("0.1.0").unwrap();
    let upstreams = Upstream::several(1, Upstream::fixture).await.unwrap();
    let plan = Plan::nodes(1).upstreams(&upstream::urls(&upstreams)).program(first);
    let mut cluster = plan.start().await.unwrap();
    cluster.start_with(ringway().await.unwrap());
    for name in ["b", "c", "d", "e", "f", "g", "h", "i"] {
        cluster.add(name, &[]).await.unwrap();
    }
    cluster.settled().await.unwrap();
    for name in cluster.names() {
        let session = opened_at(&cluster, &name, "/mcp").await;
        assert_eq!(session.count(&cluster.url("a"), 1).await.unwrap(), 1, "a session of {name}");
    }
}

/// That many nodes of a program, and the servers that they stand in front of.
async fn cluster_of(nodes: usize, program: &Path) -> (Cluster, Vec<Upstream>) {
    let upstreams = Upstream::several(2, Upstream::fixture).await.unwrap();
    let plan = Plan::nodes(nodes).upstreams(&upstream::urls(&upstreams)).program(program.to_owned());
    (plan.start().await.unwrap(), upstreams)
}

/// Replaces these nodes one by one with those of a later program, and then with those of the earlier one again, to which
/// clients come or not.
async fn upgrade_and_roll_back(
    mut rolling: Rolling,
    names: &[String],
    (earlier, later): (&Path, &Path),
    are_entries: bool,
) -> Cluster {
    let before = versions(&rolling.cluster).await;
    let url = rolling.balancer.url("/mcp");
    let listening: Vec<_> = (0..3).map(|_| Listening::begin(url.clone())).collect();
    rolling.cluster.start_with(later.to_owned());
    for name in names {
        // Half a second after it has begun to leave, a node of 0.1.0 reaches no session of the others any more.
        rolling.turn_away(name);
        rolling.replace(name, true).await;
    }
    let after = versions(&rolling.cluster).await;
    assert!(after.len() == 1 && after != before, "{before:?}, then {after:?}");
    rolling.cluster.start_with(earlier.to_owned());
    for name in names {
        rolling.replace(name, are_entries).await;
    }
    for listening in listening {
        // Only where its entry has left.
        assert_eq!(listening.end().await > 0, names.len() == rolling.cluster.names().len());
    }
    rolling.end().await
}

/// The versions of the running nodes, as one of them knows them.
async fn versions(cluster: &Cluster) -> Vec<String> {
    let members = cluster.admin_json(&cluster.names()[0], "/v1/members").await.unwrap();
    let active = members["members"].as_array().unwrap().iter().filter(|member| member["phase"] == "active");
    let versions: BTreeSet<_> = active.map(|member| member["version"].as_str().unwrap().to_owned()).collect();
    versions.into_iter().collect()
}

/// A client that has its server say one number after the other on its event stream, and comes back wherever that ends.
struct Listening {
    heard: JoinHandle<(u64, usize)>,
    /// It listens until this is dropped.
    goes_on: watch::Sender<()>,
}

impl Listening {
    fn begin(url: String) -> Listening {
        let (goes_on, stopped) = watch::channel(());
        let heard = tokio::spawn(async move {
            let session = Session::open(&url).await.unwrap();
            let mut stream = session.listen(&url).await.unwrap();
            let (mut last, mut returns) = (String::new(), 0);
            for n in 1.. {
                if stopped.has_changed().is_err() {
                    return (n - 1, returns);
                }
                let said = session.call(&url, n, "announce", json!({"n": n})).await.unwrap();
                assert_eq!(said, "Announced");
                loop {
                    let Some(event) = stream.event(SOON).await.unwrap() else {
                        stream = session.resume(&url, &last).await.unwrap();
                        assert_eq!(stream.status, 200, "after {last}");
                        returns += 1;
                        continue;
                    };
                    last = event.id.unwrap_or(last);
                    if !event.data.is_empty() {
                        let message: Value = serde_json::from_str(&event.data).unwrap();
                        assert_eq!(message["params"]["data"]["announced"], n, "lost, or twice");
                        break;
                    }
                }
                tokio::time::sleep(PACE).await;
            }
            unreachable!("it does not count that far")
        });
        Listening { heard, goes_on }
    }

    /// Gives how often it had to come back.
    async fn end(self) -> usize {
        drop(self.goes_on);
        let (heard, returns) = self.heard.await.expect("nothing was lost");
        println!("{heard} events were heard on {} streams", returns + 1);
        assert!(heard > 20, "{heard}");
        returns
    }
}

/// A node of one version is killed beside two of another. Some of its sessions live at a server that stays, others at one
/// that dies with the node and have to begin anew at another.
async fn take_over(release: &str, killed: &Path, others: &Path) {
    let shared = Upstream::fixture().await.unwrap();
    let route = Route::upstreams(std::slice::from_ref(&shared.url)).at("/shared");
    let mut cluster = Plan::nodes(0).routes(&[route]).start().await.unwrap();
    let mut own = BTreeMap::new();
    for (name, program) in [("a", killed), ("b", others), ("c", others)] {
        let server = Upstream::fixture().await.unwrap();
        cluster.start_with(PathBuf::from(program));
        cluster.add(name, &["--upstream", &server.url]).await.unwrap();
        own.insert(name, server);
    }
    cluster.settled().await.unwrap();
    assert_eq!(versions(&cluster).await, [release, TODAY]);

    let mut kept = Vec::new();
    for path in ["/shared", "/mcp", "/shared", "/mcp", "/shared", "/mcp"] {
        kept.push(Kept::open(&cluster, path).await);
    }
    cluster.kill_noticed("a").await.unwrap();
    own.remove("a").unwrap().process.kill().await.unwrap();
    for kept in &mut kept {
        let counted = if kept.path == "/shared" { 3 } else { 1 };
        for (counted, name) in (counted..).zip(["b", "c"]) {
            let url = cluster.node(name).url(kept.path);
            assert_eq!(kept.count(&url).await, (counted, false), "{} at {name}", kept.path);
        }
    }
    let anew = [("how", "reinitialize"), ("outcome", "served")];
    assert_eq!(cluster.metric_of_all("ringway_takeovers_total", &anew).await.unwrap(), 3.0);
}

/// A session of node `a` whose client listens at `b`, watches the counter, and wants no logs of the level `info`.
struct Kept {
    path: &'static str,
    session: Session,
    stream: Stream,
}

impl Kept {
    async fn open(cluster: &Cluster, path: &'static str) -> Kept {
        let session = opened_at(cluster, "a", path).await;
        let entry = cluster.node("b").url(path);
        let stream = session.listen(&entry).await.unwrap();
        let mut kept = Kept { path, session, stream };
        kept.wish(&entry, "resources/subscribe", json!({"uri": "test://watched-resource"})).await;
        assert_eq!(kept.count(&entry).await, (1, true), "a server that was told nothing logs");
        kept.wish(&entry, "logging/setLevel", json!({"level": "warning"})).await;
        assert_eq!(kept.count(&entry).await, (2, false));
        kept
    }

    /// What the server has to remember.
    async fn wish(&self, url: &str, method: &str, params: Value) {
        let wish = json!({"jsonrpc": "2.0", "id": 7, "method": method, "params": params});
        let reply = self.session.post(url, &wish).await.unwrap().reply().unwrap();
        assert!(reply.get("result").is_some(), "{reply}");
    }

    /// The counter, once the stream has told that it has changed, and whether the server has logged before.
    async fn count(&mut self, url: &str) -> (u64, bool) {
        self.session.call(url, 8, "test_tool_with_logging", json!({})).await.unwrap();
        let counted = self.session.count(url, 9).await.unwrap();
        let mut has_logged = false;
        loop {
            let message = self.stream.message(SOON).await.unwrap().expect("the stream ends");
            match message["method"].as_str() {
                Some("notifications/resources/updated") => return (counted, has_logged),
                Some("notifications/message") => has_logged |= message["params"]["logger"] != "ringway",
                // Whose server has begun anew is told that everything may have changed.
                Some(method) if method.ends_with("/list_changed") => {}
                _ => panic!("{message}"),
            }
        }
    }
}
