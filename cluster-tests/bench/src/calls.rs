//! The `calls` case: small calls that the entry node serves without a hop.

use super::builds;
use super::context::Bench;
use super::nodes::Nodes;
use super::peers::Product;
use super::report::{Goal, RINGWAY, Report};
use super::rounds::{self, LoadLevel};
use super::stage::{self, Stage};

pub(super) const CASE: &str = "calls";

const PRODUCTS: [Product; 6] = [
    Product::Direct,
    Product::BareHyper,
    Product::Nginx,
    Product::Haproxy,
    Product::Ringway,
    Product::RingwayPlain,
];

/// Two successive goals for CPU time at saturation, relative to nginx and HAProxy.
const CPU_GOALS: [f64; 2] = [1.25, 1.1];

/// The goal for latency added to a direct call, in microseconds.
const ADDED_LATENCY_GOAL_US: f64 = 150.0;

pub(super) async fn measure(bench: &Bench, report: &mut Report) -> anyhow::Result<()> {
    let stage = Stage::start(bench, &PRODUCTS).await?;
    rounds::calls(CASE, bench, &stage.peers.iter().collect::<Vec<_>>(), report).await?;
    for against in [Product::Nginx, Product::Haproxy].map(Product::name) {
        for goal in CPU_GOALS {
            let cpu = rounds::cpu(CASE, LoadLevel::Saturated);
            report.ratio_goal(&cpu, RINGWAY, against, Goal::AtMost(goal));
        }
        report.ratio(&rounds::cpu(CASE, LoadLevel::Paced), RINGWAY, against);
    }
    for level in LoadLevel::ALL {
        report.ratio(&rounds::cpu(CASE, level), RINGWAY, Product::BareHyper.name());
    }
    rounds::latency_goals(CASE, Product::Ringway, Product::Nginx, report);
    builds::goals(CASE, bench, &[Product::Ringway], report);
    let later = report.difference(&rounds::p50(CASE), RINGWAY, Product::Direct.name());
    let what = "median latency where it lands at 2,000/s, Ringway - direct";
    report.goal(what, Goal::AtMost(ADDED_LATENCY_GOAL_US), "us", later.as_ref());
    stage::note(bench, report);
    note_idle_cpu(&stage.resources.nodes, bench, report).await?;
    report.chart("CPU per request where it lands, saturated", rounds::cpu(CASE, LoadLevel::Saturated));
    report.chart("CPU per request where it lands, 2,000/s", rounds::cpu(CASE, LoadLevel::Paced));
    report.chart("Median latency where it lands, 2,000/s", rounds::p50(CASE));
    Ok(())
}

/// Notes a node's idle CPU use, which inflates the cost per request at low rates.
async fn note_idle_cpu(nodes: &Nodes, bench: &Bench, report: &mut Report) -> anyhow::Result<()> {
    let each_ms = nodes.idle_cpu_ms(bench).await?;
    let share_us = each_ms * 1e3 / f64::from(rounds::RATE);
    report.note(format!(
        "a node at rest in a cluster of {} uses {each_ms:.2} ms of CPU each second: {share_us:.2} us of each request \
         at 2,000/s",
        nodes.cluster.names().len()
    ));
    Ok(())
}
