//! Fetches the members' lists in parallel, and joins them into one page.

use crate::gateway::MemberEvent;
use crate::json;
use crate::list_cache::{ListItem, ListItems, ListKind};
use crate::member::{Member, Seat};
use crate::reply::error_message;
use bytes::Bytes;
use ringway_http::headers::Headers;
use ringway_mcp::{self as mcp, EVENT_LEN_MAX, METHOD_NOT_FOUND};
use ringway_runtime::budget::BUDGET;
use serde_json::json;
use serde_json::value::RawValue;
use std::collections::{HashMap, HashSet};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout, timeout_at};

/// How long requests wait for a member's first list. Its server may have to start.
const FIRST_WAIT: Duration = Duration::from_secs(10);
/// How long requests wait for a list that they could replace by the previous one.
const LATER_WAIT: Duration = Duration::from_secs(2);
const FETCH_TIMEOUT: Duration = Duration::from_secs(120);
const PAGES_MAX: usize = 2_000;
/// How often a list is fetched if it keeps changing meanwhile.
const ROUNDS_MAX: usize = 3;
/// A failed list is fetched again after 2 s, 4 s and so on, this many times. Each fetch may wake or restart a server.
const RETRIES_MAX: u32 = 9;
/// Several model APIs reject longer tool names.
const NAME_LEN_MAX: usize = 64;

/// Whether a list that is not known to have changed is good enough.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Freshness {
    Cached,
    Fetched,
}

/// A member's list; `None` if it is unknown.
pub(crate) type SeatList<'a> = (&'a Seat, Option<ListItems>);

/// Returns each member's list, or its previous list if the member is slow or down.
pub(crate) async fn gather<'a>(
    seats: Vec<&'a Seat>,
    kind: ListKind,
    freshness: Freshness,
    headers: &Arc<Headers>,
) -> Vec<SeatList<'a>> {
    let deadlines: Vec<_> =
        seats.iter().map(|seat| start_fetch(&seat.member, kind, freshness, headers)).collect();
    let mut lists = Vec::with_capacity(seats.len());
    for (seat, deadline) in seats.into_iter().zip(deadlines) {
        let mut cache = seat.member.list(kind).subscribe();
        if let Some(deadline) = deadline {
            let _ = timeout_at(deadline, cache.wait_for(|cache| cache.deadline != Some(deadline))).await;
        }
        let items = match seat.member.session() {
            Some(session) if !session.offers(kind.capability()) => Some(ListItems::default()),
            Some(_) | None => cache.borrow().items.clone(),
        };
        lists.push((seat, items));
    }
    lists
}

/// Starts to fetch a list, unless that is unnecessary or under way. Returns until when to wait for it.
pub(crate) fn start_fetch(
    member: &Arc<Member>,
    kind: ListKind,
    freshness: Freshness,
    headers: &Arc<Headers>,
) -> Option<Instant> {
    if freshness == Freshness::Fetched {
        member.retry();
    }
    if !member.offers(kind.capability()) {
        return None;
    }
    let mut deadline = None;
    member.list(kind).send_modify(|cache| {
        if freshness == Freshness::Cached && cache.items.is_some() && !cache.is_stale {
            return;
        }
        let wait = match cache.items {
            _ if cache.was_slow => Duration::ZERO,
            Some(_) => LATER_WAIT,
            None => FIRST_WAIT,
        };
        deadline = Some(*cache.deadline.get_or_insert_with(|| {
            member.context.spawn(fetch(member.clone(), kind, wait, headers.clone()));
            Instant::now() + wait
        }));
        deadline.take_if(|_| freshness == Freshness::Cached && cache.failures > 0);
    });
    deadline
}

/// Updates a member's cached list. If that takes longer than requests `wait`, or follows a failure, a change is
/// announced afterwards.
async fn fetch(member: Arc<Member>, kind: ListKind, wait: Duration, headers: Arc<Headers>) {
    let context = &member.context;
    let cache = member.list(kind);
    let began = Instant::now();
    let deadline = cache.borrow().deadline.unwrap_or(began);
    let mut fetching = pin!(timeout(FETCH_TIMEOUT, async {
        let mut rounds = 1..ROUNDS_MAX;
        loop {
            let changes = cache.borrow().changes;
            let items = fetch_pages(&member, kind, &headers).await?;
            if cache.borrow().changes == changes || rounds.next().is_none() {
                return Ok((items, changes));
            }
        }
    }));
    let fetched = match timeout_at(deadline, &mut fetching).await {
        Ok(fetched) => fetched,
        Err(_) => {
            if !wait.is_zero() {
                let detail = format!("no response to {} within {wait:?}", kind.method());
                context.warn(&member.path, MemberEvent::ListSlow, &detail).await;
            }
            fetching.await
        }
    };
    let fetched: Result<_, String> = fetched.unwrap_or_else(|_| Err("no response".to_owned()));
    if let Err(why) = &fetched {
        member.report_once(MemberEvent::ListFailed, || format!("{} failed: {why}", kind.method()));
    }
    if let Ok((items, _)) = &fetched {
        member.remember_names(kind, items);
    }
    let earlier_failures = cache.borrow().failures;
    let failures = if fetched.is_err() { earlier_failures.saturating_add(1) } else { 0 };
    let mut has_changed = false;
    cache.send_modify(|cache| {
        cache.deadline = None;
        cache.failures = failures;
        cache.was_slow = began.elapsed() >= LATER_WAIT;
        if let Ok((items, changes)) = fetched {
            has_changed = cache.items.as_deref().unwrap_or_default() != &*items;
            cache.items = Some(items);
            cache.is_stale = cache.changes != changes;
        }
    });
    if has_changed && (earlier_failures > 0 || Instant::now() >= deadline) {
        context.send(json::notification(kind.changed(), &json!({}))).await;
    }
    context.ledger.save().await;
    if (1..=RETRIES_MAX).contains(&failures) {
        sleep(Duration::from_secs(1 << failures)).await;
        if cache.borrow().failures == failures {
            start_fetch(&member, kind, Freshness::Cached, &context.latest_headers());
        }
    }
}

