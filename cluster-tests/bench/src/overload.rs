//! The `overload` case: three nodes and their backend, all on one core, get twice as many calls as they can answer.

use std::time::Duration;

use super::context::{Bench, progress};
use super::cores::CoreSet;
use super::flood::{self, Tally};
use super::load::{self, Expect, Pace};
use super::mixed::{self, ClusterLoad, Owner};
use super::report::{Figure, Goal, RINGWAY, Report, Spread};
use super::{children, nodes, owned};
use cluster_tests::real::cluster::Cluster;
use cluster_tests::real::keep_alive::Client;

pub(super) const CASE: &str = "overload";

const NODES: usize = 3;

/// The connections that measure the peak: 25 per pair of entry node and owner.
const PEAK_CONNECTIONS: usize = 225;

/// The offered load relative to the peak.
const OVERLOAD: f64 = 2.0;

/// The minimum offered load. Below this, the load generator was too slow for a valid run.
const OFFERED_GOAL: f64 = 1.9;
const GOODPUT_GOAL: f64 = 0.8;

/// The highest memory of the whole overload, relative to that of its first half.
const MEMORY_GROWTH_GOAL: f64 = 1.2;

/// The event of a node that loses its lease, and the event of a node that considers another one dead.
const EVENTS: [(&str, &str); 2] = [("parked", "leases lost"), ("died", "nodes considered dead")];

pub(super) async fn measure(bench: &Bench, report: &mut Report) -> anyhow::Result<()> {
    let _affinity = bench.cores.pin_to_load_core()?;
    // The load generator needs its whole core for the connections that it opens and abandons.
    let backend = children::wrapped_backend(&bench.cores.taskset_prefix(CoreSet::OneCore)).await?;
    let config = owned::config(&owned::route(&backend.url));
    let cluster = nodes::plan(bench, CoreSet::OneCore, NODES, config).start().await?;
    let owners = mixed::owners(&cluster).await?;
    let rates_before = saturated_rates(bench, &owners).await?;
    let peak_before = Spread::new(rates_before.clone()).median();
    let events_before = count_events(&cluster).await?;
    let memory_before = peak_memory_mib(&cluster)?;

    let time = bench.size.overload;
    let rate = peak_before * OVERLOAD;
    progress(&format!("{CASE}: the peak is {peak_before:.0}/s; offering {rate:.0}/s for {time:?}"));
    let halfway = async {
        tokio::time::sleep(time / 2).await;
        peak_memory_mib(&cluster)
    };
    let (tally, memory_halfway) = tokio::try_join!(flood::run(&owners, rate, time), halfway)?;
    let memory = peak_memory_mib(&cluster)?;
    cluster.settled().await?;

    let rates_after = saturated_rates(bench, &owners).await?;
    // A shared machine's speed drifts, so the peak comes from both sides of the overload.
    let peak = Spread::new([&rates_before[..], &rates_after].concat()).median();
    for (name, rates) in
        [("peak, before the overload", rates_before), ("peak, after the overload", rates_after)]
    {
        report.row(Figure::new(CASE, "", name, "1/s"), RINGWAY, Spread::new(rates));
    }
    let offered = tally.offered() as f64 / time.as_secs_f64();
    goal(report, "offered load / peak before", Goal::AtLeast(OFFERED_GOAL), "x", offered / peak_before);
    report_calls(&tally, peak, time, report);
    for (name, mib) in [("before", memory_before), ("halfway", memory_halfway), ("at the end", memory)] {
        row(report, &format!("highest resident memory of a node, {name}"), "MiB", mib);
    }
    let growth = memory / memory_halfway;
    goal(report, "highest memory, at the end / halfway", Goal::AtMost(MEMORY_GROWTH_GOAL), "x", growth);
    measure_crowd(bench, &owners, peak, report).await;
    let events = count_events(&cluster).await?;
    for (((_, name), after), before) in EVENTS.iter().zip(events).zip(events_before) {
        goal(report, name, Goal::AtMost(0.0), "times", after - before);
    }
    goal(report, "sessions lost", Goal::AtMost(0.0), "sessions", count_lost(&owners).await?);
    report.note(format!(
        "{CASE}: {NODES} nodes and their backend on one core, two of three calls forwarded; the peak is the median rate \
         over {PEAK_CONNECTIONS} connections, before and after the overload; in the overload, calls start on a fixed schedule for {time:?}, \
         on a new connection if none is idle, and close their connection after {:?} without a response",
        flood::DEADLINE
    ));
    Ok(())
}

