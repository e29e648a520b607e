//! The benchmark report: measurements, comparisons, goals and notes.

mod markdown;
mod run_info;
pub(super) mod save;
mod spread;

use serde::Serialize;

pub(super) use run_info::RunInfo;
pub(super) use spread::Spread;

/// Ringway's product name in reports.
pub(super) const RINGWAY: &str = "Ringway";
/// The name of a second instance of the same Ringway.
pub(super) const CONTROL: &str = "control";
/// A run is unusable if either instance costs more than the other by this factor.
const CONTROL_FACTOR_MAX: f64 = 1.05;

/// A measured quantity, identified by case, setting and name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(super) struct Figure {
    pub(super) case: &'static str,
    /// The load or size. Empty if the case has only one setting.
    pub(super) setting: String,
    #[serde(rename = "figure")]
    pub(super) name: String,
    pub(super) unit: &'static str,
}

impl Figure {
    pub(super) fn new(
        case: &'static str,
        setting: impl Into<String>,
        name: impl Into<String>,
        unit: &'static str,
    ) -> Figure {
        Figure { case, setting: setting.into(), name: name.into(), unit }
    }
}

/// One product's measurements of a figure.
#[derive(Debug, Serialize)]
struct Row {
    #[serde(flatten)]
    figure: Figure,
    peer: String,
    #[serde(flatten)]
    spread: Spread,
}

/// A round-by-round comparison of two products' measurements.
#[derive(Debug, PartialEq, Serialize)]
struct Comparison {
    #[serde(flatten)]
    figure: Figure,
    peer: String,
    against: String,
    how: ComparisonKind,
    #[serde(flatten)]
    spread: Spread,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum ComparisonKind {
    Ratio,
    Difference,
}

/// A bound on a median.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Goal {
    AtMost(f64),
    AtLeast(f64),
}

impl Goal {
    fn is_met_by(self, measured: f64) -> bool {
        match self {
            Goal::AtMost(most) => measured <= most,
            Goal::AtLeast(least) => measured >= least,
        }
    }
}

#[derive(Debug, Serialize)]
struct GoalResult {
    what: String,
    goal: Goal,
    unit: &'static str,
    /// `None` if the measurement was skipped.
    measured: Option<f64>,
    verdict: &'static str,
}

impl GoalResult {
    fn new(what: String, goal: Goal, unit: &'static str, measured: Option<f64>) -> GoalResult {
        let verdict = match measured {
            None => "not measured",
            Some(measured) if goal.is_met_by(measured) => "ok",
            Some(_) => "missed",
        };
        GoalResult { what, goal, unit, measured, verdict }
    }
}

/// All results of a run, in the order of measurement.
#[derive(Debug, Default, Serialize)]
pub(super) struct Report {
    /// The figures in which Ringway differs too much from its control.
    unusable: Vec<String>,
    rows: Vec<Row>,
    comparisons: Vec<Comparison>,
    goals: Vec<GoalResult>,
    notes: Vec<String>,
    /// The cases that are printed as tables of settings by products.
    #[serde(skip)]
    compact_cases: Vec<&'static str>,
}

impl Report {
    pub(super) fn row(&mut self, figure: Figure, peer: impl Into<String>, spread: Spread) {
        self.rows.push(Row { figure, peer: peer.into(), spread });
    }

    /// Records and returns the ratio of `peer` to `against`. Returns `None` if either was not measured.
    pub(super) fn ratio(&mut self, figure: &Figure, peer: &str, against: &str) -> Option<Spread> {
        self.compare(figure, peer, against, ComparisonKind::Ratio)
    }

    /// Records and returns the difference `peer` minus `against`.
    pub(super) fn difference(&mut self, figure: &Figure, peer: &str, against: &str) -> Option<Spread> {
        self.compare(figure, peer, against, ComparisonKind::Difference)
    }

    fn compare(&mut self, figure: &Figure, peer: &str, against: &str, how: ComparisonKind) -> Option<Spread> {
        let one = self.spread(figure, peer)?;
        let other = self.spread(figure, against)?;
        let spread = match how {
            ComparisonKind::Ratio => one.divided_by(other),
            ComparisonKind::Difference => one.minus(other),
        };
        let (peer, against) = (peer.to_owned(), against.to_owned());
        let compared = Comparison { figure: figure.clone(), peer, against, how, spread: spread.clone() };
        // Several goals may share one ratio.
        if !self.comparisons.contains(&compared) {
            self.comparisons.push(compared);
        }
        Some(spread)
    }

    /// Records a goal for the median. A missed goal does not fail the benchmark.
    pub(super) fn goal(
        &mut self,
        what: impl Into<String>,
        goal: Goal,
        unit: &'static str,
        measured: Option<&Spread>,
    ) {
        self.goals.push(GoalResult::new(what.into(), goal, unit, measured.map(Spread::median)));
        self.void_goals_if_unusable();
    }

    fn void_goals_if_unusable(&mut self) {
        if !self.is_usable() {
            self.goals.iter_mut().for_each(|goal| goal.verdict = "unusable");
        }
    }

