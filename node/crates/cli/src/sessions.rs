//! `ringway sessions`: lists the sessions of a node or of the whole cluster.

use super::admin::{AdminClient, BadRequest};
use super::args::{Scope, SessionsArgs};
use super::query::{check_complete, print_json};
use super::runtime::CliError;
use super::table::{self, duration_cell, format_cell};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::io::IsTerminal;

/// The admin endpoint's maximum page size.
const PAGE_MAX: u16 = 1_000;

pub(super) fn run(args: &SessionsArgs) -> Result<(), CliError> {
    let admin = AdminClient::new(&args.admin)?;
    let mut sessions = Vec::new();
    let mut unreachable = BTreeSet::new();
    let mut next = args.after.clone();
    loop {
        let page = fetch_page(&admin, args, next.as_deref())?;
        sessions.extend(page["sessions"].as_array().into_iter().flatten().cloned());
        unreachable.extend(table::cells(&page["unreachable"]));
        next = page["next"].as_str().map(str::to_owned);
        if !args.all || next.is_none() {
            break;
        }
    }
    if args.admin.json {
        return print_json(&json!({ "sessions": sessions, "next": next, "unreachable": unreachable }));
    }

    print_table(&sessions);
    let more = next.map(|next| format!(", and there are more: use --all, or --after {next}"));
    table::print_line(&(table::count(sessions.len(), "session") + &more.unwrap_or_default()));
    if matches!(args.scope, Scope::Node) && std::io::stderr().is_terminal() {
        eprintln!("Only this node's sessions are listed; --scope cluster lists those of all nodes.");
    }
    check_complete(&json!({ "unreachable": unreachable }))
}

fn fetch_page(admin: &AdminClient, args: &SessionsArgs, after: Option<&str>) -> Result<Value, CliError> {
    let path = list_path(args, after);
    if args.admin.json {
        return admin.get(&path);
    }
    match admin.get(&format!("{path}&group=1")) {
        // Nodes before 0.4.0 can't group.
        Err(CliError::Running(error)) if error.is::<BadRequest>() => admin.get(&path),
        page => page,
    }
}

fn list_path(args: &SessionsArgs, after: Option<&str>) -> String {
    let limit = if args.all { PAGE_MAX } else { args.limit };
    let mut query = form_urlencoded::Serializer::new(String::new());
    query.append_pair("scope", args.scope.as_str()).append_pair("limit", &limit.to_string());
    query.append_pair("full", if args.full { "1" } else { "0" });
    if let Some(after) = after {
        query.append_pair("after", after);
    }
    format!("/v1/sessions?{}", query.finish())
}

/// Formats the size and age of a session's saved state.
fn format_saved_state(saved: &Value) -> String {
    match saved["bytes"].as_u64() {
        Some(bytes) => format!("{}, {}", format_size(bytes), duration_cell(&saved["age_s"])),
        None => format_cell(&Value::Null),
    }
}

pub(super) fn format_size(bytes: u64) -> String {
    match bytes {
        0..1_024 => format!("{bytes} B"),
        1_024..1_048_576 => format!("{} KiB", bytes / 1_024),
        _ => format!("{} MiB", bytes / 1_048_576),
    }
}

fn print_table(sessions: &[Value]) {
    let headings =
        ["ID", "ROUTE", "OWNER", "STATE", "AGE", "IDLE", "STREAMS", "EPOCH", "CLIENT", "PROTOCOL", "SAVED"];
    let mut rows = vec![headings.map(str::to_owned).to_vec()];
    rows.extend(sessions.iter().map(|row| {
        let indent = if row["member_of"].is_null() { "" } else { "  " };
        vec![
            format!("{indent}{}", format_cell(&row["id"])),
            format_cell(&row["route"]),
            format_cell(&row["owner"]),
            if row["asleep"] == true { "asleep".to_owned() } else { format_cell(&row["state"]) },
            duration_cell(&row["age_s"]),
            duration_cell(&row["idle_s"]),
            format_cell(&row["streams"]),
            format_cell(&row["epoch"]),
            format_cell(&row["client"]),
            format_cell(&row["protocol"]),
            if !row["shared_state"].is_null() {
                "shared".to_owned()
            } else if row["caller_state"].is_null() {
                format_saved_state(&row["saved"])
            } else {
                "per caller".to_owned()
            },
        ]
    }));
    if sessions.iter().any(|session| !session["caller"].is_null()) {
        rows[0].push("CALLER".to_owned());
        for (row, session) in rows[1..].iter_mut().zip(sessions) {
            row.push(table::caller_cell(session));
        }
    }
    table::print(&rows);
}
