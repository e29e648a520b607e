//! Prints aligned tables, with colours on a terminal.

use ringway_admin_api::Attribution;
use ringway_text::escape_unprintable;
use serde::Serialize;
use serde_json::{Value, json};
use std::borrow::Cow;
use std::fmt::Display;
use std::io::{self, IsTerminal, Write};
use std::iter::repeat_n;

/// The spaces between two columns.
const GAP: usize = 2;

/// Formats a value as a cell; `-` for null or `None`.
pub(super) fn format_cell(value: &impl Serialize) -> String {
    into_cell(json!(value))
}

/// Formats the items of a list or tuple; none for any other value.
pub(super) fn cells(list: &impl Serialize) -> Vec<String> {
    let Value::Array(items) = json!(list) else { return Vec::new() };
    items.into_iter().map(into_cell).collect()
}

fn into_cell(value: Value) -> String {
    match value {
        Value::Null => "-".to_owned(),
        Value::String(text) => match escape_unprintable(&text) {
            Cow::Borrowed(_) => text,
            Cow::Owned(escaped) => escaped,
        },
        Value::Bool(_) | Value::Number(_) | Value::Array(_) | Value::Object(_) => value.to_string(),
    }
}

pub(super) fn count<N: Display + PartialEq + From<u8>>(number: N, noun: &str) -> String {
    format!("{number} {noun}{}", if number == N::from(1) { "" } else { "s" })
}

/// Formats the caller of a session or state: the name, or else the start of the caller's hash.
pub(super) fn caller_cell(name: &Option<String>, hash: &Option<String>) -> String {
    name.as_ref().map_or_else(|| format!("{:.8}", format_cell(hash)), format_cell)
}

/// Formats who has made a call: the caller, or else the client's address.
pub(super) fn who_cell(attribution: &Attribution, client: &Option<String>) -> String {
    let Attribution { caller, caller_name, .. } = attribution;
    if caller.is_some() { caller_cell(caller_name, caller) } else { format_cell(client) }
}

/// Formats a route, with the merged route through which it was used.
pub(super) fn route_cell(Attribution { route, via, .. }: &Attribution) -> String {
    let via = via.as_ref().map(|merged| format!(" via {}", format_cell(merged))).unwrap_or_default();
    format_cell(route) + &via
}

pub(super) fn latency_cell(milliseconds: impl Into<Option<f64>>) -> String {
    match milliseconds.into() {
        None => "-".to_owned(),
        Some(ms @ ..10.0) => format!("{ms:.1}ms"),
        Some(ms @ ..1_000.0) => format!("{ms:.0}ms"),
        Some(ms) => format!("{:.1}s", ms / 1e3),
    }
}

/// Formats a number of seconds in its two largest units.
pub(super) fn duration_cell(seconds: impl Into<Option<u64>>) -> String {
    let Some(seconds) = seconds.into() else { return "-".to_owned() };
    let (minutes, hours, days) = (seconds / 60, seconds / 3_600, seconds / 86_400);
    match (days, hours, minutes) {
        (0, 0, 0) => format!("{seconds}s"),
        (0, 0, _) => format!("{minutes}m{:02}s", seconds % 60),
        (0, _, _) => format!("{hours}h{:02}m", minutes % 60),
        (_, _, _) => format!("{days}d{:02}h", hours % 24),
    }
}

/// Prints one line. Returns false if stdout is closed.
pub(super) fn print_line(text: &str) -> bool {
    let mut stdout = io::stdout().lock();
    writeln!(stdout, "{text}").and_then(|()| stdout.flush()).is_ok()
}

/// Returns whether stdout is a terminal and colours are not disabled (no-color.org).
pub(super) fn is_coloured() -> bool {
    let is_disabled = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
    io::stdout().is_terminal() && !is_disabled
}

/// Prints rows below their headings.
pub(super) fn print_headed(headings: &[&str], rows: impl IntoIterator<Item = Vec<String>>) {
    let headings = headings.iter().map(ToString::to_string).collect();
    print(&Vec::from_iter([headings].into_iter().chain(rows)));
}

/// Prints rows, the first of which holds the headings. State names are coloured.
pub(super) fn print(rows: &[Vec<String>]) {
    if !rows.is_empty() {
        print_line(&align_columns(rows, is_coloured()).join("\n"));
    }
}

fn align_columns(rows: &[Vec<String>], colours: bool) -> Vec<String> {
    let columns = rows.iter().map(Vec::len).max().unwrap_or(0);
    let width = |index: usize| {
        rows.iter().filter_map(|row| row.get(index)).map(|cell| display_width(cell)).max().unwrap_or(0)
    };
    let widths: Vec<_> = (0..columns).map(width).collect();
    let lines = rows.iter().map(|row| {
        let mut line = String::with_capacity(widths.iter().sum::<usize>() + GAP * columns);
        for (cell, width) in row.iter().zip(&widths) {
            if colours {
                line.push_str(&colourize(cell));
            } else {
                line.push_str(cell);
            }
            line.extend(repeat_n(' ', width - display_width(cell) + GAP));
        }
        line.truncate(line.trim_end().len());
        line
    });
    lines.collect()
}

fn display_width(cell: &str) -> usize {
    cell.chars().count()
}

/// Colours a state name: green for in service, yellow for changing, red for lost, dim for inactive.
pub(super) fn colourize(word: &str) -> String {
    let colour = match word {
        "active" | "live" | "leased" | "joined" | "up" | "upstream_back" | "upstream_restored" => "32",
        "warning" | "joining" | "draining" | "parked" | "drain_began" | "drain_progress" | "drain_ended"
        | "takeover" | "verdict" | "refused" | "reborn" | "failing" | "upstream_failing"
        | "upstream_retired" => "33",
        "critical" | "dead" | "died" | "silent" | "lost" | "unreachable" | "upstream_unreachable" => "31",
        "idle" | "left" | "retired" => "2",
        _ => return word.to_owned(),
    };
    format!("\u{1b}[{colour}m{word}\u{1b}[0m")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_align_with_and_without_colours() {
        let row = |cells: [&str; 3]| cells.map(str::to_owned).to_vec();
        let rows = [row(["NAME", "PHASE", "N"]), row(["b\u{e4}r", "active", "10"]), row(["a", "idle", "1"])];
        let plain = align_columns(&rows, false);
        assert_eq!(plain, ["NAME  PHASE   N", "b\u{e4}r   active  10", "a     idle    1"]);
        let coloured = align_columns(&rows, true);
        assert_eq!(coloured[1], "b\u{e4}r   \u{1b}[32mactive\u{1b}[0m  10");
        let stripped = coloured[2].replace("\u{1b}[2m", "").replace("\u{1b}[0m", "");
        assert_eq!(stripped, plain[2]);
    }

    #[test]
    fn duration_uses_two_largest_units() {
        for (seconds, expected) in
            [(0, "0s"), (59, "59s"), (61, "1m01s"), (3_599, "59m59s"), (3_660, "1h01m"), (90_000, "1d01h")]
        {
            assert_eq!(duration_cell(Some(seconds)), expected);
        }
        assert_eq!(duration_cell(None), "-");
    }
}
