//! Protocol constants, on which all nodes of a cluster must agree regardless of their versions.
//!
//! **To change one**, keep the old value, and use the new one only while every node's release supports it. A node that
//! uses a different value from its peers takes over sessions that it does not own.

pub use crate::wire::Ms;

/// The interval between beats. Five missing beats make a node count as unresponsive.
pub const BEAT_INTERVAL: Ms = 100;
/// How long an acknowledged beat lets a node serve, counted from when the beat was *sent*. A longer `takeover_after`
/// extends this time.
pub const LEASE: Ms = 1_200;
/// How long after its last message *arrived* a node counts as silent. Exceeds [`LEASE`] even if clock rates differ by
/// 10 %.
pub const SILENCE_TIMEOUT: Ms = 1_500;
/// The least silence after which gossip alone reports a node as dead, which closes the connections to it. Longer
/// than the outages that calls survive. Nodes need not agree on it.
pub const GOSSIP_SILENCE_MIN: Ms = 8_000;
/// Limit on a request's forwards between two pauses. Each node is tried once per round.
pub const FORWARDS_MAX: usize = 5;
/// The size limit of a witness set. Seven tolerate three failures, and keep a node's beat traffic constant from 7 nodes
/// to 1,000.
pub const WITNESSES_MAX: usize = 7;
/// Ring points per node. With 128, the shares of equal nodes vary by about 9 % (1 / sqrt(128)).
pub const POINTS_PER_NODE: u32 = 128;
/// The number of verdicts retained, at about 200 bytes each. Each restart adds one: 20 nodes deployed five times a day
/// produce 10,000 in 100 days.
pub const VERDICTS_MAX: usize = 10_000;

/// Returns whether a cluster has more `nodes` than a witness set. Its nodes then keep in touch only with some of their
/// peers, and pace the work that involves all.
pub fn is_large_cluster(nodes: usize) -> bool {
    nodes > WITNESSES_MAX
}

/// A route's policy for a session whose owner is gone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnLoss {
    Reinitialize,
    Expire,
}
