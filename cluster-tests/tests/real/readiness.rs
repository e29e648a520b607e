//! Tests that a new node is ready only if it can start the stdio servers that its peers serve.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use cluster_tests::real::http::Client;
use cluster_tests::real::{Cluster, Plan, Route, Session, binaries, places, process, wait_for, wait_until};
use futures_util::future::join_all;

const TIMEOUT: Duration = Duration::from_secs(60);
const TOKEN: &str = "token-4f9a27c1e8b3";

/// A directory of marker files, in which the servers start.
struct Markers(PathBuf);

impl Markers {
    fn new() -> Self {
        Self(places::scratch("readiness").unwrap())
    }

    /// Returns a route whose server starts after `script`. The server's counter is its state.
    async fn route(&self, script: &str) -> Route {
        let program = binaries::ringway().await.unwrap().display().to_string();
        let script = format!("cd '{}'; {script}; '{program}' mcp-demo", self.0.display());
        Route::command(&["sh".into(), "-c".into(), script]).pass_env("AGE")
    }

    /// Returns a route that fails while the marker `broken`, or `broken-new` at a [new node](add_new), exists.
    async fn breakable(&self) -> Route {
        let script =
            "if [ -e broken -o -e broken-$AGE ]; then echo no registry for $API_TOKEN >&2; exit 3; fi";
        self.route(script).await.env(&[("API_TOKEN", TOKEN)])
    }

    fn set(&self, name: &str) {
        fs::write(self.0.join(name), "").unwrap();
    }
}

/// Starts the node `new`, and waits until it reports that a command does not start.
async fn add_new(cluster: &mut Cluster, variable: &str) -> String {
    cluster.set_wrapper("new", vec!["env".into(), variable.into()]);
    cluster.add("new", &[]).await.unwrap();
    wait_for("the node has retried the command", TIMEOUT, async || {
        anyhow::ensure!(cluster.node("new").process.log().matches("does not start").count() >= 3);
        let response = cluster.admin("new", "/readyz").await?;
        anyhow::ensure!(
            response.status == 503 && response.text().contains("does not start"),
            "{}",
            response.text()
        );
        Ok(response.text())
    })
    .await
}

#[tokio::test]
async fn node_leaves_servers_to_peers_until_its_command_starts() {
    let markers = Markers::new();
    let mut cluster = Plan::nodes(2).routes(&[markers.breakable().await]).start().await.unwrap();
    markers.set("broken-new");
    let reason = add_new(&mut cluster, "AGE=new").await;
    for text in [reason, cluster.node("new").process.log()] {
        let line = text.lines().find(|line| line.contains("the command of /mcp (sh)")).unwrap();
        assert!(line.contains("status 3") && line.contains("no registry") && !line.contains(TOKEN), "{line}");
    }

    let mut sessions = Vec::new();
    for name in ["a", "new"].repeat(4) {
        sessions.push(Session::open(&cluster.url(name)).await.unwrap());
    }
    cluster.drain("a", TIMEOUT).await.unwrap();
    for session in sessions {
        assert_eq!(session.count(&cluster.url("b"), 2).await.unwrap(), 1);
    }

    fs::remove_file(markers.0.join("broken-new")).unwrap();
    cluster.settled().await.unwrap();
}

#[tokio::test]
async fn npm_command_must_start_more_than_once() {
    let markers = Markers::new();
    let fail = "echo npm error code E503 >&2; echo see the log >&2; exit 1";
    let route = markers.route(&format!("if [ $AGE ] && ! mkdir used; then {fail}; fi")).await;
    let mut cluster = Plan::nodes(1).routes(&[route]).start().await.unwrap();
    let reason = add_new(&mut cluster, "AGE=new").await;
    assert!(reason.contains("E503"), "{reason}");
}

#[tokio::test]
async fn unready_node_takes_the_state_of_its_last_peer() {
    let markers = Markers::new();
    let routes = [markers.breakable().await.toml("state", "true")];
    let mut cluster = Plan::nodes(1).routes(&routes).start().await.unwrap();
    let session = Session::open(&cluster.url("a")).await.unwrap();
    assert_eq!(session.count(&cluster.url("a"), 2).await.unwrap(), 1);
    markers.set("broken-new");
    add_new(&mut cluster, "AGE=new").await;

    assert!(cluster.drain("a", TIMEOUT).await.unwrap().success());
    cluster.settled().await.unwrap();
    fs::remove_file(markers.0.join("broken-new")).unwrap();
    let count =
        wait_for("the session is served", TIMEOUT, async || session.count(&cluster.url("new"), 3).await);
    assert_eq!(count.await, 2);
}

