//! Fetches the members' lists in parallel.

use crate::cache_key::KeyHasher;
use crate::gateway::MemberEvent;
use crate::list_items::{ListItems, ListKind, ListState, list_len};
use crate::member::{Member, Mount};
use crate::pages;
use crate::reply::Failure;
use crate::timers::{AGE_MAX, FETCH_TIMEOUT};
use futures_util::stream::{FuturesUnordered, StreamExt};
use proto::wire::Reason;
use ringway_http::headers::Headers;
use ringway_mcp::Message;
use ringway_runtime::MutexExt;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout, timeout_at};

/// Limit on retries of a failed fetch, which follow after 2 s, 4 s and so on. Each fetch may wake or restart a server.
pub(crate) const RETRIES_MAX: u32 = 9;
/// Limit on announcements of a list that differs with each fetch. Without a session, each one causes the next fetch.
const SURPRISES_MAX: u8 = 3;

/// Whether a cached list may be used, or the list must be fetched again.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Freshness {
    Cached,
    /// The client reacts to a `list_changed`, which says nothing about the other members.
    Announced,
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
    for (mount, deadline) in mounts.into_iter().zip(deadlines) {
        let cache = mount.member.list(kind);
        if let Some(deadline) = deadline {
            let _ = timeout_at(deadline, cache.wait_for(|cache| cache.deadline != Some(deadline))).await;
        }
        lists.push((mount, mount.member.items(kind)));
    }
    lists
}

/// Waits until one of the unknown `lists` arrives, or no fetch is left.
pub(crate) async fn await_any(lists: &mut [MountList<'_>], kind: ListKind) {
    let unknown = lists.iter_mut().filter(|(_, items)| items.is_none());
    let fetches = unknown.map(|(mount, items)| async move {
        mount.member.list(kind).wait_for(|list| list.deadline.is_none()).await;
        *items = mount.member.items(kind);
        items.is_some()
    });
    let mut fetches: FuturesUnordered<_> = fetches.collect();
    while fetches.next().await == Some(false) {}
}

/// Waits for a member to start and send an unknown list. After a takeover, only the name filter shows that a request is
/// meant for such a member.
pub(crate) async fn await_start(member: &Arc<Member>, kind: ListKind, headers: &Arc<Headers>) {
    if member.items(kind).is_none() && member.wait_until_open().await.is_ok() {
        start_fetch(member, kind, Freshness::Cached, headers);

        // After a takeover, the session of a stdio member counts as open while its next process is starting.
        let has_listed = member.names.locked().may_contain(kind, "").is_some();
        let may_be_starting = has_listed && member.context.client.is_stdio(&member.path);
        let wait = if may_be_starting { FETCH_TIMEOUT } else { member.context.client.list_timeout() };
        let _ = timeout(wait, member.list(kind).wait_for(|cache| cache.deadline.is_none())).await;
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
    let is_settled = |cache: &ListState| {
        cache.items.is_some()
            && !cache.is_stale
            && match freshness {
                Freshness::Cached => true,
                // Some servers announce no changes, and lists may depend on the token or on passed headers.
                Freshness::Announced => cache.fetched.as_ref().is_some_and(|(time, caller)| {
                    time.elapsed() < AGE_MAX && *caller == caller_digest(member, headers)
                }),
                Freshness::Fetched => false,
            }
    };
    if is_settled(&member.list(kind).borrow()) || member.load_list_from_cache(kind, headers) {
        return None;
    }

    let has_fallback =
        freshness != Freshness::Cached && member.session().is_some() && member.has_shared_list(kind, headers);
    let mut deadline = None;
    member.list(kind).send_modify(|cache| {
        let refresh_timeout = member.refresh_timeout();
        let wait = match cache.items {
            _ if cache.was_slow => Duration::ZERO,
            Some(_) => refresh_timeout,
            None if has_fallback => refresh_timeout.min(member.patience(kind.method())),
            None => {
                // A session's first list shares its deadline with `initialize`, but gets at least the time of a refresh.
                let whole = member.context.client.list_timeout();
                let rest = (whole + refresh_timeout).checked_sub(member.context.began.elapsed());
                rest.map_or(whole, |rest| rest.saturating_sub(refresh_timeout).max(refresh_timeout))
                    .min(member.patience(kind.method()))
            }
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

fn caller_digest(member: &Member, headers: &Arc<Headers>) -> blake3::Hash {
    KeyHasher::default().add_caller(&member.context.client, &member.path, headers).finish()
}

/// Updates a member's cached list. Announces a change afterwards if the fetch took longer than `wait`, followed a
/// failure, or replaced a list from the cache.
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
        cache.was_slow = was_open && began.elapsed() >= member.refresh_timeout();
        if let Ok((items, changes)) = fetched {
            has_changed = cache.items.clone().unwrap_or_default() != items;
            has_changed |= std::mem::take(&mut cache.hides_names);
            if context.envelope.get().is_some() {
                let is_recent = cache.fetched.is_none_or(|(time, _)| began < time + AGE_MAX);
                let is_surprise = has_changed && is_recent && !cache.is_stale;
                cache.surprises = if is_surprise { cache.surprises.saturating_add(1) } else { 0 };
                has_changed &= cache.surprises <= SURPRISES_MAX;
                context.count_cached(cache.items.as_ref().map_or(0, list_len), list_len(&items));
            }
            cache.items = Some(items);
            cache.fetched = Some((began, caller_digest(&member, &headers)));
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

/// Returns a list, and the [count of changes](ListState::changes) that it includes. Servers add items right after the
/// handshake, and some clients list only once, so a first list that changes meanwhile is fetched once more.
async fn fetch_stable(
    member: &Member,
    kind: ListKind,
    headers: &Arc<Headers>,
) -> Result<(ListItems, u64), Failure> {
    let cache = member.list(kind);
    let mut is_first = cache.borrow().items.is_none() || cache.borrow().is_from_cache;
    loop {
        let changes = cache.borrow().changes;
        let items = pages::fetch_items(member, kind, headers).await?;
        if cache.borrow().changes == changes || !std::mem::take(&mut is_first) {
            return Ok((items, changes));
        }
    }
}
