//! A node's cache of what members offer, with one size limit for all clients.
//!
//! For sessions, [`startup`](crate::startup) stores an [`Entry`] per member, from which
//! [`cached_lists`](crate::cached_lists) answers. Entries are [copied](transfer) to other nodes. For a client without a
//! session, the cache holds a [`CallerView`], which stays on this node.
//!
//! Each [key](crate::cache_key) covers all that a member can learn about its client, so no list reaches another caller.

mod transfer;

pub use transfer::ExportedEntry;

use crate::list_items::{ListItems, ListKind, list_len};
use crate::sessionless::late_lists::LateLists;
use crate::sessionless::session_mode::SessionMode;
use crate::sessionless::view::CallerView;
use crate::stalls::Stalls;
use crate::watched::Watched;
use bytes::Bytes;
use lru::LruCache;
use ringway_runtime::MutexExt;
use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

const CACHE_LEN_MAX: usize = 64 << 20;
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
    /// The member's [fingerprint](crate::Gateway::fingerprint). An upgrade can replace a program under the same settings.
    pub(crate) program: Option<u64>,
}

impl ListCacheKey {
    /// Returns whether the lists under `stored` are valid for this key.
    pub(crate) fn accepts(self, stored: Self) -> bool {
        self.digest == stored.digest && (self.program.is_none() || self.program == stored.program)
    }
}

/// A member's `initialize` response and lists, as a new session gets them before its first call.
#[derive(Clone)]
pub(crate) struct CachedMemberLists {
    pub(crate) initialize_response: Bytes,
    pub(crate) lists: [Option<ListItems>; 4],
    /// For each kind of list, whether the cached copy may be outdated because a session has seen or caused a change.
    pub(crate) is_doubtful: [bool; 4],
    /// Set instead of the lists in the entries [for this purpose](ListCacheKey::for_session_mode).
    pub(crate) session_mode: Option<SessionMode>,
    /// How long the member took to open when its lists were prefetched.
    pub(crate) start_time: Duration,
    checked: Instant,
    /// The entry's cluster-wide version number. Zero for a copy of prepared lists, which is not sent to other nodes.
    generation: u64,
    /// The local sequence number of this node's latest change to the entry.
    change: u64,
}

/// A cache entry: the cached lists for one key. Receivers are notified when the content of a list changes.
#[derive(Clone)]
pub(crate) struct Entry {
    pub(crate) cache_key: ListCacheKey,
    pub(crate) cached: Arc<Watched<CachedMemberLists>>,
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
#[derive(derive_more::Debug)]
// Omits the lists, which may be private.
#[debug("ListCache")]
pub struct ListCache {
    entries: Mutex<Entries>,
    pub(crate) stalls: Stalls,
    pub late_lists: LateLists,
}

enum Slot {
    /// An entry, and the lists that are counted for it.
    Lists(Entry, [Option<ListItems>; 4]),
    View(Arc<CallerView>),
}

impl Slot {
    fn is_view(&self) -> bool {
        matches!(self, Self::View(_))
    }

    fn entry(&self) -> Option<Entry> {
        if let Self::Lists(entry, _) = self { Some(entry.clone()) } else { None }
    }

    fn lists(&self) -> impl Iterator<Item = &ListItems> {
        let lists = if let Self::Lists(_, lists) = self { &lists[..] } else { &[] };
        lists.iter().flatten()
    }
}

struct Entries {
    by_key: LruCache<blake3::Hash, (Slot, usize)>,
    /// Each distinct list of the entries, and how often it occurs.
    by_digest: HashMap<blake3::Hash, (ListItems, usize)>,
    /// The sums of the lengths in `by_key`, for each kind of slot. `lists_len` also counts each distinct list once.
    lists_len: usize,
    views_len: usize,
    len_max: usize,
    /// The sequence number of the latest local change. Changed entries are copied to other nodes.
    changes: watch::Sender<u64>,
    is_warm: bool,
}

impl Default for ListCache {
    fn default() -> Self {
        Self::with_capacity(CACHE_LEN_MAX)
    }
}

impl ListCache {
    /// Creates a cache of about `len_max` bytes.
    pub fn with_capacity(len_max: usize) -> Self {
        let entries = Entries {
            by_key: LruCache::unbounded(),
            by_digest: HashMap::new(),
            lists_len: 0,
            views_len: 0,
            len_max,
            changes: watch::Sender::new(0),
            is_warm: false,
        };
        Self { entries: Mutex::new(entries), stalls: Stalls::default(), late_lists: LateLists::default() }
    }

    /// Records that the node has finished waiting for the members' first lists after its start.
    pub fn set_warm(&self) {
        self.entries.locked().is_warm = true;
    }

    /// Has all lists of resources fetched again. The keys are hashes, so one caller's entries can't be told apart.
    pub fn doubt_resources(&self) {
        let entries =
            Vec::from_iter(self.entries.locked().by_key.iter().filter_map(|(_, (slot, _))| slot.entry()));
        entries.iter().for_each(|entry| entry.mark_stale(ListKind::Resources));
    }

