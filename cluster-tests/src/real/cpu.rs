//! Limits the CPU that concurrent tests use.
//!
//! Most tests wait for timers and processes, so `.cargo/config.toml` runs more test threads than a small machine has
//! cores. Without a limit, they could starve each other's nodes, whose leases last little more than a second.
//!
//! A test's share is the largest of its running nodes and its estimates, such as a [`Cost`]. Only a test without a share
//! waits. A share then grows at once, even beyond the budget, so tests can't deadlock or stall in the middle.
//!
//! Shares know neither the speed of the cores nor other programs. So beyond a part of the budget, a test also waits while
//! the kernel's run queue is long. The cores stay busy, and each test ends sooner.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::LazyLock;
use std::time::Duration;

use tokio::runtime::{Handle, Id};
use tokio::sync::watch;

/// Shares are counted in nodes. Unoptimized nodes under light load fill a core at about this number.
const NODES_PER_CORE: usize = 16;
/// Tests always get this part of the budget, so that they finish on a machine that is busy with other work.
const GUARANTEED_PART: usize = 8;
/// The mean number of runnable threads above which a core is crowded.
const RUNNABLE_PER_CORE: usize = 3;
/// The run queue is sampled several times, at an interval that does not divide that of the nodes' heartbeats.
const SAMPLES: usize = 6;
const SAMPLE_INTERVAL: Duration = Duration::from_millis(17);

/// Each test has its own runtime, whose id therefore identifies the test.
static LEDGER: LazyLock<watch::Sender<Ledger<Id>>> = LazyLock::new(|| {
    let cores = std::thread::available_parallelism().map_or(1, usize::from).max(2);
    std::thread::spawn(move || watch_run_queue(cores));
    watch::Sender::new(Ledger::new(cores * NODES_PER_CORE))
});

/// Admits one more test after each period in which the cores were not crowded.
fn watch_run_queue(cores: usize) {
    loop {
        let mut runnable = 0;
        for _ in 0..SAMPLES {
            std::thread::sleep(SAMPLE_INTERVAL);
            runnable += other_runnable_threads().unwrap_or(0);
        }
        if runnable <= SAMPLES * cores * RUNNABLE_PER_CORE {
            LEDGER.send_if_modified(Ledger::admit_next);
        }
    }
}

/// Returns `None` on other systems than Linux, where only the budget applies.
fn other_runnable_threads() -> Option<usize> {
    let loads = std::fs::read_to_string("/proc/loadavg").ok()?;
    let (runnable, _all) = loads.split(' ').nth(3)?.split_once('/')?;
    runnable.parse::<usize>().ok()?.checked_sub(1)
}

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

/// Waits until there is room for `count` nodes. A [`Plan`](super::Plan) does this by itself.
pub async fn reserve_nodes(count: usize) -> Reservation {
    Reservation::acquire(Claim::Estimate(count)).await
}

pub(super) async fn count_running_node() -> Reservation {
    Reservation::acquire(Claim::RunningNode).await
}

/// A part of a test's share, released on drop.
#[derive(Debug)]
#[must_use]
pub struct Reservation {
    test: Id,
    claim: Claim,
}

impl Reservation {
    async fn acquire(claim: Claim) -> Self {
        let test = Handle::current().id();
        LEDGER.send_modify(|ledger| ledger.add(test, claim));
        let reservation = Self { test, claim }; // also leaves the queue if the wait is cancelled
        LEDGER.subscribe().wait_for(|ledger| !ledger.queue.contains(&test)).await.expect("a static sender");
        reservation
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        LEDGER.send_modify(|ledger| ledger.remove(self.test, self.claim));
    }
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Claim {
    Estimate(usize),
    RunningNode,
}

struct Ledger<Test> {
    budget: usize,
    claims: HashMap<Test, Vec<Claim>>,
    /// The tests that wait for their share, in order of arrival.
    queue: Vec<Test>,
}

impl<Test: Copy + Eq + Hash> Ledger<Test> {
    fn new(budget: usize) -> Self {
        Self { budget, claims: HashMap::new(), queue: Vec::new() }
    }

    fn add(&mut self, test: Test, claim: Claim) {
        if !self.claims.contains_key(&test) {
            self.queue.push(test);
        }
        self.claims.entry(test).or_default().push(claim);
        self.admit();
    }

    fn remove(&mut self, test: Test, claim: Claim) {
        let claims = self.claims.entry(test).or_default();
        claims.swap_remove(claims.iter().position(|held| *held == claim).expect("the claim was added"));
        if claims.is_empty() {
            self.claims.remove(&test);
            self.queue.retain(|waiting| *waiting != test);
        }
        self.admit();
    }

    /// Admits tests until the guaranteed part of the budget is used.
    fn admit(&mut self) {
        while self.used() * GUARANTEED_PART <= self.budget && self.admit_next() {}
    }

    /// Admits the first waiting test, if its share fits the budget.
    fn admit_next(&mut self) -> bool {
        let fits = |next| self.used() + self.share(next).min(self.budget) <= self.budget;
        let is_admitted = self.queue.first().is_some_and(fits);
        if is_admitted {
            self.queue.remove(0);
        }
        is_admitted
    }

    fn used(&self) -> usize {
        let running = self.claims.keys().filter(|test| !self.queue.contains(test));
        running.map(|test| self.share(test)).sum()
    }

    fn share(&self, test: &Test) -> usize {
        let (mut estimate, mut nodes) = (0, 0);
        for claim in &self.claims[test] {
            match *claim {
                Claim::Estimate(count) => estimate = count.max(estimate),
                Claim::RunningNode => nodes += 1,
            }
        }
        estimate.max(nodes)
    }
}

#[cfg(test)]
mod tests {
    use super::Claim::{Estimate, RunningNode};
    use super::*;

    #[test]
    fn admits_in_order_and_runs_an_oversized_test_alone() {
        let mut ledger = Ledger::new(4);
        for (test, count) in [('a', 3), ('b', 9), ('c', 1)] {
            ledger.add(test, Estimate(count));
        }
        assert_eq!(ledger.queue, ['b', 'c']);
        ledger.remove('a', Estimate(3));
        assert_eq!(ledger.queue, ['c']);
        ledger.remove('b', Estimate(9));
        assert!(ledger.queue.is_empty());
    }

    #[test]
    fn running_test_grows_without_waiting() {
        let mut ledger = Ledger::new(4);
        ledger.add('a', Estimate(3));
        for _ in 0..5 {
            ledger.add('a', RunningNode);
        }
        ledger.add('b', Estimate(1));
        for _ in 0..2 {
            assert!(!ledger.admit_next());
            ledger.remove('a', RunningNode);
        }
        assert!(ledger.admit_next());
    }

    #[test]
    fn cancelled_wait_unblocks_the_queue() {
        let mut ledger = Ledger::new(4);
        for (test, count) in [('a', 3), ('b', 2), ('c', 1)] {
            ledger.add(test, Estimate(count));
        }
        ledger.remove('b', Estimate(2));
        assert!(ledger.admit_next());
        assert!(ledger.queue.is_empty());
    }

    #[test]
    fn crowded_machine_runs_only_the_guaranteed_part() {
        let mut ledger = Ledger::new(32);
        for test in ['a', 'b', 'c', 'd'] {
            ledger.add(test, Estimate(3));
        }
        assert_eq!(ledger.queue, ['c', 'd']);
        ledger.remove('a', Estimate(3));
        assert_eq!(ledger.queue, ['d']);
    }
}
