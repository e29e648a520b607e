//! Supplies a routing decision with this node's view of the cluster, including which nodes can't act as owners.

use super::Cluster;
use proto::id::NodeRef;
use proto::protocol::OnLoss;
use proto::wire::Phase;
use ringway_decisions::lease::Lease;
use ringway_decisions::records::SessionHolding;
use ringway_decisions::routing::{self, Hop, RoutingContext, RoutingDecision, RoutingTarget};
use ringway_os::clock;
use ringway_runtime::MutexExt;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The part of a [`RoutingContext`] that depends on the request.
#[derive(Clone, Copy)]
pub struct RequestFacts<'a> {
    pub hop: Hop,
    pub tried: &'a [NodeRef],
    pub without_route: &'a [NodeRef],
    pub hint: Option<NodeRef>,
    pub holding: SessionHolding,
    pub on_loss: OnLoss,
    pub is_external: bool,
    /// Whether a copy of the request may have run. Only an owner decides on a repeat.
    pub may_have_run: bool,
}

impl Cluster {
    /// Decides which node serves a request.
    pub fn decide_route(&self, target: RoutingTarget<'_>, request: RequestFacts<'_>) -> RoutingDecision {
        let RequestFacts { hop, tried, without_route, hint, holding, on_loss, is_external, may_have_run } =
            request;
        let opens = matches!(target, RoutingTarget::Open { .. });
        let unavailable = self.unavailable.load();
        let topology = self.topology.borrow();
        let context = RoutingContext {
            me: self.me(),
            my_phase: self.phase(),
            view: &topology.view,
            ring: &topology.ring,
            succession: &topology.succession,
            leased: if opens { self.is_in_contact() } else { self.is_leased() },
            isolated: self.isolated,
            is_external,
            unavailable: if may_have_run { &[] } else { &unavailable },
            unknown_is_gone: self.unknown_is_gone.load(Ordering::Relaxed),
            hop,
            tried,
            without_route,
            hint,
            holding,
            on_loss,
        };
        routing::decide(target, &context)
    }

    /// Returns whether a node is unreachable or lacks a quorum.
    pub fn is_unavailable(&self, node: NodeRef) -> bool {
        routing::is_unavailable(node, &self.unavailable.load(), self.me(), self.phase())
    }

    pub fn lacks_quorum(&self) -> bool {
        self.is_unavailable(self.me())
    }

    pub(super) fn update_unavailable(&self, lease: &Lease) {
        let mut nodes = self.parked_peers.locked().clone();
        nodes.extend(lease.unavailable_nodes(clock::now()));
        let is_cut_off = || self.join_status.borrow().is_cut_off() || lease.awaits_admission(clock::now());
        if self.phase() == Phase::Joining && is_cut_off() {
            nodes.push(self.me());
        }
        if nodes != **self.unavailable.load() {
            self.unavailable.store(Arc::new(nodes));
            self.changes.notify_waiters();
        }
    }
}
