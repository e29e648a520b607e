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
        let members = admin.get("/v1/members")?;
        let mut known = members["members"].as_array().into_iter().flatten();
        let what = match known.find(|member| member["name"] == name) {
            Some(member) => {
                format!("{name} ({}, {})", format_cell(&member["peer"]), format_cell(&member["phase"]))
            }
            None => format!("{name}, which is not a member at present"),
        };
        confirm(
            "forget",
            &format!(
                "Forget {what}?\nDo this only if that node is gone for good. If it still runs and is merely cut off, \
                 two nodes may serve one session.\nIs it gone for good?"
            ),
        )?;
    }
    let body = json!({ "name": name }).to_string();
    let answer = build_runtime()?.block_on(admin.fetch(Method::POST, "/v1/forget", body))?;
    if args.json {
        return print_json(&answer);
    }
    table::print_line(&format!(
        "{} is forgotten: the other nodes take over its sessions",
        format_cell(&answer["forgotten"])
    ));
    Ok(())
}
