//! Prints the progress and the result of a run.

use super::verdict::{Evidence, Finding};
use crate::table::{self, print_line};
use ringway_text::escape_unprintable;
use serde::Serialize;
use std::io::{self, Write};

pub(super) fn print_progress(line: &str) {
    let _ = writeln!(io::stderr(), "chaos: {}", escape_unprintable(line));
}

/// The output of `--json`.
#[derive(Serialize)]
pub(super) struct Report {
    pub(super) passed: bool,
    seed: u64,
    faults: Vec<FaultRow>,
    problems: Vec<Finding>,
    notes: Vec<Finding>,
}

#[derive(Serialize)]
struct FaultRow {
    fault: &'static str,
    nodes: Vec<String>,
    sessions: usize,
    /// `None` without a recovery.
    recovery_s: Option<f64>,
    calls: usize,
    interrupted: usize,
    failed: usize,
    /// `None` if state was not read during the fault.
    lost_state: Option<usize>,
}

impl Report {
    pub(super) fn new(seed: u64, evidence: &Evidence<'_>) -> Self {
        let is_read = evidence.baseline.checked_path.is_some() && !evidence.baseline.is_host_bound;
        let faults = evidence.tally.periods().filter_map(|period| {
            let fault = period.fault.as_ref()?;
            Some(FaultRow {
                fault: fault.kind.name(),
                nodes: fault.nodes.clone(),
                sessions: period.hit.len(),
                recovery_s: period.has_recovered.then_some(period.longest_wait.as_secs_f64()),
                calls: period.calls,
                interrupted: period.interrupted,
                failed: period.failed,
                lost_state: is_read.then_some(period.lost_state.len()),
            })
        });
        let faults: Vec<_> = faults.collect();
        let problems = evidence.problems();
        let notes = if faults.is_empty() { Vec::new() } else { evidence.notes() };
        Self { passed: problems.is_empty(), seed, faults, problems, notes }
    }

    pub(super) fn print(&self) {
        if !self.faults.is_empty() {
            let headings = ["FAULT", "SESSIONS", "RECOVERY", "CALLS", "INTERRUPTED", "FAILED", "LOST STATE"];
            let mut rows = vec![headings.map(str::to_owned).to_vec()];
            rows.extend(self.faults.iter().map(FaultRow::cells));
            table::print(&rows);
        }

        for (label, findings) in [("note", &self.notes), ("problem", &self.problems)] {
            for finding in findings {
                print_line(&format!("{label}: {}", escape_unprintable(&finding.message)));
                if let Some(remedy) = finding.remedy {
                    print_line(&format!("  remedy: {remedy}"));
                }
            }
        }

        print_line(&format!(
            "verdict: {} (--seed {})",
            if self.passed { "PASSED" } else { "FAILED" },
            self.seed
        ));
    }
}

impl FaultRow {
    fn cells(&self) -> Vec<String> {
        vec![
            format!("{} {}", self.fault, self.nodes.join("+")),
            self.sessions.to_string(),
            self.recovery_s.map_or_else(|| "never".to_owned(), |seconds| format!("{seconds:.1} s")),
            self.calls.to_string(),
            self.interrupted.to_string(),
            self.failed.to_string(),
            self.lost_state.map_or_else(|| "not read".to_owned(), |count| count.to_string()),
        ]
    }
}
