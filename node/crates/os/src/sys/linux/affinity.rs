//! Restricts threads to some of this process's CPUs.

use crate::sys::ThreadSample;
use std::sync::LazyLock;

/// Differs between the containers of a machine, so that they choose different CPUs.
static OFFSET: LazyLock<usize> = LazyLock::new(|| crate::random().map_or(0, usize::from_ne_bytes));

#[expect(unsafe_code, reason = "libc's functions for CPU sets are unsafe")]
pub(super) fn pin_within_quota(threads: &[ThreadSample]) {
    let Ok(quota) = std::thread::available_parallelism() else { return };
    // SAFETY: the set consists of integers, each index is within it, and the kernel accesses only its given size.
    unsafe {
        let mut set: libc::cpu_set_t = std::mem::zeroed();
        libc::sched_getaffinity(0, size_of_val(&set), &raw mut set);
        let allowed = Vec::from_iter((0..size_of_val(&set) * 8).filter(|cpu| libc::CPU_ISSET(*cpu, &set)));
        if allowed.len() <= quota.get() {
            return;
        }
        for cpu in allowed.iter().cycle().skip(*OFFSET % allowed.len()).take(allowed.len() - quota.get()) {
            libc::CPU_CLR(*cpu, &mut set);
        }
        for thread in threads {
            libc::sched_setaffinity(thread.id.as_raw(), size_of_val(&set), &raw const set);
        }
    }
}
