//! Tests that a session's processes never outlive it, even if they ignore signals or detach.

use std::time::{Duration, Instant};

use cluster_tests::real::marked::{self, ProcessInfo};
use cluster_tests::real::system::{self, kill};
use cluster_tests::real::{Cluster, Cost, Plan, Route, Session, upstream, wait_for};

/// A child gets a few seconds to exit after its stdin closes, and again after SIGTERM.
const EXIT_TIMEOUT: Duration = Duration::from_secs(25);

/// A node with a well-behaved child at `/mcp`. The child at `/nasty` ignores SIGTERM and EOF, and starts a process in a
/// new Unix session that does the same.
struct Setup {
    cluster: Cluster,
    /// The marker in the children's environment.
    mark: String,
}

impl Setup {
    async fn start(more: impl Fn(Route) -> Route) -> Setup {
        let mark = marked::new("orphan");
        let fixture = upstream::fixture_stdio().await.unwrap();
        // The portable system layer can't find processes that leave their group.
        let detach = if system::is_portable() { "" } else { "setsid" };
        let script = format!(
            "trap '' TERM HUP INT; {detach} sh -c \"trap '' TERM HUP INT; while :; do sleep 1; done\" & \
             '{}'; while :; do sleep 1; done",
            fixture[0]
        );
        let nasty = ["sh", "-c", &script].map(str::to_owned);
        let routes = [Route::command(&fixture), Route::command(&nasty).at("/nasty")]
            .map(|route| more(route.env(&[(marked::VARIABLE, &mark)])));
        Setup { cluster: Plan::nodes(1).routes(&routes).start().await.unwrap(), mark }
    }

    /// Opens and calls `good` sessions at `/mcp` and `nasty` sessions at `/nasty`.
    async fn open(&self, good: usize, nasty: usize) -> Vec<(String, Session)> {
        let mut sessions = Vec::new();
        // A session with a stream is not idle.
        let mut streams = Vec::new();
        for (path, count) in [("/mcp", good), ("/nasty", nasty)] {
            let url = self.cluster.node("a").url(path);
            for _ in 0..count {
                let session = Session::open(&url).await.unwrap();
                streams.push(session.listen(&url).await.unwrap());
                assert_eq!(session.count(&url, 1).await.unwrap(), 1);
                sessions.push((url.clone(), session));
            }
        }
        // A good child is one process. A nasty one is a shell, a server and a detached process.
        assert!(self.alive().len() >= good + 3 * nasty, "{}", marked::table(&self.alive()));
        sessions
    }

    /// Returns the guardian and warden processes.
    fn helpers(&self) -> Vec<ProcessInfo> {
        let mut found = system::descendants(self.cluster.node("a").process.pid());
        found.retain(|process| process.command.starts_with("ringway guardian"));
        assert!(found.len() > 1, "{}", marked::table(&found));
        found
    }

    fn alive(&self) -> Vec<ProcessInfo> {
        marked::all(&self.mark)
    }

    /// Waits until a stopped node's children and helper processes have all exited.
    async fn wait_for_helpers_exit(&self, helpers: &[ProcessInfo], after: &str) {
        self.wait_for_children_exit(after).await;
        wait_for(&format!("nobody looks after children after {after}"), EXIT_TIMEOUT, async || {
            let mut left = system::live_processes();
            left.retain(|now| helpers.iter().any(|it| (it.pid, it.group) == (now.pid, now.group)));
            anyhow::ensure!(left.is_empty(), "left are\n{}", marked::table(&left));
            Ok(())
        })
        .await;
    }

    /// Waits until all marked processes have exited, and prints how long that took.
    async fn wait_for_children_exit(&self, after: &str) {
        let began = Instant::now();
        wait_for(&format!("no process is left after {after}"), EXIT_TIMEOUT, async || {
            let alive = self.alive();
            anyhow::ensure!(alive.is_empty(), "left are\n{}", marked::table(&alive));
            Ok(())
        })
        .await;
        println!("after {after} the last process was gone within {:?}", began.elapsed());
    }
}

#[tokio::test]
async fn killed_node_leaves_no_processes() {
    let _cpu = Cost::Core.reserve().await;
    let mut setup = Setup::start(|route| route).await;
    setup.open(40, 10).await;
    println!("before:\n{}", marked::table(&setup.alive()));
    let helpers = setup.helpers();
    setup.cluster.kill("a").await.unwrap();
    setup.wait_for_helpers_exit(&helpers, "kill -9 of the node").await;
    println!("after:\n{}", marked::table(&setup.alive()));
}

#[tokio::test]
async fn drained_node_leaves_no_processes() {
    let mut setup = Setup::start(|route| route).await;
    setup.open(5, 3).await;
    let helpers = setup.helpers();
    assert!(setup.cluster.drain("a", Duration::from_secs(5)).await.unwrap().success());
    setup.wait_for_helpers_exit(&helpers, "a drain").await;
}

#[tokio::test]
async fn deleted_session_leaves_no_processes() {
    let setup = Setup::start(|route| route).await;
    for (url, session) in setup.open(5, 3).await {
        assert!(session.delete(&url).await.unwrap().status < 300);
    }
    setup.wait_for_children_exit("DELETE").await;
}

#[tokio::test]
async fn expired_session_leaves_no_processes() {
    let setup = Setup::start(|route| route.text("idle_timeout", "3s")).await;
    setup.open(5, 3).await;
    setup.wait_for_children_exit("the idle time-out").await;
}

#[tokio::test]
async fn killed_child_leaves_no_processes() {
    let setup = Setup::start(|route| route).await;
    setup.open(2, 3).await;
    let alive = setup.alive();
    let is_child = |process: &&ProcessInfo| !alive.iter().any(|other| other.pid == process.parent);
    let children: Vec<&ProcessInfo> = alive.iter().filter(is_child).collect();
    assert_eq!(children.len(), 5, "{}", marked::table(&alive));
    children.iter().for_each(|child| kill(child.pid));
    setup.wait_for_children_exit("the death of every child").await;
}
