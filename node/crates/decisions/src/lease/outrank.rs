//! Recovery from a clock that was set back: the process starts with a lower incarnation than its predecessor, so peers
//! that remember the predecessor treat it as dead.

use super::{Effect, Lease, Ms};
use proto::id::{Incarnation, NodeRef};
use proto::wire::Verdict;

impl Lease {
    /// Moves to an incarnation above `remembered`, which peers know under this node's name. If the current incarnation
    /// has witnesses, that needs a verdict first, so call this until the incarnation is high enough.
    pub fn raise_incarnation(&mut self, remembered: Incarnation, now: Ms) {
        if self.me().inc > remembered {
            return;
        }
        if self.own.is_witnessed(self.me()) {
            return self.step_down(now);
        }
        let next = NodeRef { inc: Incarnation::at_start(self.me().inc.0, Some(remembered)), ..self.me() };
        let verdict = Verdict { over: self.me(), heirs: vec![next] };
        if self.roster.add_verdict(&verdict) {
            self.effects.push(Effect::IncarnationEnded(verdict));
            self.reincarnate(next, true, now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lease::LeaseRules;
    use proto::id::Tag;
    use proto::wire::{LeaseMessage, LeaseMessageBody, Phase};

    fn node(tag: u32, inc: u64) -> NodeRef {
        NodeRef { tag: Tag(tag), inc: Incarnation(inc) }
    }

    /// Returns a node that is serving alone.
    fn lone_node(me: NodeRef) -> Lease {
        let mut lease = Lease::new(me, 0, LeaseRules::ALL);
        lease.set_nodes(std::iter::empty(), true, 0);
        for tick in 1..=5 {
            lease.tick(tick * 20);
        }
        assert!(lease.may_serve(100));
        lease.effects();
        lease
    }

    #[test]
    fn lone_node_raises_incarnation_as_its_own_heir() {
        let was = node(1, 1_000);
        let mut lease = lone_node(was);
        lease.raise_incarnation(Incarnation(900), 120);
        assert_eq!((lease.me(), lease.effects()), (was, Vec::new()), "the incarnation is high enough");
        lease.raise_incarnation(Incarnation(3_600_000), 120);
        let now = lease.me();
        assert!(now.inc > Incarnation(3_600_000) && now.tag == was.tag);
        let verdict = Verdict { over: was, heirs: vec![now] };
        assert_eq!(lease.effects(), [Effect::IncarnationEnded(verdict), Effect::Reborn { was, heir: true }]);
        for tick in 7..=11 {
            lease.tick(tick * 20);
        }
        assert!(lease.may_serve(220), "the node keeps serving");
    }

    #[test]
    fn node_raises_incarnation_although_peers_ignore_it() {
        let (was, other) = (node(1, 1_000), node(2, 5));
        let mut lease = lone_node(was);
        lease.set_nodes([(other, Phase::Active)].into_iter(), true, 120);
        // The node has declared the other one as its witness, which ignores it.
        for tick in 6..=100 {
            lease.tick(tick * 20);
        }
        lease.raise_incarnation(Incarnation(3_600_000), 2_020);
        assert!(lease.me().inc > Incarnation(3_600_000));
    }

    #[test]
    fn witnessed_node_needs_verdict_to_raise_incarnation() {
        let (was, other) = (node(1, 1_000), node(2, 5));
        let mut lease = lone_node(was);
        lease.set_nodes([(other, Phase::Active)].into_iter(), true, 120);
        lease.tick(120);
        let ver = lease.witnesses().ver;
        lease.handle_message(&LeaseMessage::new(other, was, LeaseMessageBody::Stored { ver }), 130);
        lease.raise_incarnation(Incarnation(3_600_000), 140);
        assert!(lease.me().inc <= was.inc.reborn(), "only a verdict may raise the incarnation");
        assert!(!lease.may_serve(140));
    }
}
