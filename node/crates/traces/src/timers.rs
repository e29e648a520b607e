//! The timers of this crate, with their reasons.

use std::time::Duration;

/// How long a slow collector may delay a node's exit.
pub(crate) const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);
/// Default timeout of an export. A nearby collector responds within milliseconds.
pub(crate) const EXPORT_TIMEOUT_DEFAULT: Duration = Duration::from_secs(5);
/// How often an idle node tries a failed collector, so that the problem ends without a request.
pub(crate) const EXPORT_RETRY: Duration = Duration::from_secs(10);
