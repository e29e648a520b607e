//! All timers of a process, with their reasons. A route's `start_timeout` and `sleep_after` are the only others.

use std::cell::Cell;
use std::time::{Duration, SystemTime};
use tokio::time::Instant;

/// How long a process outlives its last session, for clients that open a session for each call.
pub(crate) const LINGER: Duration = Duration::from_secs(300);
/// How long a process serves at least after its first response, so that competing clients all make progress.
pub(crate) const SERVE_TIME_MIN: Duration = Duration::from_millis(300);
/// How long running calls and a final save may take when the process is stopping.
pub(crate) const STOP_TIMEOUT: Duration = Duration::from_secs(2);
/// How often a process that waits for open work checks whether the work has expired.
pub(crate) const WORK_POLL: Duration = Duration::from_millis(250);
/// A session that does not read for this long is detached, so that it can't block the others.
pub(crate) const SEND_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a shared server's abandoned work that may write has to finish, before the process is restarted.
pub(crate) const RESTART_DELAY: Duration = Duration::from_secs(10);
/// How long any other cancellation is withheld from a shared server. The delay lets the server respond, which is the
/// only proof that the call will send no more requests.
pub(crate) const CANCEL_DELAY: Duration = Duration::from_secs(2);
/// How long a call is assumed to keep writing after its cancellation, which servers don't confirm.
pub(crate) const CANCELLED_WRITES: Duration = Duration::from_millis(1_500);
/// How much longer a cancelled call is assumed to send messages.
pub(crate) const CANCELLED_LINGER: Duration = Duration::from_millis(58_500);

/// Timeout for a server's request that blocks other sessions, since a client may vanish without ending its session.
pub(crate) const QUESTION_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a shared server's request is held. If the running call ends meanwhile, the request came from elsewhere.
pub(crate) const PROBATION: Duration = Duration::from_millis(500);
/// How long a shared server's request waits for other callers' lookups to finish.
pub(crate) const DEFER_TIMEOUT: Duration = Duration::from_secs(5);
/// The least time between two warnings about withheld messages.
pub(crate) const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// Default and bounds for a server's suggested time between polls. The next call may be waiting for the task's end.
pub(crate) const TASK_POLL_DEFAULT: Duration = Duration::from_secs(1);
pub(crate) const TASK_POLL_MIN: Duration = Duration::from_millis(100);
pub(crate) const TASK_POLL_MAX: Duration = Duration::from_secs(2);
/// How long a task may wait for input before it counts as stalled. Twice the time that a client has for an answer, so
/// that a failed question can end its task first.
pub(crate) const INPUT_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a restart or a move waits for a client to fetch the result of a finished task.
pub(crate) const RESULT_WAIT: Duration = Duration::from_secs(30);

/// The time of the current event, and the next deadline. Each event arms the timers anew, so none can be stale.
pub(crate) struct Timers {
    pub(super) now: Instant,
    pub(super) wall: SystemTime,
    next: Cell<Option<Instant>>,
}

impl Timers {
    pub(super) fn new(now: Instant) -> Self {
        Self { now, wall: SystemTime::UNIX_EPOCH, next: Cell::new(None) }
    }

    pub(super) fn restart(&mut self, (now, wall): (Instant, SystemTime)) {
        *self = Self { wall, ..Self::new(now) };
    }

    /// Returns whether `duration` has passed since `since`, and otherwise arms a timer for that moment.
    pub(crate) fn has_passed(&self, since: Instant, duration: Duration) -> bool {
        let Some(deadline) = since.checked_add(duration) else { return false };
        if deadline > self.now {
            self.next.set(Some(self.next.get().map_or(deadline, |next| next.min(deadline))));
        }
        deadline <= self.now
    }

    pub(super) fn wake_after(&self, duration: Duration) {
        self.has_passed(self.now, duration);
    }

    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        self.next.get()
    }
}
