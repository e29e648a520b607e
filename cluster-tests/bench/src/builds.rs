//! Identifies the measured Ringway builds, and compares an optional plain build with the main one.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Context as _;
use ring::digest::{SHA256, digest};

use super::context::Bench;
use super::peers::Product;
use super::report::{Goal, RINGWAY, Report};
use super::rounds::{self, LoadLevel};
use cluster_tests::real::{binaries, places};

/// The plain build's maximum CPU time relative to the main build.
const PLAIN_GOAL: f64 = 1.1;

/// Bytes of the digest to show, enough to tell builds apart.
const DIGEST_LEN: usize = 8;

/// Returns the name and the program of each build.
pub(super) async fn all(bench: &Bench) -> anyhow::Result<Vec<(&'static str, PathBuf)>> {
    let plain = bench.plain.clone().map(|plain| (Product::RingwayPlain.name(), plain));
    Ok([(RINGWAY, binaries::ringway().await?)].into_iter().chain(plain).collect())
}

/// Returns one description line per build.
pub(super) async fn programs(bench: &Bench) -> anyhow::Result<Vec<String>> {
    all(bench).await?.iter().map(|(name, program)| describe(name, program)).collect()
}

/// Describes a build by version, path and digest, since the version alone does not identify it.
fn describe(name: &str, program: &Path) -> anyhow::Result<String> {
    let output = Command::new(program).arg("--version").output();
    let output = output.with_context(|| format!("starting {}", program.display()))?;
    let bytes = std::fs::read(program).with_context(|| format!("reading {}", program.display()))?;
    let digest = data_encoding::HEXLOWER.encode(&digest(&SHA256, &bytes).as_ref()[..DIGEST_LEN]);
    let place = program.strip_prefix(places::workspace()).unwrap_or(program).display();
    Ok(format!("{name}: {}, {place}, SHA-256 {digest}...", String::from_utf8_lossy(&output.stdout).trim()))
}

/// Adds the plain build's CPU goals relative to `products`.
pub(super) fn goals(case: &'static str, bench: &Bench, products: &[Product], report: &mut Report) {
    if bench.plain.is_none() {
        return;
    }
    for product in products {
        let plain = if product.is_forwarded() { Product::RingwayPlainHop } else { Product::RingwayPlain };
        for level in LoadLevel::ALL {
            let cpu = rounds::cpu(case, level);
            report.ratio_goal(&cpu, plain.name(), product.name(), Goal::AtMost(PLAIN_GOAL));
        }
    }
}
