//! `ringway sessions`: lists the sessions of the cluster, or of one node.

use super::admin::AdminClient;
use super::args::SessionsArgs;
use super::query::{check_complete, print_json};
use super::runtime::CliError;
use super::table::{self, duration_cell};
use ringway_admin_api::{self as api, Attribution, Session};
use serde_json::{Value, json};
use std::collections::BTreeSet;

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

    let sessions: Vec<Session> = api::decode(sessions.into())?;
    print_table(&sessions);
    let more = next.map(|next| format!(", and there are more: use --all, or --after {next}"));
    table::print_line(&(table::count(sessions.len(), "session") + &more.unwrap_or_default()));
    check_complete(&unreachable)
}

fn fetch_page(admin: &AdminClient, args: &SessionsArgs, after: Option<&str>) -> Result<Value, CliError> {
    let path = list_path(args, after);
    if args.admin.json {
        return admin.get(&path);
    }
    admin.get(&format!("{path}&group=1"))
}

fn list_path(args: &SessionsArgs, after: Option<&str>) -> String {
    let limit = if args.all { PAGE_MAX } else { args.limit };
    let mut query = form_urlencoded::Serializer::new(String::new());
    query.append_pair("scope", args.scope.as_str()).append_pair("limit", &limit.to_string());
    query.append_pair("full", if args.full { "1" } else { "0" });
    query.extend_pairs(args.filter.to_filter().pairs());
    if let Some(after) = after {
        query.append_pair("after", after);
    }
    format!("/v1/sessions?{}", query.finish())
}

/// Formats the size and age of a session's saved state.
fn format_saved_state(session: &Session) -> String {
    match &session.saved {
        _ if session.shared_state.is_some() => "shared".to_owned(),
        _ if session.caller_state.is_some() => "per caller".to_owned(),
        Some(saved) => format!("{}, {}", format_size(saved.bytes), duration_cell(u64::from(saved.age_s))),
        None => "-".to_owned(),
    }
}

pub(super) fn format_size(bytes: u64) -> String {
    match bytes {
        0..1_024 => format!("{bytes} B"),
        1_024..1_048_576 => format!("{} KiB", bytes / 1_024),
        _ => format!("{} MiB", bytes / 1_048_576),
    }
}

fn print_table(sessions: &[Session]) {
    let headings =
        ["ID", "ROUTE", "OWNER", "STATE", "AGE", "IDLE", "STREAMS", "EPOCH", "CLIENT", "PROTOCOL", "SAVED"];
    let mut rows = vec![headings.map(str::to_owned).to_vec()];
    for session in sessions {
        let Session {
            id,
            attribution: Attribution { route, .. },
            owner,
            streams,
            epoch,
            client,
            protocol,
            ..
        } = session;
        let id = if session.member_of.is_some() { &format!("  {id}") } else { id };
        let state = if session.asleep { "asleep" } else { &session.state };
        let [age, idle] = [session.age_s, session.idle_s].map(u64::from).map(duration_cell);
        let saved = format_saved_state(session);
        rows.push(table::cells(&(
            id, route, owner, state, age, idle, streams, epoch, client, protocol, saved,
        )));
    }
    let has_callers = sessions.iter().any(|session| session.attribution.caller.is_some());
    rows[0].extend(has_callers.then(|| "CALLER".to_owned()));
    rows[0].push("REPLICA".to_owned());
    for (row, Session { attribution, .. }) in rows[1..].iter_mut().zip(sessions) {
        row.extend(has_callers.then(|| table::who_cell(attribution, &None)));
        row.push(table::format_cell(&attribution.replica));
    }
    table::print(&rows);
}
