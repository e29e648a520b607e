//! A node's cache of the members' `initialize` responses and lists. [`startup`](crate::startup) fills the cache, and
//! [`cached_lists`](crate::cached_lists) answers from it.

mod transfer;

use crate::list_cache::{ListItems, ListKind, list_len};
use bytes::Bytes;
use lru::LruCache;
use ringway_runtime::MutexExt;
use std::sync::Mutex;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

const CATALOG_LEN_MAX: usize = 32 << 20;
/// Size limit of a cached list. A longer list would evict the lists of many other members.
const LIST_LEN_MAX: usize = 2 << 20;
/// The memory overhead of an entry, in addition to its JSON.
const ENTRY_LEN: usize = 1_024;

/// The key of a member's cached lists. Sessions have the same key if neither the member's route nor its server can tell
/// them apart.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct ListCacheKey {
    pub(crate) digest: blake3::Hash,
    pub(crate) age_max: Duration,
}

/// A member's `initialize` response and lists, as a new session gets them before its first call.
#[derive(Clone)]
pub(crate) struct CachedMemberLists {
    pub(crate) initialize_response: Bytes,
    pub(crate) lists: [Option<ListItems>; 4],
    /// For each kind of list, whether the cached copy may be outdated because a session has seen or caused a change.
    pub(crate) is_doubtful: [bool; 4],
    /// How long the member took to open when its lists were prefetched.
    pub(crate) start_time: Duration,
    checked: Instant,
    /// The entry's cluster-wide version number. Zero for a copy of prepared lists, which is not sent to other nodes.
    generation: u64,
    /// The local sequence number of this node's latest change to the entry.
    change: u64,
}

/// A catalog entry: the cached lists for one key. Receivers are notified when the content of a list changes.
#[derive(Clone)]
pub(crate) struct Entry {
    pub(crate) cache_key: ListCacheKey,
    pub(crate) cached: watch::Sender<CachedMemberLists>,
}

impl Entry {
    /// Changes the entry without notifying its receivers.
    fn edit_without_notifying(&self, edit: impl FnOnce(&mut CachedMemberLists)) {
        self.cached.send_if_modified(|cached| {
            edit(cached);
            false
        });
    }

    /// Returns the time since the last check.
    pub(crate) fn age(&self) -> Duration {
        self.cached.borrow().checked.elapsed()
    }

    /// Marks a cached list as stale, so that the next session fetches it from the member.
    pub(crate) fn mark_stale(&self, kind: ListKind) {
        self.edit_without_notifying(|cached| cached.is_doubtful[kind as usize] = true);
    }

    /// Returns whether the entry is due for revalidation, and resets its age so that only one session revalidates it.
    pub(crate) fn claim_check(&self) -> bool {
        let mut is_due = false;
        self.edit_without_notifying(|cached| {
            is_due = cached.checked.elapsed() >= self.cache_key.age_max;
            if is_due {
                cached.checked = Instant::now();
            }
        });
        is_due
    }
}

/// The cached lists of all members. Drops the least recently used entries when it is full.
pub struct Catalog(Mutex<Entries>);

struct Entries {
    by_key: LruCache<ListCacheKey, (Entry, usize)>,
    /// The sum of the lengths in `by_key`.
    len: usize,
    len_max: usize,
    /// The sequence number of the latest local change. Changed entries are copied to other nodes.
    changes: watch::Sender<u64>,
    is_warm: bool,
}

/// Omits the lists, which may be private.
impl std::fmt::Debug for Catalog {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Catalog")
    }
}

impl Default for Catalog {
    fn default() -> Self {
        Self::with_capacity(CATALOG_LEN_MAX)
    }
}

impl Catalog {
    /// Creates a catalog of about `len_max` bytes.
    pub fn with_capacity(len_max: usize) -> Self {
        Self(Mutex::new(Entries {
            by_key: LruCache::unbounded(),
            len: 0,
            len_max,
            changes: watch::Sender::new(0),
            is_warm: false,
        }))
    }

    /// Records that the node has finished waiting for the members' first lists after its start.
    pub fn set_warm(&self) {
        self.0.locked().is_warm = true;
    }

    pub fn is_warm(&self) -> bool {
        self.0.locked().is_warm
    }

    pub(crate) fn get(&self, cache_key: ListCacheKey) -> Option<Entry> {
        self.0.locked().by_key.get(&cache_key).map(|(entry, _)| entry.clone())
    }

    pub(crate) fn set_initialize_response(
        &self,
        cache_key: ListCacheKey,
        initialize_response: &[u8],
    ) -> Entry {
        let mut entries = self.0.locked();
        let entry = entries.get_or_insert(cache_key);
        entry.edit_without_notifying(|cached| {
            cached.initialize_response = Bytes::copy_from_slice(initialize_response)
        });
        entries.publish(&entry);
        entry
    }

    /// Stores a copy of the `prepared` lists under `cache_key`, unless that key has lists of its own.
    pub(crate) fn insert_copy(&self, cache_key: ListCacheKey, prepared: CachedMemberLists) -> Entry {
        let mut entries = self.0.locked();
        let entry = entries.get_or_insert(cache_key);
        entry.edit_without_notifying(|cached| {
            if cached.generation == 0 {
                *cached = CachedMemberLists { generation: 0, change: 0, ..prepared };
            }
        });
        entries.store(&entry);
        entry
    }

    pub(crate) fn set_start_time(&self, entry: &Entry, time: Duration) {
        entry.edit_without_notifying(|cached| cached.start_time = time);
        self.0.locked().publish(entry);
    }

    pub(crate) fn set_list(&self, entry: &Entry, kind: ListKind, items: &ListItems) {
        let items = (list_len(items) <= LIST_LEN_MAX).then(|| items.clone());
        entry.cached.send_if_modified(|cached| {
            if kind == ListKind::Tools {
                cached.checked = Instant::now();
            }
            cached.is_doubtful[kind as usize] = false;
            let list = &mut cached.lists[kind as usize];
            let has_changed = list.is_some() && *list != items;
            *list = items;
            has_changed
        });
        self.0.locked().publish(entry);
    }
}

impl Entries {
    fn get_or_insert(&mut self, cache_key: ListCacheKey) -> Entry {
        let (entry, _) = self.by_key.get_or_insert(cache_key, || {
            let cached = CachedMemberLists {
                initialize_response: Bytes::new(),
                lists: Default::default(),
                is_doubtful: [false; 4],
                checked: Instant::now(),
                start_time: Duration::ZERO,
                generation: 0,
                change: 0,
            };
            (Entry { cache_key, cached: watch::Sender::new(cached) }, 0)
        });
        entry.clone()
    }

    /// Stores an entry that this node has changed.
    fn publish(&mut self, entry: &Entry) {
        self.store(entry);
        self.changes.send_modify(|change| {
            *change += 1;
            entry.edit_without_notifying(|cached| {
                cached.generation += 1;
                cached.change = *change;
            });
        });
    }

    /// Stores an entry with its current size, and drops old entries to make room.
    fn store(&mut self, entry: &Entry) {
        let cached = entry.cached.borrow();
        let len = ENTRY_LEN
            + cached.initialize_response.len()
            + cached.lists.iter().flatten().map(list_len).sum::<usize>();
        self.len += len;
        self.len -= self.by_key.put(entry.cache_key, (entry.clone(), len)).map_or(0, |(_, len)| len);
        while self.len > self.len_max
            && let Some((_, (_, len))) = self.by_key.pop_lru()
        {
            self.len -= len;
        }
    }
}
