//! `ringway forget NAME`: declares a node permanently gone, after a confirmation.

use super::admin::AdminClient;
use super::args::AdminArgs;
use super::confirm::confirm;
use super::query::print_json;
use super::runtime::{CliError, build_runtime};
use super::table::{self, format_cell};
use hyper::Method;
use serde_json::json;

pub(super) fn run(args: &AdminArgs, name: &str, yes: bool) -> Result<(), CliError> {
    let admin = AdminClient::new(args)?;
    if !yes {
        let nodes = build_runtime()?.block_on(admin.node_list())?.nodes;
        let description = match nodes.iter().find(|node| node.name == name) {
            Some(node) => format!("{name} ({}, {})", format_cell(&node.peer), format_cell(&node.phase)),
            None => format!("{name}, which is not in the cluster at present"),
        };
        confirm(
            "forget",
            &format!(
                "Forget {description}?\nDo this only if that node is gone for good. If it still runs and is merely cut off, \
                 two nodes may serve one session.\nIs it gone for good?"
            ),
        )?;
    }

    let body = json!({ "name": name }).to_string();
    let response = build_runtime()?.block_on(admin.fetch(Method::POST, "/v1/forget", body))?;
    if args.json {
        return print_json(&response);
    }

    table::print_line(&format!(
        "{} is forgotten: the other nodes take over its sessions",
        format_cell(&response["forgotten"])
    ));
    if response["was_known"] == false {
        eprintln!(
            "warning: this node knows no node named {name}; check the spelling, because the name counts for a missing seed"
        );
    }
    if response["is_stored"] == false {
        eprintln!(
            "warning: this node has not stored that in its state_dir; repeat the command if the node restarts"
        );
    }
    Ok(())
}
