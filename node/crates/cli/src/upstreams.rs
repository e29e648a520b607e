//! `ringway upstreams`: lists the upstream MCP servers.

use super::args::UpstreamsArgs;
use super::query::{check_complete, fetch_for_display};
use super::runtime::CliError;
use super::table::{self, duration_cell, format_cell};
use ringway_config::WEIGHT_DEFAULT;
use serde_json::Value;

pub(super) fn run(args: &UpstreamsArgs) -> Result<(), CliError> {
    let path = format!("/v1/upstreams?scope={}", args.scope.as_str());
    let Some(response) = fetch_for_display::<Value>(&args.admin, &path)? else { return Ok(()) };
    let upstreams = response["upstreams"].as_array().map(Vec::as_slice).unwrap_or_default();
    let columns = Columns::needed_for(upstreams);
    let headings = columns.headings();
    let headings = Vec::from_iter(headings.iter().map(String::as_str));
    table::print_headed(&headings, upstreams.iter().map(|upstream| upstream_row(upstream, columns)));
    for upstream in upstreams {
        print_remaining_users(upstream);
    }
    check_complete(&response["unreachable"])
}

fn print_remaining_users(upstream: &Value) {
    let Some(users) = upstream["users"].as_array().filter(|users| !users.is_empty()) else { return };
    let address = upstream["address"].as_str().map(|address| format!(" at {address}")).unwrap_or_default();
    let [url, route] = ["upstream", "route"].map(|key| format_cell(&upstream[key]));
    table::print_line(&format!("\nStill using the retired {url}{address} of {route}:"));
    table::print_headed(&["CALLER", "SESSION", "IDLE"], users.iter().map(user_row));

    let total: u64 = ["sessions_in_use", "callers"].iter().filter_map(|key| upstream[key].as_u64()).sum();
    if let Some(more @ 1..) = total.checked_sub(users.len() as u64) {
        table::print_line(&format!("and {more} more, who were less recently active"));
    }
}

fn user_row(user: &Value) -> Vec<String> {
    let [name, hash] = ["caller_name", "caller"].map(|key| user[key].as_str().map(str::to_owned));
    let who = if hash.is_some() { table::caller_cell(&name, &hash) } else { format_cell(&user["address"]) };
    vec![who, format_cell(&user["session"]), duration_cell(user["idle_s"].as_u64())]
}

/// The columns that appear only if some replica has a value to show.
#[derive(Clone, Copy)]
struct Columns {
    has_weight: bool,
    has_callers: bool,
}

impl Columns {
    fn needed_for(upstreams: &[Value]) -> Self {
        let has_other = |key: &str, usual: u16| {
            upstreams
                .iter()
                .any(|upstream| upstream[key].as_u64().is_some_and(|value| value != u64::from(usual)))
        };
        Self { has_weight: has_other("weight", WEIGHT_DEFAULT), has_callers: has_other("callers", 0) }
    }

    fn keys(self) -> Vec<&'static str> {
        let mut keys = vec!["route", "upstream", "address", "state"];
        keys.extend(self.has_weight.then_some("weight"));
        keys.push("sessions");
        keys.extend(self.has_callers.then_some("callers"));
        keys
    }

    fn headings(self) -> Vec<String> {
        self.keys().into_iter().chain(["nodes", "last error"]).map(str::to_uppercase).collect()
    }
}

fn upstream_row(upstream: &Value, columns: Columns) -> Vec<String> {
    let cells = columns.keys().into_iter().map(|key| format_cell(&upstream[key]));
    let error = &upstream["last_error"];
    let error = match error["what"].as_str() {
        Some(message) => format!("{} ago: {message}", duration_cell(error["age_s"].as_u64())),
        None => "-".to_owned(),
    };
    cells.chain([describe_nodes(upstream), error]).collect()
}

/// Lists the nodes that see the upstream in its overall state, or `all`.
fn describe_nodes(upstream: &Value) -> String {
    let nodes = upstream["nodes"].as_array().map(Vec::as_slice).unwrap_or_default();
    let same = nodes.iter().filter(|node| node["state"] == upstream["state"]);
    let names: Vec<_> = same.map(|node| format_cell(&node["name"])).collect();
    match names.len() {
        0 => "-".to_owned(),
        2.. if names.len() == nodes.len() => "all".to_owned(),
        _ => names.join(","),
    }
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
        let row =
            |seen: &Value| upstream_row(seen, Columns::needed_for(std::slice::from_ref(seen))).join(" ");
        assert_eq!(row(&seen), "/mcp http://u/ - unreachable 3 b 1m01s ago: connection refused");
        seen["nodes"][0]["state"] = "unreachable".into();
        seen["last_error"] = Value::Null;
        assert_eq!(row(&seen), "/mcp http://u/ - unreachable 3 all -");

        (seen["weight"], seen["callers"]) = (100.into(), 0.into());
        assert_eq!(row(&seen), "/mcp http://u/ - unreachable 3 all -");
        (seen["weight"], seen["callers"]) = (10.into(), 7.into());
        assert_eq!(row(&seen), "/mcp http://u/ - unreachable 10 3 7 all -");
    }
}
