//! What was said once and is said again by somebody who heard it: datagrams are sealed, but whoever stands on
//! the way can keep them and play them back, to whom they were meant for or to anybody else.

use super::*;
use crate::wire::{Ballot, WhyNot};

fn life(tag: u32, inc: u64) -> NodeRef {
    NodeRef { tag: Tag(tag), inc: Incarnation(inc) }
}

fn node(tag: u32) -> NodeRef {
    life(tag, 1)
}

/// Two nodes that know each other, and every datagram that they have sent.
struct Pair {
    nodes: [Lease; 2],
    heard: Vec<Note>,
    now: Ms,
}

impl Pair {
    /// Node 2 needs node 1 to serve; of an even number the lowest weighs more.
    fn new() -> Self {
        let nodes = [1, 2].map(|tag| Lease::new(node(tag), 0, Rules::ALL));
        let mut pair = Self { nodes, heard: Vec::new(), now: 0 };
        for at in [0, 1] {
            let other = pair.nodes[1 - at].me();
            pair.nodes[at].see([(other, Phase::Active)].into_iter(), true, 0);
        }
        for _ in 0..50 {
            pair.pass(20, |_| true);
        }
        assert!(
            pair.nodes.iter().all(|node| node.may_serve(pair.now)),
            "both serve before anybody interferes"
        );
        pair
    }

    /// Lets time pass and delivers what `arrives`.
    fn pass(&mut self, ms: Ms, arrives: impl Fn(&Note) -> bool) {
        self.now += ms;
        for at in [0, 1] {
            self.nodes[at].tick(self.now);
        }
        for _ in 0..4 {
            for at in [0, 1] {
                let from = self.nodes[at].me();
                for effect in self.nodes[at].effects() {
                    let Effect::Send { to, say } = effect else { continue };
                    let note = Note { from, to, say };
                    if arrives(&note) {
                        self.nodes[1 - at].hear(&note, self.now);
                    }
                    self.heard.push(note);
                }
            }
        }
    }

    /// The last that `from` said of that kind.
    fn last(&self, from: NodeRef, kind: impl Fn(&Say) -> bool) -> Note {
        let said = self.heard.iter().rev().find(|note| note.from == from && kind(&note.say));
        said.expect("it was said").clone()
    }
}

fn is_beat(say: &Say) -> bool {
    matches!(say, Say::Beat { .. })
}

fn is_ack(say: &Say) -> bool {
    matches!(say, Say::Acked { .. })
}

#[test]
fn a_beat_that_is_played_back_is_no_sign_of_life() {
    let mut pair = Pair::new();
    let beats: Vec<_> =
        pair.heard.iter().filter(|note| note.from == node(2) && is_beat(&note.say)).cloned().collect();
    assert!(beats.len() > 5, "{beats:?}");
    let (from, witness) = (pair.now, &mut pair.nodes[0]);
    let mut ms = 0;
    // Node 2 is silent, and somebody plays all that it ever said, again and again.
    while !witness.succession().is_over(node(2)) {
        ms += 20;
        assert!(ms <= SILENCE + 2 * RANK_STEP_SILENCE, "it never counts as silent");
        beats.iter().for_each(|beat| witness.hear(beat, from + ms));
        witness.want(node(2), from + ms);
        witness.tick(from + ms);
    }
    assert!(ms + BEAT > SILENCE, "and not before its time: {ms}");
}

#[test]
fn an_acknowledgement_that_is_played_back_extends_no_lease() {
    let mut pair = Pair::new();
    let acks: Vec<_> =
        pair.heard.iter().filter(|note| note.from == node(1) && is_ack(&note.say)).cloned().collect();
    let (until, owner) = (pair.nodes[1].serves_until(), &mut pair.nodes[1]);
    for ms in (0..=LEASE).step_by(20) {
        acks.iter().for_each(|ack| owner.hear(ack, pair.now + ms));
        owner.tick(pair.now + ms);
        assert_eq!(owner.serves_until(), until, "after {ms} ms");
    }
    assert!(!owner.may_serve(pair.now + LEASE));
}

