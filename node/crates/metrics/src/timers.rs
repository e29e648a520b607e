//! The timers of this crate, with their reasons.

use std::time::Duration;

/// Without a request for one of its sessions within this time, a death is not measured: that would be the client's
/// delay.
pub(crate) const MEASURE_WITHIN: Duration = Duration::from_secs(60);
/// How often the counters of calls are sampled, to tell the recent ones.
pub(crate) const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