#[tokio::test]
async fn routes_that_no_peer_can_start_do_not_block() {
    let markers = Markers::new();
    // Like a port or a file lock, this lock ends with its process, also after a signal.
    let locking = markers.route("read pid <lock && kill -0 $pid && exit 1; echo $$ >lock").await;
    let routes = [locking, markers.breakable().await.at("/broken")];
    let mut cluster = Plan::nodes(1).routes(&routes).start().await.unwrap();
    let session = Session::open(&cluster.url("a")).await.unwrap();
    markers.set("broken");
    cluster.join("b").await.unwrap();
    assert_eq!(session.count(&cluster.url("b"), 2).await.unwrap(), 1);
}

#[tokio::test]
async fn probes_run_together_before_clients_and_leave_no_state() {
    let markers = Markers::new();
    // Logs the starts that find the cache empty, and waits for the other command.
    let install = async |name: &str| {
        let meet = "echo begun >>log; until [ $(wc -l <log) -ge 2 ]; do sleep 0.1; done";
        let script = format!("[ -e {name} ] || ({meet}; sleep 1; echo done >>log; touch {name})");
        markers.route(&script).await
    };
    let stateful = markers.route("echo $RINGWAY_STATE >folder").await.at("/state").toml("state", "true");
    let routes = [install("x").await, install("y").await.at("/y").number("spare", 2), stateful];
    let mut cluster = Plan::nodes(0).without_secret().routes(&routes).start().await.unwrap();
    cluster.add("a", &[]).await.unwrap();
    let url = cluster.url("a");
    for session in join_all((0..3).map(|_| Session::open(&url))).await {
        session.unwrap();
    }
    cluster.wait_for_total("ringway_children", &[], |children| children == 5.0).await;

    let read = |name: &str| fs::read_to_string(markers.0.join(name)).unwrap();
    assert_eq!(read("log"), "begun\nbegun\ndone\ndone\n");
    let folder = PathBuf::from(read("folder").trim());
    wait_until("the folder is removed", TIMEOUT, async || folder.is_absolute() && !folder.exists()).await;
    let states = cluster.admin("a", "/v1/state").await.unwrap();
    assert!(states.status == 200 && !states.text().contains("/state"), "{}", states.text());
}

#[tokio::test]
async fn commands_that_cannot_be_probed_need_only_their_program() {
    let markers = Markers::new();
    let route = markers.route("touch started").await;
    let routes = [
        route.clone().at("/shared").text("state", "shared"),
        route.clone().at("/single").number("max_sessions", 1),
        route.env(&[("API_TOKEN", "${header:X-Token}")]),
    ];
    let mut cluster = Plan::nodes(1).routes(&routes).start().await.unwrap();
    let reason = add_new(&mut cluster, &format!("PATH={}", markers.0.display())).await;
    assert_eq!(reason.matches("was not found").count(), 3, "{reason}");
    std::os::unix::fs::symlink("/bin/sh", markers.0.join("sh")).unwrap();
    cluster.settled().await.unwrap();
    assert!(!markers.0.join("started").exists());
}

#[tokio::test]
async fn check_requires_programs_only_on_request() {
    for (program, is_required, code) in
        [("no-such-program", "", 0), ("no-such-program", "true", 2), ("sh", "true", 0)]
    {
        let file = places::scratch_file("node.toml", Route::command(&[program.into()]).to_string()).unwrap();
        let mut check = tokio::process::Command::new(binaries::ringway().await.unwrap());
        process::isolate_env(&mut check);
        let output =
            check.arg("check").arg(file).env("RINGWAY_REQUIRE_PROGRAMS", is_required).output().await.unwrap();
        assert_eq!((output.status.code(), output.stderr.is_empty()), (Some(code), code == 0), "{output:?}");
    }
}

#[tokio::test]
async fn command_that_no_peer_serves_keeps_no_node_out() {
    let markers = Markers::new();
    let hanging = markers.route("[ $AGE ] && sleep 600; exit 1").await.text("start_timeout", "10m").at("/a");
    let mut cluster = Plan::nodes(1).routes(&[hanging, markers.route("true").await]).start().await.unwrap();
    cluster.set_wrapper("new", vec!["env".into(), "AGE=new".into()]);
    cluster.add("new", &[]).await.unwrap();
    wait_until("the node is ready", TIMEOUT, async || {
        cluster.admin("new", "/readyz").await.is_ok_and(|response| response.status == 200)
    })
    .await;
}

#[tokio::test]
async fn server_that_fails_every_probe_keeps_no_node_out() {
    let ([key], file) = super::prepare::api_keys(["ann"]).await;
    let route = Markers::new().route("[ $RINGWAY_SESSION = probe ] && exit 1").await.text("state", "caller");
    let route = route.table("auth", &[("api_keys", &file)]).toml("sandbox", "false");
    let mut cluster = Plan::nodes(1).routes(&[route]).start().await.unwrap();
    Session::open_as(Client::with_token(&key), &cluster.url("a")).await.unwrap();
    cluster.join("new").await.unwrap();
    assert_eq!(cluster.admin("new", "/readyz").await.unwrap().status, 200);
}
