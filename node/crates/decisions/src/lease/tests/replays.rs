//! Late and replayed messages. An on-path attacker can record sealed datagrams, and resend them to any node.

use super::*;

#[test]
fn replayed_heartbeat_does_not_prove_liveness() {
    let mut pair = NodePair::new();
    let beats: Vec<_> = pair
        .log
        .iter()
        .filter(|message| message.from == node(2) && is_beat(&message.body))
        .cloned()
        .collect();
    assert!(beats.len() > 5, "{beats:?}");
    let from = pair.now;
    let witness = &mut pair.nodes[0];
    let mut ms = 0;

    // Node 2 is silent, while an attacker keeps replaying all its beats.
    while !witness.succession().has_verdict(node(2)) {
        ms += 20;
        assert!(ms <= SILENCE_TIMEOUT + 2 * RANK_STEP_SILENCE, "it never counts as silent");
        for beat in &beats {
            witness.handle_message(beat, from + ms);
        }
        witness.probe(node(2), from + ms);
        witness.tick(from + ms);
    }
    assert!(ms + BEAT_INTERVAL > SILENCE_TIMEOUT, "the verdict came too early: {ms}");
}

#[test]
fn silence_during_an_outage_causes_no_verdict() {
    let mut witness = Lease::new(node(1), 0, LeaseRules::ALL);
    let set = WitnessSet {
        ver: 1,
        witnesses: vec![node(1), node(2), node(3)],
        before: None,
        is_handing_over: false,
    };
    let message = |from, body| LeaseMessage::new(node(from), node(1), body);
    witness.handle_message(&message(3, LeaseMessageBody::Declare { set }), 0);
    for now in (0..5_000).step_by(20) {
        witness.tick(now);
    }

    // Node 2 is the first to be heard again, and keeps proposing a verdict on node 3.
    let promised_at = (5_000..8_000).step_by(100).find(|now| {
        let ballot = Ballot { n: *now as u32, by: node(2) };
        let prepare = LeaseMessageBody::Prepare { over: node(3), ballot, ver: 1, without: Vec::new() };
        witness.tick(*now);
        witness.handle_message(&message(2, prepare), *now);
        let is_promise =
            |effect: &Effect| matches!(effect, Effect::Send { body: LeaseMessageBody::Promised { .. }, .. });
        witness.effects().iter().any(is_promise)
    });
    assert_eq!(promised_at, Some(5_000 + OUTAGE_GRACE));
}

#[test]
fn node_that_returns_during_a_vote_gets_no_requests_until_the_vote_ends() {
    let mut witness = Lease::new(node(1), 0, LeaseRules::ALL);
    let message = |from, body| LeaseMessage::new(node(from), node(1), body);
    let beat = |sent| LeaseMessageBody::Beat { sent, digest: 0, takeover_after: None };
    let witnesses = vec![node(1), node(2), node(3)];
    let set = WitnessSet { ver: 1, witnesses, before: None, is_handing_over: false };
    witness.handle_message(&message(3, LeaseMessageBody::Declare { set }), 0);
    for now in (0..5_000).step_by(100) {
        witness.handle_message(&message(2, beat(now)), now);
    }

    let ballot = Ballot { n: 1, by: node(2) };
    let prepare = LeaseMessageBody::Prepare { over: node(3), ballot, ver: 1, without: Vec::new() };
    witness.handle_message(&message(2, prepare), 5_000);
    let alive_at = (5_000..9_000).step_by(100).find(|now| {
        witness.tick(*now);
        witness.handle_message(&message(3, beat(*now)), *now);
        let ack = LeaseMessageBody::Acked { sent: *now, stored: 0, digest: 0, takeover_after: None };
        witness.handle_message(&message(3, ack), *now);
        witness.probe_is_alive(node(3), *now)
    });
    assert_eq!(alive_at, Some(7_000));
}

