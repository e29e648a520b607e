//! The upgrade that is open to every release: all nodes stop, and this build starts on their disks.

use cluster_tests::real::cluster::SETTLE_DEADLINE;
use cluster_tests::real::{Cluster, EDITION, Plan, binaries, prepared};

/// How the nodes of a release stop.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Stop {
    Drain,
    Kill,
}

/// Returns the line for the newest edition that a release knows, which is empty if it knows none.
pub(crate) fn edition_line(version: &str) -> String {
    let edition = match version {
        "0.1.0" | "0.2.0" | "0.3.0" | "0.4.0" => return String::new(),
        "0.5.0" => "2027",
        "0.6.0" => "2027.1",
        "0.7.0" => "2027.2",
        _ => EDITION,
    };
    format!("edition = {edition:?}\n")
}

/// Makes a plan's nodes run a release with its newest edition.
pub(crate) fn with_release(plan: Plan, version: &str, config: &str) -> Plan {
    plan.program(prepared::ringway(version).unwrap()).config(edition_line(version) + config)
}

/// Stops all nodes together, accepts today's defaults in their file, and starts this build under the same names.
pub(crate) async fn upgrade(cluster: &mut Cluster, stop: Stop) {
    let names = cluster.names();
    stop_all(cluster, stop).await;

    let former = std::fs::read_to_string(cluster.dir().join("ringway.toml")).unwrap();
    let settings: String =
        former.split_inclusive('\n').filter(|line| !line.starts_with("edition =")).collect();
    cluster.write_config(&format!("edition = {EDITION:?}\n{settings}")).unwrap();

    // Releases before 0.8.0 don't record whose the directory is.
    if !cluster.state_home(&names[0]).join("ringway/projects").exists() {
        cluster.name_state_dirs();
    }
    cluster.set_program(binaries::ringway().await.unwrap());
    for name in &names {
        cluster.add(name, &[]).await.unwrap();
    }
    cluster.settled().await.unwrap();
}

async fn stop_all(cluster: &mut Cluster, stop: Stop) {
    let signal = match stop {
        Stop::Drain => libc::SIGTERM,
        Stop::Kill => libc::SIGKILL,
    };
    let nodes = Vec::from_iter(cluster.names().iter().map(|name| cluster.take(name)));
    for node in &nodes {
        node.process.signal(signal).unwrap();
    }
    for mut node in nodes {
        // The exit code is 1 if no node remains to take the states, which the disks keep.
        node.process.wait(2 * SETTLE_DEADLINE).await.unwrap();
    }
}
