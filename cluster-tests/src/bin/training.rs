//! `training`: runs a typical workload against a cluster. `deploy/record-profile` uses it to profile an
//! instrumented node.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Parser;
use cluster_tests::real::binaries;
use cluster_tests::training::{self, Size};

/// Runs the training workload for a profile-guided build of Ringway.
#[derive(Debug, Parser)]
#[command(name = "training")]
struct Arguments {
    /// The ringway binary to train [default: built from this workspace]
    #[arg(long, value_name = "FILE")]
    ringway: Option<PathBuf>,
    /// The fixture MCP server binary [default: built from this workspace]
    #[arg(long, value_name = "FILE")]
    fixture_mcp: Option<PathBuf>,
    /// Run every scenario only briefly, as a smoke test
    #[arg(long)]
    glance: bool,
}

fn main() -> ExitCode {
    match run(Arguments::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("training: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(arguments: Arguments) -> anyhow::Result<()> {
    arguments.ringway.map(binaries::use_ringway).transpose()?;
    arguments.fixture_mcp.map(binaries::use_fixture_mcp).transpose()?;
    // One thread is enough for the clients, and leaves the other cores to nodes and servers.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(training::run(if arguments.glance { Size::SMOKE } else { Size::FULL }))
}
