//! System clocks that the standard library does not expose.
//!
//! Leases use [`now`] because `std::time::Instant` stops during suspend: a node that resumes from suspend or SIGSTOP
//! must see that its lease has expired.
//!
//! With the clock source `kvm-clock` (unlike `tsc`), no guest clock counts a pause of the virtual machine. The node
//! then trusts its lease until the first message from a peer, milliseconds after resuming, and may serve sessions that
//! have moved.

use crate::sys::{self, Clock};

/// Milliseconds from an arbitrary zero.
pub type Ms = u64;

/// Returns the milliseconds since boot, including suspend.
#[inline]
pub fn now() -> Ms {
    to_millis(&read(Clock::Boot))
}

/// Returns coarse milliseconds for idle times: a fifth of the cost of an exact clock, and up to 10 ms behind.
#[inline]
pub fn coarse_now() -> Ms {
    to_millis(&read(Clock::Coarse))
}

/// Returns the Unix time in seconds, up to 10 ms behind.
pub fn unix_second() -> u64 {
    to_seconds(&read(Clock::CoarseDate))
}

/// Returns the Unix time in milliseconds, up to 10 ms behind.
pub fn coarse_unix_ms() -> u64 {
    to_millis(&read(Clock::CoarseDate))
}

fn to_millis(time: &libc::timespec) -> Ms {
    to_seconds(time) * 1_000 + u64::try_from(time.tv_nsec).unwrap_or(0) / 1_000_000
}

fn to_seconds(time: &libc::timespec) -> u64 {
    u64::try_from(time.tv_sec).unwrap_or(0)
}

#[expect(unsafe_code, reason = "clock_gettime has no safe wrapper in the standard library")]
fn read(clock: Clock) -> libc::timespec {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: the call gets a valid pointer to a timespec on this stack.
    unsafe { libc::clock_gettime(sys::current().clock_id(clock), &mut time) };
    time
}
