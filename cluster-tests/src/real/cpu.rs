//! Limits how many CPU-heavy tests run at once.
//!
//! Most tests wait for timers and processes, so `.cargo/config.toml` runs more test threads than a small machine has
//! cores. A test that computes for seconds reserves its share first. Otherwise several such tests would starve the
//! nodes of other tests, whose leases last little more than a second.

use std::sync::LazyLock;

use tokio::sync::{Semaphore, SemaphorePermit};

/// How much CPU a test and its processes use on average.
#[derive(Debug, Clone, Copy)]
pub enum Cost {
    QuarterCore = 1,
    HalfCore = 2,
    Core = 4,
    TwoCores = 8,
}

static PERMITS: LazyLock<Semaphore> = LazyLock::new(|| {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    Semaphore::new(cores.max(2) * Cost::Core as usize)
});

impl Cost {
    /// Waits in FIFO order for this share. Call it once, before the test starts any process.
    pub async fn reserve(self) -> SemaphorePermit<'static> {
        PERMITS.acquire_many(self as u32).await.expect("the semaphore is never closed")
    }
}
