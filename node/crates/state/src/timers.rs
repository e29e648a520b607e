//! The timers of this crate, with their reasons.

use std::time::Duration;

// Requests to other nodes.

/// Timeout for one frame. The other end may have to sync or compact a large file first.
pub(crate) const FRAME_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for a holder's response: long enough for the cluster to declare a frozen node dead.
pub(crate) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for a claim or a batch, which the holder syncs twice before it responds, and for a drain's last notice.
pub(crate) const CLAIM_TIMEOUT: Duration = Duration::from_secs(4);
/// How long a survey that has enough reports waits for the others. A healthy node should rarely miss a claim.
pub(crate) const STRAGGLER_WAIT: Duration = Duration::from_millis(100);
/// How long the response to an announcement waits for the disk.
pub(crate) const POINTER_WAIT: Duration = Duration::from_millis(500);
/// A save waits for the name, so a slow node must not delay the answer for long.
pub(crate) const NAME_LOOKUP_TIMEOUT: Duration = Duration::from_millis(250);
pub(crate) const NAME_RETRY_INTERVAL: Duration = Duration::from_secs(30);

// Opening and saving.

/// Timeout for opening a state: above the 5 s that a former owner's server has to exit, below the 10 s that a request
/// waits.
pub(crate) const OPEN_TIMEOUT: Duration = Duration::from_secs(8);
pub(crate) const OPEN_RETRY_MAX: Duration = Duration::from_millis(200);
/// How long a save is retried, unless the cluster takes longer to declare an unresponsive node dead.
pub(crate) const SAVE_TIMEOUT: Duration = Duration::from_secs(6);
pub(crate) const SAVE_RETRY_MIN: Duration = Duration::from_millis(20);
pub(crate) const SAVE_RETRY_MAX: Duration = Duration::from_secs(1);
/// The pause before a silent peer is asked again. No event reports that it responds again.
pub(crate) const SILENCE_RETRY: Duration = Duration::from_millis(100);
/// How long a node that has failed to store a version is not chosen as a standby, provided another standby works.
pub(crate) const FAILURE_COOLDOWN: Duration = Duration::from_secs(5);

// The disk.

/// A disk counts as slow if syncing a few bytes keeps taking longer than this: ten times what a hard disk needs.
pub(crate) const SLOW_SYNC: Duration = Duration::from_millis(250);
/// A disk counts as hung if one operation takes longer than this. Syncing a large state on a slow disk takes a few
/// seconds.
pub(crate) const HANG_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to wait for the store's lock, since the previous process may still be exiting.
pub(crate) const LOCK_TIMEOUT: Duration = Duration::from_secs(2);
pub(crate) const LOCK_POLL: Duration = Duration::from_millis(20);
/// Granularity of file timestamps: a second write within this time may leave them unchanged.
pub(crate) const TIMESTAMP_GRANULARITY: Duration = Duration::from_millis(20);
/// Timestamp granularity on file systems without fractional seconds.
pub(crate) const COARSE_GRANULARITY: Duration = Duration::from_secs(2);
/// How long to wait for the previous server to exit. A killed node's children exit within a second; a frozen node's
/// never do.
pub(crate) const PREVIOUS_SERVER_WAIT: Duration = Duration::from_millis(1_500);
/// Delays the first pass, so that it does not compete for the disk with a node's start-up.
pub(crate) const SCRUB_DELAY: Duration = Duration::from_secs(30);
pub(crate) const SCRUB_INTERVAL: Duration = Duration::from_secs(24 * 3_600);
/// The pause after each batch of chunks, which limits the rate to about 10 MB/s.
pub(crate) const SCRUB_PAUSE: Duration = Duration::from_millis(100);

// Keeping the copies.

