//! The `hops` case: small forwarded calls, compared with two nginx or two HAProxy linked by mutual TLS. CPU time covers
//! both processes.

use super::context::{Bench, progress};
use super::load::Pace;
use super::peers::{Peer, Product};
use super::report::{Figure, Goal, Report, Spread};
use super::rounds::{self, LoadLevel};
use super::stage::{self, Stage};
use super::{builds, wire};

pub(super) const CASE: &str = "hops";

const FORWARDED: [Product; 5] = [
    Product::NginxHop,
    Product::HaproxyHop,
    Product::HaproxyHopH2,
    Product::RingwayHop,
    Product::RingwayPlainHop,
];

/// Each two-process product with its single-process counterpart.
const WITHOUT_HOP: [(Product, Product); 4] = [
    (Product::NginxHop, Product::Nginx),
    (Product::HaproxyHop, Product::Haproxy),
    (Product::HaproxyHopH2, Product::Haproxy),
    (Product::RingwayHop, Product::Ringway),
];

/// Goals for Ringway's CPU time relative to each competitor.
const CPU_GOALS: [(Product, LoadLevel, f64); 3] = [
    (Product::NginxHop, LoadLevel::Saturated, 0.5),
    (Product::HaproxyHopH2, LoadLevel::Saturated, 0.9),
    (Product::HaproxyHopH2, LoadLevel::Paced, 0.8),
];

/// The goal for latency added to a direct call, in microseconds.
const ADDED_LATENCY_GOAL_US: f64 = 240.0;

pub(super) async fn measure(bench: &Bench, report: &mut Report) -> anyhow::Result<()> {
    let single = [Product::Direct, Product::Nginx, Product::Haproxy, Product::Ringway];
    let stage = Stage::start(bench, &[&single[..], &FORWARDED].concat()).await?;
    let timed: Vec<&Peer> = std::iter::once(&Product::Direct)
        .chain(&FORWARDED)
        .filter_map(|product| stage.peer(*product))
        .collect();
    rounds::calls(CASE, bench, &timed, report).await?;
    compare(bench, report);
    bytes_on_the_wire(bench, &stage, report).await?;
    stage::note(bench, report);
    report.chart("CPU per forwarded request, saturated", rounds::cpu(CASE, LoadLevel::Saturated));
    report.chart("CPU per forwarded request, 2,000/s", rounds::cpu(CASE, LoadLevel::Paced));
    report.chart("Median latency of a forwarded request, 2,000/s", rounds::p50(CASE));
    report.chart("Bytes on the wire per forwarded request", wire_figure());
    Ok(())
}

/// Adds the goals for the CPU time of both nodes per forwarded call.
pub(super) fn cpu_goals(case: &'static str, report: &mut Report) {
    for (against, level, goal) in CPU_GOALS {
        let cpu = rounds::cpu(case, level);
        report.ratio_goal(&cpu, Product::RingwayHop.name(), against.name(), Goal::AtMost(goal));
    }
}

fn compare(bench: &Bench, report: &mut Report) {
    let ringway = Product::RingwayHop.name();
    cpu_goals(CASE, report);
    let paced = rounds::cpu(CASE, LoadLevel::Paced);
    report.ratio_goal(&paced, ringway, Product::NginxHop.name(), Goal::AtMost(1.0));
    rounds::latency_goals(CASE, Product::RingwayHop, Product::NginxHop, report);
    builds::goals(CASE, bench, &[Product::RingwayHop], report);
    for level in LoadLevel::ALL {
        report.ratio(&rounds::cpu(CASE, level), ringway, Product::HaproxyHop.name());
    }
    let later = report.difference(&rounds::p50(CASE), ringway, Product::Direct.name());
    let what = "median latency of a forwarded request at 2,000/s, Ringway - direct";
    report.goal(what, Goal::AtMost(ADDED_LATENCY_GOAL_US), "us", later.as_ref());
}

fn wire_figure() -> Figure {
    Figure::new(CASE, "counted, saturated", "bytes on the wire", "B")
}

/// Measures the bytes that a hop adds per request, by subtracting the same product's traffic without a hop.
async fn bytes_on_the_wire(bench: &Bench, stage: &Stage, report: &mut Report) -> anyhow::Result<()> {
    let mut rows: Vec<(Product, Vec<f64>)> = FORWARDED.map(|product| (product, Vec::new())).into();
    for _ in 0..bench.size.few_rounds {
        for ((hop, without), (_, rounds)) in WITHOUT_HOP.into_iter().zip(&mut rows) {
            let (Some(hop), Some(without)) = (stage.peer(hop), stage.peer(without)) else { continue };
            let more = bytes_per_request(bench, hop).await? - bytes_per_request(bench, without).await?;
            progress(&format!(
                "{CASE}, {}: {more:.0} bytes on the wire per forwarded request",
                hop.product.name()
            ));
            rounds.push(more);
        }
    }
    for (product, rounds) in rows.into_iter().filter(|(_, rounds)| !rounds.is_empty()) {
        report.row(wire_figure(), product.name(), Spread::new(rounds));
    }
    report.note(format!(
        "bytes on the wire per forwarded request: bytes that the loopback device counted (IP headers and \
         acknowledgements included; a batch that the kernel carries as one packet counts one header) over {} requests \
         at saturation, divided by their number, less the same of that product without the hop; whatever else uses \
         loopback meanwhile is in it",
        bench.size.counted
    ));
    Ok(())
}

async fn bytes_per_request(bench: &Bench, peer: &Peer) -> anyhow::Result<f64> {
    let load = peer.calls();
    // Warm up, so that the hop's connections and handshakes are not counted.
    load.run(Pace::Closed { time: bench.size.warm_up }).await?;
    let before = wire::loopback_bytes()?;
    let outcome = load.run(Pace::Counted { requests: bench.size.counted }).await?;
    let bytes = wire::loopback_bytes()?.saturating_sub(before);
    Ok(bytes as f64 / outcome.answered as f64)
}
