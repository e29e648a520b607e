//! Values that each node announces to all others.
//!
//! Gossip carries an announcement within about a second, by any path, and keeps it for some minutes after its node has
//! ended. All announcements of a node must together stay far below 64 KiB.

use crate::Cluster;
use proto::id::NodeRef;
pub use ringway_gossip::Values;

/// A value that a node announces under keys of its own. Released keys and formats never change.
pub trait Announcement: Sized {
    fn write(&self, values: &mut Values);

    /// Returns `None` if the node has announced no such value.
    fn read(values: &Values) -> Option<Self>;
}

impl Cluster {
    /// Replaces this node's value. Repeating a value sends nothing.
    pub fn announce(&self, announcement: &impl Announcement) {
        let mut values = Values::default();
        announcement.write(&mut values);
        self.board.add_own_values(values);
    }

    /// Returns the latest value of a node, which may be this one.
    pub fn announced_by<A: Announcement>(&self, node: NodeRef) -> Option<A> {
        if node == self.me() {
            return A::read(&self.board.own_values());
        }
        A::read(self.board.peer_values().get(&node)?)
    }

    /// Returns the latest values of all nodes, including this one and those that have recently ended.
    pub fn announced<A: Announcement>(&self) -> Vec<(NodeRef, A)> {
        let own = self.board.own_values();
        let peers = self.board.peer_values();
        let all = peers.iter().map(|(node, values)| (*node, values)).chain([(self.me(), &own)]);
        all.filter_map(|(node, values)| Some((node, A::read(values)?))).collect()
    }
}
