//! Fetches the members' lists in parallel.

use crate::gateway::MemberEvent;
use crate::list_cache::{ListCache, ListItems, ListKind, list_len};
use crate::member::{Member, Mount};
use crate::pages;
use crate::reply::Failure;
use proto::wire::Reason;
use ringway_http::headers::Headers;
use ringway_mcp::Message;
use ringway_runtime::MutexExt;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout, timeout_at};

/// How long requests wait for a member's first list. In a new session, this includes the time spent in `initialize`.
const FIRST_WAIT: Duration = Duration::from_secs(8);
/// How long requests wait for a refreshed list before they use the previous one.
const LATER_WAIT: Duration = Duration::from_secs(2);
/// How long a request waits for starting members, if one of them may own its name or URI. Most clients give up after a
/// minute.
pub(crate) const START_WAIT: Duration = Duration::from_secs(30);
const FETCH_TIMEOUT: Duration = Duration::from_secs(120);
/// Limit on consecutive fetches of a list that keeps changing while it is fetched.
const ROUNDS_MAX: usize = 3;
/// Limit on retries of a failed fetch, which follow after 2 s, 4 s and so on. Each fetch may wake or restart a server.
const RETRIES_MAX: u32 = 9;

/// Whether a cached list may be used, or the list must be fetched again.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Freshness {
    Cached,
    Fetched,
}

/// A member's list; `None` if it is unknown.
pub(crate) type MountList<'a> = (&'a Mount, Option<ListItems>);

/// Returns each member's list, or its previous list if the member is slow or down.
pub(crate) async fn gather<'a>(
    mounts: Vec<&'a Mount>,
    kind: ListKind,
    freshness: Freshness,
    headers: &Arc<Headers>,
) -> Vec<MountList<'a>> {
    let deadlines: Vec<_> =
        mounts.iter().map(|mount| start_fetch(&mount.member, kind, freshness, headers)).collect();
    let mut lists = Vec::with_capacity(mounts.len());
    for (mount, mut deadline) in mounts.into_iter().zip(deadlines) {
        if deadline.is_none() && freshness == Freshness::Fetched && opens_in_time(&mount.member).await {
            deadline = start_fetch(&mount.member, kind, Freshness::Cached, headers);
        }

        let mut cache = mount.member.list(kind).subscribe();
        if let Some(deadline) = deadline {
            let _ = timeout_at(deadline, cache.wait_for(|cache| cache.deadline != Some(deadline))).await;
        }
        lists.push((mount, mount.member.items(kind)));
    }
    lists
}

/// Waits for a member that was still starting when `initialize` was answered. Returns `false` for other members.
async fn opens_in_time(member: &Member) -> bool {
    let Some(deadline) = member.startup.borrow().list_deadline else { return false };
    matches!(timeout_at(deadline, member.wait_until_open()).await, Ok(Ok(_)))
}

/// Waits for a member to start and send an unknown list. After a takeover, only the name filter shows that a request is
/// meant for such a member.
pub(crate) async fn await_start(member: &Arc<Member>, kind: ListKind, headers: &Arc<Headers>) {
    if member.items(kind).is_none() && member.wait_until_open().await.is_ok() {
        start_fetch(member, kind, Freshness::Cached, headers);

        // After a takeover, the session of a stdio member counts as open while its next process is starting.
        let has_listed = member.names.locked().may_contain(kind, "").is_some();
        let may_be_starting = has_listed && member.context.client.is_stdio(&member.path);
        let wait = if may_be_starting { FETCH_TIMEOUT } else { FIRST_WAIT };
        let _ = timeout(wait, member.list(kind).subscribe().wait_for(|cache| cache.deadline.is_none())).await;
    }
}

/// Starts to fetch a list, unless the fetch is unnecessary or already running. Returns the deadline for waiting for the
/// list.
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
    let is_settled =
        |cache: &ListCache| freshness == Freshness::Cached && cache.items.is_some() && !cache.is_stale;
    if is_settled(&member.list(kind).borrow()) || member.load_list_from_catalog(kind, headers) {
        return None;
    }

    let has_fallback = freshness == Freshness::Fetched
        && member.session().is_some()
        && member.has_shared_list(kind, headers);
    let mut deadline = None;
    member.list(kind).send_modify(|cache| {
        let wait = match cache.items {
            _ if cache.was_slow => Duration::ZERO,
            Some(_) => LATER_WAIT,
            None if has_fallback => first_list_timeout(member, kind).min(LATER_WAIT),
            None => first_list_timeout(member, kind),
        };
        deadline = Some(*cache.deadline.get_or_insert_with(|| {
            member.context.spawn(fetch(member.clone(), kind, wait, headers.clone()));
            Instant::now() + wait
        }));
        if freshness == Freshness::Cached && cache.failures > 0 {
            deadline = None;
        }
    });
    deadline
}