async fn fetch_pages(member: &Member, kind: ListKind, headers: &Arc<Headers>) -> Result<ListItems, String> {
    let mut items = Vec::new();
    let mut keys = HashSet::new();
    let mut cursors = HashSet::new();
    let mut params = json!({});
    let mut len = 0;
    loop {
        let request = member.context.request(kind.method(), &params, headers.clone());
        let response = member.request(&request).await.map_err(|failure| failure.detail)?;
        let Some(result) = mcp::value_at(&response, &["result"]).map(str::as_bytes) else {
            // Many servers with resources have no method for templates.
            if mcp::error_code(&response) == Some(METHOD_NOT_FOUND) {
                return Ok(items.into());
            }
            return Err(error_message(&response).unwrap_or_default());
        };
        let page = mcp::value_at(result, &[kind.field()]).unwrap_or_default();
        let page: Option<Vec<&RawValue>> =
            serde_json::from_str(page).map_err(|_| "the result has no list")?;
        let page = page.into_iter().flatten().filter_map(|json| read_item(kind, json.get()));
        items.extend(page.filter(|item| keys.insert(item.key.clone())));
        let Some(cursor) = json::string_at(result, &["nextCursor"]) else { return Ok(items.into()) };
        len += response.len();
        params["cursor"] = cursor.as_str().into();
        if !cursors.insert(cursor) || cursors.len() >= PAGES_MAX || len > EVENT_LEN_MAX {
            let detail = || format!("{} does not end; only {} items are listed", kind.method(), items.len());
            member.report_once(MemberEvent::ListFailed, detail);
            return Ok(items.into());
        }
    }
}

fn read_item(kind: ListKind, json: &str) -> Option<ListItem> {
    let quoted = mcp::value_at(json.as_bytes(), &[kind.key()])?;
    let key = serde_json::from_str(quoted).ok()?;
    Some(ListItem { key, json: json.into(), key_offset: json::offset_of(quoted, json.as_bytes()) + 1 })
}

/// Returns the member whose prefix begins `name`. Prefixes don't overlap.
pub(crate) fn prefix_owner<'a>(seats: &'a [Seat], name: &str) -> Option<&'a Seat> {
    seats.iter().find(|seat| !seat.prefix.is_empty() && name.starts_with(&seat.prefix))
}

/// Returns the response to a client's list request.
pub(crate) async fn respond(seats: &[Seat], kind: ListKind, id: &RawValue, headers: &Arc<Headers>) -> Bytes {
    let lists = gather(seats.iter().collect(), kind, Freshness::Fetched, headers).await;
    let mut response = format!(r#"{{"jsonrpc":"2.0","id":{id},"result":{{"{}":["#, kind.field());
    let mut owners: HashMap<&str, &Seat> = HashMap::new();
    let mut separator = "";
    for (seat, items) in &lists {
        let prefix = if kind.has_prefixes() { seat.prefix.as_str() } else { "" };
        for ListItem { key, json, key_offset } in items.as_deref().unwrap_or_default() {
            if prefix.is_empty() {
                let by_prefix = prefix_owner(seats, key).filter(|_| kind.has_prefixes());
                let owner = by_prefix.unwrap_or_else(|| *owners.entry(key).or_insert(*seat));
                if !Arc::ptr_eq(&owner.member, &seat.member) {
                    let detail =
                        || format!("{key:.200} is left out: it conflicts with {}", owner.member.path);
                    seat.member.report_once(MemberEvent::NameConflict, detail);
                    continue;
                }
            }
            if kind == ListKind::Tools && prefix.len() + key.len() > NAME_LEN_MAX {
                let detail = || format!("{prefix}{key:.200} has more than {NAME_LEN_MAX} characters");
                seat.member.report_once(MemberEvent::NameTooLong, detail);
            }
            let (before, after) = json.split_at(*key_offset);
            response.extend([std::mem::replace(&mut separator, ","), before, prefix, after]);
        }
    }
    response.push_str("]}}");
    BUDGET.count_copy(response.into())
}
