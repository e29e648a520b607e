//! The `cores` case: small local and forwarded calls, with one thread or worker per core.
//!
//! On two cores, the load generator and backend use too much CPU for throughput to show scaling. CPU time per request,
//! compared with a single-core node, does show it.

use super::backend::RESPONSE_LEN;
use super::builds;
use super::context::Bench;
use super::cores::CoreSet;
use super::peers::Product;
use super::report::{Goal, RINGWAY, Report};
use super::rounds::{self, LoadLevel};
use super::stage::{self, Stage};

pub(super) const CASE: &str = "cores";

/// Enough for every thread to get several connections.
pub(super) const CONNECTIONS: usize = 64;

const PRODUCTS: [Product; 10] = [
    Product::Direct,
    Product::Nginx,
    Product::Haproxy,
    Product::Ringway,
    Product::RingwayPlain,
    Product::RingwayOneCore,
    Product::NginxHop,
    Product::HaproxyHopH2,
    Product::RingwayHop,
    Product::RingwayPlainHop,
];

/// The goal for the profile-guided build's CPU time at saturation, relative to nginx and HAProxy.
const PROFILE_GUIDED_GOAL: f64 = 0.9;

/// Goals for the CPU time of a forwarded call, on both nodes, relative to each competitor.
const FORWARDED_CPU_GOALS: [(Product, LoadLevel, f64); 3] = [
    (Product::NginxHop, LoadLevel::Saturated, 0.5),
    (Product::HaproxyHopH2, LoadLevel::Saturated, 0.9),
    (Product::HaproxyHopH2, LoadLevel::Paced, 0.8),
];
/// The goal for each extra core's throughput, as a fraction of the first core's.
const CORE_GAIN_GOAL: f64 = 0.8;

pub(super) async fn measure(bench: &Bench, report: &mut Report) -> anyhow::Result<()> {
    let cores = bench.cores.count();
    if cores == 1 {
        report.note("cores: left out, since there is only one core");
        return Ok(());
    }
    let stage = Stage::start_with(bench, CoreSet::AllCores, CONNECTIONS, RESPONSE_LEN, &PRODUCTS).await?;
    rounds::calls(CASE, bench, &stage.peers.iter().collect::<Vec<_>>(), report).await?;
    for against in [Product::Nginx, Product::Haproxy].map(Product::name) {
        for level in LoadLevel::ALL {
            report.ratio_goal(&rounds::cpu(CASE, level), RINGWAY, against, Goal::AtMost(1.0));
        }
        if bench.plain.is_some() {
            let cpu = rounds::cpu(CASE, LoadLevel::Saturated);
            report.ratio_goal(&cpu, Product::RingwayPlain.name(), against, Goal::AtMost(1.0));
            report.ratio_goal(&cpu, RINGWAY, against, Goal::AtMost(PROFILE_GUIDED_GOAL));
        }
        report.ratio_goal(&rounds::per_second(CASE), RINGWAY, against, Goal::AtLeast(1.0));
    }
    rounds::latency_goals(CASE, Product::Ringway, Product::Nginx, report);
    rounds::latency_goals(CASE, Product::RingwayHop, Product::NginxHop, report);
    for (against, level, goal) in FORWARDED_CPU_GOALS {
        let cpu = rounds::cpu(CASE, level);
        report.ratio_goal(&cpu, Product::RingwayHop.name(), against.name(), Goal::AtMost(goal));
    }
    builds::goals(CASE, bench, &[Product::Ringway, Product::RingwayHop], report);
    let one_to_all =
        report.ratio(&rounds::cpu(CASE, LoadLevel::Saturated), Product::RingwayOneCore.name(), RINGWAY);
    let added = one_to_all.map(|ratio| ratio.map(|ratio| core_gain(cores, ratio)));
    let what = format!("{CASE}: what each core after the first adds, of what the first does, {RINGWAY}");
    report.goal(what, Goal::AtLeast(CORE_GAIN_GOAL), "x", added.as_ref());
    stage::note_nodes(bench, report);
    report.note(format!(
        "cores: every product has a thread or worker for each of {cores} cores; load and backend share the first with it; \
         {CONNECTIONS} connections"
    ));
    report.note(format!(
        "what a core adds is computed from CPU per request, saturated, since load and backend take their part of the \
         cores: {cores} cores answer {cores} / CPU per request where one answers 1 / CPU per request of \"{}\"",
        Product::RingwayOneCore.name()
    ));
    Ok(())
}

/// Returns each extra core's throughput as a fraction of the first core's. `one_to_all` is the CPU time per request on
/// one core divided by that on all cores.
fn core_gain(cores: usize, one_to_all: f64) -> f64 {
    (cores as f64 * one_to_all - 1.0) / (cores as f64 - 1.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn multi_core_speedup_falls_as_cpu_per_request_rises() {
        assert_eq!(core_gain(2, 1.0), 1.0);
        assert_eq!(core_gain(2, 0.5), 0.0, "twice the CPU on two cores: no more requests than on one");
        assert_eq!(core_gain(4, 1.0), 1.0);
        assert_eq!(core_gain(4, 0.625), 0.5);
    }
}