/// Returns how long requests wait for a list that the member has never sent.
fn first_list_timeout(member: &Member, kind: ListKind) -> Duration {
    let context = &member.context;
    let usual =
        FIRST_WAIT.checked_sub(context.began.elapsed()).map_or(FIRST_WAIT, |rest| rest.max(LATER_WAIT));
    context.client.gateway.stalls().wait(&member.path, kind.method(), usual)
}

/// Updates a member's cached list. Announces a change afterwards if the fetch took longer than `wait`, followed a
/// failure, or replaced a list from the catalog.
async fn fetch(member: Arc<Member>, kind: ListKind, wait: Duration, headers: Arc<Headers>) {
    let context = &member.context;
    let cache = member.list(kind);
    let began = Instant::now();
    let was_open = member.session().is_some();
    let deadline = cache.borrow().deadline.unwrap_or(began);

    let mut fetching = pin!(timeout(FETCH_TIMEOUT, fetch_stable(&member, kind, &headers)));
    let fetched = match timeout_at(deadline, &mut fetching).await {
        Ok(fetched) => fetched,
        Err(_) => {
            if !wait.is_zero() {
                let detail = format!("no response to {} within {wait:.0?}", kind.method());
                context.warn(&member.path, MemberEvent::ListSlow, &detail).await;
            }
            fetching.await
        }
    };

    let fetched = fetched.unwrap_or_else(|_| Err(Failure::maybe_run(Reason::UpstreamBroke, "no response")));
    match &fetched {
        Ok((items, _)) => {
            member.remember_names(kind, items);
            member.mark_shared_list_stale(kind, Some(items));
        }
        Err(Failure { detail, .. }) => {
            member.report_once(MemberEvent::ListFailed, || format!("{} failed: {detail}", kind.method()))
        }
    }

    let earlier_failures = cache.borrow().failures;
    let failures = if fetched.is_err() { earlier_failures.saturating_add(1) } else { 0 };
    let mut has_changed = false;
    let mut was_from_cache = false;
    cache.send_modify(|cache| {
        cache.deadline = None;
        cache.failures = failures;
        cache.was_slow = was_open && began.elapsed() >= LATER_WAIT;
        if let Ok((items, changes)) = fetched {
            has_changed = cache.items.as_deref().unwrap_or_default() != &*items;
            has_changed |= std::mem::take(&mut cache.hides_names);
            if context.envelope.get().is_some() {
                context.count_cached(cache.items.as_ref().map_or(0, list_len), list_len(&items));
            }
            cache.items = Some(items);
            was_from_cache = std::mem::take(&mut cache.is_from_cache);
            cache.is_stale = cache.changes != changes;
        }
    });

    if has_changed && (was_from_cache || earlier_failures > 0 || Instant::now() >= deadline) {
        context.send(Message::notification(kind.change_notification(), "{}")).await;
    }
    context.ledger.save().await;
    if (1..=RETRIES_MAX).contains(&failures) {
        sleep(Duration::from_secs(1 << failures)).await;
        if cache.borrow().failures == failures {
            start_fetch(&member, kind, Freshness::Cached, &context.latest_headers());
        }
    }
}

/// Fetches a list again if it changes meanwhile. Also returns the [count of changes](ListCache::changes) that the list
/// includes.
async fn fetch_stable(
    member: &Member,
    kind: ListKind,
    headers: &Arc<Headers>,
) -> Result<(ListItems, u64), Failure> {
    let cache = member.list(kind);
    let mut round = 1;
    loop {
        let changes = cache.borrow().changes;
        let items = pages::fetch_items(member, kind, headers).await?;
        if cache.borrow().changes == changes || round == ROUNDS_MAX {
            return Ok((items, changes));
        }
        round += 1;
    }
}
