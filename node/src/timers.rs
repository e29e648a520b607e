//! The durations of this crate, with their reasons.

use std::time::Duration;

/// Resolution of the lease's timers. While nothing is in doubt, the lease ticks only to send beats.
pub(crate) const LEASE_TICK: Duration = Duration::from_millis(20);
/// Refresh interval of the list of watched nodes. A membership change refreshes it immediately.
pub(crate) const LIFELINES_INTERVAL: Duration = Duration::from_secs(1);
/// Pause between event broadcasts. Each peer's queue holds 32 messages, and gossip sends about five per second.
pub(crate) const BROADCAST_PAUSE: Duration = Duration::from_millis(20);
/// Interval between collections. Longer than mimalloc's `purge_delay` (1 s), for which freed memory awaits reuse.
pub(crate) const COLLECT_MEMORY_EVERY: Duration = Duration::from_secs(2);
