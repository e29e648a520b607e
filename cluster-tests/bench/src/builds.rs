//! Identifies the measured Ringway builds.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Context as _;
use ring::digest::{SHA256, digest};

use super::context::Bench;
use super::report::RINGWAY;
use cluster_tests::real::{binaries, places};

/// Bytes of the digest to show, enough to tell builds apart.
const DIGEST_LEN: usize = 8;

/// Returns the name and the program of each build.
pub(super) async fn all(bench: &Bench) -> anyhow::Result<Vec<(String, PathBuf)>> {
    Ok([&[(RINGWAY.to_owned(), binaries::ringway().await?)], &bench.other_builds[..]].concat())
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
