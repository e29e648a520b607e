//! The durations of this crate, with their reasons.

use std::time::Duration;

/// Work counts as abandoned once its client has ignored it for this long: enough for a person to answer a question.
pub(crate) const ABANDONED_AFTER: Duration = Duration::from_secs(300);
/// How long a cancelled task is kept, for the client to see its last status.
pub(crate) const CANCELLED_LINGER: Duration = Duration::from_secs(5);
/// The pause before the second attempt to subscribe. The first follows at once, since a move may have ended the stream.
pub(crate) const RESUBSCRIBE_PAUSE_MIN: Duration = Duration::from_millis(100);
/// A subscription's stream that lasts this long, and as long as the longest pause, resets the backoff.
pub const STABLE_AFTER: Duration = Duration::from_secs(5);
/// How long the first refusal after a loss is held back, so that the calls that the client has sent beside it arrive and
/// are refused too. Such calls may each need a new connection: three round trips of 80 ms.
pub const REFUSAL_HOLD: Duration = Duration::from_millis(250);

/// How long a call runs on without a reader, and how long its result is kept. Clients resume within seconds.
pub const CALL_RETENTION: Duration = Duration::from_secs(60);
/// A connection rarely breaks during a call this short, so a result that has been sent is not kept for other nodes.
pub const QUICK_CALL_TIME: Duration = Duration::from_millis(100);
