//! The steps between opening a member and its first use: prefetching its lists for the [cache](crate::list_cache), and
//! waiting until it has the client's roots.
//!
//! Once a member has received a call or a response from the client, its lists may reveal the client's data. Such lists
//! are never shared.

use crate::interner::share_bytes;
use crate::list_cache::{Entry, ListCacheKey};
use crate::list_items::ListKind;
use crate::member::Member;
use crate::timers::{
    PREFETCH_TIMEOUT, PREFETCH_WAIT, ROOTS_ANSWER_WAIT, ROOTS_APPLY_WAIT, ROOTS_REQUEST_WAIT,
};
use crate::{capabilities, pages};
use ringway_http::headers::Headers;
use ringway_mcp::Message;
use ringway_runtime::MutexExt;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

impl Member {
    /// Starts to fetch the lists for the cache. Must precede the first use of the session, which has been opened
    /// with `headers`.
    pub(crate) fn start_prefetch(self: &Arc<Self>, initialize_response: &[u8], headers: &Arc<Headers>) {
        let capabilities = capabilities::read(initialize_response);
        let Some(cache_key) = ListCacheKey::for_session(&self.context, &self.path, headers) else { return };
        let list_cache = self.context.client.gateway.list_cache();
        let is_first = list_cache.get(cache_key).is_none();
        let entry = list_cache.update(cache_key, |cached| {
            cached.initialize_response = share_bytes(initialize_response.to_vec().into())
        });
        *self.entry.locked() = Some(entry.clone());
        for kind in ListKind::ALL.into_iter().filter(|kind| capabilities & kind.capability() != 0) {
            // A list that was too long or too slow for the cache is tried again only if a client asks for it.
            let is_stored = entry.cached.borrow().lists[kind as usize].is_some();
            if is_first || is_stored || self.list(kind).borrow().deadline.is_some() {
                self.startup.send_modify(|startup| startup.prefetches += 1);
                // The prefetch outlives the merger, so that a slow member's lists are cached even if its clients
                // disconnect early.
                ringway_runtime::spawn(self.clone().prefetch(entry.clone(), kind, headers.clone()));
            }
        }
    }

    async fn prefetch(self: Arc<Self>, entry: Entry, kind: ListKind, headers: Arc<Headers>) {
        let mut has_changed = false;
        if let Ok(Ok(items)) = timeout(PREFETCH_TIMEOUT, pages::fetch_items(&self, kind, &headers)).await {
            // The merged session's next owner may be using the member by now.
            let is_handed_over = self.context.stop.is_cancelled()
                && self.session().is_none_or(|session| self.context.ledger.is_recorded(&session));
            if is_handed_over || self.startup.borrow().is_used {
                self.mark_shared_list_stale(kind, Some(&items));
            } else {
                self.context.client.gateway.list_cache().set_list(&entry, kind, &items);
            }
            self.list(kind).send_modify(|cache| {
                has_changed = cache.is_from_cache && cache.items.as_ref() != Some(&items);
                cache.is_stale |= has_changed;
            });
        } else {
            entry.mark_stale(kind);
        }

        self.startup.send_modify(|startup| startup.prefetches -= 1);
        if has_changed {
            self.mark_prepared_list_stale(kind);
            self.context.send(Message::notification(kind.change_notification(), "{}")).await;
        }
    }

    /// Delays the first call until the member has the client's roots. A member that was opened together with the merged
    /// session would already have them.
    pub(crate) fn hold_calls_for_roots(self: &Arc<Self>) {
        let initialize = self.context.initialize.get().map_or(&[][..], |json| json);
        if ringway_mcp::value_at(initialize, &["params", "capabilities", "roots"]).is_none() {
            return;
        }
        self.startup.send_modify(|startup| startup.holds_calls = true);
        let member = self.clone();
        self.context.spawn(async move {
            let startup = &member.startup;
            if timeout(ROOTS_REQUEST_WAIT, startup.wait_for(|startup| startup.wants_roots)).await.is_ok() {
                let _ = timeout(ROOTS_ANSWER_WAIT, startup.wait_for(|startup| startup.has_roots)).await;
                sleep(ROOTS_APPLY_WAIT).await;
            }
            member.startup.send_modify(|startup| startup.holds_calls = false);
        });
    }

    /// Waits up to `wait` until the lists for the cache have been fetched.
    pub(crate) async fn await_prefetch(&self, wait: Duration) {
        let _ = timeout(wait, self.startup.wait_for(|startup| startup.prefetches == 0)).await;
    }

    /// Waits until the member may receive the client's messages. Must complete before any such message is sent.
    pub(crate) async fn prepare_for_use(&self) {
        if !self.startup.borrow().is_used {
            self.await_prefetch(PREFETCH_WAIT).await;
            self.startup.send_modify(|startup| startup.is_used = true);
        }
    }

    /// Like [`Self::prepare_for_use`], and also waits until the member has the client's roots.
    pub(crate) async fn prepare_for_call(&self) {
        self.startup.wait_for(|startup| !startup.holds_calls).await;
        self.prepare_for_use().await;
    }
}
