//! The durations of this crate, with their reasons.

use std::time::Duration;

/// Timeout for stopping a user's servers at a node, and for deleting homes, which may have many files.
pub(crate) const REMOVAL_TIMEOUT: Duration = Duration::from_secs(30);
/// A save or an upload that is later than its setting allows by this much is a problem, even without an error.
pub(crate) const SAVE_OVERDUE: Duration = Duration::from_secs(60);
/// How far a line of stderr may lie outside a failed request: the pipe is read separately, and nodes' clocks differ.
pub(crate) const STDERR_SLACK_MS: u64 = 250;
/// Limit on the time between the two lines about a merged route's call. Beyond it, operators see both.
pub(crate) const MEMBER_FAILURE_GAP_MS: u64 = 5_000;
/// How long the rest of a rejected upload is read and discarded. Most clients read the response only after they have
/// sent their request, and would see a reset instead of the error.
pub(crate) const IMPORT_DISCARD_TIMEOUT: Duration = Duration::from_secs(60);
/// How long `retire` waits for the retirement to reach all nodes, and how often they are asked. Gossip takes under a second.
pub(crate) const RETIREMENT_SPREAD_MAX: Duration = Duration::from_secs(3);
pub(crate) const RETIREMENT_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A difference is reported after this long, so that all nodes can load files that were changed together.
pub(crate) const CONFIG_DRIFT_GRACE: Duration = Duration::from_secs(5);
/// A node with an empty disk learns of states only after its start.
pub(crate) const ORPHAN_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// Timeout of a check for the status. Allows one lost SYN, and leaves half of `NODE_QUERY_TIMEOUT` for the answer.
pub(crate) const PROBE_TIMEOUT: Duration = Duration::from_millis(1_500);
/// Timeout for a ping through a peer. It follows the other checks, so it takes most of the time that those leave.
pub(crate) const REMOTE_SERVER_TIMEOUT: Duration = Duration::from_secs(1);
/// How long before its end a certificate is reported. Automatic renewals come earlier, and a week spans any weekend.
pub(crate) const CERTIFICATE_NOTICE: Duration = Duration::from_secs(7 * 24 * 3_600);
/// For how long problems mention the last change of the configuration.
pub(crate) const EDIT_SHOWN_FOR: Duration = Duration::from_secs(3_600);
/// Beyond this difference between clocks, nodes disagree on which tokens are valid.
pub(crate) const CLOCK_DIFFERENCE_MAX: Duration = Duration::from_secs(60);
/// After this time without a change, all clients of shared storage see the same files. NFS caches attributes for 60 s, and
/// clocks may differ by as much.
pub(crate) const STORAGE_SETTLED_AFTER: Duration = Duration::from_secs(120);
/// The dashboard lists the replicas every 2 s, which must not cost each of them a connection from each node.
pub(crate) const REPLICA_PROBE_PAUSE: Duration = Duration::from_secs(5);
/// How often a node with a listener asks a peer for the events that it could not see itself.
pub(crate) const EVENT_IMPORT_INTERVAL: Duration = Duration::from_secs(2);
/// How long a large echo may take before small ones test its link. With two of those, this stays below a query's timeout.
pub(crate) const LARGE_ECHO_WAIT: Duration = Duration::from_secs(1);
pub(crate) const SMALL_ECHO_TIMEOUT: Duration = Duration::from_millis(500);
