//! The CPU, latency and memory benchmark behind the `bench` program.
//!
//! Each entry of `CASES` is a module that gets a `Bench`, starts its own processes and adds results to the `Report`.
//! `peers` starts the compared products, `load` generates requests, and `paired` measures the products alternately.
//! `crowd`, `hold`, `instructions` and `steady` are separate subcommands.
//!
//! Wall time on a shared machine is noisy, so most goals are ratios of CPU time per request, which also determines how
//! many nodes a load needs.

mod accept;
pub mod backend;
mod builds;
mod callgrind;
mod children;
mod churn;
mod context;
mod cores;
pub mod crowd;
mod flood;
mod guards;
mod idle;
pub mod instructions;
mod lists;
mod load;
mod memory;
mod merged;
mod mixed;
mod nodes;
mod overload;
mod owned;
mod paired;
mod peers;
mod process;
mod reconnects;
pub mod recovery;
mod report;
mod sessions;
mod shape;
mod slow_clock;
mod stage;
mod state;
pub mod steady;
mod streams;
mod supergateway;
mod users;
pub mod waking;

use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::time::Instant;

use anyhow::Context as _;

use context::{Bench, progress};
use paired::{bare, company, stdio, web};
use report::{Report, RunInfo};

pub use context::Size;
pub use paired::hold;

/// A benchmark case, selected by name on the command line.
#[derive(Debug)]
pub struct Case {
    pub name: &'static str,
    /// One line for `--help`.
    pub about: &'static str,
    measure: for<'a> fn(&'a Bench, &'a mut Report) -> CaseFuture<'a>,
}

type CaseFuture<'a> = Pin<Box<dyn Future<Output = anyhow::Result<()>> + 'a>>;

/// All cases, in the order in which they run.
pub const CASES: &[Case] = &[
    Case {
        name: company::CASE,
        about: "TLS, 1,000 users' tokens, tool rules, a timeout and audit, beside HAProxy: CPU per call, p99",
        measure: |bench, report| Box::pin(company::measure(bench, report)),
    },
    Case {
        name: bare::CASE,
        about: "calls without TLS or guards, beside nginx and HAProxy: CPU per call, p99",
        measure: |bench, report| Box::pin(bare::measure(bench, report)),
    },
    Case {
        name: stdio::CASE,
        about: "a stdio server, alone and in a merged route, beside supergateway: CPU per call",
        measure: |bench, report| Box::pin(stdio::measure(bench, report)),
    },
    Case {
        name: web::CASE,
        about: "web pages for known users and new visitors, beside HAProxy's inserted cookie: CPU per request",
        measure: |bench, report| Box::pin(web::measure(bench, report)),
    },
    Case {
        name: idle::CASE,
        about: "CPU of an idle node among 3 and among 30",
        measure: |bench, report| Box::pin(idle::measure(bench, report)),
    },
    Case {
        name: reconnects::CASE,
        about: "8,000 TLS clients connect at once: the slowest readiness probe",
        measure: |bench, report| Box::pin(reconnects::measure(bench, report)),
    },
    Case {
        name: sessions::CASE,
        about: "memory per idle session, sessions opened per second",
        measure: |bench, report| Box::pin(sessions::measure(bench, report)),
    },
    Case {
        name: streams::CASE,
        about: "event streams: idle and leaked memory, time to first event, CPU and latency per event",
        measure: |bench, report| Box::pin(streams::measure(bench, report)),
    },
    Case {
        name: overload::CASE,
        about: "twice the saturating load for a minute: goodput, memory, leases and sessions",
        measure: |bench, report| Box::pin(overload::measure(bench, report)),
    },
    Case {
        name: state::CASE,
        about: "durable state: latency added to writes and reads, bytes moved for one changed byte in 100 MB",
        measure: |bench, report| Box::pin(state::measure(bench, report)),
    },
    Case {
        name: state::many_files::CASE,
        about: "a state folder of 20,000 files: latency of a one-byte write and of a read, CPU of an idle session",
        measure: |bench, report| Box::pin(state::many_files::measure(bench, report)),
    },
    Case {
        name: state::idle::CASE,
        about: "10,000 idle states (or --states) with 1,024 open files: a restart, and replacing all nodes",
        measure: |bench, report| Box::pin(state::idle::measure(bench, report)),
    },
    Case {
        name: merged::CASE,
        about: "a merged route: latency added to a call, and to a list of 20 members",
        measure: |bench, report| Box::pin(merged::measure(bench, report)),
    },
    Case {
        name: lists::CASE,
        about: "5,000 users' idle merged sessions with 500 tools of 1 kB, on a node of 512 MiB",
        measure: |bench, report| Box::pin(lists::measure(bench, report)),
    },
];

/// Runs the cases in `names`, or all if it is empty, then prints the report and saves it in `dir`.
pub async fn run(
    size: Size,
    names: &[String],
    dir: &Path,
    other_builds: Vec<(String, PathBuf)>,
) -> anyhow::Result<()> {
    let started = Instant::now();
    let bench = Bench { other_builds, ..Bench::new(size).await? };
    let programs = [builds::programs(&bench).await?, bench.installed.programs()].concat();
    let mut run_info = RunInfo::capture(programs);
    let mut report = Report::default();
    for case in CASES.iter().filter(|case| names.is_empty() || names.iter().any(|name| name == case.name)) {
        progress(&format!("{}: {} ({:.0} s so far)", case.name, case.about, started.elapsed().as_secs_f64()));
        (case.measure)(&bench, &mut report).await.with_context(|| format!("the case `{}`", case.name))?;
    }
    run_info.finish(started.elapsed());
    print!("{}", report::save::save(&report, &run_info, dir)?);
    progress(&format!("done in {:.0} s, saved in {}", started.elapsed().as_secs_f64(), dir.display()));
    if !report.is_usable() {
        progress(
            "this run is unusable: Ringway differs too much from its control; see the top of the report",
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster_tests::real::places;

    #[test]
    fn performance_doc_lists_every_case() {
        let manual = places::workspace().join("docs/performance.md");
        let manual = std::fs::read_to_string(manual).expect("the manual");
        let (_, table) = manual.split_once("| case | what it measures |").expect("a table of cases");
        let rows = table.lines().skip(2).take_while(|line| line.starts_with('|'));
        let listed: Vec<&str> = rows.filter_map(|row| row.split('`').nth(1)).collect();
        assert_eq!(listed, CASES.iter().map(|case| case.name).collect::<Vec<_>>());
    }
}
