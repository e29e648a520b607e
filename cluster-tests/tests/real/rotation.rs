//! Rotates the cluster secret under load, in three steps of one node at a time. No call, session, stream or child may
//! be lost, and afterwards the old secret must be rejected.

use std::path::{Path, PathBuf};
use std::time::Duration;

use cluster_tests::real::clients::RunningDriver;
use cluster_tests::real::cluster::names_in_phase;
use cluster_tests::real::mcp::call;
use cluster_tests::real::{
    Cluster, Cost, DriverConfig, Gate, Plan, Route, Session, Stream, Tool, Upstream, http, places,
    run_ringway, upstream, wait_for, wait_until,
};
use serde_json::json;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::frozen_owner::{announce, announced};
use super::prepare::open_owned_by;
use super::wrong_secret::assert_not_joined;

const SECRET_USES: &str = "ringway_other_secret_uses_total";

/// The secret file is reloaded within 2 s. The rest is margin for a busy machine.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(30);
/// Twice the 30 s for which a node keeps a connection that was authenticated with a removed secret.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Clone)]
struct Secret {
    text: String,
    fingerprint: String,
}

impl Secret {
    async fn new(dir: &Path) -> Secret {
        let text = run_ringway(&["secret"]).await.unwrap().assert_code(0).stdout.trim().to_owned();
        // Get the fingerprint from `ringway check`, as an operator would.
        std::fs::write(dir.join("one.key"), &text).unwrap();
        std::fs::write(dir.join("one.toml"), "secret_file = \"one.key\"").unwrap();
        let check = run_ringway(&["check", dir.join("one.toml").to_str().unwrap()]).await.unwrap();
        let used = check.stdout.split_once("uses ").map(|(_, rest)| rest.split(',').next().unwrap());
        let fingerprint = used.unwrap_or_else(|| panic!("no fingerprint: {check:?}")).to_owned();
        assert_eq!(fingerprint.len(), 8, "{fingerprint}");
        Secret { text, fingerprint }
    }

    /// Returns the secret without its prefix.
    fn body(&self) -> &str {
        self.text.strip_prefix("rwsec1.").unwrap()
    }
}

/// The directory with one secret file per node.
struct SecretFiles {
    dir: PathBuf,
}

impl SecretFiles {
    fn path(&self, name: &str) -> String {
        self.dir.join(format!("{name}.key")).to_str().unwrap().to_owned()
    }

    /// Replaces a node's secret file atomically.
    fn write(&self, name: &str, secrets: &[&Secret]) {
        let text: String = secrets.iter().map(|secret| format!("{}\n", secret.text)).collect();
        self.write_text(name, &text, 0o600);
    }

    fn write_text(&self, name: &str, text: &str, mode: u32) {
        let path = self.path(name);
        let next = self.dir.join("next");
        std::fs::write(&next, text).unwrap();
        use std::os::unix::fs::PermissionsExt as _;
        std::fs::set_permissions(&next, std::fs::Permissions::from_mode(mode)).unwrap();
        std::fs::rename(next, path).unwrap();
    }
}

/// Writes a node's secrets and waits until it has loaded exactly those.
async fn set_secrets(cluster: &Cluster, files: &SecretFiles, name: &str, secrets: &[&Secret]) {
    files.write(name, secrets);
    for (at, secret) in secrets.iter().enumerate() {
        let role = if at == 0 { "used" } else { "accepted" };
        let labels = [("fingerprint", secret.fingerprint.as_str()), ("role", role)];
        cluster.wait_for_metric(name, "ringway_secrets", &labels, |loaded| loaded == 1.0).await;
    }
    cluster.wait_for_metric(name, "ringway_secrets", &[], |all| all == secrets.len() as f64).await;
}

/// A task that calls a session's counter through the nodes round robin until stopped.
struct CallLoop {
    session: Session,
    /// The `whoami` result, which identifies the upstream process.
    process: String,
    url: String,
    counted: JoinHandle<u64>,
    /// Dropping this stops the task.
    running: watch::Sender<()>,
}

