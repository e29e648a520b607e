//! Compares Ringway with the installed proxies: `cargo run --profile dist -p bench`. Prints a Markdown report, and saves it
//! with JSON. Exits with 0 whatever the figures are, unless `crowd` finds a broken invariant.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use bench::steady::Workload;
use bench::{CASES, Size};
use clap::builder::PossibleValuesParser;
use clap::{Parser, Subcommand};
use cluster_tests::real::{binaries, places};
use tokio::runtime::{Builder, Runtime};

/// A fast allocator, so that the load generator and the backend can saturate a node.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Ringway's benchmark.
#[derive(Debug, Parser)]
#[command(name = "bench", args_conflicts_with_subcommands = true, after_help = cases())]
struct Arguments {
    /// The cases to run [default: all]
    #[arg(value_name = "CASE", value_parser = PossibleValuesParser::new(CASES.iter().map(|case| case.name)))]
    cases: Vec<String>,
    /// Run fewer and shorter rounds
    #[arg(long)]
    quick: bool,
    /// Run everything very briefly as a smoke test; the results are meaningless
    #[arg(long, conflicts_with = "quick")]
    glance: bool,
    /// Number of nodes in Ringway's clusters [default: 2 or 3, depending on the case]
    ///
    /// Applies to `company`, `bare`, `streams` and `sessions`. The first three still send requests to only two nodes.
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u8).range(3..=20))]
    nodes: Option<u8>,
    /// Number of idle states in the case `states` [default: 10000, or 1000 with --quick]
    #[arg(long, value_name = "COUNT", value_parser = at_least_one)]
    states: Option<usize>,
    /// Directory for bench.json and bench.md [default: target/bench]
    #[arg(long, value_name = "DIR")]
    save: Option<PathBuf>,
    /// The ringway binary to measure, 0.9.0 or later [default: built from this workspace]
    #[arg(long, value_name = "FILE", global = true)]
    ringway: Option<PathBuf>,
    /// Another ringway binary, 0.8.0 or later, to compare in `company`, `bare`, `stdio` and `idle`; may be repeated
    #[arg(long, value_name = "NAME=FILE", value_parser = named_program)]
    compare: Vec<(String, PathBuf)>,
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Check that memory stays constant on three saturated nodes
    Steady {
        #[arg(long, value_name = "MINUTES", default_value_t = 10, value_parser = at_least_one)]
        minutes: usize,
        /// Open and end ten stdio sessions per second instead of saturating the nodes
        #[arg(long)]
        churn: bool,
        /// Directory for bench.json and bench.md [default: target/bench-steady]
        #[arg(long, value_name = "DIR")]
        save: Option<PathBuf>,
    },
    /// Serve 10,000 users with saved state on three small nodes, through restarts, a kill and scaling
    Crowd {
        #[command(flatten)]
        options: bench::crowd::Options,
        /// Directory for bench.json and bench.md [default: target/bench-crowd]
        #[arg(long, value_name = "DIR")]
        save: Option<PathBuf>,
    },
    /// Destroy a cluster, and time its recovery from an S3 server that is 50 ms away; needs .ci/prepare
    Recovery {
        #[arg(long, value_name = "COUNT", default_value_t = 10_000)]
        states: usize,
        /// Directory for bench.json and bench.md [default: target/bench-recovery]
        #[arg(long, value_name = "DIR")]
        save: Option<PathBuf>,
    },
    /// Time the waking of real servers by their npx and uvx lines; needs npm, uv and their registries
    Waking {
        #[arg(long, value_name = "COUNT", default_value_t = 15, value_parser = at_least_one)]
        rounds: usize,
        /// Directory for bench.json and bench.md [default: target/bench-waking]
        #[arg(long, value_name = "DIR")]
        save: Option<PathBuf>,
    },
    /// Count the instructions and allocations of a local and a forwarded call; needs valgrind
    Instructions {
        /// Directory for bench.json, bench.md and the callgrind profiles [default: target/bench-instructions]
        #[arg(long, value_name = "DIR")]
        save: Option<PathBuf>,
    },
    /// Keep one product under load for profiling
    Hold {
        /// company, bare, stdio or web
        case: String,
        /// A row and a column of that case, such as "15 kB, local: Ringway"
        entry: String,
        #[arg(long, default_value_t = 20)]
        seconds: u64,
    },
    /// Run the benchmark's MCP backend
    #[command(hide = true)]
    Backend,
    /// Run the benchmark's stdio server
    #[command(hide = true)]
    StdioBackend { shape: usize },
    /// Run the stdio server of `crowd`
    #[command(hide = true)]
    CrowdServer,
    /// Run the stdio server of `waking`
    #[command(hide = true)]
    LightServer,
}

