//! Tests configuration reloads while clients are being served.

use std::time::Duration;

use cluster_tests::real::mcp::{self, initialize};
use cluster_tests::real::{Cluster, Plan, Route, Session, Upstream, wait_for, wait_until};
use serde_json::json;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::prepare::{HttpSetup, counting_cluster};

/// The file is polled every second and reloaded once two polls agree. The rest is margin for a busy machine.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(30);

/// A task that calls a session's counter through the nodes round robin. The count restarts at 1 on a new upstream.
struct CallLoop {
    counted: JoinHandle<(u64, u32)>,
    running: watch::Sender<()>,
}

impl CallLoop {
    fn start(session: &Session, urls: Vec<String>) -> CallLoop {
        let (running, stopped) = watch::channel(());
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
        CallLoop { counted, running }
    }

    /// Stops the task and returns the number of upstreams that served the session.
    async fn finish(self) -> u32 {
        drop(self.running);
        let (calls, servers) = self.counted.await.expect("no call has failed");
        assert!(calls > 20);
        servers
    }
}

fn route_to(upstream: &Upstream) -> Route {
    Route::upstream(&upstream.url)
}

/// Returns the process id of the upstream that serves a session.
async fn served_by(session: &Session, url: &str) -> String {
    let answer = session.call(url, 900, "whoami", json!({})).await.unwrap();
    answer.split(':').next().expect("PID:SESSION").to_owned()
}

/// Sends `initialize` and returns the response status.
async fn initialize_status(url: &str) -> u16 {
    mcp::post(url, &[], initialize(1)).await.status
}

/// Writes the config file and waits until every node has reported the event `outcome`.
async fn reload_config(cluster: &Cluster, toml: &str, outcome: &str) {
    let event_count =
        async |name: &str| cluster.metric(name, "ringway_events_total", &[("kind", outcome)]).await;
    let mut before = Vec::new();
    for name in cluster.names() {
        before.push((name.clone(), event_count(&name).await.unwrap()));
    }
    cluster.write_config(toml).unwrap();
    for (name, before) in before {
        cluster
            .wait_for_metric(&name, "ringway_events_total", &[("kind", outcome)], |now| now > before)
            .await;
        let problems = cluster.problems(&name).await.unwrap();
        let is_here =
            |problem: &&serde_json::Value| problem["nodes"].as_array().unwrap().contains(&json!(name));
        let is_refused = problems.iter().filter(is_here).any(|problem| problem["kind"] == "file_refused");
        assert_eq!(is_refused, outcome == "refused", "{problems:?}");
    }
}

#[tokio::test]
async fn routes_and_upstreams_change_while_calls_run() {
    let [first, second] = [Upstream::fixture().await.unwrap(), Upstream::fixture().await.unwrap()];
    let cluster = Plan::nodes(2).routes(&[route_to(&first)]).start().await.unwrap();
    let urls = cluster.urls();
    let old = Session::open(&urls[0]).await.unwrap();
    let at_first = served_by(&old, &urls[1]).await;
    let counting = CallLoop::start(&old, urls.clone());

    // Change the upstream and add a route. Use a BOM and CRLF, as Windows editors do.
    let both = format!("{}{}", route_to(&second), route_to(&second).at("/more"));
    reload_config(&cluster, &format!("\u{feff}{}", both.replace('\n', "\r\n")), "reloaded").await;
    let new = Session::open(&urls[1]).await.unwrap();
    let at_second = served_by(&new, &urls[0]).await;
    assert_ne!(at_first, at_second);
    let more = cluster.node("a").url("/more");
    assert_eq!(served_by(&Session::open(&more).await.unwrap(), &more).await, at_second);
    assert_eq!(served_by(&old, &urls[0]).await, at_first, "the removed upstream keeps its session");

    // An invalid file changes nothing, and its errors are logged with line numbers.
    reload_config(&cluster, &format!("{both}max_sessions = \"many\"\nupstraem = \"x\"\n"), "refused").await;
    let log = cluster.node("b").process.log();
    assert!(log.contains("line=7") && log.contains("line=8") && log.contains("upstraem"), "{log}");
    assert_eq!((initialize_status(&urls[0]).await, initialize_status(&more).await), (200, 200));
    for name in cluster.names() {
        assert_eq!(cluster.metric(&name, "ringway_config_refused_total", &[]).await.unwrap(), 1.0);
    }

    // A removed route keeps serving its existing sessions, and accepts new ones when it is added again.
    reload_config(&cluster, &route_to(&second).at("/more").to_string(), "reloaded").await;
    for (url, status) in [(&urls[0], 404), (&urls[1], 404), (&more, 200)] {
        assert_eq!(initialize_status(url).await, status, "{url}");
    }
    assert_eq!(served_by(&old, &urls[1]).await, at_first);
    assert_eq!(served_by(&new, &urls[0]).await, at_second);
    reload_config(&cluster, &route_to(&first).to_string(), "reloaded").await;
    assert_eq!(served_by(&new, &urls[1]).await, at_second);
    assert_eq!((initialize_status(&urls[0]).await, initialize_status(&more).await), (200, 404));
    assert_eq!(served_by(&old, &urls[0]).await, at_first);
    assert_eq!(counting.finish().await, 1);
}