    pub fn is_warm(&self) -> bool {
        self.entries.locked().is_warm
    }

    pub(crate) fn get(&self, cache_key: ListCacheKey) -> Option<Entry> {
        self.entries
            .locked()
            .by_key
            .get(&cache_key.digest)?
            .0
            .entry()
            .filter(|entry| cache_key.accepts(entry.cache_key))
    }

    /// Returns whether the key has lists, but of another program than this node's.
    pub(crate) fn is_outdated(&self, cache_key: ListCacheKey) -> bool {
        self.get(cache_key).is_none() && self.get(ListCacheKey { program: None, ..cache_key }).is_some()
    }

    pub(crate) fn view(&self, key: blake3::Hash) -> Option<Arc<CallerView>> {
        match &self.entries.locked().by_key.get(&key)?.0 {
            Slot::View(view) => Some(view.clone()),
            Slot::Lists(..) => None,
        }
    }

    /// Stores a view, or updates its size. Running requests keep a view that is dropped to make room.
    pub(crate) fn store_view(&self, key: blake3::Hash, view: Arc<CallerView>, len: usize) {
        self.entries.locked().put(key, Slot::View(view), len);
    }

    pub(crate) fn remove_view(&self, key: blake3::Hash) {
        self.entries.locked().remove(key);
    }

    /// Changes or creates an entry, without notifying its sessions.
    pub(crate) fn update(&self, cache_key: ListCacheKey, edit: impl FnOnce(&mut CachedMemberLists)) -> Entry {
        let mut entries = self.entries.locked();
        let entry = entries.get_or_create(cache_key);
        entry.edit_without_notifying(edit);
        entries.publish(&entry);
        entry
    }

    /// Stores a copy of the `prepared` lists under `cache_key`, unless that key has lists of its own.
    pub(crate) fn insert_copy(&self, cache_key: ListCacheKey, prepared: CachedMemberLists) -> Entry {
        let mut entries = self.entries.locked();
        let entry = entries.get_or_create(cache_key);
        entry.edit_without_notifying(|cached| {
            if cached.generation == 0 {
                *cached = CachedMemberLists { generation: 0, change: 0, ..prepared };
            }
        });
        entries.store(&entry);
        entry
    }

    pub(crate) fn set_list(&self, entry: &Entry, kind: ListKind, items: &ListItems) {
        let items = (items.is_whole() && list_len(items) <= LIST_LEN_MAX).then(|| items.clone());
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
        self.entries.locked().publish(entry);
    }
}

impl Entries {
    fn get_or_create(&mut self, cache_key: ListCacheKey) -> Entry {
        let stored = self.by_key.get(&cache_key.digest).and_then(|(slot, _)| slot.entry());
        stored.filter(|entry| cache_key.accepts(entry.cache_key)).unwrap_or_else(|| {
            let cached = CachedMemberLists {
                initialize_response: Bytes::new(),
                lists: Default::default(),
                is_doubtful: [false; 4],
                session_mode: None,
                checked: Instant::now(),
                start_time: Duration::ZERO,
                generation: 0,
                change: 0,
            };
            Entry { cache_key, cached: Arc::new(Watched::new(cached)) }
        })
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

    /// Stores an entry with its current size.
    fn store(&mut self, entry: &Entry) {
        let cached = entry.cached.borrow();
        let len = ENTRY_LEN + cached.initialize_response.len();
        self.put(entry.cache_key.digest, Slot::Lists(entry.clone(), cached.lists.clone()), len);
    }

    /// Makes room by dropping the oldest slots of the larger kind, so that neither kind can crowd out the other.
    fn put(&mut self, key: blake3::Hash, slot: Slot, len: usize) {
        self.remove(key);
        *self.total_for(&slot) += len;
        for list in slot.lists() {
            let (_, count) = self.by_digest.entry(list.digest()).or_insert_with(|| {
                self.lists_len += list_len(list);
                (list.clone(), 0)
            });
            *count += 1;
        }

        self.by_key.put(key, (slot, len));
        while self.lists_len + self.views_len > self.len_max {
            let drops_view = self.views_len > self.lists_len;
            let oldest = self.by_key.iter().rfind(|(_, (slot, _))| slot.is_view() == drops_view);
            let Some((&key, _)) = oldest else { return };
            self.remove(key);
        }
    }

    fn remove(&mut self, key: blake3::Hash) {
        let Some((slot, len)) = self.by_key.pop(&key) else { return };
        *self.total_for(&slot) -= len;
        for list in slot.lists() {
            let (_, count) = self.by_digest.get_mut(&list.digest()).expect("`put` has counted the list");
            *count -= 1;
            if *count == 0 {
                self.by_digest.remove(&list.digest());
                self.lists_len -= list_len(list);
            }
        }
    }

    fn total_for(&mut self, slot: &Slot) -> &mut usize {
        if slot.is_view() { &mut self.views_len } else { &mut self.lists_len }
    }
}
