//! Standby copies of other nodes' records, indexed by session, and by owner and expiry. A change of one owner therefore
//! costs nothing for the others' copies.

use crate::succession::SessionOwner;
use proto::id::{NodeRef, Nonce};
use proto::wire::{Ms, Record};
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Sessions ordered by the second of their next expiry check; 16 bytes each.
pub(super) type ExpiryQueue = BTreeSet<ExpiryKey>;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ExpiryKey {
    due_s: u32,
    nonce: Nonce,
}

#[derive(Clone, Debug, Default)]
pub(super) struct CopyStore {
    all: BTreeMap<Nonce, StoredCopy>,
    /// The expiry queues by last known owner, which changes only when that owner ends.
    by_owner: BTreeMap<NodeRef, ExpiryQueue>,
    /// Copies that their current owner has not refreshed yet, and may not know of.
    unclaimed: BTreeSet<Nonce>,
}

#[derive(Clone, Debug)]
struct StoredCopy {
    record: Arc<Record>,
    refreshed_s: u32,
    /// The key in the owner's expiry queue. Not updated on a refresh, only when it comes due.
    due_s: u32,
}

impl CopyStore {
    pub(super) fn get(&self, nonce: Nonce) -> Option<&Arc<Record>> {
        self.all.get(&nonce).map(|stored| &stored.record)
    }

    pub(super) fn iter(&self) -> impl ExactSizeIterator<Item = &Arc<Record>> {
        self.all.values().map(|stored| &stored.record)
    }

    /// Returns the copies that their owner may not know of, starting at `from`.
    pub(super) fn unclaimed(&self, from: Nonce) -> impl Iterator<Item = &Arc<Record>> {
        self.unclaimed.range(from..).filter_map(|nonce| self.get(*nonce))
    }

    /// Inserts or replaces a copy, and marks it as refreshed now.
    pub(super) fn put(&mut self, record: Arc<Record>, owner: SessionOwner, now_s: u32) {
        let nonce = record.nonce;
        self.set_unclaimed(nonce, owner.epoch > record.epoch);
        match self.all.entry(nonce) {
            Entry::Occupied(mut stored) => {
                let stored = stored.get_mut();
                stored.record = record;
                stored.refreshed_s = now_s;
            }
            Entry::Vacant(entry) => {
                let due_s = now_s.saturating_add(record.ttl_s).saturating_add(1);
                entry.insert(StoredCopy { record, refreshed_s: now_s, due_s });
                self.by_owner.entry(owner.node).or_default().insert(ExpiryKey { due_s, nonce });
            }
        }
    }

    /// Removes a copy. The queue of `owner` is searched first, and nearly always has it.
    pub(super) fn remove(&mut self, nonce: Nonce, owner: NodeRef) -> Option<Arc<Record>> {
        let stored = self.all.remove(&nonce)?;
        self.unclaimed.remove(&nonce);
        let key = ExpiryKey { due_s: stored.due_s, nonce };
        if !self.by_owner.get_mut(&owner).is_some_and(|queue| queue.remove(&key)) {
            self.by_owner.values_mut().any(|queue| queue.remove(&key));
        }
        Some(stored.record)
    }

    pub(super) fn pop(&mut self) -> Option<Arc<Record>> {
        self.all.pop_first().map(|(_, stored)| stored.record)
    }

    /// Detaches the expiry queues of the matching owners. Each entry must then be [reassigned](Self::assign).
    pub(super) fn detach(&mut self, is_match: impl Fn(NodeRef) -> bool) -> Vec<(NodeRef, ExpiryQueue)> {
        let owners: Vec<_> = self.by_owner.keys().copied().filter(|owner| is_match(*owner)).collect();
        owners.into_iter().filter_map(|owner| self.by_owner.remove_entry(&owner)).collect()
    }

    /// Returns the copy for a detached queue entry, unless it has since been removed or reinserted.
    pub(super) fn get_detached(&self, key: ExpiryKey) -> Option<&Arc<Record>> {
        self.all.get(&key.nonce).filter(|stored| stored.due_s == key.due_s).map(|stored| &stored.record)
    }

    pub(super) fn remove_detached(&mut self, key: ExpiryKey) {
        self.all.remove(&key.nonce);
        self.unclaimed.remove(&key.nonce);
    }

    pub(super) fn queue_key(&self, nonce: Nonce) -> Option<ExpiryKey> {
        self.all.get(&nonce).map(|stored| ExpiryKey { due_s: stored.due_s, nonce })
    }

    pub(super) fn assign(&mut self, key: ExpiryKey, owner: SessionOwner) {
        let Some(epoch) = self.get_detached(key).map(|record| record.epoch) else { return };
        self.set_unclaimed(key.nonce, owner.epoch > epoch);
        self.by_owner.entry(owner.node).or_default().insert(key);
    }

    /// Drops expired copies, checking at most `limit`. Returns whether more are due.
    pub(super) fn expire(&mut self, now_s: u32, limit: usize) -> bool {
        let mut left = limit;
        for queue in self.by_owner.values_mut() {
            while let Some(key) = queue.first().copied().filter(|key| key.due_s <= now_s) {
                if left == 0 {
                    return true;
                }
                left -= 1;
                queue.remove(&key);
                let ExpiryKey { due_s, nonce } = key;
                let Some(stored) = self.all.get_mut(&nonce).filter(|stored| stored.due_s == due_s) else {
                    continue;
                };
                let until_s = stored.refreshed_s.saturating_add(stored.record.ttl_s);
                if until_s < now_s {
                    self.all.remove(&nonce);
                    self.unclaimed.remove(&nonce);
                } else {
                    stored.due_s = until_s.saturating_add(1);
                    queue.insert(ExpiryKey { due_s: stored.due_s, nonce });
                }
            }
        }
        false
    }

    fn set_unclaimed(&mut self, nonce: Nonce, is_unclaimed: bool) {
        if is_unclaimed {
            self.unclaimed.insert(nonce);
        } else if !self.unclaimed.is_empty() {
            self.unclaimed.remove(&nonce);
        }
    }
}

/// Converts to seconds for expiry times, to save memory: each copy stores two.
pub(super) fn to_seconds(now: Ms) -> u32 {
    u32::try_from(now / 1_000).unwrap_or(u32::MAX)
}
