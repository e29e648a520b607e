//! Lowers scheduling priorities, which needs no privilege and can't be undone.

use nix::unistd::Pid;

/// Makes `target` at least `steps` nicer than the calling thread. On Linux, the target is one thread, and its future threads
/// and children inherit the value. Safe between fork and exec.
#[expect(unsafe_code, reason = "getpriority(2) and setpriority(2) have no safe wrappers")]
pub fn lower_priority(target: Pid, steps: i32) {
    let target = target.as_raw().cast_unsigned();
    // SAFETY: the calls take only numbers.
    unsafe {
        let niceness = libc::getpriority(libc::PRIO_PROCESS, 0) + steps;
        if libc::getpriority(libc::PRIO_PROCESS, target) < niceness {
            libc::setpriority(libc::PRIO_PROCESS, target, niceness); // the kernel clamps the value
        }
    }
}
