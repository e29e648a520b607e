//! Limits the CPU that concurrent tests use.
//!
//! Most tests wait for timers and processes, so `.cargo/config.toml` runs more test threads than a small machine has
//! cores. Without a limit, heavy tests could starve the others, which have timeouts, and those of silence short leases.
//!
//! A test's first reservation takes its share of a semaphore. Later ones only prolong that share, so tests can't deadlock
//! or stall in the middle.
//!
//! Shares know neither the speed of the cores nor other programs. So beyond a part of the budget, a test also waits while
//! the kernel's run queue is long. The cores stay busy, and each test ends sooner.

use std::collections::HashMap;
use std::sync::{Arc, LazyLock, Mutex, PoisonError, Weak};
use std::time::Duration;

use tokio::runtime::{Handle, Id};
use tokio::sync::{OnceCell, Semaphore, SemaphorePermit};

/// Shares are counted in nodes. Unoptimized nodes under light load fill a core at about this number.
const NODES_PER_CORE: usize = 16;
/// Tests always get this part of the budget, so that they finish on a machine that is busy with other work.
const GUARANTEED_PART: usize = 8;
/// The mean number of runnable threads above which a core is crowded.
const RUNNABLE_PER_CORE: usize = 3;
/// The run queue is sampled several times, at an interval that does not divide that of the nodes' heartbeats.
const SAMPLES: usize = 6;
const SAMPLE_INTERVAL: Duration = Duration::from_millis(17);

static CORES: LazyLock<usize> =
    LazyLock::new(|| std::thread::available_parallelism().map_or(1, usize::from).max(2));
static BUDGET: LazyLock<usize> = LazyLock::new(|| *CORES * NODES_PER_CORE);
static UNUSED: LazyLock<Semaphore> = LazyLock::new(|| Semaphore::new(*BUDGET));
/// Admits one test at a time, so that the next one sees its load.
static ENTRANCE: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
/// Each test has its own runtime, whose id therefore identifies the test.
static SHARES: LazyLock<Mutex<HashMap<Id, Weak<Share>>>> = LazyLock::new(Mutex::default);

/// Empty while its test waits.
type Share = OnceCell<SemaphorePermit<'static>>;

/// How much CPU a heavy test uses on average, including its nodes.
#[derive(Debug, Clone, Copy)]
pub enum Cost {
    QuarterCore = 1,
    HalfCore = 2,
    Core = 4,
    TwoCores = 8,
}

impl Cost {
    /// Waits in FIFO order for this share. Call it before the test starts any process.
    pub async fn reserve(self) -> Reservation {
        reserve_nodes(self as usize * NODES_PER_CORE / Cost::Core as usize).await
    }
}

/// Holds a test's share, which is released with its last reservation.
#[derive(Debug)]
#[must_use]
pub struct Reservation {
    _share: Arc<Share>,
}

/// Waits until there is room for `count` nodes, unless the test has a share. A [`Plan`](super::Plan) does this by itself.
pub async fn reserve_nodes(count: usize) -> Reservation {
    let share = own_share();
    share.get_or_init(|| admit(count.min(*BUDGET))).await;
    Reservation { _share: share }
}

fn own_share() -> Arc<Share> {
    let mut shares = SHARES.lock().unwrap_or_else(PoisonError::into_inner);
    let known = shares.entry(Handle::current().id()).or_default();
    let share = known.upgrade().unwrap_or_default();
    *known = Arc::downgrade(&share);
    share
}

async fn admit(count: usize) -> SemaphorePermit<'static> {
    let _turn = ENTRANCE.lock().await;
    let permits = u32::try_from(count).expect("the budget is small");
    let permit = UNUSED.acquire_many(permits).await.expect("the semaphore stays open");

    let used_by_others = || *BUDGET - UNUSED.available_permits() - count;
    while used_by_others() > *BUDGET / GUARANTEED_PART {
        if !are_cores_crowded().await {
            break;
        }
    }
    permit
}

async fn are_cores_crowded() -> bool {
    let mut runnable = 0;
    for _ in 0..SAMPLES {
        tokio::time::sleep(SAMPLE_INTERVAL).await;
        runnable += other_runnable_threads().unwrap_or(0);
    }
    runnable > SAMPLES * *CORES * RUNNABLE_PER_CORE
}

/// Returns `None` on other systems than Linux, where only the budget applies.
fn other_runnable_threads() -> Option<usize> {
    let loads = std::fs::read_to_string("/proc/loadavg").ok()?;
    let (runnable, _all) = loads.split(' ').nth(3)?.split_once('/')?;
    runnable.parse::<usize>().ok()?.checked_sub(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn oversized_test_runs_and_never_waits_for_itself() {
        let (first, second) = tokio::join!(reserve_nodes(usize::MAX), reserve_nodes(usize::MAX));
        drop(first);
        assert_eq!(UNUSED.available_permits(), 0);

        drop(second);
        assert!(!own_share().initialized());
    }
}
