//! A node as the first process of a container: here of a PID namespace.

use std::process::Command;
use std::time::Duration;

use cluster_tests::real::cluster::Plan;
use cluster_tests::real::marked::{self, Found};
use cluster_tests::real::mcp::Session;
use cluster_tests::real::system;
use cluster_tests::real::upstream;
use cluster_tests::real::wait::wait_for;

const SOON: Duration = Duration::from_secs(25);
const CONTAINER: [&str; 5] = ["unshare", "--pid", "--fork", "--mount-proc", "--kill-child"];

#[tokio::test]
#[ignore = "needs root"]
async fn whatever_loses_its_parent_is_reaped_and_the_end_is_the_nodes_as_root() {
    let under = CONTAINER.map(str::to_owned).into();
    let plan = Plan::nodes(1).command(upstream::fixture_stdio().await.unwrap()).under("a", under);
    let mut cluster = plan.start().await.unwrap();
    let (url, outside) = (cluster.url("a"), cluster.node("a").process.pid());
    let first = only(outside, |process| process.parent == outside);

    // `docker exec` that leaves something behind.
    let orphan = marked::new("orphan");
    let status = Command::new("nsenter")
        .args(["--target", &first.to_string(), "--pid", "sh", "-c", "sleep 2 &"])
        .env(marked::VARIABLE, &orphan)
        .status();
    assert!(status.unwrap().success());
    assert!(marked::all(&orphan).iter().all(|process| process.parent == first), "{:?}", marked::all(&orphan));
    no_zombies(first, &orphan).await;

    // A guardian that was killed leaves its wardens, and they end with their sessions.
    let session = Session::open(&url).await.unwrap();
    assert_eq!(session.count(&url, 1).await.unwrap(), 1);
    let guardian = only(outside, |process| name(process.pid) == "guardian");
    let warden = only(outside, |process| name(process.pid) == "warden");
    system::signal(guardian, libc::SIGKILL).unwrap();
    wait_for("the warden has a new parent", SOON, async || {
        let found = system::below(outside).into_iter().find(|process| process.pid == warden);
        anyhow::ensure!(found.as_ref().is_some_and(|warden| warden.parent == first), "{found:?}");
        Ok(())
    })
    .await;
    assert_eq!(session.count(&url, 2).await.unwrap(), 2);
    assert!(session.delete(&url).await.unwrap().status < 300);
    wait_for("the warden has ended", SOON, async || {
        anyhow::ensure!(!system::below(outside).iter().any(|process| process.pid == warden));
        Ok(())
    })
    .await;
    no_zombies(first, &orphan).await;
    // The node has heard how its own child ended.
    assert!(cluster.node("a").process.log().contains("signal: 9"));

    system::signal(first, libc::SIGTERM).unwrap();
    assert!(
        cluster.take("a").process.wait(SOON).await.unwrap().success(),
        "it drains, and says that all went well"
    );
}

/// The only matching process below `ancestor`.
fn only(ancestor: libc::pid_t, is: impl Fn(&Found) -> bool) -> libc::pid_t {
    let all = system::below(ancestor);
    let found: Vec<_> = all.iter().filter(|process| is(process)).collect();
    assert_eq!(found.len(), 1, "{}", marked::table(&all));
    found[0].pid
}

/// Waits until those of that mark have ended, and no child of that process is one that nobody has reaped.
async fn no_zombies(parent: libc::pid_t, mark: &str) {
    wait_for("nobody is left", SOON, async || {
        let left = marked::all(mark);
        anyhow::ensure!(left.is_empty(), "{}", marked::table(&left));
        let children = std::fs::read_to_string(format!("/proc/{parent}/task/{parent}/children"))?;
        for child in children.split_whitespace() {
            let stat = std::fs::read_to_string(format!("/proc/{child}/stat"))?;
            anyhow::ensure!(!stat.contains(") Z "), "a zombie: {stat}");
        }
        Ok(())
    })
    .await;
}

fn name(pid: libc::pid_t) -> String {
    std::fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default().trim().to_owned()
}
