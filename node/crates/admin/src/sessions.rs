//! `GET /v1/sessions` lists sessions, `DELETE /v1/sessions/ID` ends one.

use super::Admin;
use super::query::{QueryError, parse_limit};
use super::respond::{error_response, ok_response};
use super::selection::{ReplicaNames, Selection};
use super::state::names;
use super::{callers, lookup};
use data_encoding::BASE64URL_NOPAD;
use hyper::StatusCode;
use proto::id::{NodeName, NodeRef, Nonce, Principal, short_id};
use proto::wire::{EndOutcome, Phase, SessionReport};
use ringway_admin_api::{Attribution, Filter, SavedState, Session, SessionList};
use ringway_cluster::seconds_since_epoch;
use ringway_decisions::ring::Position;
use ringway_gateway::cluster_queries::groups::{SessionGroup, group_sessions};
use ringway_gateway::cluster_queries::{PAGE_LEN_MAX, SessionPage};
use ringway_http::response::Response;
use ringway_state::{SHARED_CALLER, caller_state_id};
use serde_json::json;
use std::collections::BTreeSet;

const LIMIT_DEFAULT: usize = 100;
/// Only a merged session names its members, so grouping has to fetch all sessions: at this limit, about 1 MB.
const GROUPED_SESSIONS_MAX: u64 = 5_000;

/// Query parameters of the session list.
#[derive(Debug, PartialEq, Eq)]
pub struct ListQuery {
    cluster_wide: bool,
    limit: usize,
    /// The first nonce to list; `None` past the end.
    from: Option<Nonce>,
    full: bool,
    /// Whether members follow their merged session, without counting towards `limit`.
    grouped: bool,
    filter: Filter,
}

/// Parses `scope=cluster|node&limit=&after=&full=1&group=1`, and a [`Filter`] without a tool.
pub fn list_query(query: &str) -> Result<ListQuery, QueryError> {
    let invalid = |key, expected| QueryError::InvalidValue { key, expected };
    let mut list_query = ListQuery {
        cluster_wide: true,
        limit: LIMIT_DEFAULT,
        from: Some(Nonce([0; 12])),
        full: false,
        grouped: false,
        filter: Filter::default(),
    };

    for (key, value) in form_urlencoded::parse(query.as_bytes()) {
        match (&*key, &*value) {
            ("scope", "node") => list_query.cluster_wide = false,
            ("scope", "cluster") => list_query.cluster_wide = true,
            ("scope", _) => return Err(invalid("scope", "node or cluster")),
            ("limit", limit) => list_query.limit = parse_limit(limit)?,
            ("after", "") => {}
            ("after", after) => {
                let bytes = BASE64URL_NOPAD.decode(after.as_bytes()).ok();
                let after = bytes.and_then(|bytes| bytes.try_into().ok()).map(Nonce);
                list_query.from = after.ok_or(invalid("after", "the previous page's value of next"))?.next();
            }
            ("full", full @ ("0" | "1")) => list_query.full = full == "1",
            ("full", _) => return Err(invalid("full", "0 or 1")),
            ("group", group @ ("0" | "1")) => list_query.grouped = group == "1",
            ("group", _) => return Err(invalid("group", "0 or 1")),
            (key, value) if key != "tool" && list_query.filter.set(key, value) => {}
            _ => {
                let known = "caller, route, replica, scope, limit, after, full and group";
                return Err(QueryError::UnknownKey { key: key.into_owned(), known });
            }
        }
    }
    Ok(list_query)
}

pub(super) async fn list_sessions(admin: &Admin, list_query: &ListQuery) -> SessionList {
    let Some(from) = list_query.from else { return SessionList::default() };
    let Page { groups, next, unreachable } = collect_page(admin, list_query, from).await;
    let mut sessions = Vec::from_iter(groups.into_iter().flatten());
    add_names(admin, &mut sessions).await;
    SessionList {
        sessions,
        next: next.map(|nonce| BASE64URL_NOPAD.encode(&nonce.0)),
        unreachable: unreachable.iter().map(ToString::to_string).collect(),
    }
}

