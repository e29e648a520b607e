//! `ringway sessions`: lists the sessions of the cluster, or of one node.

use super::admin::AdminClient;
use super::args::SessionsArgs;
use super::query::{check_complete, print_json};
use super::runtime::{CliError, build_runtime};
use super::table::{self, duration_cell};
use hyper::Method;
use ringway_admin_api::{Attribution, Session, SessionList};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

/// The admin endpoint's maximum page size.
const PAGE_MAX: u16 = 1_000;

pub(super) fn run(args: &SessionsArgs) -> Result<(), CliError> {
    if args.admin.json {
        // As values, so that the fields of a newer node are printed too.
        return print_json(&json!(fetch_list::<Value>(args)?));
    }
    let SessionList { sessions, next, unreachable } = fetch_list(args)?;
    print_table(&sessions);
    let more = next.map(|next| format!(", and there are more: use --all, or --after {next}"));
    table::print_line(&(table::count(sessions.len(), "session") + &more.unwrap_or_default()));
    check_complete(&unreachable)
}

/// Fetches one page, or all with `--all`.
fn fetch_list<Row: DeserializeOwned + Default>(args: &SessionsArgs) -> Result<SessionList<Row>, CliError> {
    let (admin, runtime) = (AdminClient::new(&args.admin)?, build_runtime()?);
    let mut list = SessionList { next: args.after.clone(), ..SessionList::default() };
    loop {
        let path = list_path(args, list.next.as_deref());
        let page: SessionList<Row> = runtime.block_on(admin.fetch_as(Method::GET, &path, String::new()))?;
        list.sessions.extend(page.sessions);
        list.unreachable.extend(page.unreachable);
        list.next = page.next;
        if !args.all || list.next.is_none() {
            return Ok(list);
        }
    }
}

fn list_path(args: &SessionsArgs, after: Option<&str>) -> String {
    let limit = if args.all { PAGE_MAX } else { args.limit };
    let mut query = form_urlencoded::Serializer::new(String::new());
    query.append_pair("scope", args.scope.as_str()).append_pair("limit", &limit.to_string());
    query.append_pair("full", if args.full { "1" } else { "0" });
    query.extend_pairs(args.filter.to_filter().pairs());
    if !args.admin.json {
        query.append_pair("group", "1");
    }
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
