//! The durations of this crate, with their reasons.

use std::time::Duration;

/// Pause between event broadcasts. Each peer's queue holds 32 messages, and gossip sends about five per second.
pub(crate) const BROADCAST_PAUSE: Duration = Duration::from_millis(20);
/// Interval between collections. Longer than mimalloc's `purge_delay` (1 s), for which freed memory awaits reuse.
pub(crate) const COLLECT_MEMORY_EVERY: Duration = Duration::from_secs(2);
