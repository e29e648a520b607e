//! The timers of this crate, with their reasons.

use std::time::Duration;

/// After a failed start, a node leaves a route's servers to its peers for this long, and then tries the command again.
pub(crate) const START_COOLDOWN: Duration = Duration::from_secs(30);

// A process and its calls. A route adds `start_timeout` and `sleep_after`.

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
/// How long a disconnected client's call may keep other calls waiting. Clients resume within seconds, or after a takeover
/// of 10 s. With the check for a hang, the waiting calls start within 30 s.
pub(crate) const RESUME_WINDOW: Duration = Duration::from_secs(15);
/// How long a shared server's abandoned work that may write has to finish, before the process is restarted.
pub(crate) const RESTART_DELAY: Duration = Duration::from_secs(10);
/// How long any other cancellation is withheld from a shared server. The delay lets the server respond, which is the
/// only proof that the call will send no more requests.
pub(crate) const CANCEL_DELAY: Duration = Duration::from_secs(2);
/// How long a call is assumed to keep writing after its cancellation, which servers don't confirm.
pub(crate) const CANCELLED_WRITES: Duration = Duration::from_millis(1_500);
/// How much longer a cancelled call is assumed to send messages.
pub(crate) const CANCELLED_LINGER: Duration = Duration::from_millis(58_500);
/// How often a server that leaves a ping unanswered is examined.
pub(crate) const SILENCE_POLL: Duration = Duration::from_secs(1);
/// For how long a server must have been able to answer a ping before it counts as hung. A server with one thread can
/// finish a cancelled call in that time, and the next call still succeeds before clients give up, after 30 s.
pub(crate) const HUNG_AFTER: Duration = Duration::from_secs(10);
/// The CPU time in which any server can answer a ping: the SDKs need a few milliseconds.
pub(crate) const PING_CPU_TIME: Duration = Duration::from_millis(200);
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

// Finding and reaching a process.

/// How long a stopped process keeps its slot, so that its sessions can join the next one.
pub(crate) const REJOIN_TIME: Duration = Duration::from_millis(500);
/// How often a process is checked once a drain, a reload or a full disk waits for it.
pub(crate) const DRAIN_POLL: Duration = Duration::from_millis(250);
/// Timeout for the frame that follows a refusal.
pub(crate) const CAUSE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a live peer may take to change a session's saved state, which it may have to fetch first.
pub(crate) const REPLY_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a caller's first result waits for each exchange of its record, as a session's does for its standbys.
pub(crate) const CALLER_RECORD_WAIT: Duration = Duration::from_millis(400);
/// The pause after a write of all callers' records to disk. It grows with their number, and so with the cost of a write.
pub(crate) const WRITE_PAUSE_PER_CALLER_RECORD: Duration = Duration::from_micros(100);
pub(crate) const CALLER_RECORDS_WRITE_PAUSE_MAX: Duration = Duration::from_secs(1);
/// The pause between two searches for a home's first file.
pub(crate) const HOME_SEARCH_PAUSE: Duration = Duration::from_secs(1);
/// How long the nodes may take to look for a caller's home. A server's start hides most of this time.
pub(crate) const HOME_SEARCH_WAIT: Duration = Duration::from_secs(2);
/// How long a sandbox's denial stays a problem, like a failed request. The route's recent stderr keeps it longer.
pub(crate) const DENIAL_SHOWN_FOR: Duration = Duration::from_secs(60);
/// Reconnect interval for a session that only listens.
pub(crate) const LISTENER_RETRY: Duration = Duration::from_secs(2);
/// The pauses before a listener restarts a server that keeps exiting.
pub(crate) const RESTART_PAUSE_MIN: Duration = Duration::from_secs(2);
pub(crate) const RESTART_PAUSE_MAX: Duration = Duration::from_secs(60);
/// A server that has run for this long ends a series of exits.
pub(crate) const HEALTHY_LIFETIME: Duration = Duration::from_secs(10);
/// A peer that takes longer to report its load is no place for a server.
pub(crate) const LOAD_REPORT_TIMEOUT: Duration = Duration::from_secs(1);
/// How often a node compares its load with that of its peers.
pub(crate) const BALANCE_ROUND: Duration = Duration::from_secs(1);

// Permits and spares.