impl CallLoop {
    async fn start(urls: &[String], at: usize) -> CallLoop {
        let session = Session::open(&urls[at]).await.unwrap();
        let urls = urls.to_vec();
        let (running, stopped) = watch::channel(());
        let process = session.call(&urls[at], 1, "whoami", json!({})).await.unwrap();
        let (counting, url) = (session.clone(), urls[at].clone());
        let counted = tokio::spawn(async move {
            for n in 1.. {
                if stopped.has_changed().is_err() {
                    return n - 1;
                }
                let url = &urls[n as usize % urls.len()];
                assert_eq!(counting.count(url, n + 1).await.unwrap(), n, "at {url}");
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
            unreachable!("it does not count that far")
        });
        CallLoop { session, process, url, counted, running }
    }

    /// Stops the task and asserts that no call failed or ran twice, and that the process is unchanged.
    async fn finish(self) {
        drop(self.running);
        let counted = self.counted.await.expect("no call has failed");
        assert!(counted > 20, "{counted} calls only");
        assert_eq!(self.session.count(&self.url, 1).await.unwrap(), counted + 1);
        assert_eq!(self.session.call(&self.url, 2, "whoami", json!({})).await.unwrap(), self.process);
    }
}

/// Background load from raw and SDK clients on the HTTP and stdio routes.
struct Load {
    counting: Vec<CallLoop>,
    drivers: Vec<RunningDriver>,
}

impl Load {
    async fn start(cluster: &Cluster) -> Load {
        let mut load = Load { counting: Vec::new(), drivers: Vec::new() };
        for path in ["/mcp", "/shell"] {
            let urls = cluster.urls_at(path);
            for at in 0..urls.len() {
                load.counting.push(CallLoop::start(&urls, at).await);
            }
            let config = DriverConfig::paced(urls, Tool::Count, 2, Duration::from_millis(50));
            load.drivers.extend(config.start_all_sdks().await.unwrap());
        }
        load
    }

    async fn finish(self) {
        for counting in self.counting {
            counting.finish().await;
        }
        for driver in self.drivers {
            driver.finish().await.unwrap().assert_no_errors();
        }
    }
}

/// A GET stream and a pending call of one session, both forwarded from another node.
struct OpenStreams {
    session: Session,
    entry: String,
    stream: Stream,
    call: Stream,
    gate: Gate,
    last_announced: u64,
}

impl OpenStreams {
    /// Opens a session that `owner` owns, and both streams through `entry`.
    async fn new(cluster: &Cluster, owner: &str, entry: &str) -> OpenStreams {
        let entry = cluster.url(entry);
        let session = open_owned_by(cluster, owner, "/mcp").await;
        let stream = session.listen(&entry).await.unwrap();
        assert_eq!((stream.status, stream.header("ringway-hops")), (200, Some("1")));
        let gate = Gate::closed().await;
        let call = session.post_stream(&entry, &gate.call(7)).await.unwrap();
        assert_eq!((call.status, call.header("ringway-hops")), (200, Some("1")));
        OpenStreams { session, entry, stream, call, gate, last_announced: 0 }
    }

    /// Asserts that a new server notification arrives on the original GET stream.
    async fn assert_notified(&mut self) {
        self.last_announced += 1;
        announce(&self.entry, &self.session, self.last_announced).await;
        assert_eq!(announced(&mut self.stream, 1).await, [self.last_announced]);
    }