fn main() -> ExitCode {
    match run(Arguments::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("bench: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(arguments: Arguments) -> anyhow::Result<()> {
    if let Some(program) = arguments.ringway {
        binaries::use_ringway(program)?;
    }
    let Some(command) = arguments.command else {
        let size = match (arguments.quick, arguments.glance) {
            (true, _) => Size::QUICK,
            (_, true) => Size::SMOKE,
            (false, false) => Size::FULL,
        };
        let dir = arguments.save.unwrap_or_else(|| places::target().join("bench"));
        let size = size.with_nodes(arguments.nodes.map(usize::from)).with_states(arguments.states);
        return current_thread()?.block_on(bench::run(size, &arguments.cases, &dir, arguments.compare));
    };
    match command {
        Command::Steady { minutes, churn, save } => {
            let dir = save.unwrap_or_else(|| places::target().join("bench-steady"));
            let workload = if churn { Workload::Churn } else { Workload::Saturation };
            let time = Duration::from_secs(60) * minutes as u32;
            current_thread()?.block_on(bench::steady::run(workload, time, &dir))
        }
        Command::Crowd { options, save } => {
            let dir = save.unwrap_or_else(|| places::target().join("bench-crowd"));
            current_thread()?.block_on(bench::crowd::run(&options, &dir))
        }
        Command::Recovery { states, save } => {
            let dir = save.unwrap_or_else(|| places::target().join("bench-recovery"));
            current_thread()?.block_on(Box::pin(bench::recovery::run(states, &dir)))
        }
        Command::Waking { rounds, save } => {
            let dir = save.unwrap_or_else(|| places::target().join("bench-waking"));
            current_thread()?.block_on(Box::pin(bench::waking::run(rounds, &dir)))
        }
        Command::LightServer => bench::crowd::server::run_light(),
        Command::CrowdServer => bench::crowd::server::run_stand_in(),
        Command::Instructions { save } => {
            let dir = save.unwrap_or_else(|| places::target().join("bench-instructions"));
            current_thread()?.block_on(bench::instructions::run(&dir))
        }
        Command::Hold { case, entry, seconds } => current_thread()?.block_on(Box::pin(bench::hold::run(
            &case,
            &entry,
            Duration::from_secs(seconds),
        ))),
        Command::StdioBackend { shape } => bench::backend::run_stdio(shape),
        Command::Backend => current_thread()?.block_on(bench::backend::run()),
    }
}

/// Returns the list of cases for `--help`.
fn cases() -> String {
    let line = |case: &bench::Case| format!("  {:<11}{}\n", case.name, case.about);
    format!("Cases:\n{}", CASES.iter().map(line).collect::<String>())
}

fn named_program(text: &str) -> Result<(String, PathBuf), String> {
    let (name, file) = text.split_once('=').ok_or("expected NAME=FILE")?;
    Ok((format!("build {name}"), binaries::find(file.into()).map_err(|error| format!("{error:#}"))?))
}

fn at_least_one(text: &str) -> Result<usize, String> {
    text.parse().ok().filter(|count| *count > 0).ok_or_else(|| "at least 1".to_owned())
}

/// Builds a single-threaded runtime, which avoids cross-thread wakeups on the core that the load generator and backend
/// share.
fn current_thread() -> anyhow::Result<Runtime> {
    Ok(Builder::new_current_thread().enable_all().build()?)
}
