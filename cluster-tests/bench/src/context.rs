//! The context shared by all benchmark cases: run size, cores and installed programs.

use std::path::PathBuf;
use std::time::Duration;

use super::cores::Cores;
use super::peers::Installed;
use cluster_tests::real::binaries;

/// The size of a benchmark run.
#[derive(Debug, Clone, Copy)]
pub struct Size {
    /// Number of interleaved rounds over all compared products.
    pub(super) rounds: usize,
    /// Number of short rounds of the [paired](crate::paired) cases.
    pub(super) paired_rounds: usize,
    pub(super) users: usize,
    /// Number of rounds for slow measurements of event streams.
    pub(super) few_rounds: usize,
    /// Duration of one measurement of one product under one load.
    pub(super) measure: Duration,
    pub(super) warm_up: Duration,
    /// Number of calls per round through a merged route.
    pub(super) merged_calls: usize,
    /// Number of idle merged sessions.
    pub(super) merged_sessions: usize,
    /// Number of sessions opened between two memory readings.
    pub(super) sessions: u64,
    /// Number of idle streams.
    pub(super) streams: usize,
    /// Duration of the overload.
    pub(super) overload: Duration,
    /// Number of connections that are busy at once, after the overload.
    pub(super) crowd: usize,
    /// Number of TLS clients that connect at once.
    pub(super) reconnects: usize,
    /// Number of files in a state folder.
    pub(super) files: usize,
    /// Number of idle states.
    pub(super) states: usize,
    /// Overrides each case's default cluster size.
    pub(super) nodes: Option<usize>,
}

impl Size {
    /// The full run.
    pub const FULL: Size = Size {
        rounds: 5,
        paired_rounds: 60,
        users: 1_000,
        few_rounds: 3,
        measure: Duration::from_millis(1_500),
        warm_up: Duration::from_millis(300),
        merged_calls: 2_000,
        merged_sessions: 5_000,
        sessions: 20_000,
        streams: 2_000,
        overload: Duration::from_secs(60),
        crowd: 9_000,
        reconnects: 8_000,
        files: 20_000,
        states: 10_000,
        nodes: None,
    };
    /// Fewer and shorter rounds.
    pub const QUICK: Size = Size {
        rounds: 3,
        paired_rounds: 9,
        users: 1_000,
        few_rounds: 2,
        measure: Duration::from_millis(600),
        warm_up: Duration::from_millis(200),
        merged_calls: 500,
        merged_sessions: 500,
        sessions: 5_000,
        streams: 500,
        overload: Duration::from_secs(10),
        crowd: 2_700,
        reconnects: 8_000,
        files: 20_000,
        states: 1_000,
        nodes: None,
    };
    pub const SMOKE: Size = Size {
        rounds: 1,
        paired_rounds: 1,
        users: 8,
        few_rounds: 1,
        measure: Duration::from_millis(100),
        warm_up: Duration::from_millis(50),
        merged_calls: 20,
        merged_sessions: 8,
        sessions: 200,
        streams: 50,
        overload: Duration::from_millis(200),
        crowd: 90,
        reconnects: 80,
        files: 1_200,
        states: 20,
        nodes: None,
    };

    /// Sets the cluster size for all cases.
    #[must_use]
    pub fn with_nodes(self, nodes: Option<usize>) -> Size {
        Size { nodes, ..self }
    }

    /// Sets the number of idle states, if one is given.
    #[must_use]
    pub fn with_states(self, states: Option<usize>) -> Size {
        Size { states: states.unwrap_or(self.states), ..self }
    }

    /// Returns the configured cluster size, or the case's default.
    pub(super) fn nodes_or(self, usual: usize) -> usize {
        self.nodes.unwrap_or(usual)
    }
}

/// The context passed to every benchmark case.
#[derive(Debug)]
pub(super) struct Bench {
    pub(super) size: Size,
    pub(super) cores: Cores,
    pub(super) installed: Installed,
    /// The names and programs of the builds to compare with the main one.
    pub(super) other_builds: Vec<(String, PathBuf)>,
}

impl Bench {
    /// Builds the node if necessary and detects cores and installed programs.
    pub(super) async fn new(size: Size) -> anyhow::Result<Bench> {
        if cfg!(debug_assertions) {
            progress("debug build: the results are meaningless; use --profile dist");
        }
        progress("building the node if necessary");
        binaries::ringway().await?;
        let bench =
            Bench { size, cores: Cores::usable()?, installed: Installed::find(), other_builds: Vec::new() };
        bench.installed.programs().iter().for_each(|program| progress(program));
        Ok(bench)
    }
}

pub(super) fn progress(what: &str) {
    eprintln!("bench: {what}");
}