#[test]
fn beat_that_waited_through_a_stall_is_no_sign_of_life() {
    let mut lease = Lease::new(node(1), 0, LeaseRules::ALL);
    lease.probe(node(2), 0);
    let alive_at = (4_000..5_000).step_by(100).find(|now| {
        let body = LeaseMessageBody::Beat { sent: *now, digest: 0, takeover_after: None };
        lease.handle_message(&LeaseMessage::new(node(2), node(1), body), *now);
        let is_alive = lease.probe_is_alive(node(2), *now);
        lease.tick(*now);
        is_alive
    });
    assert_eq!(alive_at, Some(4_300));
}

#[test]
fn replayed_ack_does_not_extend_lease() {
    let mut pair = NodePair::new();
    let acks: Vec<_> =
        pair.log.iter().filter(|message| message.from == node(1) && is_ack(&message.body)).cloned().collect();
    let until = pair.nodes[1].serves_until();
    let owner = &mut pair.nodes[1];
    for ms in (0..=LEASE).step_by(20) {
        for ack in &acks {
            owner.handle_message(ack, pair.now + ms);
        }
        owner.tick(pair.now + ms);
        assert_eq!(owner.serves_until(), until, "after {ms} ms");
    }
    assert!(!owner.may_serve(pair.now + LEASE));
}

#[test]
fn late_ack_extends_lease_only_from_send_time() {
    let mut pair = NodePair::new();
    for _ in 0..LEASE / 20 {
        pair.advance(20, |message| message.from != node(2) || !is_beat(&message.body));
    }
    let beat = pair.last_message(node(2), is_beat);
    let LeaseMessageBody::Beat { sent, .. } = beat.body else { panic!("{beat:?}") };
    let late = pair.now + 5_000;
    pair.nodes[0].handle_message(&beat, late);
    for effect in pair.nodes[0].effects() {
        if let Effect::Send { to, body, .. } = effect
            && is_ack(&body)
        {
            pair.nodes[1].handle_message(&LeaseMessage::new(node(1), to, body), late);
        }
    }
    assert_eq!(pair.nodes[1].serves_until(), sent + LEASE);
}

#[test]
fn ignores_reflected_and_misaddressed_messages() {
    let mut pair = NodePair::new();
    let messages = pair.log.clone();
    assert!(messages.len() > 20, "{messages:?}");
    let mut third = Lease::new(node(3), pair.now, LeaseRules::ALL);
    let before = pair.nodes.clone().map(|node| format!("{node:?}"));
    let third_before = format!("{third:?}");
    for message in messages {
        let sender = usize::from(message.from == node(2));
        pair.nodes[sender].handle_message(&message, pair.now + 1);
        third.handle_message(&message, pair.now + 1);
    }
    assert_eq!(pair.nodes.map(|node| format!("{node:?}")), before);
    assert_eq!(format!("{third:?}"), third_before);
}

#[test]
fn ignores_messages_of_previous_incarnation() {
    let mut pair = NodePair::new();
    let messages = pair.log.clone();
    // Node 1 has restarted, and receives only replayed messages.
    let mut restarted = Lease::new(incarnation(1, 2), pair.now, LeaseRules::ALL);
    let before = format!("{restarted:?}");
    for message in &messages {
        restarted.handle_message(message, pair.now + 1);
    }
    assert_eq!(format!("{restarted:?}"), before);

    // Node 2 has seen the new incarnation, and receives replays from the old one.
    let beat = LeaseMessageBody::Beat { sent: pair.now, digest: 0, takeover_after: None };
    pair.nodes[1].handle_message(&LeaseMessage::new(incarnation(1, 2), node(2), beat), pair.now);
    pair.nodes[1].effects();
    let until = pair.nodes[1].serves_until();
    for message in messages.iter().filter(|message| message.to == node(2)) {
        pair.nodes[1].handle_message(message, pair.now + 1);
        assert_eq!(pair.nodes[1].effects(), [], "{message:?} is answered");
    }
    assert_eq!(pair.nodes[1].serves_until(), until);
}
