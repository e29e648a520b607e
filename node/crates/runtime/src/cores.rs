//! Thread-per-core execution. Each core has a single-threaded runtime, and a connection stays on its core with
//! everything its requests need, so wakeups stay on one thread. tokio's multi-threaded runtime moves tasks between
//! threads, which costs a fifth more.
//!
//! Core 0 is the runtime that calls [`start`]. Before that call, as in tests, it is the only one.

use crate::periodic;
use crate::spare_thread::build_with_spare_thread;
use std::cell::Cell;
use std::future::{Future, pending};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock, OnceLock};
use std::time::{Duration, SystemTime};
use std::{io, thread};
use tokio::runtime::{Builder, Handle, Runtime};

/// How long an idle blocking thread lives. Idle threads take turns, so with tokio's 10 s a trickle of work keeps all the
/// threads of a burst alive, each with its own heap.
const BLOCKING_KEEP_ALIVE: Duration = Duration::from_millis(100);

static RUNTIMES: OnceLock<Box<[Handle]>> = OnceLock::new();

/// The core count, read once because it may change at run time.
static COUNT: LazyLock<usize> = LazyLock::new(|| thread::available_parallelism().map_or(1, usize::from));

thread_local! {
    static CURRENT_CORE: Cell<usize> = const { Cell::new(0) };
}

/// Starts a runtime thread for each core except the first, which is the caller's. `threads_max` limits the number
/// of runtimes, including the caller's.
pub fn start(threads_max: Option<usize>) -> io::Result<()> {
    let _ = RUNTIMES.set(start_runtimes(*COUNT, threads_max)?); // a second call has no effect
    Ok(())
}

fn start_runtimes(cores: usize, threads_max: Option<usize>) -> io::Result<Box<[Handle]>> {
    let others = (1..cores.min(threads_max.unwrap_or(cores))).map(start_runtime);
    std::iter::once(Ok(Handle::current())).chain(others).collect()
}

/// Builds a single-threaded runtime, whose blocking jobs run even while the system refuses new threads.
pub fn build_runtime() -> io::Result<Runtime> {
    build_with_spare_thread(Builder::new_current_thread().enable_all().thread_keep_alive(BLOCKING_KEEP_ALIVE))
}

fn start_runtime(core: usize) -> io::Result<Handle> {
    let runtime = build_runtime()?;
    let handle = runtime.handle().clone();
    thread::Builder::new().name(format!("core-{core}")).spawn(move || {
        CURRENT_CORE.set(core);
        periodic::align(SystemTime::now());
        runtime.block_on(pending::<()>()); // until the process ends
    })?;
    Ok(handle)
}

/// Returns the number of cores.
pub fn count() -> usize {
    *COUNT
}

/// One value per core.
#[derive(Debug)]
pub struct PerCore<T>(Box<[CachePadded<T>]>);

/// Prevents false sharing. x86 prefetches 64-byte cache lines in pairs.
#[derive(Debug)]
#[repr(align(128))]
struct CachePadded<T>(T);

impl<T> PerCore<T> {
    pub fn new(make: impl Fn() -> T) -> Self {
        Self((0..*COUNT).map(|_| CachePadded(make())).collect())
    }

    /// Returns the current core's value, or core 0's on any other thread.
    pub fn local(&self) -> &T {
        &self.0[CURRENT_CORE.get()].0
    }

    pub fn iter(&self) -> impl Iterator<Item = &T> {
        self.0.iter().map(|padded| &padded.0)
    }
}

impl<T: Default> Default for PerCore<T> {
    fn default() -> Self {
        Self::new(T::default)
    }
}

/// Spreads tasks of one kind evenly over the cores.
#[derive(Debug)]
pub struct CoreBalancer {
    task_counts: PerCore<Arc<AtomicUsize>>,
    prefer: Prefer,
}

/// The choice among equally loaded cores.
#[derive(Clone, Copy, Debug)]
pub enum Prefer {
    /// For tasks that the first core wakes.
    First,
    /// Spares the first core, which also renews this node's lease.
    Last,
}

/// Counts a task toward its core's load until dropped.
struct TaskCountGuard(Arc<AtomicUsize>);

impl Drop for TaskCountGuard {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl CoreBalancer {
    pub fn new(prefer: Prefer) -> Self {
        Self { task_counts: PerCore::default(), prefer }
    }

    /// Spawns a task on the least loaded core. `make` runs there, so that sockets and timers register with that core's
    /// runtime.
    pub fn spawn<F: Future<Output = ()> + Send + 'static>(&self, make: impl FnOnce() -> F + Send + 'static) {
        let runtimes = RUNTIMES.get().map_or(&[][..], |all| all);
        self.spawn_on(runtimes, make);
    }

    fn spawn_on<F: Future<Output = ()> + Send + 'static>(
        &self,
        runtimes: &[Handle],
        make: impl FnOnce() -> F + Send + 'static,
    ) {
        let cores = runtimes.iter().zip(&self.task_counts.0);
        let load =
            |(_, task_count): &(_, &CachePadded<Arc<AtomicUsize>>)| task_count.0.load(Ordering::Relaxed);
        let least_loaded = match self.prefer {
            Prefer::First => cores.min_by_key(load),
            Prefer::Last => cores.rev().min_by_key(load),
        };
        let Some((runtime, CachePadded(task_count))) = least_loaded else {
            tokio::spawn(make());
            return;
        };
        task_count.fetch_add(1, Ordering::Relaxed);
        let task_count = TaskCountGuard(task_count.clone());
        runtime.spawn(async move {
            let _task_count = task_count;
            make().await;
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc;

    #[tokio::test]
    async fn threads_max_limits_runtimes() {
        let count = |cores, threads_max| start_runtimes(cores, threads_max).expect("threads").len();
        assert_eq!(count(3, None), 3);
        assert_eq!(count(64, Some(2)), 2);
        assert_eq!(count(64, Some(1)), 1);
        assert_eq!(count(2, Some(64)), 2, "never more than cores");
    }

    #[test]
    fn tasks_spread_over_the_cores_from_the_preferred_one() {
        let cores: Vec<_> = (0..3).map(|core| start_runtime(core).expect("a thread")).collect();
        for (prefer, expected) in [(Prefer::First, [0, 1, 2, 0, 1, 2]), (Prefer::Last, [2, 1, 0, 2, 1, 0])] {
            let task_counts = PerCore((0..3).map(|_| CachePadded(Arc::default())).collect());
            let least_loaded = CoreBalancer { task_counts, prefer };
            let found = expected.map(|_| {
                let (sender, receiver) = mpsc::channel();
                least_loaded.spawn_on(&cores, move || async move {
                    let _ = sender.send(CURRENT_CORE.get());
                    pending::<()>().await;
                });
                receiver.recv().expect("a running task")
            });
            assert_eq!(found, expected);
        }
    }
}
