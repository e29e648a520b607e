//! The `ringway` of former releases, built from the repository's history when a test first needs it and kept for the
//! next run. Called by the tests in which nodes of several versions are one cluster.

use std::path::PathBuf;

use tokio::sync::OnceCell;

use super::install::{self, Missing};
use super::{binaries, places};

/// 0.1.0.
const FIRST: &str = "54386e402ceaeebdeac1de57e7c8dc3007008920";
/// 0.2.0.
const SECOND: &str = "acb2ad52069c1558c6192fe702924497180fd841";

/// The `ringway` of 0.1.0. Fails with `install::Missing` where the history or a crate of that time can't be had.
pub async fn first() -> anyhow::Result<PathBuf> {
    static BUILT: OnceCell<PathBuf> = OnceCell::const_new();
    BUILT.get_or_try_init(|| build(FIRST)).await.cloned()
}

/// The same for 0.2.0.
pub async fn second() -> anyhow::Result<PathBuf> {
    static BUILT: OnceCell<PathBuf> = OnceCell::const_new();
    BUILT.get_or_try_init(|| build(SECOND)).await.cloned()
}

async fn build(commit: &str) -> anyhow::Result<PathBuf> {
    let sources = install::history(commit).await?;
    let mut command = binaries::build_command("ringway", &sources, &sources.with_file_name("target"));
    // Most crates are those of the workspace, and taken from there; only the finished program is put elsewhere. A cargo
    // before 1.91 can't do that, and builds all of them again.
    command.env("CARGO_BUILD_BUILD_DIR", places::target());
    // It is built once and debugged by nobody: 32 s of a core instead of 42.
    command.env("CARGO_INCREMENTAL", "0");
    for package in ["proto", "ringway"] {
        command.args(["--config", &format!("profile.dev.package.{package}.debug=false")]);
    }
    let built = binaries::run_build("ringway", &mut command).await;
    built.map_err(|error| Missing::new(format!("the program of {commit}: {error:#}")).into())
}