#[test]
fn beats_that_are_held_back_and_acknowledged_late_extend_no_lease_beyond_their_sending() {
    let mut pair = Pair::new();
    for _ in 0..LEASE / 20 {
        pair.pass(20, |note| note.from != node(2) || !is_beat(&note.say));
    }
    let beat = pair.last(node(2), is_beat);
    let Say::Beat { sent, .. } = beat.say else { panic!("{beat:?}") };
    let late = pair.now + 5_000;
    pair.nodes[0].hear(&beat, late);
    for effect in pair.nodes[0].effects() {
        if let Effect::Send { to, say } = effect
            && is_ack(&say)
        {
            pair.nodes[1].hear(&Note { from: node(1), to, say }, late);
        }
    }
    assert_eq!(pair.nodes[1].serves_until(), sent + LEASE);
}

#[test]
fn what_is_sent_back_to_its_sender_or_to_another_changes_nothing() {
    let mut pair = Pair::new();
    let said = pair.heard.clone();
    assert!(said.len() > 20, "{said:?}");
    let mut third = Lease::new(node(3), pair.now, Rules::ALL);
    let before = pair.nodes.clone().map(|node| format!("{node:?}"));
    let third_before = format!("{third:?}");
    for note in said {
        let sender = usize::from(note.from == node(2));
        pair.nodes[sender].hear(&note, pair.now + 1);
        third.hear(&note, pair.now + 1);
    }
    assert_eq!(pair.nodes.map(|node| format!("{node:?}")), before);
    assert_eq!(format!("{third:?}"), third_before);
}

#[test]
fn what_an_earlier_life_said_or_was_told_is_not_heard_by_a_later_one() {
    let mut pair = Pair::new();
    let said = pair.heard.clone();
    // Node 1 has started again and knows nothing of node 2 but what somebody plays to it.
    let mut again = Lease::new(life(1, 2), pair.now, Rules::ALL);
    let before = format!("{again:?}");
    said.iter().for_each(|note| again.hear(note, pair.now + 1));
    assert_eq!(format!("{again:?}"), before);

    // Node 2 has met that later life, and is played what the first one said.
    let beat = Say::Beat { sent: pair.now, digest: 0 };
    pair.nodes[1].hear(&Note { from: life(1, 2), to: node(2), say: beat }, pair.now);
    pair.nodes[1].effects();
    let until = pair.nodes[1].serves_until();
    for note in said.iter().filter(|note| note.to == node(2)) {
        pair.nodes[1].hear(note, pair.now + 1);
        assert_eq!(pair.nodes[1].effects(), [], "{note:?} is answered");
    }
    assert_eq!(pair.nodes[1].serves_until(), until);
}

/// Many nodes on a network that loses nothing; those that have ended say and hear nothing.
struct Crowd {
    nodes: BTreeMap<NodeRef, Lease>,
    ended: BTreeSet<NodeRef>,
    now: Ms,
}

impl Crowd {
    fn of(count: u32) -> Self {
        let nodes = (1..=count).map(|tag| (node(tag), Lease::new(node(tag), 0, Rules::ALL))).collect();
        let mut crowd = Self { nodes, ended: BTreeSet::new(), now: 0 };
        crowd.see();
        crowd.pass(2_000);
        crowd
    }

    fn join(&mut self, tag: u32) {
        self.nodes.insert(node(tag), Lease::new(node(tag), self.now, Rules::ALL));
        self.see();
    }

    /// Gossip tells everybody of everybody.
    fn see(&mut self) {
        let all: Vec<_> = self.nodes.keys().map(|node| (*node, Phase::Active)).collect();
        for lease in self.nodes.values_mut() {
            lease.see(all.iter().copied(), true, self.now);
        }
    }

    fn pass(&mut self, ms: Ms) {
        let until = self.now + ms;
        while self.now < until {
            self.now += 20;
            for (node, lease) in &mut self.nodes {
                if !self.ended.contains(node) {
                    lease.tick(self.now);
                }
            }
            self.deliver();
        }
    }

