//! A world's source of randomness.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// A hashed counter. Clones share the counter.
#[derive(Clone, Debug)]
pub(crate) struct Rng {
    seed: u64,
    draws: Arc<AtomicU64>,
}

impl Rng {
    pub(crate) fn new(seed: u64) -> Self {
        Self { seed, draws: Arc::default() }
    }

    pub(crate) fn draws(&self) -> u64 {
        self.draws.load(Ordering::Relaxed)
    }

    pub(crate) fn below(&self, bound: usize) -> usize {
        let count = self.draws.fetch_add(1, Ordering::Relaxed);
        (xxh3_64_with_seed(&count.to_le_bytes(), self.seed) % bound.max(1) as u64) as usize
    }

    pub(crate) fn percent(&self, chance: usize) -> bool {
        self.below(100) < chance
    }

    pub(crate) fn millis(&self, range: Range<usize>) -> Duration {
        Duration::from_millis((range.start + self.below(range.len())) as u64)
    }

    pub(crate) fn pick<T: Copy>(&self, from: &[T]) -> Option<T> {
        from.get(self.below(from.len())).copied()
    }
}
