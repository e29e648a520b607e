//! `ringway top`: lists the nodes' memory, and the stdio servers that use the most of a resource.

use super::args::{AdminArgs, Scope};
use super::query::{check_complete, fetch_for_display};
use super::runtime::CliError;
use super::sessions::format_size;
use super::table::{self, caller_cell, duration_cell};
use ringway_admin_api::{NodeResources, Server, ServerList};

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
    let Some(response) = fetch_for_display::<ServerList>(&args.admin, &path)? else { return Ok(()) };

    let headings = ["NODE", "USED", "LIMIT", "LIMIT FROM", "SERVERS", "SERVER MEMORY", "SERVER CPU"];
    table::print_headed(&headings, response.nodes.iter().map(node_row));
    table::print_line("");
    let headings = ["MEMORY", "CPU", "CPU TIME", "DISK", "AGE", "NODE", "CHILD", "PID", "ROUTE", "CALLER"];
    table::print_headed(&headings, response.servers.iter().map(server_row));
    let (shown, total) = (response.servers.len() as u64, response.total);
    if shown != total {
        table::print_line(&format!("{shown} of {total} servers; --limit shows up to 1000"));
    }
    check_complete(&response.unreachable)
}

fn node_row(node: &NodeResources) -> Vec<String> {
    let [used, limit] = [node.memory_used_bytes, node.memory_limit_bytes].map(|bytes| bytes.map(format_size));
    let (memory, cpu) = (format_size(node.servers_memory_bytes), cpu_cell(node.servers_cpu_cores));
    table::cells(&(&node.name, used, limit, &node.memory_limit_source, node.servers, memory, cpu))
}

fn server_row(server: &Server) -> Vec<String> {
    let Server { node, child, pid, route, caller, caller_name, .. } = server;
    let [memory, disk] = [server.memory_bytes, server.disk_bytes].map(format_size);
    let [cpu_time, age] = [server.cpu_time_ms / 1_000, server.age_s].map(duration_cell);
    let caller = if server.shared { "(shared)".to_owned() } else { caller_cell(caller_name, caller) };
    table::cells(&(memory, cpu_cell(server.cpu_cores), cpu_time, disk, age, node, child, pid, route, caller))
}

/// Formats a load as a percentage of one core.
fn cpu_cell(cores: f64) -> String {
    format!("{:.0}%", cores * 100.0)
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
        let list: ServerList = ringway_admin_api::decode(response).expect("valid");
        assert_eq!(node_row(&list.nodes[0]).join(" "), "a - - - 1 50 MiB 150%");
        assert_eq!(
            server_row(&list.servers[0]).join(" "),
            "50 MiB 150% 1m01s 0 B 59s a child-1 7 /mcp (shared)"
        );
    }
}