async fn add_names(admin: &Admin, sessions: &mut [Session]) {
    let caller_of = |session: &Session| callers::parse_hash(session.attribution.caller.as_ref()?);
    let names = callers::find_names(admin, &Vec::from_iter(sessions.iter().filter_map(caller_of))).await;
    for session in sessions {
        if let Some(known) = caller_of(session).and_then(|caller| names.get(&caller)) {
            let (name, subject) = callers::name_and_subject(known);
            session.attribution.caller_name = Some(name.to_owned());
            session.caller_subject = subject.map(str::to_owned);
        }
    }
}

#[derive(Default)]
struct Page {
    /// The rows of each listed session: its own, and those of its members.
    groups: Vec<Vec<Session>>,
    /// The nonce after which the next page begins.
    next: Option<Nonce>,
    unreachable: BTreeSet<NodeName>,
}

/// Fetches sessions until enough of them pass the filter.
async fn collect_page(admin: &Admin, list_query: &ListQuery, from: Nonce) -> Page {
    let ListQuery { cluster_wide, limit, full, grouped, ref filter, .. } = *list_query;
    let selection = Selection::resolve(admin, filter).await;
    let replicas = ReplicaNames::new(admin);
    let batch_len = if *filter == Filter::default() { limit } else { PAGE_LEN_MAX };
    let (mut first, count) =
        if grouped && groups_across_pages(admin) { (Nonce([0; 12]), usize::MAX) } else { (from, batch_len) };

    let mut page = Page::default();
    loop {
        let SessionPage { sessions, more, unreachable } = if cluster_wide {
            admin.queries.query_sessions(first, count).await
        } else {
            admin.queries.own_sessions(first, count)
        };
        page.unreachable.extend(unreachable);
        let last_fetched = sessions.last().map(|(_, session)| session.nonce);
        let groups = if grouped {
            group_sessions(sessions)
        } else {
            sessions.into_iter().map(|head| SessionGroup { head, members: Vec::new() }).collect()
        };

        // The removal of its secret ends a session for its client at once, and for its owner only when it expires.
        let is_listed =
            |head: &SessionReport| head.nonce >= from && admin.cluster.seal_keys().may_open(&head.birth);
        for group in groups.iter().filter(|group| is_listed(&group.head.1)) {
            let rows = group_rows(admin, &replicas, group, full);
            if !rows.iter().any(|row| selection.matches(&row.attribution, None)) {
                continue;
            }
            if page.groups.len() == limit {
                return page;
            }
            page.groups.push(rows);
            page.next = Some(group.head.1.nonce);
        }

        page.next = if more { last_fetched } else { None };
        match page.next.and_then(Nonce::next) {
            Some(next) if page.groups.len() < limit => first = next,
            Some(_) | None => return page,
        }
    }
}

/// Returns whether there may be merged sessions, and few enough sessions to fetch all of them for each page.
fn groups_across_pages(admin: &Admin) -> bool {
    let topology = admin.cluster.topology();
    let live = topology.view.nodes().iter().enumerate().filter(|(_, info)| info.phase != Phase::Dead);
    let sessions: u64 = live.map(|(index, _)| u64::from(topology.session_count(index))).sum();
    sessions <= GROUPED_SESSIONS_MAX && admin.backends.served_routes().iter().any(|route| route.is_merged())
}

fn group_rows(admin: &Admin, replicas: &ReplicaNames<'_>, group: &SessionGroup, full: bool) -> Vec<Session> {
    let mut rows = vec![session_row(admin, replicas, &group.head, full)];
    for member in &group.members {
        let mut row = session_row(admin, replicas, member, full);
        row.member_of = Some(rows[0].id.clone());
        row.attribution.via = rows[0].attribution.route.clone();
        rows.push(row);
    }
    rows
}

