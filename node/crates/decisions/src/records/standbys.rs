//! The owner's view of which nodes have a copy of a record. A short list, empty if no other node has one.

use proto::id::NodeRef;

#[derive(Clone, Debug, Default)]
pub(super) struct StandbyList(Vec<Standby>);

#[derive(Clone, Debug)]
struct Standby {
    node: NodeRef,
    /// Whether the node may have any version of the record.
    may_have: bool,
    latest: ReplicationStatus,
}

/// The replication status of a record's latest version at one standby.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ReplicationStatus {
    Unsent,
    /// The version was sent, and is not acknowledged or is due for a refresh.
    Sent,
    /// The standby has acknowledged the version.
    Acked,
    /// The standby has been instructed to drop its copy.
    Dismissed,
}

impl StandbyList {
    /// Returns the nodes that may have any version.
    pub(super) fn possible_holders(&self) -> impl Iterator<Item = NodeRef> {
        self.0.iter().filter(|standby| standby.may_have).map(|standby| standby.node)
    }

    pub(super) fn has_latest(&self, node: NodeRef) -> bool {
        self.status(node) == ReplicationStatus::Acked
    }

    pub(super) fn is_dismissed(&self, node: NodeRef) -> bool {
        self.status(node) == ReplicationStatus::Dismissed
    }

    /// Returns how many nodes have acknowledged the latest version.
    pub(super) fn acked_count(&self) -> usize {
        self.0.iter().filter(|standby| standby.latest == ReplicationStatus::Acked).count()
    }

    pub(super) fn mark_possible_holder(&mut self, node: NodeRef) {
        self.entry(node).may_have = true;
    }

    pub(super) fn mark_sent(&mut self, node: NodeRef) {
        let standby = self.entry(node);
        standby.may_have = true;
        standby.latest = ReplicationStatus::Sent;
    }

    /// Returns whether the latest version was sent to the node and awaits its acknowledgement.
    pub(super) fn is_awaiting_ack(&self, node: NodeRef) -> bool {
        self.status(node) == ReplicationStatus::Sent
    }

    /// Records that the node has acknowledged the latest version.
    pub(super) fn mark_acked(&mut self, node: NodeRef) {
        self.entry(node).latest = ReplicationStatus::Acked;
    }

    pub(super) fn dismiss(&mut self, node: NodeRef) {
        self.entry(node).latest = ReplicationStatus::Dismissed;
    }

    /// Records that the matching nodes have no copy, because they confirmed dropping it or have ended.
    pub(super) fn mark_dropped(&mut self, is_match: impl Fn(NodeRef) -> bool) {
        for standby in self.0.iter_mut().filter(|standby| is_match(standby.node)) {
            standby.may_have = false;
        }
        self.0.retain(|standby| {
            standby.may_have
                || matches!(standby.latest, ReplicationStatus::Acked | ReplicationStatus::Dismissed)
        });
    }

    /// Marks acknowledged copies for a refresh at the next due time. A node that never acknowledged is no longer a
    /// standby, and is reset so that it gets the record immediately if it becomes one again.
    pub(super) fn schedule_refresh(&mut self) {
        for standby in &mut self.0 {
            standby.latest = match standby.latest {
                ReplicationStatus::Acked => ReplicationStatus::Sent,
                ReplicationStatus::Sent | ReplicationStatus::Unsent => ReplicationStatus::Unsent,
                ReplicationStatus::Dismissed => ReplicationStatus::Dismissed,
            };
        }
    }

    /// Resets the status of all standbys after the record has changed.
    pub(super) fn invalidate(&mut self) {
        for standby in &mut self.0 {
            standby.latest = ReplicationStatus::Unsent;
        }
    }

    fn status(&self, node: NodeRef) -> ReplicationStatus {
        self.0
            .iter()
            .find(|standby| standby.node == node)
            .map_or(ReplicationStatus::Unsent, |standby| standby.latest)
    }

    fn entry(&mut self, node: NodeRef) -> &mut Standby {
        let index = self.0.iter().position(|standby| standby.node == node).unwrap_or_else(|| {
            // There are usually two; spare capacity would cost 48 bytes per session.
            self.0.reserve_exact(1);
            self.0.push(Standby { node, may_have: false, latest: ReplicationStatus::Unsent });
            self.0.len() - 1
        });
        &mut self.0[index]
    }
}
