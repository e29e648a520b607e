//! Keeps servers from starving their node of CPU time.
//!
//! The scheduler divides a cgroup's time among threads, by weights that fall by a fifth with each step of niceness. No
//! fixed niceness suits: a mild one lets hundreds of busy threads outweigh the node, and the strongest leaves a starting
//! server a seventieth of what another program gets. So the niceness follows the number of a server's busy threads.
//!
//! Priorities don't suffice under a CPU quota: a node that queues behind busy threads on every CPU finds the quota used
//! up for seconds. So such threads get only as many CPUs as the quota pays for, and the node finds a free one.

use nix::unistd::Pid;
use ringway_os::sys::{ProcessSample, System, lower_priority};
use ringway_runtime::cores;

/// A new server's thread has a third of the weight of the node's.
pub(super) const STEPS_AT_START: i32 = 5;
const WEIGHT_RATIO: f64 = 1.25;
/// The busy threads for each core that a server may have at the first priority, so that the compiler and collector
/// threads of a runtime cost its server nothing.
const FREE_THREADS: usize = 12;

/// Lowers the priority of a server's processes if their busy threads weigh too much.
pub(super) fn limit(system: &dyn System, processes: &[ProcessSample]) {
    let steps = |threads| steps_for(threads, cores::count());
    if steps(processes.iter().map(|process| process.threads as usize).sum()) == STEPS_AT_START {
        return;
    }
    let threads =
        Vec::from_iter(processes.iter().flat_map(|process| system.threads(Pid::from_raw(process.pid))));
    let steps = steps(threads.iter().filter(|thread| thread.is_runnable).count());
    if steps > STEPS_AT_START {
        // Sleeping threads too, since they start the next busy ones.
        system.pin_within_quota(&threads);
        threads.iter().for_each(|thread| lower_priority(thread.id, steps));
    }
}

/// Beyond [`FREE_THREADS`], all busy threads together weigh no more than the node's own thread on each core.
fn steps_for(busy_threads: usize, cores: usize) -> i32 {
    if busy_threads <= FREE_THREADS * cores {
        return STEPS_AT_START;
    }
    (busy_threads as f64 / cores as f64).log(WEIGHT_RATIO).ceil() as i32
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn niceness_follows_busy_threads_per_core() {
        assert_eq!([0, 12, 13, 32, 64].map(|threads| steps_for(threads, 1)), [5, 5, 12, 16, 19]);
        assert_eq!(steps_for(64, 8), 5);
    }
}
