//! The durations of this crate, with their reasons.

use ringway_decisions::seeds::SILENT_SEED_TIMEOUT;
use std::time::Duration;

/// How often a waiting request triggers a liveness check of its node.
pub(crate) const LIVENESS_EVERY: Duration = Duration::from_secs(1);
/// Timeout for a liveness probe: one worst-case intercontinental round trip.
pub(crate) const LIVENESS_TIMEOUT: Duration = Duration::from_millis(250);
/// Time after a node's `takeover_after` until every node has its verdict, if the first proposers are lost too.
pub(crate) const TAKEOVER_MARGIN: Duration = Duration::from_secs(5);
/// How long a silent node is awaited for what only its process has: a cut of 15 s, and the time for that node to rejoin.
pub const CUT_TIME_MAX: Duration = Duration::from_secs(20);
/// The pause before such a node is asked again.
pub(crate) const CUT_RETRY: Duration = Duration::from_millis(250);
/// How long a view must be unchanged before absent nodes count as dead. The nodes notice a change within about a
/// second of each other.
pub(crate) const VIEW_SETTLED_AFTER: Duration = Duration::from_secs(5);
/// Uptime after which a node found neither at a seed nor in gossip counts as permanently gone. Equals the seed timeout.
pub(crate) const UNKNOWN_IS_GONE_AFTER: Duration = Duration::from_millis(SILENT_SEED_TIMEOUT);
/// Timeout for a node's answer to a query; several rounds fit into the command line's timeout.
pub const NODE_QUERY_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for a query that delays work which can do without the answer.
pub const OPTIONAL_QUERY_TIMEOUT: Duration = Duration::from_secs(1);
/// The pause before a table's entries are sent or fetched again.
pub(crate) const COPY_RETRY: Duration = Duration::from_secs(1);