    async fn assert_call_completes(mut self) {
        self.gate.open();
        let reply =
            self.call.message(RELOAD_TIMEOUT).await.unwrap().expect("the stream ends without an answer");
        Gate::assert_result(&reply, 7);
    }
}

/// Asserts that no node was declared dead and no session changed its owner.
async fn assert_no_failover(cluster: &Cluster) {
    assert_eq!(cluster.metric_total("ringway_takeovers_total", &[]).await.unwrap(), 0.0);
    for name in cluster.names() {
        let membership = cluster.admin_json(&name, "/v1/members").await.unwrap();
        assert_eq!(names_in_phase(&membership, "active"), cluster.names(), "{membership}");
        let log = cluster.node(&name).process.log();
        // The last phrase appears whenever a changed file is rejected.
        for word in ["a node has died", "reborn", "a node has ended", "keeping the previous"] {
            assert!(!log.contains(word), "{name} says {word:?}:\n{log}");
        }
        assert!(!log.contains(" ERROR "), "{name}:\n{log}");
    }
}

/// Asserts that no secret appears in logs or in any response.
async fn assert_no_secret_leaked(cluster: &Cluster, secrets: &[&Secret], session: &Session) {
    let lookup = format!("/v1/ring/lookup?session={}", session.id);
    for name in cluster.names() {
        let mut shown = vec![cluster.node(&name).process.log()];
        for path in ["/", "/metrics", "/livez", "/readyz", "/v1/members", "/v1/ring", "/v1/nothing", &lookup]
        {
            shown.push(cluster.admin(&name, path).await.unwrap().text());
        }
        shown.push(http::get(&cluster.url(&name)).await.unwrap().text());
        for shown in &shown {
            let is_leaked = secrets.iter().any(|secret| shown.contains(secret.body()));
            assert!(!is_leaked, "{name} shows a secret: {shown}");
        }
        let used = &secrets[secrets.len() - 1].fingerprint;
        assert!(shown[0].contains(used.as_str()), "no fingerprint in {}", shown[0]);
    }
}

/// Waits until every node receives datagrams between two updates of its metrics, and none of them under `secret`.
async fn wait_until_no_node_uses(cluster: &Cluster, secret: &Secret) {
    let labels = [("fingerprint", secret.fingerprint.as_str()), ("by", "node")];
    let total = cluster.metric_total(SECRET_USES, &labels).await.unwrap();
    assert!(total > 0.0, "in the second step some nodes are ahead of others");

    // A node publishes the uses by clients and by nodes together. The load's sessions still use the secret, so each
    // increase of their count marks an update.
    let by_client = [labels[0], ("by", "client")];
    let is_unused_at = async |name: &str| {
        let before = cluster.metric(name, SECRET_USES, &labels).await.unwrap();
        wait_for_increase(cluster, name, SECRET_USES, &by_client).await;
        wait_for_increase(cluster, name, "ringway_peer_received_bytes_total", &[]).await;
        wait_for_increase(cluster, name, SECRET_USES, &by_client).await;
        cluster.metric(name, SECRET_USES, &labels).await.unwrap() == before
    };
    wait_until("no node uses the old secret", RELOAD_TIMEOUT, async || {
        tokio::join!(is_unused_at("a"), is_unused_at("b"), is_unused_at("c")) == (true, true, true)
    })
    .await;
}

async fn wait_for_increase(cluster: &Cluster, name: &str, metric: &str, labels: &[(&str, &str)]) {
    let before = cluster.metric(name, metric, labels).await.unwrap();
    cluster.wait_for_metric(name, metric, labels, |now| now > before).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Node.js and Python"]
async fn secret_rotation_is_lossless_and_revokes_old_secret() {
    let _cpu = Cost::HalfCore.reserve().await;
    let files = SecretFiles { dir: places::scratch("rotation").unwrap() };
    let (old, new) = (Secret::new(&files.dir).await, Secret::new(&files.dir).await);
    let upstreams = Upstream::replicas(1, Upstream::fixture).await.unwrap();
    let children = Route::command(&upstream::fixture_stdio().await.unwrap()).at("/shell");
    let routes = [Route::upstreams(&upstream::urls(&upstreams)), children];
    let mut cluster = Plan::nodes(0).routes(&routes).start().await.unwrap();
    for name in ["a", "b", "c"] {
        files.write(name, &[&old]);
        cluster.add(name, &["--secret-file", &files.path(name)]).await.unwrap();
    }
    cluster.settled().await.unwrap();
    let load = Load::start(&cluster).await;
    let old_session = Session::open(&cluster.url("b")).await.unwrap();

    for name in ["a", "b", "c"] {
        set_secrets(&cluster, &files, name, &[&old, &new]).await;
    }
    set_secrets(&cluster, &files, "a", &[&new, &old]).await;
    // These streams use connections whose ends authenticated with different secrets.
    let mut get_stream = Vec::new();
    for entry in ["b", "c"] {
        get_stream.push(OpenStreams::new(&cluster, "a", entry).await);
    }
    for name in ["b", "c"] {
        set_secrets(&cluster, &files, name, &[&new, &old]).await;
        for get_stream in &mut get_stream {
            get_stream.assert_notified().await;
        }
    }
    wait_until_no_node_uses(&cluster, &old).await;
    let by_client = [("fingerprint", old.fingerprint.as_str()), ("by", "client")];
    // Operators can see that clients still use the old secret.
    cluster.wait_for_total(SECRET_USES, &by_client, |uses| uses > 0.0).await;
    assert_eq!(old_session.count(&cluster.url("c"), 1).await.unwrap(), 1);
    load.finish().await;
    assert_no_failover(&cluster).await;

    // Sessions opened from here on are sealed with the new secret.
    let load = Load::start(&cluster).await;
    for name in ["a", "b", "c"] {
        set_secrets(&cluster, &files, name, &[&new]).await;
        for get_stream in &mut get_stream {
            get_stream.assert_notified().await;
        }
    }
    let resumed = [("outcome", "resumed")];
    wait_for("streams are taken off the connections of the old secret", RECONNECT_TIMEOUT, async || {
        for entry in ["b", "c"] {
            let moved = cluster.metric(entry, "ringway_reattached_total", &resumed).await?;
            anyhow::ensure!(moved >= 1.0, "{entry}: {moved}");
        }
        Ok(())
    })
    .await;
    for get_stream in &mut get_stream {
        get_stream.assert_notified().await;
    }
    for get_stream in get_stream {
        get_stream.assert_call_completes().await;
    }
    load.finish().await;
    assert_no_failover(&cluster).await;

    for url in cluster.urls() {
        let response = old_session.post(&url, &call(2, "count", json!({}))).await.unwrap();
        assert_eq!(response.status, 404, "{}", response.text());
        assert_eq!(response.json().unwrap()["error"]["code"], -32001, "{}", response.text());
    }
    let found = cluster.lookup("a", &old_session.id).await.unwrap();
    assert!(found["why"].as_str().unwrap().contains("has no more"), "{found}");

    assert_old_secret_rejected(&mut cluster, &files, &old, &new).await;
    assert_no_secret_leaked(&cluster, &[&old, &new], &old_session).await;
}

#[tokio::test]
async fn status_counts_the_sessions_that_need_the_old_secret() {
    let files = SecretFiles { dir: places::scratch("rotation-count").unwrap() };
    let (old, new) = (Secret::new(&files.dir).await, Secret::new(&files.dir).await);
    let upstreams = Upstream::replicas(1, Upstream::fixture).await.unwrap();
    let sleepers =
        Route::command(&upstream::fixture_stdio().await.unwrap()).at("/shell").text("sleep_after", "1s");
    let routes = [Route::upstreams(&upstream::urls(&upstreams)), sleepers];
    let mut cluster = Plan::nodes(0).routes(&routes).start().await.unwrap();
    for name in ["a", "b", "c"] {
        files.write(name, &[&old, &new]);
        cluster.add(name, &["--secret-file", &files.path(name)]).await.unwrap();
    }
    cluster.settled().await.unwrap();
    let (url, shell) = (cluster.url("a"), cluster.node("a").url("/shell"));
    let listening = open_owned_by(&cluster, "a", "/mcp").await;
    let _stream = listening.listen(&url).await.unwrap();
    let quiet = open_owned_by(&cluster, "c", "/mcp").await;
    let sleeping = open_owned_by(&cluster, "b", "/shell").await;
    cluster.wait_for_total("ringway_sessions_asleep", &[], |asleep| asleep == 1.0).await;

    for name in ["a", "b"] {
        set_secrets(&cluster, &files, name, &[&new, &old]).await;
    }
    assert_eq!(need_of(&cluster, &old).await, json!(null), "c still opens sessions with it");
    set_secrets(&cluster, &files, "c", &[&new, &old]).await;
    let later = open_owned_by(&cluster, "c", "/mcp").await;
    assert_eq!(need_of(&cluster, &old).await, 3);
    let printed = cluster.run_cli("a", &["status"]).await.stdout;
    assert!(printed.contains(&format!("3 sessions still need the secret {}.", old.fingerprint)), "{printed}");

    cluster.kill_and_detect("c").await.unwrap();
    wait_until("c's sessions have their heirs", RELOAD_TIMEOUT, async || need_of(&cluster, &old).await == 3)
        .await;
    cluster.freeze("b").unwrap();
    assert_eq!(need_of(&cluster, &old).await, json!(null), "b is silent");
    cluster.thaw("b").unwrap();
    cluster.settled().await.unwrap();

    for (left, session, url) in [(2, listening, &url), (1, quiet, &url), (0, sleeping, &shell)] {
        assert_eq!(session.delete(url).await.unwrap().status, 200);
        wait_until(&format!("{left} are left"), RELOAD_TIMEOUT, async || {
            need_of(&cluster, &old).await == left
        })
        .await;
    }
    for name in ["a", "b"] {
        set_secrets(&cluster, &files, name, &[&new]).await;
    }
    assert_eq!(later.count(&url, 2).await.unwrap(), 1);
    assert_eq!(cluster.admin_json("a", "/v1/status").await.unwrap()["other_secrets"], json!([]));
}

/// Returns the number of sessions that need `secret`, according to the node `a`.
async fn need_of(cluster: &Cluster, secret: &Secret) -> serde_json::Value {
    let status = cluster.admin_json("a", "/v1/status").await.unwrap();
    let mut others = status["other_secrets"].as_array().unwrap().iter();
    others.find(|other| other["fingerprint"] == secret.fingerprint).expect("a listed secret")["sessions"]
        .clone()
}

/// Asserts that a node with only the old secret cannot join, and one with the new secret can.
async fn assert_old_secret_rejected(cluster: &mut Cluster, files: &SecretFiles, old: &Secret, new: &Secret) {
    files.write("stranger", &[old]);
    let stranger =
        cluster.start_untracked("stranger", &["--secret-file", &files.path("stranger")]).await.unwrap();
    files.write("d", &[new]);
    cluster.add("d", &["--secret-file", &files.path("d")]).await.unwrap();
    // By the time gossip has converged on `d`, the other node has had as long to join.
    cluster.settled().await.unwrap();
    assert_not_joined(cluster, &stranger).await;
    wait_for("operators see that somebody has a wrong secret", RELOAD_TIMEOUT, async || {
        let attempts = cluster.metric_total("ringway_strangers_total", &[]).await?;
        anyhow::ensure!(attempts > 0.0, "no attempt is counted");
        let logs: String = cluster.names().iter().map(|name| cluster.node(name).process.log()).collect();
        anyhow::ensure!(logs.contains("none of this cluster's secrets"), "no warning");
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn invalid_secret_file_is_rejected_and_logged() {
    let files = SecretFiles { dir: places::scratch("rotation").unwrap() };
    let (old, new) = (Secret::new(&files.dir).await, Secret::new(&files.dir).await);
    let upstreams = Upstream::replicas(1, Upstream::fixture).await.unwrap();
    let plan = Plan::nodes(0).upstreams(&upstream::urls(&upstreams));
    let mut cluster = plan.start().await.unwrap();
    files.write("a", &[&old]);
    cluster.add("a", &["--secret-file", &files.path("a")]).await.unwrap();
    cluster.settled().await.unwrap();
    let session = Session::open(&cluster.url("a")).await.unwrap();
    let cut = &new.text[..new.text.len() - 2];
    for (n, (text, why)) in (1..).zip([
        (String::new(), "holds no secret"),
        (format!("{}\n{cut}", old.text), "line 2"),
        (new.text.clone(), "no secret in common"),
    ]) {
        files.write_text("a", &text, 0o600);
        let is_rejection = |line: &str| line.contains("was rejected") && line.contains(why);
        wait_until(why, RELOAD_TIMEOUT, async || cluster.node("a").process.log().lines().any(is_rejection))
            .await;
        assert_eq!(session.count(&cluster.url("a"), n).await.unwrap(), n);
        let labels = [("fingerprint", old.fingerprint.as_str()), ("role", "used")];
        assert_eq!(cluster.metric("a", "ringway_secrets", &labels).await.unwrap(), 1.0);
    }
    std::fs::remove_file(files.path("a")).unwrap();
    cluster.wait_for_log("a", "can't be read").await;
    assert_eq!(cluster.metric("a", "ringway_config_refused_total", &[]).await.unwrap(), 4.0);
    cluster.wait_for_problem("a", "file_refused", "secret_file").await;
    cluster.wait_for_problem("a", "file_refused", "a restart would fail").await;
    // A valid file is still loaded afterwards, with a warning about its permissions.
    files.write_text("a", &format!("{}\n{}\n", old.text, new.text), 0o644);
    cluster.wait_for_metric("a", "ringway_secrets", &[], |all| all == 2.0).await;
    cluster.wait_for_log("a", "chmod 600").await;
    cluster.wait_for_problem("a", "secrets_exposed", "chmod 600").await;
    files.write_text("a", &format!("{}\n{}\n", old.text, new.text), 0o600);
    cluster.wait_until_healthy("a").await.unwrap();
    let log = cluster.node("a").process.log();
    for why in ["holds no secret", "line 2", "no secret in common", "can't be read"] {
        assert_eq!(log.matches(why).count(), 1, "{why} is logged once: {log}");
    }
    assert!(!log.contains(&cut[10..]) && !log.contains(old.body()), "{log}");
}