    fn deliver(&mut self) {
        loop {
            let said: Vec<_> = self
                .nodes
                .iter_mut()
                .filter(|(node, _)| !self.ended.contains(node))
                .flat_map(|(from, lease)| lease.effects().into_iter().map(|effect| (*from, effect)))
                .filter_map(|(from, effect)| match effect {
                    Effect::Send { to, say } => Some(Note { from, to, say }),
                    Effect::Over(_) | Effect::Gone(_) | Effect::Reborn { .. } => None,
                })
                .collect();
            if said.is_empty() {
                return;
            }
            for note in said.iter().filter(|note| !self.ended.contains(&note.to)) {
                self.nodes.get_mut(&note.to).expect("a node of this cluster").hear(note, self.now);
            }
        }
    }

    /// Whether this node would send that one a request, at once or after having asked it.
    fn reaches(&mut self, from: NodeRef, to: NodeRef) -> bool {
        let now = self.now;
        let answers = |crowd: &mut Self| crowd.nodes.get_mut(&from).expect("a node").answers(to, now);
        answers(self) || {
            self.deliver();
            answers(self)
        }
    }

    fn living(&self) -> Vec<NodeRef> {
        self.nodes.keys().copied().filter(|node| !self.ended.contains(node)).collect()
    }
}

#[test]
fn every_node_reaches_every_other_one_however_many_they_are_and_have_been() {
    for count in [3, 8, 20, 40] {
        let mut crowd = Crowd::of(count);
        for joining in count + 1..=count + 3 {
            crowd.join(joining);
            crowd.pass(1_000);
        }
        crowd.pass(10_000);
        for from in crowd.living() {
            for to in crowd.living().into_iter().filter(|to| *to != from) {
                assert!(crowd.reaches(from, to), "{from} does not reach {to} of {count} and three more");
            }
        }
    }
}

#[test]
fn nothing_is_sent_to_a_node_that_hangs_by_witnesses_and_others_alike() {
    let mut crowd = Crowd::of(12);
    let hangs = node(5);
    crowd.ended.insert(hangs);
    crowd.pass(QUIET + BEAT);
    for from in crowd.living() {
        assert!(!crowd.reaches(from, hangs), "{from} would send it something");
    }
    crowd.pass(SILENCE + 8 * RANK_STEP_SILENCE);
    assert!(crowd.living().iter().all(|node| crowd.nodes[node].succession().is_over(hangs)));
}

#[test]
fn who_is_asked_and_answers_is_not_judged() {
    let mut crowd = Crowd::of(20);
    for from in crowd.living() {
        for to in crowd.living().into_iter().filter(|to| *to != from) {
            crowd.reaches(from, to);
        }
    }
    for _ in 0..100 {
        crowd.pass(20);
        let judged: Vec<_> = crowd.nodes.values().flat_map(Lease::deciding).collect();
        assert_eq!(judged, []);
    }
}

#[test]
fn a_node_that_gossip_has_not_told_of_is_a_stranger_until_it_has() {
    let (mut lease, members) =
        (Lease::new(node(1), 0, Rules::ALL), [2, 3].map(|tag| (node(tag), Phase::Active)));
    lease.see(members[..1].iter().copied(), true, 0);
    assert!(!lease.knows_stranger());
    let set = WitnessSet { ver: 2, members: vec![node(1), node(3)], before: None, gives: false };
    lease.hear(&Note { from: node(3), to: node(1), say: Say::Declare { set } }, 1);
    assert!(lease.knows_stranger());
    lease.see(members.into_iter(), true, 2);
    assert!(!lease.knows_stranger());
}

#[test]
fn newcomers_that_die_before_any_connection_to_them_has_stood_park_nobody_for_long() {
    let mut crowd = Crowd::of(2);
    for newcomer in 3..=10 {
        crowd.join(newcomer);
    }
    crowd.pass(200);
    crowd.ended.extend((3..=10).map(node));
    let mut parked = 0;
    for _ in 0..100 {
        for (old, newcomer) in [1, 2].into_iter().flat_map(|old| (3..=10).map(move |new| (old, new))) {
            crowd.nodes.get_mut(&node(old)).expect("a node").refuses(node(newcomer), crowd.now);
        }
        crowd.pass(100);
        parked += u64::from([1, 2].iter().any(|old| !crowd.nodes[&node(*old)].may_serve(crowd.now))) * 100;
    }
    assert!(parked > 0, "they were among the witnesses");
    assert!(parked <= 1_000, "{parked} ms");
}

