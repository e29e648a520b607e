//! `ringway calls`: lists the latest calls, or compares tools, callers or replicas.

use crate::args::{AdminArgs, CallFilterArgs};
use crate::events::format_time;
use crate::query::{check_complete, fetch_for_display};
use crate::runtime::CliError;
use crate::table::{self, format_cell, latency_cell, route_cell, who_cell};
use ringway_admin_api::{Call, CallGroup, CallList, CallSummary};

#[derive(Debug, clap::Args)]
pub(super) struct CallsArgs {
    /// Show the figures of the last ten minutes, instead of single calls
    #[arg(long, value_enum)]
    by: Option<Grouping>,
    #[command(flatten)]
    filter: CallFilterArgs,
    #[command(flatten)]
    admin: AdminArgs,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum Grouping {
    /// Which tool is failing or slow?
    Tool,
    /// Who calls most?
    #[value(alias = "user")]
    Caller,
    /// Is one replica worse than the others?
    Replica,
}

pub(super) fn run(args: &CallsArgs) -> Result<(), CliError> {
    let path = format!("/v1/calls?{}", args.filter.to_query());
    match args.by {
        Some(by) => print_summary(&args.admin, &path, by),
        None => print_list(&args.admin, &path),
    }
}

fn print_list(admin: &AdminArgs, path: &str) -> Result<(), CliError> {
    let Some(list) = fetch_for_display::<CallList>(admin, path)? else { return Ok(()) };
    let headings = ["TIME", "CALLER", "ROUTE", "TOOL", "TOOK", "OUTCOME", "REPLICA"];
    table::print_headed(&headings, list.calls.iter().rev().map(call_row));
    let more = if list.more { "; earlier ones are not shown" } else { "" };
    table::print_line(&format!("{}{more}", table::count(list.calls.len(), "call")));
    check_complete(&list.unreachable)
}

fn call_row(Call { at, ms, attribution, client, method, outcome, .. }: &Call) -> Vec<String> {
    vec![
        format_time(*at),
        who_cell(attribution, client),
        route_cell(attribution),
        format_cell(attribution.tool.as_ref().unwrap_or(method)),
        latency_cell(*ms),
        format_cell(outcome),
        format_cell(&attribution.replica),
    ]
}

fn print_summary(admin: &AdminArgs, path: &str, by: Grouping) -> Result<(), CliError> {
    let (name, headings): (_, &[_]) = match by {
        Grouping::Tool => ("tool", &["ROUTE", "TOOL"]),
        Grouping::Caller => ("caller", &["CALLER"]),
        Grouping::Replica => ("replica", &["ROUTE", "REPLICA"]),
    };
    let Some(summary) = fetch_for_display::<CallSummary>(admin, &format!("{path}&by={name}"))? else {
        return Ok(());
    };
    let headings = [headings, &["CALLS", "ERRORS", "P50", "P99"]].concat();
    table::print_headed(&headings, summary.groups.iter().map(|group| group_row(group, by)));

    let more = if summary.more { ", and there are more: raise --limit" } else { "" };
    let mut since = format_time(summary.since);
    if !summary.started_later.is_empty() {
        since +=
            &format!(" (at {}: since the node's start)", table::cells(&summary.started_later).join(", "));
    }
    table::print_line(&format!(
        "{} with calls since {since}{more}",
        table::count(summary.groups.len(), name)
    ));
    let pending: u64 = summary.groups.iter().map(|group| group.pending).sum();
    if pending > 0 {
        table::print_line(&format!("Calls without a result yet count with their time so far: {pending}."));
    }
    if !summary.capped.is_empty() {
        let nodes = table::cells(&summary.capped).join(", ");
        table::print_line(&format!("The figures are too low: {nodes} had no room for all kinds of calls."));
    }
    check_complete(&summary.unreachable)
}

fn group_row(group: &CallGroup, by: Grouping) -> Vec<String> {
    let CallGroup { attribution, client, method, calls, errors, p50_ms, p99_ms, .. } = group;
    let mut row = match by {
        Grouping::Tool => table::cells(&(&attribution.route, attribution.tool.as_ref().or(method.as_ref()))),
        Grouping::Caller => vec![who_cell(attribution, client)],
        Grouping::Replica => table::cells(&(&attribution.route, &attribution.replica)),
    };
    row.extend([calls.to_string(), errors.to_string(), latency_cell(*p50_ms), latency_cell(*p99_ms)]);
    row
}
