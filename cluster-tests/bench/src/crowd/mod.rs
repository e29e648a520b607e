//! `bench crowd`: many users, each with a saved state and a server, take turns on nodes that have room for few servers.
//!
//! The [`users`] keep working while the [`fleet`] is restarted, loses a node and doubles. The [`journal`] records what
//! they see. Unlike the other benchmarks, this one fails if an invariant is broken.

mod cgroups;
mod fleet;
mod journal;
pub mod server;
pub(crate) mod users;

use std::convert::Infallible;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::ensure;
use clap::builder::RangedU64ValueParser;
use tokio::time::sleep;

use crate::builds;
use crate::context::{Bench, Size};
use crate::report::{self, RunInfo};
use cluster_tests::real::places;
use fleet::{ADDED_NODES, BALANCE_TIME_MAX, FIRST_NODES, Fleet};
use journal::{Journal, Timing};
use server::Server;
use users::Crowd;

const CASE: &str = "crowd";
const MIB: u64 = 1024 * 1024;
const OWN_MEMORY_MIB_MAX: f64 = 150.0;

/// The settings of a run.
#[derive(Debug, Clone, clap::Args)]
pub struct Options {
    /// Number of users
    #[arg(long, value_name = "COUNT", default_value_t = 10_000)]
    users: usize,
    /// Number of users that work at a time
    #[arg(long, value_name = "COUNT", default_value_t = 20, value_parser = RangedU64ValueParser::<usize>::new().range(1..))]
    active: usize,
    /// Memory limit of each node with its servers
    #[arg(long, value_name = "MIB", default_value_t = 1_024)]
    node_mib: u64,
    /// Mean pause before each of a user's writes
    #[arg(long, value_name = "MS", default_value_t = 2_000)]
    pause_ms: u64,
    /// Time for which the killed node stays down, and for which a balance must last
    #[arg(long, value_name = "SECONDS", default_value_t = 15)]
    hold_s: u64,
    /// Run the official server-memory by npx instead of a stand-in of 50 MiB; needs .ci/prepare and a registry
    #[arg(long)]
    server_memory: bool,
    /// Import the first states, which is faster than a visit by each user
    #[arg(long)]
    import: bool,
}

/// Runs the benchmark, then prints the report and saves it in `dir`.
pub async fn run(options: &Options, dir: &Path) -> anyhow::Result<()> {
    let server = if options.server_memory { Server::official()? } else { Server::stand_in()? };
    Box::pin(run_with(server, options, dir)).await
}

async fn run_with(server: Server, options: &Options, dir: &Path) -> anyhow::Result<()> {
    ensure!(options.users >= 2 * options.active, "--users must be at least twice --active");
    let bench = Bench::new(Size::FULL).await?;
    let began = Instant::now();
    let mut run_info = RunInfo::capture(builds::programs(&bench).await?);

    let keys = places::scratch_file("api-keys", users::key_file(options.users))?;
    let config = format!("auth = {{ api_keys = {keys:?} }}\n{}", server.route());
    let mut fleet = Fleet::start(&config, options.node_mib).await?;
    let journal = Journal::default();
    let crowd = Crowd::new(options, fleet.balancer(), &journal);

    let outcome = work(options, &server, &mut fleet, &crowd, &journal).await;

    journal.note(fleet.describe_limit());
    journal.goal("a node's own peak memory", OWN_MEMORY_MIB_MAX, "MiB", fleet.peak_mib());
    let violations = [
        ("processes killed for memory", fleet.oom_kills()?),
        ("acknowledged writes lost", journal.lost_writes()),
        ("failed requests, except those in flight at the kill", journal.unexcused_failures()),
    ];
    for (name, count) in violations {
        journal.goal(name, 0.0, "times", count as f64);
    }
    run_info.finish(began.elapsed());
    print!("{}", report::save::save(&journal.finish(), &run_info, dir)?);

    outcome?;
    for (name, count) in violations {
        ensure!(count == 0, "{name}: {count}");
    }
    Ok(())
}

async fn work(
    options: &Options,
    server: &Server,
    fleet: &mut Fleet,
    crowd: &Crowd<'_>,
    journal: &Journal,
) -> anyhow::Result<()> {
    journal.begin_phase("arrival");
    if options.import {
        crowd.import_states(fleet.any_node()).await?;
    } else {
        crowd.arrive().await;
    }

    let faults = async {
        let outcome = tokio::select! {
            biased;
            outcome = Box::pin(disturb(fleet, journal, Duration::from_secs(options.hold_s))) => outcome,
            Err(error) = time_own_starts(server, journal) => Err(error),
        };
        crowd.stop();
        outcome
    };
    tokio::join!(faults, crowd.take_turns()).0?;

    journal.begin_phase("verification");
    crowd.verify_states(fleet.any_node()).await
}

async fn disturb(fleet: &mut Fleet, journal: &Journal, hold: Duration) -> anyhow::Result<()> {
    journal.begin_phase("three nodes");
    sleep(2 * hold).await;

    journal.begin_phase("rolling restart");
    for name in FIRST_NODES {
        journal.row(format!("drain of {name}"), "s", fleet.drain(name).await?.as_secs_f64());
        journal.row(format!("{name} is ready"), "s", fleet.add(&[name]).await?.as_secs_f64());
    }
    record_balance("the rolling restart", fleet, journal, hold).await?;

    journal.begin_phase("kill");
    let victim = FIRST_NODES[1];
    journal.observe_kill(fleet.kill(victim)).await?;
    sleep(hold).await;
    journal.row(format!("{victim} is ready"), "s", fleet.add(&[victim]).await?.as_secs_f64());
    sleep(hold).await;
    journal.row("a node's own peak memory so far", "MiB", fleet.peak_mib());

    journal.begin_phase("scaling to six");
    journal.row("the new nodes are ready", "s", fleet.add(&ADDED_NODES).await?.as_secs_f64());
    record_balance("scaling", fleet, journal, hold).await?;

    journal.begin_phase("six nodes");
    sleep(2 * hold).await;
    Ok(())
}

async fn record_balance(event: &str, fleet: &Fleet, journal: &Journal, hold: Duration) -> anyhow::Result<()> {
    let (time, servers) = fleet.wait_for_balance(hold).await?;
    journal.goal(&format!("balance after {event}"), BALANCE_TIME_MAX.as_secs_f64(), "s", time.as_secs_f64());
    journal.note(format!("servers per node after {event}: {servers:?}"));
    Ok(())
}

/// Starts the server without Ringway again and again, under the same load as the users' servers.
async fn time_own_starts(server: &Server, journal: &Journal) -> anyhow::Result<Infallible> {
    let dir = places::scratch("own-start")?;
    loop {
        let time = server.time_start(&dir).await?;
        journal.record_time(Timing::OwnStart, time);
        sleep((time * 10).max(Duration::from_millis(500))).await;
    }
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use super::*;

    #[tokio::test]
    #[ignore = "needs server-memory"]
    async fn small_crowd_survives_restarts_and_scaling() {
        let options = Options {
            users: 40,
            active: 3,
            node_mib: 400,
            pause_ms: 500,
            hold_s: 2,
            server_memory: true,
            import: false,
        };
        let dir = places::scratch(CASE).expect("a directory");
        let mut server = Server::official().expect("prepared");
        server.package = None; // tests reach no registry
        Box::pin(run_with(server, &options, &dir)).await.expect("the invariants hold");
    }
}