/// Returns the calls per second of each round at saturation. All rounds together last half as long as the overload,
/// because a shared machine's speed changes every few seconds.
async fn saturated_rates(bench: &Bench, owners: &[Owner]) -> anyhow::Result<Vec<f64>> {
    let load = ClusterLoad::new(owners, PEAK_CONNECTIONS);
    load.run(Pace::Closed { time: bench.size.warm_up }).await?;
    let mut rates = Vec::new();
    for _ in 0..(bench.size.overload / 2).div_duration_f64(bench.size.measure).ceil() as usize {
        rates.push(load.run(Pace::Closed { time: bench.size.measure }).await?.per_second());
    }
    Ok(rates)
}

/// Overloads the nodes with connected clients, which an accept queue can't hold back.
async fn measure_crowd(bench: &Bench, owners: &[Owner], peak: f64, report: &mut Report) {
    let name = format!("{} busy connections", bench.size.crowd);
    let load = ClusterLoad::new(owners, bench.size.crowd);
    let outcome = load.run(Pace::Closed { time: bench.size.overload / 4 }).await;
    goal(report, &format!("{name}: failed runs"), Goal::AtMost(0.0), "runs", f64::from(outcome.is_err()));
    match outcome {
        Ok(outcome) => row(report, &format!("{name}: rate / peak"), "x", outcome.per_second() / peak),
        Err(error) => report.note(format!("{CASE}, {name}: {}", format!("{error:#}").replace("\r\n", " "))),
    }
}

fn report_calls(tally: &Tally, peak: f64, time: Duration, report: &mut Report) {
    let rate = |calls: u64| calls as f64 / time.as_secs_f64();
    row(report, "peak", "1/s", peak);
    for (name, calls) in [
        ("offered", tally.offered()),
        ("goodput: right results within the deadline", tally.good),
        ("no response within the deadline", tally.late),
        ("errors", tally.failed),
    ] {
        row(report, name, "1/s", rate(calls));
    }
    goal(report, "goodput / peak", Goal::AtLeast(GOODPUT_GOAL), "x", rate(tally.good) / peak);
    if let Some(error) = &tally.first_failure {
        report.note(format!("{CASE}: the first error was: {}", format!("{error:#}").replace("\r\n", " ")));
    }
}

fn row(report: &mut Report, name: &str, unit: &'static str, value: f64) {
    report.row(Figure::new(CASE, "", name, unit), RINGWAY, Spread::new([value]));
}

fn goal(report: &mut Report, name: &str, goal: Goal, unit: &'static str, value: f64) {
    report.goal(format!("{CASE}: {name}"), goal, unit, Some(&Spread::new([value])));
}

/// Returns the highest resident memory that any node has had.
fn peak_memory_mib(cluster: &Cluster) -> anyhow::Result<f64> {
    let mut highest = 0;
    for name in cluster.names() {
        highest = highest.max(cluster.node(&name).process.peak_memory()?);
    }
    Ok(highest as f64 / (1024.0 * 1024.0))
}

/// Returns the number of each of `EVENTS` on all nodes.
async fn count_events(cluster: &Cluster) -> anyhow::Result<Vec<f64>> {
    let mut counts = Vec::new();
    for (kind, _) in EVENTS {
        counts.push(cluster.metric_total("ringway_events_total", &[("kind", kind)]).await?);
    }
    Ok(counts)
}

/// Calls every session once, and returns the number of sessions that give no result.
async fn count_lost(owners: &[Owner]) -> anyhow::Result<f64> {
    let mut lost = 0.0;
    for (at, sessions) in owners {
        let mut client = Client::connect(*at).await?;
        for session in sessions {
            if Expect::AnyCallResult.check(&client.exchange(&load::call(*at, session)).await?).is_err() {
                lost += 1.0;
            }
        }
    }
    Ok(lost)
}
