//! `ringway top`: lists the nodes' memory, and the stdio servers that use the most of a resource.

use super::admin::AdminClient;
use super::args::{AdminArgs, Scope};
use super::query::{check_complete, print_json};
use super::runtime::CliError;
use super::sessions::format_size;
use super::table::{self, caller_cell, duration_cell, format_cell};
use serde_json::Value;

#[derive(Debug, clap::Args)]
pub(super) struct TopArgs {
    /// The resource to sort by
    #[arg(long, default_value = "memory", value_parser = ["memory", "cpu", "disk"])]
    sort: String,
    /// Maximum number of servers
    #[arg(long, value_name = "N", default_value_t = 20, value_parser = clap::value_parser!(u16).range(1..=1_000))]
    limit: u16,
    /// Which nodes to query
    #[arg(long, value_enum, default_value = "cluster")]
    scope: Scope,
    #[command(flatten)]
    admin: AdminArgs,
}

pub(super) fn run(args: &TopArgs) -> Result<(), CliError> {
    let path = format!("/v1/servers?sort={}&limit={}&scope={}", args.sort, args.limit, args.scope.as_str());
    let response = AdminClient::new(&args.admin)?.get(&path)?;
    if args.admin.json {
        return print_json(&response);
    }

    table::print(&node_rows(&response));
    table::print_line("");
    let rows = server_rows(&response);
    table::print(&rows);
    let shown = rows.len() - 1;
    if response["total"] != shown {
        let total = format_cell(&response["total"]);
        table::print_line(&format!("{shown} of {total} servers; --limit shows up to 1000"));
    }
    check_complete(&response)
}

fn node_rows(response: &Value) -> Vec<Vec<String>> {
    let headings = ["NODE", "USED", "LIMIT", "LIMIT FROM", "SERVERS", "SERVER MEMORY", "SERVER CPU"];
    let mut rows = vec![headings.map(str::to_owned).to_vec()];
    for node in response["nodes"].as_array().into_iter().flatten() {
        rows.push(vec![
            format_cell(&node["name"]),
            size_cell(&node["memory_used_bytes"]),
            size_cell(&node["memory_limit_bytes"]),
            format_cell(&node["memory_limit_source"]),
            format_cell(&node["servers"]),
            size_cell(&node["servers_memory_bytes"]),
            cpu_cell(&node["servers_cpu_cores"]),
        ]);
    }
    rows
}

fn server_rows(response: &Value) -> Vec<Vec<String>> {
    let headings = ["MEMORY", "CPU", "CPU TIME", "DISK", "AGE", "NODE", "CHILD", "PID", "ROUTE", "CALLER"];
    let mut rows = vec![headings.map(str::to_owned).to_vec()];
    for server in response["servers"].as_array().into_iter().flatten() {
        let mut row = vec![
            size_cell(&server["memory_bytes"]),
            cpu_cell(&server["cpu_cores"]),
            duration_cell(&server["cpu_time_ms"].as_u64().map(|ms| ms / 1_000).into()),
            size_cell(&server["disk_bytes"]),
            duration_cell(&server["age_s"]),
        ];
        row.extend(["node", "child", "pid", "route"].map(|key| format_cell(&server[key])));
        row.push(if server["shared"] == true { "(shared)".to_owned() } else { caller_cell(server) });
        rows.push(row);
    }
    rows
}

fn size_cell(bytes: &Value) -> String {
    bytes.as_u64().map_or_else(|| "-".to_owned(), format_size)
}

/// Formats a load as a percentage of one core.
fn cpu_cell(cores: &Value) -> String {
    cores.as_f64().map_or_else(|| "-".to_owned(), |cores| format!("{:.0}%", cores * 100.0))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn rows_show_units_and_unknown_limits() {
        let response = json!({
            "nodes": [{ "name": "a", "servers": 1, "servers_memory_bytes": 50 << 20, "servers_cpu_cores": 1.5 }],
            "servers": [{
                "memory_bytes": 50 << 20, "cpu_cores": 1.5, "cpu_time_ms": 61_500, "disk_bytes": 0, "age_s": 59,
                "node": "a", "child": "child-1", "pid": 7, "route": "/mcp", "shared": true,
            }],
        });
        assert_eq!(node_rows(&response)[1].join(" "), "a - - - 1 50 MiB 150%");
        assert_eq!(
            server_rows(&response)[1].join(" "),
            "50 MiB 150% 1m01s 0 B 59s a child-1 7 /mcp (shared)"
        );
    }
}
