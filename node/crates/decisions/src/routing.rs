//! Decides which node serves a request, as one pure function.

use super::records::SessionHolding;
use super::ring::{Position, Ring};
use super::succession::Succession;
use super::view::View;
use proto::id::{Birth, NodeRef, Nonce};
use proto::protocol::OnLoss;
use proto::wire::{GoneReason, NotHere, NotHereReason, Phase, Reason, Refusal};

/// What ties a request to a node.
#[derive(Clone, Copy, Debug)]
pub enum RoutingTarget<'a> {
    /// A new session; `chosen` is the node selected by placement, if any is available.
    Open { chosen: Option<NodeRef> },
    /// An existing session.
    Session { birth: &'a Birth, nonce: Nonce },
    /// An affinity key, served by the node to which it is `bound`, or else by its owner on the ring.
    Key { position: Position, bound: Option<NodeRef> },
    /// State at an upstream that was reached through `opener`; `is_mine` if this node has that upstream too. Once the
    /// opener is gone, any node with the upstream may serve it, in ring order from `position`.
    Pinned { opener: NodeRef, is_mine: bool, position: Position },
    /// No affinity: any node may serve the request.
    Anyone,
}

/// How the request reached this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hop {
    /// From a client: this is the entry node, the only one that may forward it.
    Entry,
    /// Another node has forwarded the request. `same_view` says whether that node has the same view as this one.
    Forwarded { same_view: bool },
}

/// The inputs of a routing decision.
#[derive(Clone, Copy, Debug)]
pub struct RoutingContext<'a> {
    pub me: NodeRef,
    pub my_phase: Phase,
    pub view: &'a View,
    pub ring: &'a Ring,
    pub succession: &'a Succession,
    /// Whether this node holds its lease.
    pub leased: bool,
    /// The nodes can't reach each other, so each serves every session based on its id alone.
    pub isolated: bool,
    /// Whether the request is for a server that every node reaches, and may be served without a quorum.
    pub is_external: bool,
    /// The nodes that such a request does not wait for, because they are unreachable or lack a quorum.
    pub unavailable: &'a [NodeRef],
    /// Whether the membership has been complete for so long that unknown nodes count as permanently gone.
    pub unknown_is_gone: bool,
    pub hop: Hop,
    /// Nodes that have failed to serve this request in this round.
    pub tried: &'a [NodeRef],
    /// Those of the `tried` nodes that have answered that they lack the request's route.
    pub without_route: &'a [NodeRef],
    /// The node that the last tried node redirected to.
    pub hint: Option<NodeRef>,
    /// This node's relationship to the session.
    pub holding: SessionHolding,
    pub on_loss: OnLoss,
}

impl RoutingContext<'_> {
    /// Returns whether this node sends the request to its server, instead of waiting for `node`.
    ///
    /// Only the entry node does so. A forwarded request may be stale, and may have been repeated elsewhere.
    fn bypasses(&self, node: NodeRef) -> bool {
        self.is_external
            && self.hop == Hop::Entry
            && is_unavailable(node, self.unavailable, self.me, self.my_phase)
    }
}

/// Returns whether `node` is one of the `unavailable` nodes. A node that can't join reaches no other node either.
pub fn is_unavailable(node: NodeRef, unavailable: &[NodeRef], me: NodeRef, my_phase: Phase) -> bool {
    unavailable.contains(&node) || (my_phase == Phase::Joining && unavailable.contains(&me))
}

/// Where a request is served.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RoutingDecision {
    /// Serve the request at this node.
    Here,
    /// Open a new session at this node.
    Open,
    /// Recover the session at this node, which owns it but has no record.
    Recover,
    /// Serve the request at this node in place of this unavailable owner, which keeps the session.
    StandIn(NodeRef),
    /// Forward the request to this node.
    There(NodeRef),
    /// Retry when the topology changes or after a delay. Holds the node being waited for, if known.
    Wait(Option<NodeRef>),
    /// Return the request to the entry node, which routes it again.
    NotHere(NotHere),
    /// Reject the request.
    Refuse(Refusal),
}

#[inline]
pub fn decide(target: RoutingTarget<'_>, context: &RoutingContext<'_>) -> RoutingDecision {
    match target {
        RoutingTarget::Open { chosen } => route_new_session(chosen, context),
        RoutingTarget::Session { birth, nonce } => route_session(birth, nonce, context),
        RoutingTarget::Key { position, bound } => route_key(position, bound, context),
        RoutingTarget::Pinned { opener, is_mine, position } => {
            route_pinned(opener, is_mine, position, context)
        }
        RoutingTarget::Anyone => RoutingDecision::Here,
    }
}