/// What a timeout around a whole start adds for the wait for a permit: 200 starts of 3 s on one core.
pub const QUEUE_TIME_MAX: Duration = Duration::from_secs(600);
/// How often CPU usage and idle servers are checked while a start waits.
pub(crate) const QUEUE_POLL: Duration = Duration::from_millis(50);
/// How long a start waits while nothing is about to make room for it.
pub(crate) const ROOM_WAIT: Duration = Duration::from_secs(2);
/// How long a listener or a spare waits. Short, because a call for the same server waits for the result.
pub(crate) const BACKGROUND_WAIT: Duration = Duration::from_secs(1);
/// How long a server that was told to stop may take to begin stopping. Another server is stopped after that.
pub(crate) const STOP_DELAY_MAX: Duration = ROOM_WAIT;
/// No start waits for a process that has been starting or stopping for this long.
pub(crate) const STUCK_AFTER: Duration = Duration::from_secs(60);
/// A start leaves its CPU slot after this long, since it is then hung or not waiting for CPU.
pub(crate) const SLOT_TIME_MAX: Duration = Duration::from_secs(10);
/// The same for a spare, which gets no request and so never shows that it has started.
pub(crate) const SPARE_SLOT_TIME: Duration = Duration::from_secs(1);
/// A saved server stays this long after a response, so that a client's series of requests needs only one start.
pub(crate) const IDLE_TIME_MIN: Duration = Duration::from_millis(500);
/// How often spares are checked, since an idle server may exit.
pub(crate) const SPARE_POLL: Duration = Duration::from_secs(1);
/// Backoff after a spare fails to start or exits unused.
pub(crate) const SPARE_BACKOFF_MIN: Duration = Duration::from_secs(1);
pub(crate) const SPARE_BACKOFF_MAX: Duration = Duration::from_secs(60);

// Saving.

/// How often the folder is checked for changes outside calls.
pub(crate) const FOLDER_POLL: Duration = Duration::from_secs(1);
/// How long a held result's save is repeated while peers or disks are silent. Each attempt outlasts a verdict, so this
/// matters only if none comes. The last attempt should end within the 60 s that the TypeScript SDK waits.
pub(crate) const SILENCE_WAIT: Duration = Duration::from_secs(30);
/// How often the server's state text is requested outside calls.
pub(crate) const TEXT_POLL: Duration = Duration::from_secs(3);
/// Upper bound for both intervals, which grow for large states so that polling takes about a tenth of the time.
pub(crate) const STATE_POLL_MAX: Duration = Duration::from_secs(8);
/// How long a call may have been running for a save to still wait for it. Waiting lets the save scan the folder between
/// two calls.
pub(crate) const SHORT_CALL: Duration = Duration::from_millis(250);
/// How long to wait for a shrunken file to be rewritten.
pub(crate) const REWRITE_TIME: Duration = Duration::from_secs(2);
pub(crate) const REWRITE_POLL: Duration = Duration::from_millis(50);
/// How often free space is measured while calls run.
pub(crate) const SPACE_POLL: Duration = Duration::from_millis(100);
/// Timeout for save and load requests; a browser takes seconds to load its pages. Extended while a call runs, since
/// many servers are serial.
pub(crate) const TEXT_TIMEOUT: Duration = Duration::from_secs(30);

// Child processes.

