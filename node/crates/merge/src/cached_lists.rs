//! Answers for a member that has not been opened, from the node's [cache](crate::list_cache).

use crate::capabilities;
use crate::list_cache::{Entry, ListCacheKey};
use crate::list_items::{ListItems, ListKind};
use crate::member::{Member, Mount, SessionState};
use crate::names::NameFilter;
use crate::probes::{self, Probe};
use crate::timers::STDIO_AGE_MAX;
use proto::wire::MemberSession;
use ringway_http::headers::Headers;
use ringway_runtime::MutexExt;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Opens the idle stdio member with the oldest lists, if they are due for a check. A session checks one such member per
/// period, since all lists of a returning caller are old, and each check starts a process.
pub(crate) fn check_oldest_lists(mounts: &[Mount]) {
    let idle = mounts.iter().map(|mount| &mount.member).filter(|member| {
        matches!(*member.state.borrow(), SessionState::Idle) && member.context.client.is_stdio(&member.path)
    });
    let entries = idle.filter_map(|member| Some((member, member.entry.locked().clone()?)));
    let Some((member, entry)) = entries.max_by_key(|(_, entry)| entry.age()) else { return };

    let mut next_check = member.context.next_list_check.locked();
    if *next_check <= Instant::now() && entry.claim_check() {
        *next_check = Instant::now() + STDIO_AGE_MAX;
        member.wake();
    }
}

impl Member {
    /// Initializes a new member from cached data. The member stays idle if the cache or an earlier merger knows its
    /// capabilities.
    pub(crate) fn init_from_cache(&self) {
        let context = &self.context;
        let cache_key = ListCacheKey::for_session(context, &self.path, &context.latest_headers());
        let entry = cache_key.and_then(|cache_key| {
            context.client.gateway.list_cache().get(cache_key).or_else(|| self.copy_prepared_lists(cache_key))
        });

        self.entry.locked().clone_from(&entry);
        if self.session().is_some() {
            return;
        }

        let initialize_response =
            entry.as_ref().map(|entry| entry.cached.borrow().initialize_response.clone());
        let mut expected = initialize_response.as_deref().map(capabilities::read);
        if let Some(MemberSession { names, capabilities, .. }) = context.ledger.idle(&self.path) {
            *self.names.locked() = NameFilter(names);
            expected = expected.or(Some(capabilities));
        }

        let Some(capabilities) = expected else { return };
        *self.expected_capabilities.locked() = expected;
        *self.initialize_response.locked() = initialize_response;
        context.ledger.add_idle(&self.path, capabilities);
        self.state.send_replace(SessionState::Idle);
        if let Some(entry) = entry {
            for kind in ListKind::ALL {
                self.copy_list(&entry, kind);
            }
        }
    }

    fn prepared_entry(&self, probe: Probe) -> Option<Entry> {
        let client = &self.context.client;
        client.gateway.list_cache().get(ListCacheKey::for_prepared_lists(client, &self.path, probe)?)
    }

    /// Copies the prepared lists to a new cache key, if the member would list the same items for this client.
    fn copy_prepared_lists(&self, cache_key: ListCacheKey) -> Option<Entry> {
        if self.context.client.is_personal(&self.path) {
            return None;
        }
        let minimal = self.prepared_entry(Probe::Minimal)?.cached.borrow().clone();
        let full = self.prepared_entry(Probe::Full)?.cached.borrow().clone();
        if !probes::would_get_minimal_lists(self.context.initialize.get()?, &minimal, &full) {
            return None;
        }
        Some(self.context.client.gateway.list_cache().insert_copy(cache_key, minimal))
    }

    /// Uses the [prepared](crate::prefetch) lists until a starting member sends its own, if the member took at least
    /// `start_time_min` to start for the prefetch. Returns whether the lists are used.
    pub(crate) fn use_prepared_lists(&self, start_time_min: Duration) -> bool {
        let Some(entry) = self.prepared_entry(Probe::Minimal) else { return false };
        if entry.cached.borrow().start_time < start_time_min
            || !matches!(*self.state.borrow(), SessionState::Opening)
        {
            return false;
        }

        let initialize_response = entry.cached.borrow().initialize_response.clone();
        *self.expected_capabilities.locked() = Some(capabilities::read(&initialize_response));
        *self.initialize_response.locked() = Some(initialize_response);
        for kind in ListKind::ALL {
            self.copy_list(&entry, kind);
            // Mark the list as slow, so that requests don't wait again after `initialize` has waited.
            self.list(kind).send_modify(|cache| cache.was_slow = cache.items.is_some());
        }
        true
    }