#[test]
fn a_port_that_was_never_open_to_tcp_convicts_nobody_who_answers_otherwise() {
    let mut crowd = Crowd::of(9);
    for _ in 0..100 {
        for (from, to) in (1..=9).flat_map(|from| (1..=9).map(move |to| (from, to))) {
            crowd.nodes.get_mut(&node(from)).expect("a node").refuses(node(to), crowd.now);
        }
        crowd.pass(100);
    }
    assert!(crowd.nodes.values().all(|lease| lease.gone.is_empty() && lease.may_serve(crowd.now)));
}

#[test]
fn once_lost_machines_are_forgotten_the_others_go_on_without_them() {
    let mut crowd = Crowd::of(3);
    crowd.ended.extend([node(1), node(3)]);
    crowd.pass(20_000);
    let left = &crowd.nodes[&node(2)];
    assert!(!left.may_serve(crowd.now), "two of three are silent, and may be serving elsewhere");
    assert_eq!(left.missed(crowd.now), [node(1), node(3)]);
    for lost in [1, 3] {
        let last = life(lost, 7);
        crowd.nodes.get_mut(&node(2)).expect("a node").forget(last, crowd.now);
    }
    crowd.pass(1_000);
    let left = &crowd.nodes[&node(2)];
    assert!(left.may_serve(crowd.now));
    assert_eq!(left.missed(crowd.now), []);
    assert!([1, 3].iter().all(|lost| left.succession().is_over(node(*lost))), "their sessions have heirs");
    assert!(
        [1, 3].iter().all(|lost| left.goes_on_as(node(*lost)).is_none()),
        "nobody waits for what they had"
    );
}

/// Node 2 was cut off while 1 and 3 agreed on its end. Node 1 has crashed and begun anew just as 2 is back.
struct Returned {
    newcomer: Lease,
}

impl Returned {
    const KNOWS: NodeRef = NodeRef { tag: Tag(3), inc: Incarnation(1) };
    const ASKS: NodeRef = NodeRef { tag: Tag(2), inc: Incarnation(1) };

    fn new() -> Self {
        let mut newcomer = Lease::new(life(1, 2), 0, Rules::ALL);
        newcomer.see([Self::ASKS, Self::KNOWS].map(|node| (node, Phase::Active)).into_iter(), false, 0);
        Self { newcomer }
    }

    /// What the newcomer answers.
    fn say(&mut self, from: NodeRef, say: Say, now: Ms) -> Vec<Say> {
        self.newcomer.hear(&Note { from, to: life(1, 2), say }, now);
        let said = self.newcomer.effects().into_iter();
        said.filter_map(|effect| if let Effect::Send { say, .. } = effect { Some(say) } else { None })
            .collect()
    }

    /// Node 2 wants the end of node 1's earlier life agreed on, of whose witnesses it alone is left.
    fn ask(&mut self, now: Ms) -> Vec<Say> {
        let ballot = Ballot { n: 1, by: Self::ASKS };
        self.say(Self::ASKS, Say::Prepare { over: node(1), ballot, ver: 3, without: Vec::new() }, now)
    }
}

#[test]
fn a_process_that_has_just_begun_helps_nobody_back_who_is_over() {
    let mut returned = Returned::new();
    for now in [50, 500] {
        let answers = returned.ask(now);
        assert!(matches!(answers[..], [Say::No { why: WhyNot::NoEvidence, .. }]), "{now}: {answers:?}");
        let (members, before) = (vec![Returned::ASKS], Some(vec![node(1), Returned::ASKS]));
        let set = WitnessSet { ver: 4, members, before, gives: false };
        assert_eq!(
            returned.say(Returned::ASKS, Say::Declare { set }, now),
            [],
            "it would get a lease by that"
        );
    }
    let verdict = Verdict { over: Returned::ASKS, heirs: vec![node(1)] };
    returned.say(Returned::KNOWS, Say::Verdicts(vec![verdict.clone()]), 600);
    assert_eq!(returned.ask(620), [Say::Verdicts(vec![verdict])]);
}

