//! Prints the progress and the result of a run.

use super::verdict::{Evidence, Finding};
use super::web::Site;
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
    unknowns: Vec<Finding>,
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
    told: usize,
    failed: usize,
    /// `None` if state was not read during the fault.
    lost_state: Option<usize>,
    /// The part of `lost_state` that no refusal has reported.
    silent_resets: Option<usize>,
    /// `None` if no web route can show a loss.
    lost_visitors: Option<usize>,
}

impl Report {
    pub(super) fn new(seed: u64, evidence: &Evidence<'_>) -> Self {
        let is_read = evidence.baseline.checked_path.is_some() && !evidence.baseline.is_host_bound;
        let checks_visitors = evidence.baseline.sites.iter().any(Site::shows_losses);
        let faults = evidence.tally.periods().filter_map(|period| {
            let fault = period.fault.as_ref()?;
            Some(FaultRow {
                fault: fault.kind.name(),
                nodes: fault.nodes.clone(),
                sessions: period.hit.len(),
                recovery_s: period.has_recovered.then_some(period.longest_wait.as_secs_f64()),
                calls: period.calls,
                interrupted: period.interrupted,
                told: period.told,
                failed: period.failed,
                lost_state: is_read.then_some(period.lost_state.len()),
                silent_resets: is_read.then_some(period.silent_resets.len()),
                lost_visitors: checks_visitors.then_some(period.lost_visitors.len()),
            })
        });
        let faults: Vec<_> = faults.collect();
        let problems = evidence.problems();
        let notes = if faults.is_empty() { Vec::new() } else { evidence.notes() };
        let unknowns = evidence.unknowns();
        Self { passed: problems.is_empty() && unknowns.is_empty(), seed, faults, problems, unknowns, notes }
    }

    pub(super) fn print(&self) {
        if let Some(first) = self.faults.first() {
            let mut headings =
                vec!["FAULT", "SESSIONS", "RECOVERY", "CALLS", "INTERRUPTED", "TOLD", "FAILED", "LOST STATE"];
            if first.lost_visitors.is_some() {
                headings.push("LOST VISITORS");
            }
            let mut rows = vec![Vec::from_iter(headings.into_iter().map(str::to_owned))];
            rows.extend(self.faults.iter().map(FaultRow::cells));
            table::print(&rows);
        }

        for (label, findings) in
            [("note", &self.notes), ("unknown", &self.unknowns), ("problem", &self.problems)]
        {
            for finding in findings {
                print_line(&format!("{label}: {}", escape_unprintable(&finding.message)));
                if let Some(remedy) = finding.remedy {
                    print_line(&format!("  remedy: {remedy}"));
                }
            }
        }

        let verdict = if self.passed {
            "PASSED"
        } else if self.problems.is_empty() {
            "INCONCLUSIVE"
        } else {
            "FAILED"
        };
        print_line(&format!("verdict: {verdict} (--seed {})", self.seed));
    }
}

impl FaultRow {
    fn cells(&self) -> Vec<String> {
        let mut cells = vec![
            format!("{} {}", self.fault, self.nodes.join("+")),
            self.sessions.to_string(),
            self.recovery_s.map_or_else(|| "never".to_owned(), |seconds| format!("{seconds:.1} s")),
            self.calls.to_string(),
            self.interrupted.to_string(),
            self.told.to_string(),
            self.failed.to_string(),
            self.lost_state.map_or_else(|| "not read".to_owned(), |count| count.to_string()),
        ];
        cells.extend(self.lost_visitors.map(|count| count.to_string()));
        cells
    }
}
