//! The `mix` case: CPU time per call for every [`Shape`] of result, at full load on all cores.

use super::all_cores::CONNECTIONS;
use super::context::{Bench, progress};
use super::cores::CoreSet;
use super::load::Pace;
use super::peers::{Peer, Product};
use super::report::{Figure, Goal, Report, Spread};
use super::rounds;
use super::shape::{SIZES, Shape, format_size};
use super::stage::Stage;

pub(super) const CASE: &str = "mix";
const BY_SHAPE: &str = "mix by shape";

const LOCAL: [Product; 4] = [Product::Nginx, Product::Haproxy, Product::RingwayPlain, Product::Ringway];
const FORWARDED: [Product; 3] = [Product::HaproxyHopH2, Product::RingwayPlainHop, Product::RingwayHop];

/// A size has up to eight shapes, so each gets only this fraction of the usual time.
const TIME_DIVISOR: u32 = 5;

pub(super) async fn measure(bench: &Bench, report: &mut Report) -> anyhow::Result<()> {
    let products = [&LOCAL[..], &FORWARDED].concat();
    for len in SIZES {
        let stage = Stage::start_with(bench, CoreSet::AllCores, CONNECTIONS, len, &products).await?;
        let samples = sample(bench, &stage.peers, len).await?;
        for peer in &stage.peers {
            add_rows(peer.product, len, &samples, report);
        }
        add_goals(bench, len, report);
    }
    report.print_compactly(CASE);
    report.print_compactly(BY_SHAPE);
    report.note(format!(
        "{CASE}: a size is the mean of its shapes; a thread or worker per core, {CONNECTIONS} connections; calls \
         without a session are never forwarded"
    ));
    Ok(())
}

struct Sample {
    product: Product,
    shape: Shape,
    round: usize,
    cpu_us: f64,
}

/// Measures the shapes of size `len` in interleaved rounds.
async fn sample(bench: &Bench, peers: &[Peer], len: usize) -> anyhow::Result<Vec<Sample>> {
    let size = bench.size;
    let [warm_up, pace] = [size.warm_up, size.measure].map(|time| Pace::Closed { time: time / TIME_DIVISOR });
    let mut samples = Vec::new();
    for round in 1..=size.rounds {
        progress(&format!("{CASE}: {}, round {round} of {}", format_size(len), size.rounds));
        for shape in Shape::all().filter(|shape| shape.len == len) {
            let rotated = peers.iter().cycle().skip(round).take(peers.len());
            for peer in rotated.filter(|peer| shape.has_session || LOCAL.contains(&peer.product)) {
                let cpu_us = rounds::measure(peer, &peer.shaped_calls(shape), warm_up, pace).await?.cpu_us;
                samples.push(Sample { product: peer.product, shape, round, cpu_us });
            }
        }
    }
    Ok(samples)
}

fn add_rows(product: Product, len: usize, samples: &[Sample], report: &mut Report) {
    let mut own: Vec<_> = samples.iter().filter(|sample| sample.product == product).collect();
    let mean = |round: &[&Sample]| round.iter().map(|sample| sample.cpu_us).sum::<f64>() / round.len() as f64;
    let means = Spread::new(own.chunk_by(|a, b| a.round == b.round).map(mean));
    report.row(cpu(CASE, format_size(len)), product.name(), means);

    own.sort_by_key(|sample| sample.shape.index());
    for rounds in own.chunk_by(|a, b| a.shape == b.shape) {
        let spread = Spread::new(rounds.iter().map(|sample| sample.cpu_us));
        report.row(cpu(BY_SHAPE, rounds[0].shape.to_string()), product.name(), spread);
    }
}

/// With a plain build beside it, the main build counts as profile-guided.
fn add_goals(bench: &Bench, len: usize, report: &mut Report) {
    let builds: &[_] = match bench.plain {
        Some(_) => &[
            (Product::RingwayPlain, Product::RingwayPlainHop, 1.1),
            (Product::Ringway, Product::RingwayHop, 1.0),
        ],
        None => &[(Product::Ringway, Product::RingwayHop, 1.1)],
    };
    let figure = cpu(CASE, format_size(len));
    for (local, forwarded, limit) in builds {
        for against in [Product::Nginx, Product::Haproxy] {
            report.ratio_goal(&figure, local.name(), against.name(), Goal::AtMost(*limit));
        }
        report.ratio_goal(&figure, forwarded.name(), Product::HaproxyHopH2.name(), Goal::AtMost(1.0));
    }
}

pub(super) fn cpu(case: &'static str, setting: String) -> Figure {
    Figure::new(case, setting, "CPU per call", "us")
}
