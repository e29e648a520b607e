//! The timers of this crate, with their reasons.

use proto::protocol::GOSSIP_SILENCE_MIN;
use std::time::Duration;

// Membership.

/// The gossip interval. With up to about ten nodes, a change reaches all of them after two or three rounds.
pub(crate) const GOSSIP_INTERVAL: Duration = Duration::from_millis(200);
/// How often chitchat gets the heartbeats, and looks for dead nodes to remove.
pub(crate) const CHITCHAT_INTERVAL: Duration = Duration::from_secs(10);
/// How long dead nodes are remembered.
pub(crate) const DEAD_NODE_GRACE: Duration = Duration::from_secs(15 * 60);
/// How long a silent node is listed; chitchat's own period.
pub(crate) const LISTED_FOR: Duration = Duration::from_secs(DEAD_NODE_GRACE.as_secs() / 2);
/// Longer than the shortest lease, and leaves a second of the 3 s in which DNS drops a node for gossip's delay.
pub(crate) const SILENT_AFTER: Duration = Duration::from_secs(2);
/// The least silence after which gossip reports a node as dead.
pub(crate) const SILENCE_MIN: Duration = Duration::from_millis(GOSSIP_SILENCE_MIN);

// Seeds.

/// How long a new node tries its seeds without a connection, which would cost a seed two handshakes for each node.
pub(crate) const DATAGRAMS_FIRST_FOR: Duration = Duration::from_secs(1);
/// How often seeds are contacted while no other node is known.
pub(crate) const INTERVAL_WHEN_ALONE: Duration = Duration::from_millis(200);
/// How often missing seeds are contacted once another node is known.
pub(crate) const INTERVAL_WHEN_JOINED: Duration = Duration::from_secs(2);
/// How often names are resolved again, since their addresses may change at any time.
pub(crate) const RESOLVE_INTERVAL: Duration = Duration::from_secs(1);
/// Time after which the name server is reported as unresponsive. The system's resolver keeps trying for 10 s or more.
pub(crate) const DNS_TIMEOUT: Duration = Duration::from_secs(2);
