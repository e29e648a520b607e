//! The timers of this crate, with their reasons.

use std::time::Duration;

/// How long a state that the cluster holds waits for a store that has responded lately. No state waits after that, until
/// the store responds again.
pub(crate) const PRECAUTION_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a call waits for the store's answer, or for the cluster's role. Clients give up after a minute.
pub(crate) const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a drain waits for uploads that the remaining nodes can finish instead.
pub(crate) const FLUSH_WITH_HEIR_MAX: Duration = Duration::from_secs(5);
/// How often a node checks whether the cluster may lack states, and the longest backoff while it restores them.
pub(crate) const COMPLETION_POLL: Duration = Duration::from_secs(1);
pub(crate) const COMPLETION_RETRY_MAX: Duration = Duration::from_secs(300);
/// Backoff between attempts to replace an outdated version.
pub(crate) const REFRESH_RETRY_MIN: Duration = Duration::from_millis(250);
pub(crate) const REFRESH_RETRY_MAX: Duration = Duration::from_secs(4);
/// The time that an upload gets before its absence is reported.
pub(crate) const UPLOAD_TIME: Duration = Duration::from_secs(30);
/// How often the store is checked for that upload, which any node may make.
pub(crate) const UPLOAD_POLL: Duration = Duration::from_millis(250);