/// How often background tasks look for work, which changes of membership, leases and disks can cause.
pub(crate) const TICK: Duration = Duration::from_millis(500);
/// How often copies are checked while membership is stable and no work is due.
pub(crate) const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(3);
/// The longest backoff for a copy whose maintenance keeps failing.
pub(crate) const MAINTENANCE_RETRY_MAX: Duration = Duration::from_secs(60);
/// The longest interval between checks of an old pointer. Removing a pointer only frees space, so it is not urgent.
pub(crate) const POINTER_RETRY_MAX: Duration = Duration::from_secs(24 * 3_600);
/// A pack unchanged for this long is closed, or removed if it has no version.
pub(crate) const PACK_IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long repairs wait for the comparison of lists, which makes most of them unnecessary after a restart.
pub(crate) const COMPARISON_WAIT: Duration = Duration::from_secs(5);
/// How long to wait before writing a pointer to disk, since the state's data often arrives soon and replaces the
/// pointer.
pub(crate) const POINTER_DELAY: Duration = Duration::from_secs(2);
/// The mean time between the comparisons that a new node of a large cluster is asked for.
pub(crate) const COMPARISON_SPACING: Duration = Duration::from_millis(70);
/// How often a node looks for peers whose lists it has not compared in this tenure.
pub(crate) const COMPARISON_POLL: Duration = Duration::from_millis(300);
/// How long a repair waits for a second new standby.
pub(crate) const FILL_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a holder waits for the next write to make its copy current.
pub(crate) const REFRESH_DELAY: Duration = Duration::from_secs(5);
/// A relocation counts as finished once no step has succeeded for this long.
pub(crate) const RELOCATION_PAUSE_MAX: Duration = Duration::from_secs(1);
/// How long repairs wait for a holder to restart. A holder that returns with its disk needs no repair.
pub(crate) const RESTART_GRACE: Duration = Duration::from_secs(10);
/// How long a node remembers that a peer has drained. By then, repairs have dropped that peer as a holder.
pub(crate) const DRAINED_MEMORY: Duration = Duration::from_secs(600);
/// The pause after a successful and a failed round of a drain's handovers.
pub(crate) const HANDOVER_POLL: Duration = Duration::from_millis(100);
pub(crate) const HANDOVER_RETRY: Duration = Duration::from_millis(500);

// Waiting for copies after a return with an empty disk.

/// The longest wait, counted from when the node is active.
pub const RESTORATION_WAIT_MAX: Duration = Duration::from_secs(300);
/// The wait ends after this long without progress, because a node whose disk is full would otherwise keep every new node
/// unready for the whole limit.
pub(crate) const RESTORATION_STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// Bounds of the time between checks of the progress.
pub(crate) const RESTORATION_POLL_MIN: Duration = Duration::from_millis(25);
pub(crate) const RESTORATION_POLL_MAX: Duration = Duration::from_secs(1);
/// The longest pause between two listings.
pub(crate) const LISTING_PAUSE_MAX: Duration = Duration::from_secs(5);

// Expiry and history.

/// How often the time of a state's last use is refreshed while the state is in use.
pub(crate) const TOUCH_INTERVAL_S: u64 = 3_600;
/// A node without peers trusts its clock once it has run this long without a jump.
pub(crate) const CLOCK_STEADY_MIN: Duration = Duration::from_secs(24 * 3_600);
/// How long a node must have seen a state unused, by its monotonic clock, unless the retention is shorter.
pub(crate) const EXPIRY_GRACE: Duration = Duration::from_secs(3_600);
/// Replaces [`EXPIRY_GRACE`] if no other node's clock confirms the expiry.
pub(crate) const EXPIRY_GRACE_WITH_ONE_CLOCK: Duration = Duration::from_secs(24 * 3_600);
/// How often pending versions are archived. The versions of one tick share their disk syncs.
pub(crate) const ARCHIVE_TICK: Duration = Duration::from_secs(1);
/// How often the summaries of idle files are checked. That needs neither the disk nor the network.
pub(crate) const REVIEW_INTERVAL: Duration = Duration::from_secs(60);
/// The least time between two of the archiver's warnings.
pub(crate) const WARNING_INTERVAL: Duration = Duration::from_secs(3_600);
/// How long a holder that fails to store history is waited for.
pub(crate) const SHARING_WAIT_MAX: Duration = Duration::from_secs(10);
