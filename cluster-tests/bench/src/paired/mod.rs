//! The cases that compare the cost of a call with other products' in paired rounds.
//!
//! A shared machine's speed changes within seconds. So all products run from start to end, and each gets a short turn
//! in every round. A ratio compares turns of the same round. Ringway runs twice, and the ratio of those two instances
//! shows the error that remains.

pub(crate) mod bare;
pub(crate) mod company;
mod gateways;
pub mod hold;
mod rounds;
pub(crate) mod stdio;
pub(crate) mod web;

use std::any::Any;
use std::path::PathBuf;
use std::time::Duration;

use crate::builds;
use crate::context::Bench;
use crate::load::Load;
use crate::report::{CONTROL, Figure};
use cluster_tests::real::binaries;

/// The running products of a case.
#[derive(Default)]
struct Lineup {
    entries: Vec<Entry>,
    /// Processes and other guards that must outlive the measurement.
    kept: Vec<Box<dyn Any>>,
}

/// One product in one setting, such as a size of result.
struct Entry {
    setting: String,
    peer: String,
    load: Load,
    /// The calls per second at which latency is measured, if it is.
    rate: Option<u32>,
    pids: Vec<libc::pid_t>,
    cpu_time: fn(&[libc::pid_t]) -> anyhow::Result<Duration>,
}

impl Lineup {
    fn keep(&mut self, guard: impl Any) {
        self.kept.push(Box::new(guard));
    }
}

/// Returns the name and the program of each instance of Ringway: all builds, and the control.
async fn instances(bench: &Bench) -> anyhow::Result<Vec<(String, PathBuf)>> {
    let mut all = builds::all(bench).await?;
    all.insert(1, (CONTROL.to_owned(), binaries::ringway().await?));
    Ok(all)
}

fn cpu_at_full_load(case: &'static str, setting: &str) -> Figure {
    Figure::new(case, setting, "CPU per call at full load", "us")
}
