//! The timers of this crate, with their reasons.

use std::time::Duration;

/// Lines within this window are written as one batch, since waking the writer thread costs more than a line.
pub(crate) const BATCH_WINDOW: Duration = Duration::from_millis(100);
/// Interval between checks whether another program has moved the file.
pub(crate) const ROTATION_POLL: Duration = Duration::from_secs(1);
/// A flush gives up after this long without progress, or this long in total.
pub(crate) const STALL_TIMEOUT: Duration = Duration::from_millis(500);
pub(crate) const FLUSH_TIME_MAX: Duration = Duration::from_secs(5);
/// How often a blocked write is repeated on macOS, which can't poll devices.
pub(crate) const DEVICE_POLL: Duration = Duration::from_millis(10);
/// How often a failed output is tried again, so that its repair shows without a new line.
pub(crate) const OUTPUT_RETRY: Duration = Duration::from_secs(1);
/// A warning that has kept coming for this long is a problem. A restart or a failover is over sooner.
pub(crate) const REPEATS_SPAN_MIN: Duration = Duration::from_secs(60);
/// A pause that ends a warning's repeats, so that the problem ends within a minute of its repair.
pub(crate) const REPEATS_PAUSE: Duration = Duration::from_secs(45);
