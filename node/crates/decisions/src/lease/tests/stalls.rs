//! Tests that a short silence costs no lease, and that a longer lease still ends before a verdict can come.

use super::*;
use proptest::prelude::*;

const TAKEOVER_AFTER: Ms = 10_000;
const LONG_LEASE: Ms = 8_850;

/// Node 2 and its only witness, node 1.
struct Witnessed {
    pair: NodePair,
}

impl Witnessed {
    fn new() -> Self {
        let mut pair = NodePair::new();
        pair.nodes[0].record_connect(node(2), pair.now);
        pair.nodes[1].record_connect(node(1), pair.now);
        let mut witnessed = Self { pair };
        witnessed.reload(TAKEOVER_AFTER);
        witnessed.gossip(TAKEOVER_AFTER);
        witnessed
    }

    fn reload(&mut self, takeover_after: Ms) {
        self.pair.nodes[1].set_takeover_after(Some(Duration::from_millis(takeover_after)), self.pair.now);
    }

    fn gossip(&mut self, takeover_after: Ms) {
        let takeover_after = Some(Duration::from_millis(takeover_after));
        let info = NodeInfo { node: node(2), takeover_after, ..node_info("b", 1, Phase::Active) };
        self.pair.nodes[0].set_node_settings(&View::new(vec![info]));
    }

    fn deliver(&mut self, message: LeaseMessage) {
        self.pair.nodes[usize::from(message.to == node(2))].handle_message(&message, self.pair.now);
        self.pair.advance(0, |_| false);
    }

    /// Exchanges one beat, and returns the length of the resulting lease.
    fn renew(&mut self) -> Ms {
        self.pair.advance(BEAT_INTERVAL, |_| false);
        self.deliver(self.pair.last_message(node(2), is_beat));
        self.deliver(self.pair.last_message(node(1), is_ack));
        self.pair.nodes[1].serves_until() - self.pair.now
    }
}

#[test]
fn lease_lasts_nearly_takeover_after() {
    let mut nodes = Witnessed::new();
    assert_eq!(nodes.renew(), LONG_LEASE);
    assert_eq!(nodes.pair.nodes[1].in_contact_until(), nodes.pair.now + LEASE);
    nodes.reload(SILENCE_TIMEOUT);
    assert_eq!(nodes.pair.nodes[1].serves_until(), nodes.pair.now + LEASE);
    nodes.reload(TAKEOVER_AFTER);
    assert_eq!(nodes.renew(), LONG_LEASE);
}

#[test]
fn witness_that_responds_late_is_not_silent() {
    let mut nodes = Witnessed::new();
    nodes.pair.advance(BEAT_INTERVAL, |message| is_beat(&message.body));
    nodes.pair.advance(2 * LEASE, |_| false);
    assert!(nodes.pair.nodes[1].is_quorum_silent(nodes.pair.now));
    nodes.deliver(nodes.pair.last_message(node(1), is_ack));
    assert_eq!(nodes.pair.nodes[1].in_contact_until(), nodes.pair.now + LEASE);
}

#[test]
fn witness_without_a_lifeline_gives_the_shortest_lease() {
    let mut nodes = Witnessed { pair: NodePair::new() };
    nodes.reload(TAKEOVER_AFTER);
    assert_eq!(nodes.renew(), LEASE);
}

#[test]
fn own_stall_does_not_count_as_the_silence_of_others() {
    let mut nodes = Witnessed::new();
    nodes.renew();
    let resumed = nodes.pair.now + 60_000;
    let witness = &mut nodes.pair.nodes[0];
    let waited = (0..2 * TAKEOVER_AFTER).step_by(20).find(|ms| {
        witness.probe(node(2), resumed + ms);
        witness.tick(resumed + ms);
        witness.succession().has_verdict(node(2))
    });
    assert_eq!(waited, Some(TAKEOVER_AFTER));
}

#[test]
fn lease_is_rebuilt_only_if_a_quorum_died_during_a_lapse() {
    for (stall, dies, rebuilds) in [(5_000, false, 0), (0, true, 0), (5_000, true, 1)] {
        let mut pair = NodePair::new();
        pair.advance(stall, |_| false);
        if dies {
            pair.nodes[1].record_exit(node(1), pair.now);
        }
        for _ in 0..20 {
            pair.advance(20, |_| !dies);
        }
        assert!(pair.nodes[1].may_serve(pair.now));
        assert_eq!(pair.nodes[1].rebuilds(), rebuilds, "after a stall of {stall} ms");
    }
}

proptest! {
    /// Reloads race with gossip, with refusals, and with beats that are lost, late or repeated.
    #[test]
    fn lease_ends_before_the_witness_would_vote(
        steps in prop::collection::vec((0..6_u8, any::<prop::sample::Index>()), 0..40),
    ) {
        let mut nodes = Witnessed::new();
        let mut announced = vec![TAKEOVER_AFTER];
        nodes.pair.log.clear();
        nodes.renew();
        for (step, choice) in steps {
            match step {
                0 => {
                    let takeover_after = *choice.get(&[SILENCE_TIMEOUT, 4_000, TAKEOVER_AFTER, 60_000]);
                    nodes.reload(takeover_after);
                    announced.push(takeover_after);
                }
                1 => nodes.gossip(*choice.get(&announced)),
                2 => nodes.deliver(choice.get(&nodes.pair.log).clone()),
                3 => nodes.pair.advance(BEAT_INTERVAL, |_| false),
                _ => _ = nodes.renew(),
            }

            let [mut witness, owner] = nodes.pair.nodes.clone();
            let now = nodes.pair.now;
            let expiry_by_fast_clock = now + owner.serves_until().saturating_sub(now) * 11 / 10;
                witness.record_refusal(node(2), now);
                witness.record_refusal(node(2), expiry_by_fast_clock);
                witness.detect_deaths_from_refusals(expiry_by_fast_clock);
            prop_assert!(!owner.may_serve(now) || !witness.has_evidence_of_death(node(2), expiry_by_fast_clock));
        }
    }
}