fn route_new_session(chosen: Option<NodeRef>, context: &RoutingContext<'_>) -> RoutingDecision {
    let draining = matches!(context.my_phase, Phase::Draining | Phase::Dead);
    match context.hop {
        Hop::Entry if context.bypasses(context.me) && !context.tried.contains(&context.me) => {
            RoutingDecision::Open
        }
        Hop::Entry => match chosen {
            Some(node) if context.bypasses(node) && !draining && !context.tried.contains(&context.me) => {
                require_lease(RoutingDecision::Open, context)
            }
            Some(node) if node != context.me => RoutingDecision::There(node),
            // No other node is available, so open the session here although this node is draining.
            Some(_) => require_lease(RoutingDecision::Open, context),
            None if draining => require_lease(RoutingDecision::Open, context),
            None => RoutingDecision::Wait(None),
        },
        Hop::Forwarded { .. } if draining => not_here(None, NotHereReason::Draining),
        Hop::Forwarded { .. } => require_lease(RoutingDecision::Open, context),
    }
}

#[inline]
fn route_session(birth: &Birth, nonce: Nonce, context: &RoutingContext<'_>) -> RoutingDecision {
    match context.holding {
        SessionHolding::Live if context.bypasses(context.me) => return RoutingDecision::Here,
        SessionHolding::Live => return require_lease(RoutingDecision::Here, context),
        SessionHolding::Ended(why) => return RoutingDecision::Refuse(Refusal::Gone(why)),
        SessionHolding::Unknown if context.isolated => {
            return require_lease(RoutingDecision::Recover, context);
        }
        SessionHolding::Given(_) | SessionHolding::Unknown => {}
    }

    // The opener owns a session until a verdict passes it on. The ring only chooses among that verdict's heirs.
    let owner = context.succession.owner(birth.opener, Position::for_session(nonce));
    if owner.node == context.me && context.holding == SessionHolding::Unknown {
        return route_without_record(owner.epoch, context);
    }

    let recipient = match context.holding {
        SessionHolding::Given(to) => Some(to),
        SessionHolding::Live | SessionHolding::Ended(_) | SessionHolding::Unknown => None,
    };
    if let Hop::Forwarded { .. } = context.hop {
        return not_here(recipient.or(Some(owner.node)), NotHereReason::NotMine);
    }

    let may_serve = |node: &NodeRef| {
        *node != context.me
            && !context.tried.contains(node)
            && !context.succession.has_verdict(*node)
            && is_serving(*node, context.view)
    };
    let awaited = recipient.unwrap_or(owner.node);
    let is_lost = || {
        let may_conclude = context.unknown_is_gone && context.leased && !context.is_external;
        may_conclude && recipient.is_none() && is_unknown_node(owner.node, context)
    };

    // A handover or a peer's hint is newer than the verdicts that this node knows.
    let candidates = [recipient, context.hint, Some(owner.node)];
    match candidates.into_iter().flatten().find(may_serve) {
        Some(node) if context.bypasses(node) => RoutingDecision::StandIn(node),
        None if context.bypasses(awaited) => RoutingDecision::StandIn(awaited),
        Some(node) => RoutingDecision::There(node),
        // All nodes were replaced, and none of the new ones took the session over.
        None if is_lost() => RoutingDecision::Refuse(Refusal::Gone(GoneReason::LostOwner)),
        None => RoutingDecision::Wait(Some(awaited)),
    }
}

/// Decides for a session that this node owns, but has no record of.
fn route_without_record(epoch: u32, context: &RoutingContext<'_>) -> RoutingDecision {
    // An opener knows all its sessions, except an idle one at an external server, which a stand-in may have served.
    if epoch == 1 && !context.is_external {
        return RoutingDecision::Refuse(Refusal::Gone(GoneReason::Unknown));
    }
    if epoch > 1 && context.on_loss == OnLoss::Expire {
        // The verdict may be void in an era that a node without a lease has not heard of.
        let refusal = RoutingDecision::Refuse(Refusal::Gone(GoneReason::LostOwner));
        return if context.bypasses(context.me) { refusal } else { require_lease(refusal, context) };
    }
    if context.bypasses(context.me) {
        return RoutingDecision::StandIn(context.me);
    }
    require_lease(RoutingDecision::Recover, context)
}