/// How often a write that is blocked on a child's stdin checks whether the session still exists.
pub(crate) const BLOCKED_WRITE_POLL: Duration = Duration::from_secs(1);
/// How long to wait for the pipes to close after all processes have exited. An outside process may hold one open.
pub(crate) const PIPE_DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a report of a child's exit waits for the rest of its stderr.
pub(crate) const STDERR_DRAIN_TIMEOUT: Duration = Duration::from_millis(200);
/// How long the end of a child's output waits for its exit status, if that may show a lack of memory or pids.
pub(crate) const SHORTAGE_STATUS_WAIT: Duration = Duration::from_secs(1);
/// How long a crash marks the command as failing, unless another child starts first. Other children may be running well.
pub(crate) const CRASH_PERIOD: Duration = Duration::from_secs(10);
/// A start that is abandoned without a response after this long has failed. Clients give up after 30 s.
pub(crate) const ABANDONED_START_MIN: Duration = Duration::from_secs(25);
/// A failed request may notice its child's end before the exit status has arrived, and waits this long for it.
pub(crate) const EXIT_STATUS_WAIT: Duration = Duration::from_millis(500);
/// A request may retry for 10 s, so a start failure of this age can be the cause of its error.
pub(crate) const CAUSE_AGE_MAX: Duration = Duration::from_secs(10);
/// A command that hangs must not block the other routes, and a slow one must not make a client wait for two starts.
pub(crate) const PROBE_TIME_MAX: Duration = Duration::from_secs(20);
/// A server that lists its tools more slowly is recognized only by its package and files.
pub(crate) const PROBE_LIST_TIMEOUT: Duration = Duration::from_secs(3);
/// How long to wait for threads to stop. A thread that waits in vfork(2) for a stopped process never does.
pub(crate) const PAUSE_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a pause waits for the end of a message. A server may never finish its line.
pub(crate) const MESSAGE_END_TIMEOUT: Duration = Duration::from_secs(2);
pub(crate) const PAUSE_POLL_MIN: Duration = Duration::from_micros(20);
/// Time from closing the child's stdin, which is MCP's shutdown request, to SIGTERM. All measured servers exit within
/// half a second.
pub(crate) const STDIN_CLOSE_GRACE: Duration = Duration::from_secs(2);
/// Time from SIGTERM to SIGKILL: the shortest that init systems allow.
pub(crate) const TERM_GRACE: Duration = Duration::from_secs(3);
/// Time from SIGTERM to SIGKILL once the node is gone. Short, so that a restarted node does not find its predecessor's
/// children.
pub(crate) const TERM_GRACE_WITHOUT_NODE: Duration = Duration::from_secs(1);
/// A warden sends SIGKILL 1 s after its link has closed.
pub(crate) const WARDEN_EXIT_TIMEOUT: Duration = Duration::from_secs(2);
/// Minimum age of an unlocked temporary directory before it is removed. A younger one may be about to be locked.
pub(crate) const DIRECTORY_ABANDONED_AFTER: Duration = Duration::from_secs(60);

// The watchdog.

/// The time between measurements while no limit is near.
pub(crate) const WATCHDOG_INTERVAL: Duration = Duration::from_secs(1);
/// Bounds the cost of measuring while the node's memory is nearly used up.
pub(crate) const MEMORY_POLL_MIN: Duration = Duration::from_micros(500);
/// Briefly exceeding a route's limit harms no other server, so that limit is worth fewer polls.
pub(crate) const ROUTE_MEMORY_POLL_MIN: Duration = Duration::from_millis(10);
/// The node itself works without free pids, so only other servers' new threads depend on a quick reaction.
pub(crate) const PID_POLL_MIN: Duration = Duration::from_millis(50);
/// The time between sweeps while a server is paused.
pub(crate) const PAUSED_INTERVAL: Duration = Duration::from_millis(20);
/// How long a paused server waits for idle ones to exit. Their wardens kill them after 5 s.
pub(crate) const RELIEF_TIMEOUT: Duration = Duration::from_secs(6);
/// A killed server that exists for longer is stuck in the kernel, so its memory is no longer expected.
pub(crate) const DYING_TIMEOUT: Duration = Duration::from_secs(5);
/// Bound the cost of measuring near the node's and a route's disk limit.
pub(crate) const DISK_POLL_MIN: Duration = Duration::from_millis(2);
pub(crate) const ROUTE_DISK_POLL_MIN: Duration = Duration::from_millis(20);
/// Long enough to stop a server and remove its files, or to undo a call.
pub(crate) const DISK_FULL_AFTER: Duration = Duration::from_secs(3);

// Packages.

/// Long enough to compile a native addon, or to download a browser.
pub(crate) const INSTALL_TIMEOUT: Duration = Duration::from_secs(20 * 60);
/// How often an installation is checked while another process has it locked.
pub(crate) const INSTALL_LOCK_POLL: Duration = Duration::from_millis(100);
pub(crate) const INSTALL_RETRY_MIN: Duration = Duration::from_secs(2);
pub(crate) const INSTALL_RETRY_MAX: Duration = Duration::from_secs(60);
/// How often an unneeded installation is checked until it can be removed. Its last server may be another node's.
pub(crate) const UNUSED_PACKAGE_POLL: Duration = Duration::from_secs(5);

/// The pause before a node tries again to carry over a home whose saved home was in use or unavailable.
pub(crate) const CARRY_RETRY: Duration = Duration::from_secs(5);