    /// Records a goal for the median ratio of `peer` to `against`.
    pub(super) fn ratio_goal(&mut self, figure: &Figure, peer: &str, against: &str, goal: Goal) {
        let ratio = self.ratio(figure, peer, against);
        let Figure { case, setting, name, .. } = figure;
        self.goal(format!("{case}: {name}, {setting}, {peer} / {against}"), goal, "x", ratio.as_ref());
    }

    /// Marks the run as unusable if Ringway and its control differ too much in `figure`.
    pub(super) fn check_control(&mut self, figure: &Figure) {
        let ratio = self.ratio(figure, RINGWAY, CONTROL).expect("both instances were measured").median();
        if ratio.max(ratio.recip()) > CONTROL_FACTOR_MAX {
            let Figure { case, setting, name, .. } = figure;
            self.unusable.push(format!("{case}: {name}, {setting}, {RINGWAY} / {CONTROL} = {ratio:.3}"));
        }
        self.void_goals_if_unusable();
    }

    pub(super) fn is_usable(&self) -> bool {
        self.unusable.is_empty()
    }

    /// Prints each figure of `case` as a table of settings by products.
    pub(super) fn print_compactly(&mut self, case: &'static str) {
        self.compact_cases.push(case);
    }

    /// Adds a note on how to read the results, unless it is already present.
    pub(super) fn note(&mut self, note: impl Into<String>) {
        let note = note.into();
        if !self.notes.contains(&note) {
            self.notes.push(note);
        }
    }

    pub(super) fn spread(&self, figure: &Figure, peer: &str) -> Option<&Spread> {
        self.rows.iter().find(|row| row.figure == *figure && row.peer == peer).map(|row| &row.spread)
    }
}

/// Formats a number with about three significant digits and no exponent.
fn format_number(value: f64) -> String {
    let decimals = match value.abs() {
        below if below < 10.0 => 2,
        below if below < 100.0 => 1,
        _ => 0,
    };
    let digits = format!("{value:.decimals$}");
    if decimals > 0 || digits.len() < 5 { digits } else { group_thousands(&digits) }
}

fn group_thousands(digits: &str) -> String {
    let mut text = String::new();
    for (at, digit) in digits.char_indices() {
        if at > 0 && digit.is_ascii_digit() && (digits.len() - at).is_multiple_of(3) && !text.ends_with('-') {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_three_significant_digits() {
        for (value, text) in [
            (1.234, "1.23"),
            (45.67, "45.7"),
            (999.6, "1000"),
            (12_345.0, "12,345"),
            (-123_456.0, "-123,456"),
        ] {
            assert_eq!(format_number(value), text);
        }
    }

    #[test]
    fn comparison_needs_both_products() {
        let figure = Figure::new("calls", "saturated", "CPU per request", "us");
        let mut report = Report::default();
        report.row(figure.clone(), RINGWAY, Spread::new([4.0, 6.0]));
        assert_eq!(report.ratio(&figure, RINGWAY, "nginx"), None);
        report.row(figure.clone(), "nginx", Spread::new([2.0, 2.0]));
        assert_eq!(report.ratio(&figure, RINGWAY, "nginx"), Some(Spread::new([2.0, 3.0])));
        assert_eq!(report.difference(&figure, RINGWAY, "nginx"), Some(Spread::new([2.0, 4.0])));
        let other = Figure { setting: "2,000/s".to_owned(), ..figure };
        assert_eq!(report.ratio(&other, RINGWAY, "nginx"), None);
    }

    #[test]
    fn control_that_differs_by_over_5_percent_makes_the_run_unusable() {
        for (factor, is_usable) in [(1.0, true), (1.04, true), (0.96, true), (1.06, false), (0.94, false)] {
            let figure = Figure::new("calls", "15 kB", "CPU per call", "us");
            let mut report = Report::default();
            // The machine slows down for both, and one turn is disturbed.
            report.row(figure.clone(), RINGWAY, Spread::new([10.0, 20.0, 30.0]));
            report.row(figure.clone(), CONTROL, Spread::new([90.0, 20.0 * factor, 30.0 * factor]));
            report.ratio_goal(&figure, RINGWAY, CONTROL, Goal::AtMost(2.0));
            report.check_control(&figure);
            assert_eq!(report.goals[0].verdict == "ok", is_usable);
            report.ratio_goal(&figure, RINGWAY, CONTROL, Goal::AtMost(2.0));
            assert_eq!(report.goals[1].verdict == "ok", is_usable);
            assert_eq!(report.is_usable(), is_usable, "{factor}");
            assert_eq!(report.to_markdown().starts_with("## This run is unusable"), !is_usable);
        }
    }

    #[test]
    fn goal_bound_is_inclusive_and_may_be_unmeasured() {
        let verdict = |goal, measured| GoalResult::new(String::new(), goal, "x", measured).verdict;
        assert_eq!(verdict(Goal::AtMost(2.0), Some(2.0)), "ok");
        assert_eq!(verdict(Goal::AtMost(2.0), Some(2.1)), "missed");
        assert_eq!(verdict(Goal::AtLeast(2.0), Some(2.0)), "ok");
        assert_eq!(verdict(Goal::AtLeast(2.0), Some(1.9)), "missed");
        assert_eq!(verdict(Goal::AtLeast(2.0), None), "not measured");
    }
}