#[test]
fn a_process_that_knows_what_all_know_has_a_say_soon_and_one_that_hears_nothing_has_it_later() {
    let mut returned = Returned::new();
    for from in [Returned::ASKS, Returned::KNOWS] {
        returned.say(from, Say::Beat { sent: 100, digest: Succession::default().digest() }, 100);
    }
    assert!(matches!(returned.ask(400)[..], [Say::Promised { .. }]));
    assert!(matches!(Returned::new().ask(1_900)[..], [Say::No { .. }]));
    assert!(matches!(Returned::new().ask(2_000)[..], [Say::Promised { .. }]));
}

#[test]
fn who_goes_on_as_somebody_of_whom_gossip_has_not_told_yet_has_a_say_in_every_verdict() {
    let (dead, reborn) = (node(1), life(2, 2));
    let mut asking = Lease::new(node(4), 0, Rules::ALL);
    asking.see([dead, node(2)].map(|node| (node, Phase::Active)).into_iter(), true, 3_000);
    // Node 2 may have agreed on a verdict about the dead one before it was over itself.
    let beat = Say::Beat { sent: 1, digest: Succession::default().digest() };
    asking.hear(&Note { from: reborn, to: node(4), say: beat }, 3_000);
    assert_eq!(asking.goes_on_as(node(2)), Some(reborn));
    asking.proven(dead, 3_000);
    asking.want(dead, 3_000);
    (151..200).for_each(|tick| asking.tick(tick * 20));
    assert!(!asking.succession().is_over(dead));
    let is_asked = |effect| matches!(effect, Effect::Send { to, say: Say::Prepare { .. } } if to == reborn);
    assert!(asking.effects().into_iter().any(is_asked));
}

#[test]
fn a_verdict_does_not_put_off_the_proof_that_a_witness_is_gone() {
    let mut crowd = Crowd::of(2);
    let newcomer = node(3);
    crowd.join(3);
    crowd.pass(200);
    crowd.ended.insert(newcomer);
    let began = crowd.now;
    while !crowd.nodes[&node(1)].is_gone(newcomer) {
        crowd.nodes.get_mut(&node(1)).expect("a node").refuses(newcomer, crowd.now);
        crowd.pass(100);
        if crowd.now == began + 1_000 {
            let verdict = Say::Verdicts(vec![Verdict { over: newcomer, heirs: vec![node(2)] }]);
            let said = Note { from: node(2), to: node(1), say: verdict };
            crowd.nodes.get_mut(&node(1)).expect("a node").hear(&said, crowd.now);
        }
        assert!(crowd.now <= began + SILENCE + 2 * BEAT, "{} ms", crowd.now - began);
    }
}

#[test]
fn a_leaver_counts_on_no_heir_that_leaves_itself_however_late_it_hears_of_that() {
    let mut crowd = Crowd::of(12);
    let leaver = node(1);
    let also_leaves = crowd.nodes[&leaver].heirs()[0];
    for node in [leaver, also_leaves] {
        crowd.nodes.get_mut(&node).expect("a node").retire();
    }
    crowd.pass(1_000);
    assert!(!crowd.nodes[&leaver].is_settled(), "nothing may be given to it, nor to the others yet");
    let phase = |node| if node == also_leaves { Phase::Draining } else { Phase::Active };
    let members: Vec<_> = crowd.nodes.keys().map(|node| (*node, phase(*node))).collect();
    let now = crowd.now;
    crowd.nodes.get_mut(&leaver).expect("a node").see(members.into_iter(), true, now);
    crowd.pass(500);
    let lease = &crowd.nodes[&leaver];
    assert!(lease.is_settled() && !lease.heirs().contains(&also_leaves), "{:?}", lease.witnesses());
    assert!(crowd.nodes.values().all(|other| other.knows_heirs(leaver)), "whoever comes after them knows");
}

