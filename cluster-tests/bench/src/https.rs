//! The `https` case: small calls from TLS clients, and to an upstream behind nginx with mutual TLS.

use super::context::Bench;
use super::peers::Product;
use super::report::{Goal, Report};
use super::rounds::{self, LoadLevel};
use super::stage::{self, Stage};

pub(super) const CASE: &str = "https";

const PRODUCTS: [Product; 5] = [
    Product::NginxHttps,
    Product::RingwayHttps,
    Product::NginxTlsClients,
    Product::HaproxyTlsClients,
    Product::RingwayTlsClients,
];

/// Pairs of Ringway and a competitor in the same setup.
const COMPARED: [(Product, Product); 3] = [
    (Product::RingwayHttps, Product::NginxHttps),
    (Product::RingwayTlsClients, Product::NginxTlsClients),
    (Product::RingwayTlsClients, Product::HaproxyTlsClients),
];

/// Maximum CPU time relative to the competitor.
const CPU_GOAL: f64 = 1.1;

pub(super) async fn measure(bench: &Bench, report: &mut Report) -> anyhow::Result<()> {
    let stage = Stage::start(bench, &PRODUCTS).await?;
    rounds::calls(CASE, bench, &stage.peers.iter().collect::<Vec<_>>(), report).await?;
    for (ringway, against) in COMPARED {
        for level in LoadLevel::ALL {
            let cpu = rounds::cpu(CASE, level);
            report.ratio_goal(&cpu, ringway.name(), against.name(), Goal::AtMost(CPU_GOAL));
        }
    }
    stage::note(bench, report);
    report.note(
        "https: TLS 1.3 over kept connections, whose handshakes are not counted; the other end of TLS shares its core \
         with load and backend, so that what is measured may wait for it",
    );
    report.chart("CPU per request with HTTPS, saturated", rounds::cpu(CASE, LoadLevel::Saturated));
    Ok(())
}