/// Returns `decision` only if this node holds its lease; otherwise another node may have taken its sessions over.
fn require_lease(decision: RoutingDecision, context: &RoutingContext<'_>) -> RoutingDecision {
    if context.leased {
        return decision;
    }
    match context.hop {
        Hop::Entry => RoutingDecision::Wait(None),
        Hop::Forwarded { .. } => not_here(None, NotHereReason::Parked),
    }
}

fn not_here(hint: Option<NodeRef>, why: NotHereReason) -> RoutingDecision {
    RoutingDecision::NotHere(NotHere { hint, why })
}

fn route_key(position: Position, bound: Option<NodeRef>, context: &RoutingContext<'_>) -> RoutingDecision {
    let owner = bound.or_else(|| context.ring.owner(position));
    if let Hop::Forwarded { same_view } = context.hop {
        // With the same view, trust the entry node's choice: it may be unable to reach the key's owner.
        return if same_view || owner == Some(context.me) {
            RoutingDecision::Here
        } else {
            not_here(owner, NotHereReason::NotMine)
        };
    }

    if !context.unavailable.is_empty() && context.bypasses(owner.unwrap_or(context.me)) {
        return RoutingDecision::Here; // all nodes choose the same replica for a key
    }

    let untried = |node: &NodeRef| !context.tried.contains(node);
    let hinted = context.hint.filter(|node| is_serving(*node, context.view));
    // Wait for an owner with `takeover_after`, because another node would lack the state of its keys. An owner without
    // the route has no such state.
    let is_patient = |node: &NodeRef| {
        !context.without_route.contains(node)
            && context.view.get(*node).is_some_and(|info| info.takeover_after.is_some())
    };
    if hinted.is_none()
        && let Some(owner) = owner.filter(|owner| !untried(owner) && is_patient(owner))
    {
        return RoutingDecision::Wait(Some(owner));
    }

    match hinted.into_iter().chain(bound).chain(context.ring.successors(position)).find(untried) {
        Some(node) if node == context.me => RoutingDecision::Here,
        Some(node) => RoutingDecision::There(node),
        None => RoutingDecision::Wait(None),
    }
}

fn route_pinned(
    opener: NodeRef,
    is_mine: bool,
    position: Position,
    context: &RoutingContext<'_>,
) -> RoutingDecision {
    if let Hop::Forwarded { .. } = context.hop {
        return if is_mine { RoutingDecision::Here } else { not_here(None, NotHereReason::NoUpstream) };
    }
    if is_mine && context.bypasses(opener) {
        return RoutingDecision::Here;
    }
    let is_alive = |node: &NodeRef| is_serving(*node, context.view) && !context.succession.has_verdict(*node);
    // One URL may mean different servers at different nodes, so only the opener is used while it is alive.
    if opener != context.me && is_alive(&opener) {
        let was_tried = context.tried.contains(&opener);
        return if was_tried { RoutingDecision::Wait(Some(opener)) } else { RoutingDecision::There(opener) };
    }
    if context.my_phase == Phase::Joining && opener != context.me {
        return RoutingDecision::Wait(Some(opener)); // this node has not discovered all peers yet
    }

    // The restarted opener is the most likely to reach the same server.
    let restarted = context.view.by_tag(opener.tag).map(|info| info.node);
    let may_have_upstream = |node: &NodeRef| {
        if *node == context.me { is_mine } else { is_alive(node) && !context.tried.contains(node) }
    };
    let others = [context.me].into_iter().chain(context.ring.successors(position));
    match restarted.into_iter().chain(others).find(may_have_upstream) {
        Some(node) if node == context.me => RoutingDecision::Here,
        Some(node) => RoutingDecision::There(node),
        None => RoutingDecision::Refuse(Refusal::not_run(Reason::NoUpstream)),
    }
}

fn is_unknown_node(node: NodeRef, context: &RoutingContext<'_>) -> bool {
    node.tag != context.me.tag && context.view.by_tag(node.tag).is_none()
}

fn is_serving(node: NodeRef, view: &View) -> bool {
    view.get(node).is_some_and(|info| info.phase != Phase::Dead)
}

#[cfg(test)]
mod tests;
