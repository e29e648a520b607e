//! `ringway routes`: lists the routes with their auth, rules and recent calls.

use super::args::AdminArgs;
use super::query::{check_complete, fetch_for_display};
use super::runtime::CliError;
use super::table::{self, format_cell};
use serde_json::Value;

pub(super) fn run(args: &AdminArgs) -> Result<(), CliError> {
    let Some(response) = fetch_for_display::<Value>(args, "/v1/routes")? else { return Ok(()) };
    let routes = response["routes"].as_array().into_iter().flatten();
    let headings = ["ROUTE", "KIND", "CALLS/MIN", "ERRORS", "REFUSED", "P50", "P99", "AUTH"];
    table::print_headed(&headings, routes.clone().map(route_row));
    for route in routes {
        print_details(route);
    }
    check_complete(&response["unreachable"])
}

fn route_row(route: &Value) -> Vec<String> {
    let calls = &route["last_minute"];
    let mut row = vec![format_cell(&route["path"]), format_cell(&route["kind"])];
    row.extend(["calls", "errors", "refused"].map(|key| format_cell(&calls[key])));
    row.extend(["p50_ms", "p99_ms"].map(|key| table::latency_cell(calls[key].as_f64())));
    row.push(if route["auth"].is_null() { "none".to_owned() } else { format_cell(&route["auth"]) });
    row
}

fn print_details(route: &Value) {
    let path = format_cell(&route["path"]);
    let members = table::cells(&route["members"]);
    if !members.is_empty() {
        table::print_line(&format!("\n{path} merges {}", members.join(", ")));
    }
    if let Some(rules) = route["rules"].as_array() {
        table::print_line(&format!("\n{path} has tool rules:"));
        for rule in rules {
            table::print_line(&format!("  {}", format_cell(rule)));
        }
        table::print_line("  otherwise deny");
    }
}
