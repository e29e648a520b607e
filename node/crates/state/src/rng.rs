//! A simulator's source of randomness.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Returns the seeds in `RINGWAY_WORLDS`, such as `0..100000` or `17`, or else `default`.
pub fn seeds(default: Range<u64>) -> Range<u64> {
    let Ok(text) = std::env::var("RINGWAY_WORLDS") else { return default };
    let number = |text: &str| text.parse::<u64>().expect("RINGWAY_WORLDS is a seed or a range");
    text.split_once("..")
        .map_or_else(|| number(&text)..number(&text) + 1, |(from, to)| number(from)..number(to))
}

/// A hashed counter. Clones share the counter.
#[derive(Clone, Debug)]
pub struct Rng {
    seed: u64,
    draws: Arc<AtomicU64>,
}

impl Rng {
    pub fn new(seed: u64) -> Self {
        Self { seed, draws: Arc::default() }
    }

    pub fn draws(&self) -> u64 {
        self.draws.load(Ordering::Relaxed)
    }

    pub fn below(&self, bound: usize) -> usize {
        let count = self.draws.fetch_add(1, Ordering::Relaxed);
        (xxh3_64_with_seed(&count.to_le_bytes(), self.seed) % bound.max(1) as u64) as usize
    }

    pub fn percent(&self, chance: usize) -> bool {
        self.below(100) < chance
    }

    pub fn millis(&self, range: Range<usize>) -> Duration {
        Duration::from_millis((range.start + self.below(range.len())) as u64)
    }

    pub fn pick<T: Copy>(&self, from: &[T]) -> Option<T> {
        from.get(self.below(from.len())).copied()
    }
}
