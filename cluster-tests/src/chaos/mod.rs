//! The `chaos` tool: injects faults into a real cluster under load, and checks what its clients observe.
//!
//! - `options` is the command line, and [`ringway_chaos`] generates and times the faults.
//! - `experiment` records the faults, and `testbed` runs the cluster, using `links`, `namespace`, `settings`
//!   and `backend`.
//! - `load`, `streams` and `agents` are the clients, which pick nodes from `targets` and classify `answers`.
//! - `ledger` checks their observations, and `report` prints the result.
//! - `state` is a separate mode, which checks durable state.
//! - `overlap` has the modes that turn all features on.

mod agents;
mod answers;
mod backend;
mod context;
mod experiment;
mod fault_kinds;
mod ledger;
pub mod links;
mod load;
mod namespace;
pub mod options;
mod overlap;
mod progress;
mod quantiles;
mod recent_calls;
mod report;
mod settings;
pub mod state;
mod status;
mod streams;
mod targets;
mod testbed;

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use tokio::runtime::Runtime;
use tokio::task::JoinSet;

use crate::dice::{SeededRng, clock_seed};
use crate::real::binaries;
use agents::Agents;
use context::RunContext;
use experiment::FixtureExperiment;
use ledger::Ledger;
use links::Links;
use load::Load;
use namespace::{MOUNTS, NETWORK};
use options::{Mode, Options};
use progress::progress;
use report::Report;
use ringway_chaos::schedule::{FaultKind, Schedule};
use streams::StreamTally;
use targets::Targets;
use testbed::Testbed;

const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// Runs the test and returns whether it passed. Fails if the run itself could not complete.
pub fn run(options: &Options) -> anyhow::Result<bool> {
    options.ringway.clone().map(binaries::use_ringway).transpose()?;
    options.fixture_mcp.clone().map(binaries::use_fixture_mcp).transpose()?;
    let runtime = Runtime::new()?;
    // Build first, while a package registry is still reachable.
    runtime.block_on(async {
        if !NETWORK.is_entered() && !MOUNTS.is_entered() {
            progress("building ringway and fixture-mcp if necessary");
        }
        binaries::ringway().await?;
        binaries::fixture_mcp().await
    })?;
    if let Some(mode) = &options.mode {
        let seed = options.seed.unwrap_or_else(clock_seed);
        if !matches!(mode, Mode::State(_)) && !NETWORK.is_entered() {
            let way = NETWORK
                .unshare_flags()
                .map_err(anyhow::Error::msg)
                .context("creating a network namespace")?;
            return Err(NETWORK.enter(way));
        }
        return match mode {
            Mode::State(state) => {
                runtime.block_on(state::run(&state.enter_namespaces()?, seed)).map(|()| true)
            }
            Mode::Overlap { count } => run_until_interrupt(&runtime, overlap::run(seed, *count)),
            Mode::Upgrade { from } => run_until_interrupt(&runtime, overlap::upgrade(seed, from)),
            Mode::Impact => run_until_interrupt(&runtime, overlap::measure_impact(seed)),
            Mode::Writes => run_until_interrupt(&runtime, overlap::writes::measure(seed)),
        };
    }
    let loopback = if NETWORK.is_entered() {
        None
    } else if options.loopback {
        Some("asked for with --loopback".to_owned())
    } else {
        match NETWORK.unshare_flags() {
            // Re-executes the program in its new network namespace.
            Ok(way) => return Err(NETWORK.enter(way)),
            Err(why) => Some(why),
        }
    };
    run_until_interrupt(&runtime, run_faults(options, loopback))
}

/// Drops `test` at Ctrl-C, which ends its faults and its processes.
fn run_until_interrupt(
    runtime: &Runtime,
    test: impl Future<Output = anyhow::Result<bool>>,
) -> anyhow::Result<bool> {
    runtime.block_on(async {
        tokio::select! {
            verdict = test => verdict,
            _ = tokio::signal::ctrl_c() => anyhow::bail!("interrupted; no verdict"),
        }
    })
}

async fn run_faults(options: &Options, loopback: Option<String>) -> anyhow::Result<bool> {
    if options.svg.is_some() {
        progress("--svg is ignored; --json saves the results");
    }
    let seed = options.seed.unwrap_or_else(clock_seed);
    let names: Vec<String> = ('a'..='z').take(options.nodes.into()).map(String::from).collect();
    let (links, left_out) = match loopback {
        None => (Some(Links::create(&names).await.context("wiring network namespaces")?), Vec::new()),
        Some(why) => (None, vec![format!("network namespaces ({why}): all nodes run on loopback")]),
    };
    let (kinds, left_out) = supported_faults(&options.faults, links.as_ref(), left_out);
    for what in &left_out {
        progress(&format!("LEFT OUT: {what}"));
    }
    anyhow::ensure!(!kinds.is_empty(), "none of the faults can happen here");
    let mut rng = SeededRng::new(seed);
    let targets = Targets::new(rng.next_u64(), options.linger);
    let ledger = Ledger::new(options.upstream, names.len());
    let context = Arc::new(RunContext::new(targets, ledger, options.deadline));
    let network = if links.is_some() { "a network namespace each" } else { "loopback" };
    progress(&format!("seed {seed}; {} nodes, {network}", options.nodes));
    let testbed = Testbed::build(context.clone(), &names, links, options).await?;

    let mut tasks = JoinSet::new();
    let health_context = context.clone();
    tasks.spawn(async move { health_context.targets.run_health_checks().await });
    let load = Arc::new(Load::new(context.clone(), options.upstream));
    progress(&format!("opening {} sessions", options.sessions));
    let clients = load.open_all(options.sessions).await.context("opening sessions")?;
    let streams = Arc::new(StreamTally::default());
    for client in clients.iter().take(options.streams() as usize) {
        tasks.spawn(streams::keep_open(context.clone(), client.clone(), streams.clone()));
    }
    let calls = tasks.spawn(load.clone().generate_calls(options.rate, SeededRng::new(rng.next_u64())));
    tasks.spawn(report::print_progress(context.clone(), load.clone(), PROGRESS_INTERVAL));

    let schedule = Schedule::new(
        rng.next_u64(),
        &kinds,
        &names,
        options.kill_together.into(),
        options.zones.unwrap_or(1),
    );
    let agents = Agents::start(&context, options, rng).await.context("starting agents")?;
    let mut experiment = FixtureExperiment { options, context: context.clone(), load: load.clone(), testbed };
    ringway_chaos::runner::run(experiment.timing(), schedule, &mut experiment).await;

    agents.finish().await;
    progress("checking every session once more");
    calls.abort();
    let silent = load.final_check().await?;
    tasks.abort_all();
    let report = Report { options, seed, network, left_out, streams: &streams, silent, context: &context };
    report.publish()?;
    let is_clean = context.ledger().is_clean();
    Ok(is_clean)
}

/// Returns the faults supported here, and a reason for each unsupported one.
fn supported_faults(
    kinds: &[FaultKind],
    links: Option<&Links>,
    mut left_out: Vec<String>,
) -> (Vec<FaultKind>, Vec<String>) {
    let mut can = Vec::new();
    for kind in kinds {
        if fault_kinds::needs_links(*kind) && links.is_none() {
            left_out.push(format!("{}: it needs links between the nodes that can be cut", kind.name()));
        } else if *kind == FaultKind::Loss && links.is_some_and(|links| !links.supports_loss()) {
            left_out.push("loss: `tc` is missing, or the kernel has neither netem nor cls_bpf".to_owned());
        } else {
            can.push(*kind);
        }
    }
    (can, left_out)
}
