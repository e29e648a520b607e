//! The membership as one immutable value, from which requests are routed without a lock.

use proto::id::{Incarnation, NodeRef};
use ringway_decisions::ring::Ring;
use ringway_decisions::succession::Succession;
use ringway_decisions::view::View;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Instant;

/// A snapshot of the cluster: the view, and the ring and succession that go with it.
#[derive(Debug)]
pub struct Topology {
    pub view: View,
    pub ring: Ring,
    /// The heirs of nodes that have ended.
    pub succession: Succession,
    /// Sessions per node, in the view's order: from gossip and, more recent, from forwarded responses.
    pub(super) sessions: Vec<AtomicU32>,
    /// The index in the view of each node on the ring.
    pub(super) on_ring: Vec<usize>,
    pub(super) since: Instant,
    /// The time of the last change of a node or a verdict. Unlike `since`, this includes deaths that gossip has not shown.
    pub changed_at: Instant,
}

impl Topology {
    pub(super) fn new(view: View, succession: Succession, since: Instant) -> Self {
        let sessions = view.nodes().iter().map(|_| AtomicU32::new(0)).collect();
        let ring = Ring::new(&view);
        let on_ring = ring.nodes().iter().filter_map(|node| view.index_of(*node)).collect();
        Self { view, ring, succession, sessions, on_ring, since, changed_at: Instant::now() }
    }

    pub(super) fn set_load(&self, node: NodeRef, sessions: u32) {
        if let Some(index) = self.view.index_of(node) {
            self.sessions[index].store(sessions, Ordering::Relaxed);
        }
    }

    /// Returns whether an ended node's sessions already belong to its heirs. A drained node finishes as a new
    /// incarnation that owns nothing and gets no verdict, so the previous incarnation is checked too.
    pub fn owns_nothing(&self, node: NodeRef) -> bool {
        let before = NodeRef { inc: Incarnation(node.inc.0.saturating_sub(1)), ..node };
        self.succession.has_verdict(node) || self.succession.has_verdict(before)
    }

    pub fn session_count(&self, index: usize) -> u32 {
        self.sessions[index].load(Ordering::Relaxed)
    }
}
