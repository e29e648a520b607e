//! The configuration changes while clients are served.

use std::time::Duration;

use cluster_tests::real::cluster::{Cluster, Plan};
use cluster_tests::real::http;
use cluster_tests::real::mcp::{POST_HEADERS, Session, initialize};
use cluster_tests::real::route::Route;
use cluster_tests::real::upstream::{self, Upstream};
use cluster_tests::real::wait::{wait_for, wait_until};
use serde_json::json;
use tokio::sync::watch;
use tokio::task::JoinHandle;

/// A file is looked at every second, and used if two looks in a row find the same; the rest is for a busy machine.
const TAKEN: Duration = Duration::from_secs(30);

/// A session that counts on, at one node after the other, until it is told to stop. At another server it begins at 1.
struct Counting {
    counted: JoinHandle<(u64, u32)>,
    goes_on: watch::Sender<()>,
}

impl Counting {
    fn begin(session: &Session, urls: Vec<String>) -> Counting {
        let (goes_on, stopped) = watch::channel(());
        let session = session.clone();
        let counted = tokio::spawn(async move {
            let (mut count, mut servers) = (0, 0);
            for n in 1.. {
                if stopped.has_changed().is_err() {
                    return (n - 1, servers);
                }
                let url = &urls[n as usize % urls.len()];
                let counted = session.count(url, n + 1).await.unwrap();
                assert!(counted == count + 1 || counted == 1, "{counted} after {count} at {url}");
                servers += u32::from(counted == 1);
                count = counted;
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            unreachable!("it does not count that far")
        });
        Counting { counted, goes_on }
    }

    /// Returns how many servers it has had.
    async fn end(self) -> u32 {
        drop(self.goes_on);
        let (calls, servers) = self.counted.await.expect("no call has failed");
        assert!(calls > 20);
        servers
    }
}

fn one(upstream: &Upstream) -> Route {
    Route::upstreams(std::slice::from_ref(&upstream.url))
}

/// Which process answers a session.
async fn served_by(session: &Session, url: &str) -> String {
    let answer = session.call(url, 900, "whoami", json!({})).await.unwrap();
    answer.split(':').next().expect("PID:SESSION").to_owned()
}

/// The status of an `initialize`.
async fn opens(url: &str) -> u16 {
    http::request("POST", url, &POST_HEADERS, initialize(1).to_string()).await.unwrap().status
}

/// Writes a file, and waits until every node has said that of it.
async fn change(cluster: &Cluster, toml: &str, outcome: &str) {
    let said = async |name: &str| cluster.metric(name, "ringway_events_total", &[("kind", outcome)]).await;
    let mut before = Vec::new();
    for name in cluster.names() {
        before.push((name.clone(), said(&name).await.unwrap()));
    }
    cluster.write_config(toml).unwrap();
    wait_for(&format!("all nodes have {outcome} it"), TAKEN, async || {
        for (name, before) in &before {
            anyhow::ensure!(said(name).await? > *before, "{name} has not");
        }
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn routes_and_upstreams_change_while_calls_run() {
    let [first, second] = [Upstream::fixture().await.unwrap(), Upstream::fixture().await.unwrap()];
    let cluster = Plan::nodes(2).routes(&[one(&first)]).start().await.unwrap();
    let urls = cluster.urls();
    let old = Session::open(&urls[0]).await.unwrap();
    let at_first = served_by(&old, &urls[1]).await;
    let counting = Counting::begin(&old, urls.clone());

    // Another upstream, and another route. The file is as Windows saves it.
    let both = format!("{}{}", one(&second), one(&second).at("/more"));
    change(&cluster, &format!("\u{feff}{}", both.replace('\n', "\r\n")), "reloaded").await;
    let new = Session::open(&urls[1]).await.unwrap();
    let at_second = served_by(&new, &urls[0]).await;
    assert_ne!(at_first, at_second);
    let more = cluster.node("a").url("/more");
    assert_eq!(served_by(&Session::open(&more).await.unwrap(), &more).await, at_second);
    // The session of the upstream that is gone from the file begins anew at the other, under its id.
    assert_eq!(served_by(&old, &urls[0]).await, at_second);

    // A file with mistakes changes nothing, and is named with its lines.
    change(&cluster, &format!("{both}max_sessions = \"many\"\nupstraem = \"x\"\n"), "refused").await;
    let log = cluster.node("b").process.log();
    assert!(log.contains("line=7") && log.contains("line=8") && log.contains("upstraem"), "{log}");
    assert_eq!((opens(&urls[0]).await, opens(&more).await), (200, 200));
    for name in cluster.names() {
        assert_eq!(cluster.metric(&name, "ringway_config_refused_total", &[]).await.unwrap(), 1.0);
    }

    // A route that has left the file serves the sessions that it has, and is there again when it comes back.
    change(&cluster, &one(&second).at("/more").to_string(), "reloaded").await;
    assert_eq!((opens(&urls[0]).await, opens(&urls[1]).await, opens(&more).await), (404, 404, 200));
    assert_eq!(served_by(&old, &urls[1]).await, at_second);
    assert_eq!(served_by(&new, &urls[0]).await, at_second);
    change(&cluster, &one(&first).to_string(), "reloaded").await;
    assert_eq!(served_by(&new, &urls[1]).await, at_first);
    assert_eq!((opens(&urls[0]).await, opens(&more).await), (200, 404));
    assert_eq!(served_by(&old, &urls[0]).await, at_first);
    assert_eq!(counting.end().await, 3);
}

#[tokio::test]
async fn limits_and_the_log_change_and_what_can_t_is_named() {
    let upstream = Upstream::fixture().await.unwrap();
    let route = one(&upstream).number("max_sessions", 1);
    let mut cluster = Plan::nodes(0).routes(std::slice::from_ref(&route)).start().await.unwrap();
    cluster.add("a", &[]).await.unwrap();
    let url = cluster.url("a");
    wait_until("a session opens", TAKEN, async || Session::open(&url).await.is_ok()).await;
    assert!(Session::open(&url).await.is_err(), "there is one");

    let wider = one(&upstream).number("max_sessions", 2);
    let head = "log = \"Warning\"\nlog_format = \"json\"\ncluster = \"other\"\n";
    cluster.write_config(&format!("{head}{wider}")).unwrap();
    cluster.node("a").process.signal(libc::SIGHUP).unwrap();
    wait_for("the limit is another", TAKEN, async || Session::open(&url).await).await;
    let log = cluster.node("a").process.log();
    let warning = log.lines().find(|line| line.contains("restart this node to apply: cluster"));
    let warning: serde_json::Value = serde_json::from_str(warning.expect(&log)).expect("a line of JSON");
    assert_eq!((&warning["in_use"], &warning["in_file"]), (&json!("ringway"), &json!("other")));
    assert!(!log.contains("reloaded"), "the log is for warnings now: {log}");

    // Sessions that there are go by the new settings, too.
    change(&cluster, &wider.text("idle_timeout", "1s").to_string(), "reloaded").await;
    let sessions = async || cluster.metric("a", "ringway_sessions", &[]).await.unwrap();
    wait_until("the sessions have expired", TAKEN, async || sessions().await == 0.0).await;
}

#[tokio::test]
async fn a_node_without_a_file_goes_on_after_sighup() {
    let upstream = Upstream::fixture().await.unwrap();
    let mut cluster = Cluster::start(1, &upstream::urls(std::slice::from_ref(&upstream))).await.unwrap();
    let session = Session::open(&cluster.url("a")).await.unwrap();
    cluster.node("a").process.signal(libc::SIGHUP).unwrap();
    wait_until("the log says why nothing happens", TAKEN, async || {
        cluster.node("a").process.log().contains("SIGHUP changes nothing")
    })
    .await;
    assert_eq!(session.count(&cluster.url("a"), 2).await.unwrap(), 1);
    let ended = cluster.terminate("a", TAKEN).await.unwrap();
    assert!(ended.success(), "{ended}");
}

#[tokio::test]
async fn emptied_file_is_refused_and_new_rules_are_announced() {
    let server = Upstream::fixture().await.unwrap();
    let cluster = Plan::nodes(1).routes(&[one(&server)]).start().await.unwrap();
    let url = cluster.url("a");
    change(&cluster, "\u{feff}# generated\r\n", "refused").await;
    let mut stream = Session::open(&url).await.unwrap().listen(&url).await.unwrap();
    let rules = r#"[{ name = "*" }, { name = "count", calls_per_minute = 1 }]"#;
    change(&cluster, &one(&server).toml("tools", rules).to_string(), "reloaded").await;
    assert_eq!(stream.message(TAKEN).await.unwrap().unwrap()["method"], "notifications/tools/list_changed");
    wait_for("the log warns of the ineffective rule", TAKEN, async || {
        anyhow::ensure!(cluster.node("a").process.log().contains("rule 2 never applies"));
        Ok(())
    })
    .await;
}
