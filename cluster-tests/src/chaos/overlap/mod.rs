//! `chaos overlap`, `upgrade`, `impact` and `writes`: faults in a cluster with all features on.
//!
//! A `site` runs the nodes of one `config`, and applies a `schedule` to their `machines`. Each `user` of the `workload`
//! adds its calls to the `history`, which the `checker` judges and `impact` measures.

mod checker;
mod config;
mod etcd;
mod history;
mod impact;
mod machines;
mod schedule;
mod site;
mod user;
mod workload;
pub(super) mod writes;

use std::path::Path;

use super::progress::progress;
use crate::fixture::journal;
use crate::real::{Plan, binaries};
use checker::Violation;
use config::Layout;
use history::Action;
use schedule::{Schedule, Step, Victims};
use site::{FIRST_NODES, Site, create_links};
use workload::Pace;

/// How many offending calls of each violation are printed.
const FINDINGS_SHOWN: usize = 8;

/// Injects overlapping faults, and returns whether all invariants held.
pub(super) async fn run(seed: u64, count: usize) -> anyhow::Result<bool> {
    let schedule = Schedule::overlapping(seed, count);
    let links = create_links(schedule.added_nodes()).await?;
    let site = Site::start(Plan::nodes(0), Layout::Everything, links, seed).await?;
    let outcome = run_and_restore(&site, &schedule).await;
    report(&site, seed, outcome, &[])
}

/// Upgrades from `release` and rolls back under pauses.
pub(super) async fn upgrade(seed: u64, release: &Path) -> anyhow::Result<bool> {
    let release = binaries::find(release.to_owned())?;
    let schedule = Schedule::rollouts(seed, [&binaries::ringway().await?, &release]);
    let plan = Plan::nodes(0).program(release).name_edition();
    // The release does not save homes.
    let site = Site::start(plan, Layout::WithoutHomes, create_links(0).await?, seed).await?;
    let outcome = run_and_restore(&site, &schedule).await;
    // A node of 0.8.0 runs the first call after a restart.
    report(&site, seed, outcome, &[Violation::SilentRestart])
}

/// Injects each fault into a cluster of its own, and prints what the users noticed.
pub(super) async fn measure_impact(seed: u64) -> anyhow::Result<bool> {
    let (mut table, mut has_passed) = (vec![impact::TABLE_HEAD.to_owned()], true);
    let links = create_links(0).await?;
    let start = async |layout| Site::start(Plan::nodes(0), layout, links.clone(), seed).await;
    for (name, fault_at) in impact::FAULTS {
        progress(name);
        let site = start(Layout::WithoutHomes).await?;
        let busiest = busiest_node(&site, &fault_at(0));
        let fault = fault_at(busiest);
        let faulty = (!impact::strikes_all_nodes(&fault)).then_some(FIRST_NODES[busiest]);
        // A call through a paused node would only measure the pause.
        if let Some(faulty) = faulty {
            site.targets.remove(faulty);
        }

        has_passed &= inject_alone(&site, seed, fault).await?;
        table.push(impact::rows(&site.recording.history(), name, faulty));
    }
    for (name, nodes, survivor) in impact::HOST_LOSSES {
        progress(name);
        let site = start(Layout::Proxies { nodes }).await?;
        for lost in site.select(Victims::AllBut(survivor)) {
            site.targets.remove(&lost);
        }

        has_passed &= inject_alone(&site, seed, impact::host_loss(survivor)).await?;
        table.push(impact::rows(&site.recording.history(), name, None));
    }
    println!("\n{}", table.join("\n"));
    Ok(has_passed)
}

async fn inject_alone(site: &Site, seed: u64, fault: Step) -> anyhow::Result<bool> {
    let schedule = Schedule { main: impact::steps(fault), ..Schedule::default() };
    let outcome = site.run(&schedule, Pace::Sequential).await;
    report(site, seed, outcome, &[])
}

/// Returns the index of the node with the most servers that this kind of fault strikes.
fn busiest_node(site: &Site, fault: &Step) -> usize {
    let history = site.recording.history();
    let mut hosts = impact::hosts(&history);
    hosts.retain(|state, _| impact::strikes(fault, state.scope));
    let servers = |index: &usize| hosts.values().filter(|node| **node == FIRST_NODES[*index]).count();
    (0..FIRST_NODES.len()).max_by_key(servers).unwrap_or_default()
}

async fn run_and_restore(site: &Site, schedule: &Schedule) -> anyhow::Result<()> {
    site.run(schedule, Pace::Overlapping).await?;
    site.restore_backup().await
}

/// Prints the timeline, the violations and the verdict. Returns whether the run has passed.
fn report(
    site: &Site,
    seed: u64,
    outcome: anyhow::Result<()>,
    allowed: &[Violation],
) -> anyhow::Result<bool> {
    let mut history = site.recording.history();
    history.journal = journal::read_numbers(&site.config.journal)?;
    let calls: String = history.calls.iter().map(|call| format!("{call}\n")).collect();
    std::fs::write(site.logs.join("calls.txt"), calls)?;
    let origin = humantime::format_rfc3339_millis(site.recording.origin());
    println!("times count from {origin}; logs and calls.txt are in {}", site.logs.display());
    history.events.iter().for_each(|event| println!("{event}"));

    let mut violations = checker::check(&history);
    violations.retain(|violation, _| !allowed.contains(violation));
    let mut failures = Vec::new();
    for (violation, findings) in violations {
        println!("{violation:?}:");
        findings.iter().take(FINDINGS_SHOWN).for_each(|finding| println!("{finding}"));
        failures.push(format!("{} {violation:?}", findings.len()));
    }
    failures.extend(outcome.err().map(|error| format!("{error:#}")));

    let verdict =
        if failures.is_empty() { "passed".to_owned() } else { format!("FAILED: {}", failures.join(", ")) };
    println!(
        "seed {seed} {verdict} ({} calls, {} failed or refused, {} acknowledged writes, {} restarts of servers)",
        history.calls.len(),
        history.calls.iter().filter(|call| !call.has_succeeded()).count(),
        history.results().filter(|(call, _)| call.action == Action::Write).count(),
        history.restarts().len(),
    );
    Ok(failures.is_empty())
}
