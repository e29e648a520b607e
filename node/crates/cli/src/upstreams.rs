//! `ringway upstreams`: lists the upstream MCP servers.

use super::args::UpstreamsArgs;
use super::query::{check_complete, fetch_for_display};
use super::runtime::CliError;
use super::table::{self, duration_cell, format_cell};
use serde_json::Value;

pub(super) fn run(args: &UpstreamsArgs) -> Result<(), CliError> {
    let path = format!("/v1/upstreams?scope={}", args.scope.as_str());
    let Some(response) = fetch_for_display::<Value>(&args.admin, &path)? else { return Ok(()) };
    let headings = ["ROUTE", "UPSTREAM", "ADDRESS", "STATE", "SESSIONS", "NODES", "LAST ERROR"];
    table::print_headed(&headings, response["upstreams"].as_array().into_iter().flatten().map(upstream_row));
    check_complete(&response["unreachable"])
}

fn upstream_row(upstream: &Value) -> Vec<String> {
    let cells = ["route", "upstream", "address", "state", "sessions"].map(|key| format_cell(&upstream[key]));
    let error = &upstream["last_error"];
    let error = match error["what"].as_str() {
        Some(message) => format!("{} ago: {message}", duration_cell(error["age_s"].as_u64())),
        None => "-".to_owned(),
    };
    cells.into_iter().chain([describe_nodes(upstream), error]).collect()
}

/// Lists the nodes that see the upstream in its overall state, or `all`.
fn describe_nodes(upstream: &Value) -> String {
    let nodes = upstream["nodes"].as_array().map(Vec::as_slice).unwrap_or_default();
    let same = nodes.iter().filter(|node| node["state"] == upstream["state"]);
    let names: Vec<_> = same.map(|node| format_cell(&node["name"])).collect();
    if names.len() == nodes.len() && names.len() > 1 { "all".to_owned() } else { names.join(",") }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn row_names_nodes_that_see_the_overall_state() {
        let mut seen = json!({
            "route": "/mcp", "upstream": "http://u/", "address": null, "state": "unreachable", "sessions": 3,
            "last_error": { "what": "connection refused", "age_s": 61 },
            "nodes": [{ "name": "a", "state": "up" }, { "name": "b", "state": "unreachable" }],
        });
        let row = |seen: &Value| upstream_row(seen).join(" ");
        assert_eq!(row(&seen), "/mcp http://u/ - unreachable 3 b 1m01s ago: connection refused");
        seen["nodes"][0]["state"] = "unreachable".into();
        seen["last_error"] = Value::Null;
        assert_eq!(row(&seen), "/mcp http://u/ - unreachable 3 all -");
    }
}
