//! `chaos writes`: the slowest write at the healthy nodes while one node has a fault, beside etcd with the same fault.

use std::time::Duration;

use super::config::{Layout, Scope};
use super::etcd::Etcd;
use super::history::{Action, History, Phase};
use super::schedule::{Step, Victims};
use super::site::{FIRST_NODES, Site, create_links};
use super::{impact, inject_alone};
use crate::chaos::progress::progress;
use crate::real::Plan;

const FAULT_TIME: Duration = Duration::from_secs(20);
const FAULTS: [impact::Fault; 3] = [
    ("frozen", |node| Step::Pause(Victims::One(node), FAULT_TIME)),
    ("starved", |node| Step::Starve(node, FAULT_TIME)),
    ("lossy", |node| Step::Loss(node, FAULT_TIME)),
];
/// The slowest write should take at most twice as long as etcd's, or this long.
const GOAL_MIN: Duration = Duration::from_secs(1);

/// Prints a table, and returns whether all invariants held. A missed goal is no failure.
pub(in crate::chaos) async fn measure(seed: u64) -> anyhow::Result<bool> {
    let mut table = vec!["| fault | Ringway | etcd | goal |\n|---|---|---|---|".to_owned()];
    let mut has_passed = true;
    let links = create_links(0).await?;
    for (name, fault_at) in FAULTS {
        progress(name);
        let etcd = Etcd::start(&links).await?;
        let site = Site::start(Plan::nodes(0), Layout::WithoutHomes, links.clone(), seed).await?;
        let index = etcd.follower().await?;
        let faulty = FIRST_NODES[index];
        site.targets.remove(faulty);
        site.share_machine(faulty, etcd.pid(faulty));

        let mut etcd_times = Vec::new();
        has_passed &= tokio::select! {
            outcome = inject_alone(&site, seed, fault_at(index)) => outcome?,
            outcome = etcd.keep_writing(faulty, &mut etcd_times) => outcome.map(|()| false)?,
        };
        etcd.stop().await?;
        let times = write_times(&site.recording.history(), faulty);
        let goal = GOAL_MIN.max(2 * slowest(&etcd_times));
        let verdict = if !times.is_empty() && slowest(&times) <= goal { "met" } else { "MISSED" };
        table.push(format!("| {name} | {} | {} | {verdict} |", cell(&times), cell(&etcd_times)));
    }
    println!("\n{}", table.join("\n"));
    Ok(has_passed)
}

/// Returns the times of the writes to sessions' own states, whose servers run at the sessions' healthy owners.
fn write_times(history: &History, faulty: &str) -> Vec<Duration> {
    let mut hosts = impact::hosts(history);
    hosts.retain(|state, node| state.scope == Scope::Session && *node != faulty);
    let writes =
        history.calls.iter().filter(|call| call.phase == Phase::Faults && call.action == Action::Write);
    writes.filter(|call| hosts.contains_key(&call.state)).map(|call| call.span.length()).collect()
}

fn slowest(times: &[Duration]) -> Duration {
    times.iter().copied().max().unwrap_or_default()
}

fn cell(times: &[Duration]) -> String {
    format!("{:.2} s of {} writes", slowest(times).as_secs_f64(), times.len())
}