#[test]
fn an_heir_that_begins_to_leave_later_stays_the_heir() {
    let mut crowd = Crowd::of(12);
    crowd.nodes.get_mut(&node(1)).expect("a node").retire();
    crowd.pass(500);
    let heirs = crowd.nodes[&node(1)].heirs();
    let all = crowd
        .nodes
        .keys()
        .map(|node| (*node, if heirs[0] == *node { Phase::Draining } else { Phase::Active }));
    let (all, now) = (all.collect::<Vec<_>>(), crowd.now);
    crowd.nodes.values_mut().for_each(|lease| lease.see(all.iter().copied(), true, now));
    crowd.pass(500);
    assert!(crowd.nodes[&node(1)].is_settled() && crowd.nodes[&node(1)].heirs() == heirs);
}

#[test]
fn a_leaver_waits_no_longer_for_a_newcomer_that_hangs_than_for_any_other_heir() {
    let mut crowd = Crowd::of(12);
    let leaver = node(1);
    let is_heir = |tag: &u32| {
        let others = (2..=12).chain([*tag]).map(node);
        witness::choose(leaver, others).contains(&node(*tag))
    };
    let newcomer = (13..).find(is_heir).expect("one of many");
    // It hangs before it has answered anybody, and gossip has not noticed that.
    crowd.ended.insert(node(newcomer));
    crowd.join(newcomer);
    crowd.nodes.get_mut(&leaver).expect("a node").retire();
    crowd.pass(SILENCE - BEAT);
    assert!(!crowd.nodes[&leaver].is_settled(), "it may still answer, and leave itself");
    crowd.pass(3 * BEAT);
    let lease = &crowd.nodes[&leaver];
    assert!(lease.is_settled() && lease.heirs().contains(&node(newcomer)), "{:?}", lease.witnesses());
}

#[test]
fn who_answers_in_place_of_a_process_that_is_gone_has_a_say_in_every_verdict() {
    let (was, reborn) = (node(2), life(2, 2));
    let mut asking = Lease::new(node(4), 0, Rules::ALL);
    asking.see([(was, Phase::Active)].into_iter(), true, 3_000);
    asking.reached(reborn, 3_000);
    assert!(asking.is_gone(was));
    assert_eq!(asking.goes_on_as(was), Some(reborn));
}

/// Node 2 has served alone, and has just declared node 1 as its witness.
fn pair_with_a_new_witness() -> Pair {
    let nodes = [1, 2].map(|tag| Lease::new(node(tag), 0, Rules::ALL));
    let mut pair = Pair { nodes, heard: Vec::new(), now: 0 };
    (0..100).for_each(|_| pair.pass(20, |_| true));
    assert!(pair.nodes[1].may_serve(pair.now));
    pair.nodes[1].see([(node(1), Phase::Active)].into_iter(), true, pair.now);
    pair.pass(20, |_| false);
    pair
}

#[test]
fn waiting_for_a_new_witness_is_not_parking() {
    let mut pair = pair_with_a_new_witness();
    assert!(!pair.nodes[1].may_serve(pair.now) && !pair.nodes[1].is_parked(pair.now));
    pair.pass(BEAT, |_| true);
    assert!(pair.nodes[1].may_serve(pair.now));
}

#[test]
fn a_new_witness_that_never_answers_parks_the_node() {
    let mut pair = pair_with_a_new_witness();
    (0..LEASE / 20).for_each(|_| pair.pass(20, |_| false));
    assert!(pair.nodes[1].is_parked(pair.now));
    assert_eq!(pair.nodes[1].missed(pair.now), [node(1)]);
}

#[test]
fn an_expired_lease_parks_the_node_at_once_even_while_others_join() {
    let mut pair = Pair::new();
    let until = pair.nodes[1].serves_until();
    pair.nodes[1].see([1, 3, 4].map(|tag| (node(tag), Phase::Active)).into_iter(), true, pair.now);
    pair.pass(LEASE / 2, |_| false);
    assert!(!pair.nodes[1].is_parked(until - 1) && pair.nodes[1].is_parked(until));
}

#[test]
fn a_fenced_node_is_parked_at_once() {
    let mut pair = Pair::new();
    pair.nodes[1].hear(&Note { from: node(1), to: node(2), say: Say::Fenced }, pair.now);
    assert!(pair.nodes[1].is_parked(pair.now));
}
