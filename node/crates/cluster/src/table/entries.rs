//! One node's entries of a table, within a bound on their number.

use super::{Entry, Loss};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

/// A shorter page is the last one. Released nodes rely on this number.
pub(super) const PAGE_LEN: usize = 256;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Id {
    pub(super) key: u64,
    qualifier: u64,
}

#[derive(Debug)]
pub(super) struct Entries<E> {
    by_id: BTreeMap<Id, E>,
    /// Each entry is in one of these two sets, with its [`Entry::time`].
    used: BTreeSet<(u64, Id)>,
    unused: BTreeSet<(u64, Id)>,
    /// Whether the last used entry that was dropped had not expired.
    is_overflowing: bool,
}

pub(super) fn id_of(entry: &impl Entry) -> Id {
    Id { key: entry.key(), qualifier: entry.qualifier() }
}

impl<E: Entry> Entries<E> {
    pub(super) fn new() -> Self {
        Self { by_id: BTreeMap::new(), used: BTreeSet::new(), unused: BTreeSet::new(), is_overflowing: false }
    }

    pub(super) fn len(&self) -> usize {
        self.by_id.len()
    }

    pub(super) fn get(&self, id: Id) -> Option<&E> {
        self.by_id.get(&id).filter(|entry| !entry.is_expired())
    }

    pub(super) fn with_key(&self, key: u64) -> impl Iterator<Item = &E> {
        self.in_range(Bound::Included(Id { key, qualifier: 0 }), Bound::Included(Id::last_with(key)))
    }

    /// Returns the entries with greater keys in order, or all entries.
    pub(super) fn after(&self, key: Option<u64>) -> impl Iterator<Item = &E> {
        self.in_range(
            key.map_or(Bound::Unbounded, |key| Bound::Excluded(Id::last_with(key))),
            Bound::Unbounded,
        )
    }

    /// Returns the next entries. The next page starts at another key, so a page never ends within a key.
    pub(super) fn page(&self, after: Option<u64>) -> Vec<E> {
        let mut page = Vec::<E>::new();
        for entry in self.after(after) {
            if page.len() >= PAGE_LEN && page.last().map(E::key) != Some(entry.key()) {
                break;
            }
            page.push(entry.clone());
        }
        page
    }

    /// Keeps the later of two entries. Returns whether that is the new one.
    pub(super) fn merge(&mut self, new: E) -> bool {
        let is_later = self.get(id_of(&new)).is_none_or(|known| new.replaces(known));
        if is_later {
            self.insert(new);
        }
        is_later
    }

    /// Returns a key's entries, and records their use.
    pub(super) fn renew(&mut self, key: u64) -> Vec<E> {
        let mut found = Vec::from_iter(self.with_key(key).cloned());
        for entry in &mut found {
            entry.renew();
            self.insert(entry.clone());
        }
        found
    }

    fn in_range(&self, start: Bound<Id>, end: Bound<Id>) -> impl Iterator<Item = &E> {
        self.by_id.range((start, end)).map(|(_, entry)| entry).filter(|entry| !entry.is_expired())
    }

    fn insert(&mut self, entry: E) {
        let (id, is_unused) = (id_of(&entry), entry.is_unused());
        self.remove(id);
        self.by_time(is_unused).insert((entry.time(), id));
        self.by_id.insert(id, entry);
        self.prune(is_unused);
    }

    fn remove(&mut self, id: Id) {
        if let Some(entry) = self.by_id.remove(&id) {
            self.by_time(entry.is_unused()).remove(&(entry.time(), id));
        }
    }

    /// Drops the earliest entries while they are expired or too many.
    fn prune(&mut self, is_unused: bool) {
        while let Some(&(_, earliest)) = self.by_time(is_unused).first() {
            let is_expired = self.get(earliest).is_none();
            if !is_expired && self.by_time(is_unused).len() <= E::LEN_MAX {
                return;
            }
            self.remove(earliest);

            if !is_unused {
                if !is_expired && !self.is_overflowing {
                    E::report(Loss::Overflow);
                }
                self.is_overflowing = !is_expired;
            }
        }
    }

    fn by_time(&mut self, is_unused: bool) -> &mut BTreeSet<(u64, Id)> {
        if is_unused { &mut self.unused } else { &mut self.used }
    }
}

impl Id {
    fn last_with(key: u64) -> Self {
        Self { key, qualifier: u64::MAX }
    }
}
