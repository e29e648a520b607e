//! Renders a report as Markdown: the goals, then a section per case with a table per setting.

use std::fmt::Write as _;

use super::{Comparison, ComparisonKind, Figure, Goal, Report, Row, Spread, format_number};

const INFALLIBLE: &str = "writing to memory can't fail";

impl Report {
    pub(in super::super) fn to_markdown(&self) -> String {
        write(self)
    }
}

fn write(report: &Report) -> String {
    let mut text = String::new();
    if !report.is_usable() {
        text += "## This run is unusable\n\nTwo instances of one program differ by over 5 %. Repeat the run on an idle machine.\n\n";
        report.unusable.iter().for_each(|line| writeln!(text, "- {line}").expect(INFALLIBLE));
        text.push('\n');
    }
    goals(report, &mut text);
    for case in distinct(report.rows.iter().map(|row| row.figure.case)) {
        writeln!(text, "## {case}\n").expect(INFALLIBLE);
        let rows: Vec<&Row> = report.rows.iter().filter(|row| row.figure.case == case).collect();
        if report.compact_cases.contains(&case) {
            for name in distinct(rows.iter().map(|row| &row.figure.name)) {
                compact_tables(report, |figure| figure.case == case && figure.name == *name, &mut text);
            }
            continue;
        }
        for setting in distinct(rows.iter().map(|row| row.figure.setting.as_str())) {
            if !setting.is_empty() {
                writeln!(text, "### {case}: {setting}\n").expect(INFALLIBLE);
            }
            table(&rows, setting, &mut text);
        }
        comparisons(report.comparisons.iter().filter(|one| one.figure.case == case), &mut text);
    }
    if !report.notes.is_empty() {
        text += "## How to read it\n\n";
        report.notes.iter().for_each(|note| writeln!(text, "- {note}").expect(INFALLIBLE));
    }
    text
}

fn goals(report: &Report, text: &mut String) {
    if report.goals.is_empty() {
        return;
    }
    *text += "## Goals\n\n";
    for verdict in &report.goals {
        let (sign, goal) = match verdict.goal {
            Goal::AtMost(goal) => ("<=", goal),
            Goal::AtLeast(goal) => (">=", goal),
        };
        let measured = verdict.measured.map_or_else(|| "-".to_owned(), format_number);
        let what = &verdict.what;
        let unit = verdict.unit;
        let word = verdict.verdict;
        let goal = format_number(goal);
        writeln!(text, "- goal: {what} {sign} {goal} {unit}  measured: {measured}  {word}")
            .expect(INFALLIBLE);
    }
    text.push('\n');
}

/// Writes one setting's table: products by figures, or a list of figures if there is only one product.
fn table(rows: &[&Row], setting: &str, text: &mut String) {
    let rows: Vec<&Row> = rows.iter().copied().filter(|row| row.figure.setting == setting).collect();
    let peers = distinct(rows.iter().map(|row| row.peer.as_str()));
    let figures = distinct(rows.iter().map(|row| &row.figure));
    if let [peer] = peers[..] {
        writeln!(text, "| {peer} | unit | median | min-max |\n|---|---|---:|---:|").expect(INFALLIBLE);
        for Row { figure, spread, .. } in rows {
            let median = format_number(spread.median());
            let range = range(spread);
            writeln!(text, "| {} | {} | {median} | {range} |", figure.name, figure.unit).expect(INFALLIBLE);
        }
    } else {
        text.push_str("| median (min-max) |");
        figures.iter().for_each(|one| write!(text, " {}, {} |", one.name, one.unit).expect(INFALLIBLE));
        writeln!(text, "\n|---|{}", "---:|".repeat(figures.len())).expect(INFALLIBLE);
        for peer in peers {
            write!(text, "| {peer} |").expect(INFALLIBLE);
            for figure in &figures {
                let row = rows.iter().find(|row| row.peer == peer && row.figure == **figure);
                let cell = row.map_or_else(|| "-".to_owned(), |row| cell(&row.spread));
                write!(text, " {cell} |").expect(INFALLIBLE);
            }
            text.push('\n');
        }
    }
    text.push('\n');
}

/// Writes the medians of one figure, and then its ratios with their quartiles.
fn compact_tables(report: &Report, is_wanted: impl Fn(&Figure) -> bool, text: &mut String) {
    let rows = report.rows.iter().filter(|row| is_wanted(&row.figure));
    let medians = rows.map(|row| (&row.figure, row.peer.clone(), format_number(row.spread.median())));
    grid(&medians.collect::<Vec<_>>(), |figure| format!("{}, {}", figure.name, figure.unit), text);

    let ratios = report.comparisons.iter().filter(|one| is_wanted(&one.figure)).map(|one| {
        let [low, median, high] = [0.25, 0.5, 0.75].map(|share| format_number(one.spread.quantile(share)));
        (&one.figure, format!("{} / {}", one.peer, one.against), format!("{median} ({low}-{high})"))
    });
    grid(&ratios.collect::<Vec<_>>(), |_| "paired ratio (quartiles)".to_owned(), text);
}