#[tokio::test]
async fn reload_applies_limits_and_flags_restart_only_keys() {
    let upstream = Upstream::fixture().await.unwrap();
    let route = route_to(&upstream).number("max_sessions", 1);
    let mut cluster = Plan::nodes(0).routes(std::slice::from_ref(&route)).start().await.unwrap();
    cluster.add("a", &[]).await.unwrap();
    let url = cluster.url("a");
    wait_until("a session opens", RELOAD_TIMEOUT, async || Session::open(&url).await.is_ok()).await;
    assert!(Session::open(&url).await.is_err(), "there is one");

    let wider = route_to(&upstream).number("max_sessions", 2);
    let head = "log = \"Warning\"\nlog_format = \"json\"\ncluster = \"other\"\n";
    cluster.write_config(&format!("{head}{wider}")).unwrap();
    cluster.node("a").process.signal(libc::SIGHUP).unwrap();
    wait_for("the limit has changed", RELOAD_TIMEOUT, async || Session::open(&url).await).await;
    let log = cluster.node("a").process.log();
    cluster.wait_for_problem("a", "restart_needed", "still uses ringway").await;
    let warning = log.lines().find(|line| line.contains("restart this node to apply: cluster"));
    let warning: serde_json::Value = serde_json::from_str(warning.expect(&log)).expect("a line of JSON");
    assert_eq!((&warning["in_use"], &warning["in_file"]), (&json!("ringway"), &json!("other")));
    assert!(!log.contains("reloaded"), "the log is for warnings now: {log}");

    // The new settings also apply to existing sessions.
    reload_config(&cluster, &wider.text("idle_timeout", "1s").to_string(), "reloaded").await;
    cluster.wait_for_metric("a", "ringway_sessions", &[], |sessions| sessions == 0.0).await;
}

#[tokio::test]
async fn sighup_without_config_file_is_harmless() {
    let HttpSetup { mut cluster, upstreams: _upstreams } = counting_cluster(1, 1).await;
    let session = Session::open(&cluster.url("a")).await.unwrap();
    cluster.node("a").process.signal(libc::SIGHUP).unwrap();
    cluster.wait_for_log("a", "SIGHUP changes nothing").await;
    assert_eq!(session.count(&cluster.url("a"), 2).await.unwrap(), 1);
    let ended = cluster.terminate("a", RELOAD_TIMEOUT).await.unwrap();
    assert!(ended.success(), "{ended}");
}

#[tokio::test]
async fn reload_rejects_empty_file_and_announces_new_tool_rules() {
    let server = Upstream::fixture().await.unwrap();
    let cluster = Plan::nodes(1).routes(&[route_to(&server)]).start().await.unwrap();
    let url = cluster.url("a");
    reload_config(&cluster, "\u{feff}# generated\r\n", "refused").await;
    let mut stream = Session::open(&url).await.unwrap().listen(&url).await.unwrap();
    let rules = r#"[{ name = "count", deny = true }, { name = "count" }, { name = "*" }]"#;
    reload_config(&cluster, &route_to(&server).toml("tools", rules).to_string(), "reloaded").await;
    let notification = stream.message(RELOAD_TIMEOUT).await.unwrap().unwrap();
    assert_eq!(notification["method"], "notifications/tools/list_changed");
    cluster.wait_for_log("a", "rule 2 never applies").await;
}

#[tokio::test]
async fn removed_route_is_discarded_with_its_last_session() {
    let server = Upstream::fixture().await.unwrap();
    let routes = ["/mcp", "/preview", "/unused"].map(|path| route_to(&server).at(path));
    let cluster = Plan::nodes(2).routes(&routes).start().await.unwrap();
    let urls = cluster.urls_at("/preview");
    let session = Session::open(&urls[0]).await.unwrap();
    let wait_until_discarded = async |path: &str| {
        for name in cluster.names() {
            let has_no_series =
                async || !cluster.admin(&name, "/metrics").await.unwrap().text().contains(path);
            wait_until("the route has no series", RELOAD_TIMEOUT, has_no_series).await;
        }
    };

    reload_config(&cluster, &routes[0].to_string(), "reloaded").await;
    wait_until_discarded("/unused").await;
    session.assert_counts(&urls, 1).await; // also through the node that does not own it
    session.delete(&urls[1]).await.unwrap();
    wait_until_discarded("/preview").await;
    assert_eq!(initialize_status(&cluster.url("a")).await, 200);
}