fn session_row(
    admin: &Admin,
    replicas: &ReplicaNames<'_>,
    (owner, report): &(NodeRef, SessionReport),
    full: bool,
) -> Session {
    // The id that the client holds, or an equivalent one if the secret has been rotated since.
    let sealed = admin.cluster.seal_keys().seal(report.nonce, &report.birth).unwrap_or_default();
    let caller = Some(report.birth.principal).filter(|caller| *caller != Principal::ANYONE);
    let route = admin.backends.route(report.birth.route);
    let shared_route = route.as_ref().filter(|route| route.has_shared_state());
    let shared_state = shared_route.map(|route| caller_state_id(route.state_name(), SHARED_CALLER));
    let route = route.filter(|route| route.has_states_of_callers());
    let caller_state = route.zip(caller).map(|(route, caller)| caller_state_id(route.state_name(), caller));
    let age_s = |since_s| seconds_since_epoch().saturating_sub(since_s);
    Session {
        id: if full { &sealed } else { short_id(&sealed) }.to_owned(),
        attribution: Attribution {
            caller: caller.map(|caller| caller.to_string()),
            route: admin.backends.route_path(report.birth.route),
            replica: replicas.of_session(*owner, report),
            ..Attribution::default()
        },
        owner: admin.cluster.name_of(*owner),
        epoch: report.epoch,
        state: if report.is_idle { "idle" } else { "live" }.to_owned(),
        age_s: age_s(report.birth.minted_s),
        idle_s: report.idle_s,
        streams: report.streams,
        client: report.client.as_deref().map(str::to_owned),
        caller_state: caller_state.map(|id| id.to_string()),
        shared_state: shared_state.map(|id| id.to_string()),
        protocol: report.protocol.as_deref().map(str::to_owned),
        asleep: report.server.is_asleep,
        saved: report.server.saved.map(|(bytes, at_s)| SavedState { bytes, age_s: age_s(at_s) }),
        ..Session::default()
    }
}

/// Ends a session, whichever node owns it.
pub(super) async fn end_session(admin: &Admin, text: &str) -> Response {
    let id = match lookup::resolve_id(admin, lookup::find_id(&names::decode(text))).await {
        Ok(id) => id,
        Err(why) => return error_response(StatusCode::NOT_FOUND, &why.to_string()),
    };
    let sealed = admin.cluster.seal_keys().seal(id.nonce, &id.birth).unwrap_or_default();
    match admin.queries.end_for_operator(id.nonce, &id.birth).await {
        Some(EndOutcome::Ended) => ok_response(&json!({ "ended": true, "id": short_id(&sealed) })),
        Some(EndOutcome::Gone(_) | EndOutcome::Elsewhere(None)) => {
            let found = lookup::by_session(admin, &sealed, &id).await;
            error_response(
                StatusCode::NOT_FOUND,
                found["why"].as_str().unwrap_or("the session was not found"),
            )
        }
        Some(EndOutcome::Elsewhere(Some(_)) | EndOutcome::Unsettled) => error_response(
            StatusCode::SERVICE_UNAVAILABLE,
            "the session's owner is not settled yet: try again in a moment",
        ),
        None => {
            let topology = admin.cluster.topology();
            let owner = topology.succession.owner(id.birth.opener, Position::for_session(id.nonce)).node;
            let is_alive = topology.view.get(owner).is_some_and(|info| info.phase != Phase::Dead);
            let message = if is_alive {
                "does not answer"
            } else {
                "is absent, and no node has taken over from it yet"
            };
            let message =
                format!("its owner {} {message}: try again in a moment", admin.cluster.name_of(owner));
            error_response(StatusCode::SERVICE_UNAVAILABLE, &message)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_query_and_names_invalid_parameter() {
        let plain = list_query("").expect("everything has a default");
        assert_eq!((plain.cluster_wide, plain.limit, plain.full), (true, LIMIT_DEFAULT, false));
        let after = BASE64URL_NOPAD.encode(&[7; 12]);
        let all =
            list_query(&format!("scope=cluster&limit=1000&full=1&after={after}")).expect("all parameters");
        assert_eq!(all.from, Nonce([7; 12]).next());
        assert!(all.cluster_wide && all.full && all.limit == 1_000);

        let last = BASE64URL_NOPAD.encode(&[255; 12]);
        assert_eq!(list_query(&format!("after={last}")).expect("the last one").from, None);
        for (bad, word) in [
            ("scope=world", "scope"),
            ("limit=0", "1000"),
            ("limit=1001", "1000"),
            ("limit=x", "limit"),
            ("after=%20", "after"),
            ("after=AAAA", "after"),
            ("full=yes", "full"),
            ("group=yes", "group"),
            ("page=2", "page"),
            ("tool=add", "tool"),
        ] {
            let message = list_query(bad).expect_err(bad).to_string();
            assert!(message.contains(word), "{bad}: {message}");
        }
    }
}