/// Writes a table with a row for each setting. A cell has its figure, its column and its text.
fn grid(cells: &[(&Figure, String, String)], title: impl Fn(&Figure) -> String, text: &mut String) {
    let Some((first, ..)) = cells.first() else { return };
    let columns = distinct(cells.iter().map(|(_, column, _)| column.as_str()));
    writeln!(text, "| {} | {} |", title(first), columns.join(" | ")).expect(INFALLIBLE);
    writeln!(text, "|---|{}", "---:|".repeat(columns.len())).expect(INFALLIBLE);
    for setting in distinct(cells.iter().map(|(figure, ..)| &figure.setting)) {
        let cell = |wanted: &&str| {
            let cell =
                cells.iter().find(|(figure, column, _)| column == wanted && figure.setting == *setting);
            cell.map_or("-", |(.., text)| text)
        };
        writeln!(text, "| {setting} | {} |", columns.iter().map(cell).collect::<Vec<_>>().join(" | "))
            .expect(INFALLIBLE);
    }
    text.push('\n');
}

fn comparisons<'a>(compared: impl Iterator<Item = &'a Comparison>, text: &mut String) {
    let mut compared = compared.peekable();
    if compared.peek().is_none() {
        return;
    }
    *text += "| round by round | setting | figure | median | min-max |\n|---|---|---|---:|---:|\n";
    for Comparison { figure, peer, against, how, spread } in compared {
        let (sign, unit) = match how {
            ComparisonKind::Ratio => ('/', "x"),
            ComparisonKind::Difference => ('-', figure.unit),
        };
        let median = format_number(spread.median());
        let range = range(spread);
        let name = &figure.name;
        let setting = &figure.setting;
        writeln!(text, "| {peer} {sign} {against} | {setting} | {name} | {median} {unit} | {range} |")
            .expect(INFALLIBLE);
    }
    text.push('\n');
}

fn cell(spread: &Spread) -> String {
    format!("{} ({})", format_number(spread.median()), range(spread))
}

fn range(spread: &Spread) -> String {
    format!("{}-{}", format_number(spread.min()), format_number(spread.max()))
}

/// Returns the distinct items in order of first appearance.
fn distinct<T: PartialEq>(items: impl Iterator<Item = T>) -> Vec<T> {
    items.fold(Vec::new(), |mut known, item| {
        if !known.contains(&item) {
            known.push(item);
        }
        known
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn several_products_render_as_table() {
        let figure = Figure::new("calls", "saturated", "CPU per request", "us");
        let mut report = Report::default();
        report.row(figure.clone(), "nginx", Spread::new([10.0, 12.0, 11.0]));
        report.row(Figure::new("calls", "saturated", "requests", "1/s"), "nginx", Spread::new([80_000.0]));
        report.row(figure.clone(), "Ringway", Spread::new([11.0, 12.0, 22.0]));
        let ratio = report.ratio(&figure, "Ringway", "nginx");
        report.goal("local", Goal::AtMost(1.25), "x", ratio.as_ref());
        report.note("a note");
        assert_eq!(
            report.to_markdown(),
            "## Goals\n\n- goal: local <= 1.25 x  measured: 1.10  ok\n\n## calls\n\n### calls: saturated\n\n\
             | median (min-max) | CPU per request, us | requests, 1/s |\n|---|---:|---:|\n\
             | nginx | 11.0 (10.0-12.0) | 80,000 (80,000-80,000) |\n| Ringway | 12.0 (11.0-22.0) | - |\n\n\
             | round by round | setting | figure | median | min-max |\n|---|---|---|---:|---:|\n\
             | Ringway / nginx | saturated | CPU per request | 1.10 x | 1.00-2.00 |\n\n\
             ## How to read it\n\n- a note\n"
        );
    }

    #[test]
    fn single_product_renders_as_list() {
        let mut report = Report::default();
        report.row(Figure::new("functions", "", "ring owner", "ns"), "Ringway", Spread::new([50.0]));
        assert_eq!(
            report.to_markdown(),
            "## functions\n\n| Ringway | unit | median | min-max |\n|---|---|---:|---:|\n\
             | ring owner | ns | 50.0 | 50.0-50.0 |\n\n"
        );
    }
}