    /// Updates the session's list from the cache. Returns whether the member need not be asked.
    pub(crate) fn load_list_from_cache(&self, kind: ListKind, headers: &Arc<Headers>) -> bool {
        self.expected_capabilities.locked().is_some()
            && self.current_entry(headers).is_some_and(|entry| self.copy_list(&entry, kind))
    }

    pub(crate) fn has_shared_list(&self, kind: ListKind, headers: &Arc<Headers>) -> bool {
        self.current_entry(headers).is_some_and(|entry| entry.cached.borrow().lists[kind as usize].is_some())
    }

    /// Returns the cache's list, for a session that has lost its own copy in a takeover.
    pub(crate) fn shared_list(&self, kind: ListKind, headers: &Arc<Headers>) -> Option<ListItems> {
        let items = self.current_entry(headers)?.cached.borrow().lists[kind as usize].clone()?;
        self.remember_names(kind, &items);
        Some(items)
    }

    /// Returns the member's entry, unless a new token or a reload has changed the session's cache key. In that case the
    /// session drops the lists that it took from the cache.
    pub(crate) fn current_entry(&self, headers: &Arc<Headers>) -> Option<Entry> {
        let entry = self.entry.locked().clone()?;
        if ListCacheKey::for_session(&self.context, &self.path, headers)
            .is_some_and(|key| key.accepts(entry.cache_key))
        {
            return Some(entry);
        }
        for kind in ListKind::ALL {
            self.list(kind).send_modify(|cache| {
                if cache.is_from_cache {
                    cache.items = None;
                }
            });
        }
        None
    }

    /// Copies a list from the cache into the session. Returns whether the list is known and up to date.
    fn copy_list(&self, entry: &Entry, kind: ListKind) -> bool {
        if self.entry.locked().is_some() && !self.context.client.is_stdio(&self.path) && entry.claim_check() {
            self.wake();
        }
        let cached = entry.cached.borrow();
        let Some(items) = &cached.lists[kind as usize] else { return false };
        self.remember_names(kind, items);
        self.list(kind).send_modify(|cache| {
            cache.items = Some(items.clone());
            cache.is_from_cache = true;
            cache.is_stale = false;
        });
        !cached.is_doubtful[kind as usize]
    }

    /// Marks the cache's list as stale, so that the next session fetches it. Does nothing if the cache's list
    /// equals `seen`.
    pub(crate) fn mark_shared_list_stale(&self, kind: ListKind, seen: Option<&ListItems>) {
        let Some(entry) = &*self.entry.locked() else { return };
        let cached = entry.cached.borrow();
        if cached.is_doubtful[kind as usize] || cached.lists[kind as usize].as_ref() == seen {
            return;
        }
        let was_stored = cached.lists[kind as usize].is_some();
        drop(cached);

        entry.mark_stale(kind);
        if was_stored {
            self.mark_prepared_list_stale(kind);
        }
    }

    /// Marks a prepared list as stale, so that sessions with a new cache key fetch the list from the member.
    pub(crate) fn mark_prepared_list_stale(&self, kind: ListKind) {
        if !self.context.client.is_personal(&self.path)
            && let Some(prepared) = self.prepared_entry(Probe::Minimal)
        {
            prepared.mark_stale(kind);
        }
    }

    /// Notifies the client of list changes that other sessions discover, for as long as the member is idle.
    pub(crate) async fn announce_changes_while_idle(&self) {
        let entry = self.entry.locked().clone();
        let announcing = async {
            let Some(Entry { cached, .. }) = entry else { return std::future::pending().await };
            let mut changed = cached.changed();
            loop {
                changed.await;
                changed = cached.changed();
                Box::pin(self.announce_lists(self.capabilities().unwrap_or_default())).await;
            }
        };
        tokio::select! {
            () = self.state.wait_for(|state| !matches!(state, SessionState::Idle)) => {}
            () = announcing => {}
        }
    }
}
