//! Sets the version that `ringway --version` prints. Release builds in a checkout include the commit.

use std::env;
use std::path::Path;
use std::process::Command;

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    // In other profiles, each commit would needlessly recompile the node and all tests.
    let is_release = env::var_os("PROFILE").is_some_and(|profile| profile == "release");
    let commit = if is_release { commit() } else { None };
    let commit = commit.map(|commit| format!(" ({commit})")).unwrap_or_default();
    println!("cargo::rustc-env=RINGWAY_VERSION={}{commit}", env!("CARGO_PKG_VERSION"));
}

/// Returns the commit in rustc's format: `c29f6981a 2026-12-18`.
fn commit() -> Option<String> {
    // Without this check, sources unpacked inside another repository would report its commit.
    if !Path::new("../../../.git").exists() {
        return None;
    }
    // The reflog grows with each commit and checkout. Naming a missing file would make cargo rerun this on every build.
    let log = git(&["rev-parse", "--git-path", "logs/HEAD"])?;
    if Path::new(&log).is_file() {
        println!("cargo::rerun-if-changed={log}");
    }
    git(&["log", "-1", "--no-show-signature", "--abbrev=9", "--date=short", "--format=%h %cd"])
}

fn git(args: &[&str]) -> Option<String> {
    let output = Command::new("git").args(args).output().ok()?;
    let said = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| said.trim().to_owned())
}
