//! `ringway block` and `ringway unblock`: refuse a user at all nodes, or admit the user again.

use crate::admin::AdminClient;
use crate::args::AdminArgs;
use crate::events::format_time;
use crate::query::{encode_segment, fetch_for_display, print_result};
use crate::runtime::{CliError, build_runtime};
use crate::table::{self, format_cell};
use hyper::Method;
use ringway_admin_api::{self as api, BlockChange, BlockList, BlockedUser};

pub(super) fn list(args: &AdminArgs) -> Result<(), CliError> {
    let Some(list) = fetch_for_display::<BlockList>(args, "/v1/blocks")? else { return Ok(()) };
    let row = |user: &BlockedUser| {
        vec![format_cell(user.caller_name.as_ref().unwrap_or(&user.caller)), format_time(user.since)]
    };
    table::print_headed(&["CALLER", "BLOCKED SINCE"], list.blocks.iter().map(row));
    Ok(())
}

pub(super) fn set(args: &AdminArgs, name: &str, is_blocked: bool) -> Result<(), CliError> {
    if name.trim().is_empty() {
        return Err(CliError::usage("the user's name is empty"));
    }
    let admin = AdminClient::new(args)?;
    let method = if is_blocked { Method::PUT } else { Method::DELETE };
    let path = format!("/v1/blocks/{}", encode_segment(name));
    let response = build_runtime()?.block_on(admin.fetch_without_timeout(method, &path, String::new()))?;
    let change: BlockChange = api::decode(response.clone())?;
    print_result(args, &response, &describe(&change))?;
    if change.shortfalls().is_empty() { Ok(()) } else { Err(CliError::Reported) }
}

fn describe(change: &BlockChange) -> String {
    let BlockChange { caller, caller_name, blocked, unreachable, outdated, stopped, .. } = change;
    let name = format_cell(caller_name.as_ref().unwrap_or(caller));
    let state = if *blocked { "blocked" } else { "admitted again" };
    let summary = if !unreachable.is_empty() || !outdated.is_empty() {
        format!("{name} is {state} only at some nodes.")
    } else if stopped.is_empty() {
        format!("{name} is {state} at all nodes.")
    } else {
        let nodes = table::cells(stopped).join(", ");
        format!(
            "{name} is {state} at all running nodes. These learn of it when they start beside one of those: {nodes}."
        )
    };
    [vec![summary], table::cells(&change.shortfalls())].concat().join("\n")
}
