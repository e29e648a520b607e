//! Two processes with one name, and a process whose clock was set back.

use std::time::Duration;

use cluster_tests::real::cluster::{Cluster, names_in_phase};
use cluster_tests::real::mcp::Session;
use cluster_tests::real::places;
use cluster_tests::real::upstream::{self, Upstream};
use cluster_tests::real::wait::wait_for;
use tokio::process::Command;

use super::prepare::{Parts, counting_cluster};

const SOON: Duration = Duration::from_secs(30);

/// What a service manager does not start again after.
const NAME_TAKEN: Option<i32> = Some(3);

async fn wait_until_active(cluster: &Cluster, by: &str, names: &[&str]) {
    wait_for(&format!("{by} sees {names:?}"), SOON, async || {
        let members = cluster.admin_json(by, "/v1/members").await?;
        anyhow::ensure!(names_in_phase(&members, "active") == names, "{members}");
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn a_second_node_with_a_living_nodes_name_is_refused_and_harms_nobody() {
    let Parts { mut cluster, upstreams: _upstreams } = counting_cluster(3, 1).await;
    let session = Session::open(&cluster.url("b")).await.unwrap();
    let pid = cluster.node("b").process.pid();
    for call in 1..=3 {
        // As a service manager would that starts it again all the same.
        let mut twin = cluster.start_stranger("b", &[]).await.unwrap();
        assert_eq!(twin.process.wait(SOON).await.unwrap().code(), NAME_TAKEN, "{}", twin.process.log());
        assert!(twin.process.log().contains("names must be unique"), "{}", twin.process.log());
        assert_eq!(session.count(&cluster.url("b"), call).await.unwrap(), call);
    }
    assert_eq!(cluster.node("b").process.pid(), pid);
    cluster.settled().await.unwrap();
    // No living node has that name now.
    cluster.kill("b").await.unwrap();
    cluster.join("b").await.unwrap();
    assert_eq!(session.count(&cluster.url("b"), 4).await.unwrap(), 4);
}

#[tokio::test]
async fn a_node_that_was_given_up_and_replaced_ends_when_it_comes_back() {
    let Parts { mut cluster, upstreams: _upstreams } = counting_cluster(3, 1).await;
    let session = Session::open(&cluster.url("a")).await.unwrap();
    cluster.freeze("b").unwrap();
    let mut old = cluster.take("b");
    cluster.join("b").await.unwrap();
    old.process.thaw().unwrap();
    assert_eq!(old.process.wait(SOON).await.unwrap().code(), NAME_TAKEN, "{}", old.process.log());
    assert_eq!(session.count(&cluster.url("b"), 1).await.unwrap(), 1);
    cluster.settled().await.unwrap();
}

/// Wall time an hour ago, for one process. Nothing else of its clocks changes.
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

/// What stands before the command of a node whose clock is behind.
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
async fn a_first_node_whose_clock_was_set_back_goes_on_above_its_earlier_start() {
    let behind = hour_behind().await.unwrap();
    let upstreams = Upstream::several(1, Upstream::fixture).await.unwrap();
    let mut cluster = Cluster::start(3, &upstream::urls(&upstreams)).await.unwrap();
    let at = cluster.node("a").peer.to_string();
    cluster.kill("a").await.unwrap();

    // The others have `a` as their seed, and it has none.
    cluster.start_under("a", behind);
    let mut first = cluster.start_alone("a", &["--peer", &at]).await.unwrap();
    let session = wait_for("it serves", SOON, async || Session::open(&first.url("/mcp")).await).await;
    wait_until_active(&cluster, "b", &["a", "b", "c"]).await;
    wait_until_active(&cluster, "c", &["a", "b", "c"]).await;
    assert_eq!(session.count(&first.url("/mcp"), 1).await.unwrap(), 1);
    assert_eq!(session.count(&cluster.url("b"), 2).await.unwrap(), 2, "opened before it met the others");
    assert!(first.process.log().contains("the clock was set back"), "{}", first.process.log());
    first.process.terminate(SOON).await.unwrap();
}
