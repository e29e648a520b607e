//! Every duration of this crate, with its reason.

use std::time::Duration;

/// The longest time that a flag accepts, which is also a node's limit for a drain.
pub(crate) const FLAG_TIME_MAX: Duration = Duration::from_secs(86_400);

// The admin API.

/// Request timeout. An admin endpoint waits up to 3 s for other nodes.
pub(crate) const ADMIN_TIMEOUT: Duration = Duration::from_secs(15);
/// A node responds to an export or import only after it has fetched or stored the state.
pub(crate) const TRANSFER_TIMEOUT: Duration = Duration::from_secs(600);
/// Read timeout. A node sends at least a comment every 15 s.
pub(crate) const EVENTS_SILENCE_MAX: Duration = Duration::from_secs(45);
/// Often enough for a progress line.
pub(crate) const DRAIN_POLL_EVERY: Duration = Duration::from_millis(200);
/// Grace period beyond the deadline, for a busy machine.
pub(crate) const DRAIN_GRACE: Duration = Duration::from_secs(5);
/// Each poll makes all nodes visit their sessions.
pub(crate) const RETIRE_POLL_EVERY: Duration = Duration::from_secs(1);
/// How long to wait for an unresponsive node before giving up.
pub(crate) const RETIRE_SILENCE_MAX: Duration = Duration::from_secs(10);

// MCP sessions.

/// Added to `start_timeout`, so that the node reports a server that does not start.
pub(crate) const START_GRACE: Duration = Duration::from_secs(5);
/// A session that can't be ended within this time is left to its idle timeout.
pub(crate) const SESSION_CLOSE_TIMEOUT: Duration = Duration::from_secs(3);
/// The client has no stream on which a merged route could announce a late member.
pub(crate) const RELIST_EVERY: Duration = Duration::from_millis(250);
/// `--settings` also works for a node that is not running yet.
pub(crate) const METADATA_TIMEOUT: Duration = Duration::from_secs(3);

// Local clusters.

/// Startup timeout. Binding the sockets takes milliseconds, and probing absent seeds a second.
pub(crate) const PROCESS_START_TIMEOUT: Duration = Duration::from_secs(15);
/// Timeout for stopping a process. An idle node drains in about a second.
pub(crate) const PROCESS_STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// The time for nodes to form a cluster, or to rejoin it, on a busy machine.
pub(crate) const SETTLE_TIME: Duration = Duration::from_secs(60);
/// Short, because it delays a command's first output.
pub(crate) const SETTLE_POLL_EVERY: Duration = Duration::from_millis(50);
/// A process of the demo that exits this quickly has failed to start.
pub(crate) const EARLY_EXIT: Duration = Duration::from_secs(1);

// `ringway chaos`.

/// The time from the start of a round of calls to a fault, so that the calls have reached their servers.
pub(crate) const FAULT_DELAY: Duration = Duration::from_millis(50);
/// A call that begins this long after a fault must succeed. Nodes send nothing to a peer that has been silent for half a
/// second, and a busy node may read the peer's last heartbeat late.
pub(crate) const NOTICE_TIME: Duration = Duration::from_secs(2);
/// How long a node stays killed or frozen after every session has been answered without it.
pub(crate) const FAULT_HOLD_TIME: Duration = Duration::from_secs(2);
/// How long a node may need to exit after its drain's deadline.
pub(crate) const LEAVE_GRACE: Duration = Duration::from_secs(15);
/// A server that takes this long to start gets a note.
pub(crate) const SLOW_START: Duration = Duration::from_secs(3);

/// How long `npm` or `uv` may take to name a package's version.
pub(crate) const LOOKUP_TIME: Duration = Duration::from_secs(30);

/// How long an operator at a terminal has to cancel a harmful drain. A question would block scripts that have a terminal.
pub(crate) const DRAIN_WARNING_TIME: Duration = Duration::from_secs(10);
/// How often `chaos --admin` looks at the nodes. Even a quick drain lasts longer.
pub(crate) const WATCH_EVERY: Duration = Duration::from_millis(200);
/// How long a watched node may take to answer. Allows one lost SYN.
pub(crate) const WATCH_TIMEOUT: Duration = Duration::from_secs(2);
