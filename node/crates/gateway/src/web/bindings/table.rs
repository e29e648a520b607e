//! One node's bindings, within a bound on memory.

use lru::LruCache;
use proto::id::{ReplicaPlace, RouteId, Tag, UpstreamTag};
use serde::{Deserialize, Serialize};

/// Limit on the used keys, and again on the unused ones. A key takes about 150 bytes.
pub(super) const KEYS_MAX: usize = 100_000;

/// Ties an affinity key to the replica that has its session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Binding {
    /// The key's position on the ring. The key itself is a credential, and is never stored.
    pub(super) position: u64,
    pub(super) route: RouteId,
    /// The parts of a [`ReplicaPlace`].
    pub(super) replica: u64,
    pub(super) server: u64,
    pub(super) node: Option<Tag>,
    /// Unix times.
    pub(super) created_ms: u64,
    pub(super) used_ms: Option<u64>,
    /// How long the binding lasts without use.
    pub(super) lifetime_ms: u64,
}

impl Binding {
    pub(super) fn place(&self) -> ReplicaPlace {
        ReplicaPlace { replica: UpstreamTag(self.replica), server: UpstreamTag(self.server), node: self.node }
    }

    fn is_alive(&self, now_ms: u64) -> bool {
        now_ms.saturating_sub(self.used_ms.unwrap_or(self.created_ms)) < self.lifetime_ms
    }
}

/// Each key has at most one binding for each route.
#[derive(Debug)]
pub(super) struct BindingTable {
    used: LruCache<u64, Vec<Binding>>,
    /// Kept apart, because a crawler gets a new id with each request, and must not displace the users.
    unused: LruCache<u64, Vec<Binding>>,
    /// Whether the last used key that was dropped had not expired.
    is_overflowing: bool,
}

impl BindingTable {
    pub(super) fn new() -> Self {
        // A bounded `LruCache` would allocate its whole table at once.
        Self { used: LruCache::unbounded(), unused: LruCache::unbounded(), is_overflowing: false }
    }

    /// Keeps the later of two bindings for one key and route.
    pub(super) fn insert(&mut self, new: Binding, now_ms: u64) {
        let mut bindings = self.take(new.position, now_ms);
        match bindings.iter_mut().find(|known| known.route == new.route) {
            Some(known) if (known.created_ms, known.used_ms) >= (new.created_ms, new.used_ms) => {}
            Some(known) => *known = new,
            None => bindings.push(new),
        }
        self.put(bindings, now_ms);
    }

    /// Returns a key's bindings, and records their use.
    pub(super) fn renew(&mut self, position: u64, now_ms: u64) -> Vec<Binding> {
        let mut bindings = self.take(position, now_ms);
        for binding in &mut bindings {
            binding.used_ms = Some(now_ms);
        }
        self.put(bindings.clone(), now_ms);
        bindings
    }

    /// Returns the least recently used first.
    pub(super) fn list(&self, now_ms: u64) -> Vec<Binding> {
        let all = self.used.iter().rev().chain(self.unused.iter().rev()).flat_map(|(_, bindings)| bindings);
        all.filter(|binding| binding.is_alive(now_ms)).copied().collect()
    }

    fn take(&mut self, position: u64, now_ms: u64) -> Vec<Binding> {
        let mut bindings =
            self.used.pop(&position).or_else(|| self.unused.pop(&position)).unwrap_or_default();
        bindings.retain(|binding| binding.is_alive(now_ms));
        bindings
    }

    fn put(&mut self, mut bindings: Vec<Binding>, now_ms: u64) {
        let Some(&Binding { position, .. }) = bindings.first() else { return };
        let is_used = bindings.iter().any(|binding| binding.used_ms.is_some());
        let keys = if is_used { &mut self.used } else { &mut self.unused };
        bindings.shrink_to_fit();
        keys.put(position, bindings);
        if keys.len() <= KEYS_MAX {
            return;
        }

        let (_, dropped) = keys.pop_lru().unwrap_or_default();
        if is_used {
            let is_overflowing = dropped.iter().any(|binding| binding.is_alive(now_ms));
            if is_overflowing && !self.is_overflowing {
                tracing::warn!(
                    limit = KEYS_MAX,
                    "too many affinity keys: the longest unused ones lose their replicas"
                );
            }
            self.is_overflowing = is_overflowing;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn binding(position: u64) -> Binding {
        Binding {
            position,
            route: RouteId(1),
            replica: 1,
            server: 0,
            node: None,
            created_ms: 0,
            used_ms: None,
            lifetime_ms: 10,
        }
    }

    #[test]
    fn binding_lasts_while_it_is_used() {
        let mut table = BindingTable::new();
        table.insert(binding(1), 0);
        assert_eq!([9, 18, 28].map(|now| table.renew(1, now).len()), [1, 1, 0]);
    }

    #[test]
    fn later_binding_wins_in_any_order() {
        let later = Binding { replica: 2, created_ms: 1, ..binding(1) };
        let of_other_route = Binding { route: RouteId(2), ..binding(1) };
        for order in [[binding(1), later, of_other_route], [later, of_other_route, binding(1)]] {
            let mut table = BindingTable::new();
            order.into_iter().for_each(|binding| table.insert(binding, 1));
            assert_eq!(table.list(1), [later, of_other_route]);
        }
    }

    #[test]
    fn crawler_displaces_no_user() {
        let mut table = BindingTable::new();
        table.insert(binding(0), 0);
        table.renew(0, 0);
        (1..KEYS_MAX as u64 + 9).for_each(|position| table.insert(binding(position), 0));
        assert_eq!((table.renew(0, 0).len(), table.list(0).len()), (1, KEYS_MAX + 1));
    }
}
