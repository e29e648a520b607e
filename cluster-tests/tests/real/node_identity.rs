//! Tests duplicate node names, and a restart with the clock set back.

use std::time::Duration;

use cluster_tests::real::{Plan, Session, Upstream, places, wait_for};
use tokio::process::Command;

use super::prepare::{HttpSetup, cluster_for_silence, counting_cluster};

const TIMEOUT: Duration = Duration::from_secs(30);

/// The exit code for a duplicate name, after which a service manager must not restart the node.
const NAME_TAKEN: Option<i32> = Some(3);

#[tokio::test]
async fn duplicate_node_name_is_rejected_harmlessly() {
    let HttpSetup { mut cluster, upstreams: _upstreams } = counting_cluster(3, 1).await;
    let session = Session::open(&cluster.url("b")).await.unwrap();
    let pid = cluster.node("b").process.pid();
    for call in 1..=3 {
        // Start it repeatedly, as a service manager that ignores the exit code would.
        let mut twin = cluster.start_untracked("b", &[]).await.unwrap();
        assert_eq!(twin.process.wait(TIMEOUT).await.unwrap().code(), NAME_TAKEN, "{}", twin.process.log());
        assert!(twin.process.log().contains("names must be unique"), "{}", twin.process.log());
        assert_eq!(session.count(&cluster.url("b"), call).await.unwrap(), call);
    }
    assert_eq!(cluster.node("b").process.pid(), pid);
    cluster.settled().await.unwrap();
    // The name is free again once its holder is dead.
    cluster.kill("b").await.unwrap();
    cluster.join("b").await.unwrap();
    assert_eq!(session.count(&cluster.url("b"), 4).await.unwrap(), 4);
}

#[tokio::test]
async fn replaced_node_exits_when_it_resumes() {
    let HttpSetup { mut cluster, upstreams: _upstreams } = cluster_for_silence(3, 1).await;
    let session = Session::open(&cluster.url("a")).await.unwrap();
    cluster.freeze("b").unwrap();
    let mut old = cluster.take("b");
    cluster.join("b").await.unwrap();
    old.process.thaw().unwrap();
    assert_eq!(old.process.wait(TIMEOUT).await.unwrap().code(), NAME_TAKEN, "{}", old.process.log());
    assert_eq!(session.count(&cluster.url("b"), 1).await.unwrap(), 1);
    cluster.settled().await.unwrap();
}

/// An `LD_PRELOAD` shim that sets a process's wall clock back by an hour and leaves other clocks alone.
const HOUR_BEHIND: &str = r#"
#define _GNU_SOURCE
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>
int clock_gettime(clockid_t clock, struct timespec *now) {
    long answer = syscall(SYS_clock_gettime, clock, now);
    if (answer == 0 && clock == CLOCK_REALTIME) now->tv_sec -= 3600;
    return (int)answer;
}
"#;

/// Compiles the shim and returns the command prefix that loads it.
async fn hour_behind() -> anyhow::Result<Vec<String>> {
    let dir = places::scratch("clock")?;
    let (source, library) = (dir.join("clock.c"), dir.join("clock.so"));
    std::fs::write(&source, HOUR_BEHIND)?;
    let built =
        Command::new("cc").args(["-shared", "-fPIC", "-o"]).arg(&library).arg(&source).output().await?;
    anyhow::ensure!(built.status.success(), "{}", String::from_utf8_lossy(&built.stderr));
    Ok(vec!["env".to_owned(), format!("LD_PRELOAD={}", library.display())])
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs LD_PRELOAD")]
async fn seed_node_rejoins_after_clock_is_set_back() {
    let behind = hour_behind().await.unwrap();
    let server = Upstream::fixture().await.unwrap();
    let plan = Plan::nodes(3).upstreams(std::slice::from_ref(&server.url));
    let mut cluster = plan.reserved_peer_ports().start().await.unwrap();
    let at = cluster.node("a").peer.to_string();
    cluster.kill("a").await.unwrap();

    // The others have `a` as their seed, and it has none.
    cluster.set_wrapper("a", behind);
    let mut first = cluster.start_unseeded("a", &["--peer", &at]).await.unwrap();
    let session = wait_for("it serves", TIMEOUT, async || Session::open(&first.url("/mcp")).await).await;
    cluster.wait_for_phase("b", "active", &["a", "b", "c"]).await;
    cluster.wait_for_phase("c", "active", &["a", "b", "c"]).await;
    assert_eq!(session.count(&first.url("/mcp"), 1).await.unwrap(), 1);
    assert_eq!(session.count(&cluster.url("b"), 2).await.unwrap(), 2, "opened before it met the others");
    assert!(first.process.log().contains("the clock was set back"), "{}", first.process.log());
    first.process.terminate(TIMEOUT).await.unwrap();
}
