//! Deaths, restarts and drains.

use super::*;

#[test]
fn all_nodes_reach_each_other_at_any_cluster_size() {
    for count in [3, 8, 20, 40] {
        let mut cluster = TestCluster::with_nodes(count);
        for joining in count + 1..=count + 3 {
            cluster.join(joining);
            cluster.advance(1_000);
        }
        cluster.advance(10_000);
        for from in cluster.live_nodes() {
            for to in cluster.live_nodes().into_iter().filter(|to| *to != from) {
                assert!(cluster.can_reach(from, to), "{from} does not reach {to} of {count} and three more");
            }
        }
    }
}

#[test]
fn no_node_sends_requests_to_hung_node() {
    let mut cluster = TestCluster::with_nodes(12);
    let hung = node(5);
    cluster.ended.insert(hung);
    cluster.advance(UNRESPONSIVE_AFTER + BEAT_INTERVAL);
    for from in cluster.live_nodes() {
        assert!(!cluster.can_reach(from, hung), "{from} would send a request to the hung node");
    }
    cluster.advance(SILENCE_TIMEOUT + 8 * RANK_STEP_SILENCE);
    assert!(cluster.live_nodes().iter().all(|node| cluster.nodes[node].succession().has_verdict(hung)));
}

#[test]
fn takeover_after_delays_verdicts_on_silence_but_not_on_exits() {
    let mut cluster = TestCluster::with_nodes(12);
    cluster.configure(|info| info.takeover_after = Some(Duration::from_secs(10)));
    cluster.ended.extend([node(5), node(6)]);
    let now = cluster.now;
    for lease in cluster.nodes.values_mut() {
        lease.record_exit(node(6), now);
    }
    assert_eq!(cluster.wait_for_ended(500), 1);
    assert_eq!(cluster.wait_for_ended(9_000), 1);
    assert_eq!(cluster.wait_for_ended(3_000), 2);
}

#[test]
fn survivors_keep_their_leases_after_zone_loss() {
    for lost in 0..3 {
        let mut cluster = TestCluster::with_nodes(30);
        cluster.configure(|info| info.zone = (info.node.tag.0 % 3).to_string().parse().ok());
        cluster.ended.extend((1..=30).filter(|tag| tag % 3 == lost).map(node));
        assert_eq!(cluster.wait_for_ended(5_000), 10);
        assert!(cluster.live_nodes().iter().all(|node| cluster.nodes[node].may_serve(cluster.now)));
    }
}

#[test]
fn responsive_node_gets_no_verdict() {
    let mut cluster = TestCluster::with_nodes(20);
    for from in cluster.live_nodes() {
        for to in cluster.live_nodes().into_iter().filter(|to| *to != from) {
            cluster.can_reach(from, to);
        }
    }
    for _ in 0..100 {
        cluster.advance(20);
        let pending: Vec<_> = cluster.nodes.values().flat_map(Lease::pending_verdicts).collect();
        assert_eq!(pending, []);
    }
}

#[test]
fn peer_is_unlisted_until_gossip_reports_it() {
    let mut lease = Lease::new(node(1), 0, LeaseRules::ALL);
    let nodes = [2, 3].map(|tag| (node(tag), Phase::Active));
    lease.set_nodes(nodes[..1].iter().copied(), true, 0);
    assert!(!lease.has_unlisted_peer());
    let set = WitnessSet { ver: 2, witnesses: vec![node(1), node(3)], before: None, is_handing_over: false };
    lease.handle_message(&LeaseMessage::new(node(3), node(1), LeaseMessageBody::Declare { set }), 1);
    assert!(lease.has_unlisted_peer());
    lease.set_nodes(nodes.into_iter(), true, 2);
    assert!(!lease.has_unlisted_peer());
}

#[test]
fn early_node_death_suspends_peer_leases_only_briefly() {
    let mut cluster = TestCluster::with_nodes(2);
    for newcomer in 3..=10 {
        cluster.join(newcomer);
    }
    cluster.advance(200);
    cluster.ended.extend((3..=10).map(node));
    let mut parked = 0;
    for _ in 0..100 {
        for (old, newcomer) in [1, 2].into_iter().flat_map(|old| (3..=10).map(move |new| (old, new))) {
            cluster.nodes.get_mut(&node(old)).expect("a node").record_refusal(node(newcomer), cluster.now);
        }
        cluster.advance(100);
        parked +=
            u64::from([1, 2].iter().any(|old| !cluster.nodes[&node(*old)].may_serve(cluster.now))) * 100;
    }
    assert!(parked > 0, "they were among the witnesses");
    assert!(parked <= 1_000, "{parked} ms");
}

#[test]
fn node_that_acks_beats_is_alive_despite_refused_connections() {
    let mut cluster = TestCluster::with_nodes(9);
    for _ in 0..100 {
        for (from, to) in (1..=9).flat_map(|from| (1..=9).map(move |to| (from, to))) {
            cluster.nodes.get_mut(&node(from)).expect("a node").record_refusal(node(to), cluster.now);
        }
        cluster.advance(100);
    }
    assert!(cluster.nodes.values().all(|lease| lease.roster.gone.is_empty() && lease.may_serve(cluster.now)));
}

#[test]
fn forgetting_lost_machines_restores_survivor_lease() {
    let mut cluster = TestCluster::with_nodes(3);
    cluster.ended.extend([node(1), node(3)]);
    cluster.advance(20_000);
    let survivor = &cluster.nodes[&node(2)];
    assert!(!survivor.may_serve(cluster.now), "two of three are silent, and may be serving elsewhere");
    assert_eq!(survivor.missing_nodes(cluster.now), [Tag(1), Tag(3)].into());
    for lost in [1, 3] {
        let last = incarnation(lost, 7);
        cluster.nodes.get_mut(&node(2)).expect("a node").forget(last, cluster.now);
    }

    cluster.advance(1_000);
    let survivor = &cluster.nodes[&node(2)];
    assert!(survivor.may_serve(cluster.now));
    assert_eq!(survivor.missing_nodes(cluster.now), [].into());
    assert!(
        [1, 3].iter().all(|lost| survivor.succession().has_verdict(node(*lost))),
        "their sessions have heirs"
    );
    let none_awaited = [1, 3].iter().all(|lost| survivor.later_incarnation(node(*lost)).is_none());
    assert!(none_awaited, "a forgotten node has no later incarnation");
}

/// A scenario: nodes 1 and 3 reached a verdict on partitioned node 2, and node 1 restarts just as node 2 returns.
struct RejoinScenario {
    newcomer: Lease,
}

impl RejoinScenario {
    const INFORMED: NodeRef = NodeRef { tag: Tag(3), inc: Incarnation(1) };
    const PROPOSER: NodeRef = NodeRef { tag: Tag(2), inc: Incarnation(1) };

    fn new() -> Self {
        let mut newcomer = Lease::new(incarnation(1, 2), 0, LeaseRules::ALL);
        let nodes = [Self::PROPOSER, Self::INFORMED].map(|node| (node, Phase::Active));
        newcomer.set_nodes(nodes.into_iter(), false, 0);
        Self { newcomer }
    }

    /// Delivers a message to the restarted node, and returns its responses.
    fn deliver(&mut self, from: NodeRef, body: LeaseMessageBody, now: Ms) -> Vec<LeaseMessageBody> {
        self.newcomer.handle_message(&LeaseMessage::new(from, incarnation(1, 2), body), now);
        let messages = self.newcomer.effects().into_iter();
        messages
            .filter_map(|effect| if let Effect::Send { body, .. } = effect { Some(body) } else { None })
            .collect()
    }

    /// Has node 2 propose a verdict on node 1's previous incarnation, whose only surviving witness it is.
    fn propose(&mut self, now: Ms) -> Vec<LeaseMessageBody> {
        let ballot = Ballot { n: 1, by: Self::PROPOSER };
        let prepare = LeaseMessageBody::Prepare { over: node(1), ballot, ver: 3, without: Vec::new() };
        self.deliver(Self::PROPOSER, prepare, now)
    }
}

#[test]
fn restarted_witness_gives_no_lease_to_ended_node() {
    let mut scenario = RejoinScenario::new();
    for now in [50, 500] {
        let answers = scenario.propose(now);
        let is_vetoed = matches!(answers[..], [LeaseMessageBody::No { why: VetoReason::NoEvidence, .. }]);
        assert!(is_vetoed, "{now}: {answers:?}");
        let nodes = vec![RejoinScenario::PROPOSER];
        let before = Some(vec![node(1), RejoinScenario::PROPOSER]);
        let set = WitnessSet { ver: 4, witnesses: nodes, before, is_handing_over: false };
        let responses = scenario.deliver(RejoinScenario::PROPOSER, LeaseMessageBody::Declare { set }, now);
        assert_eq!(responses, [], "storing the set would give the ended node a lease");
    }
    let verdict = Verdict { over: RejoinScenario::PROPOSER, heirs: vec![node(1)] };
    scenario.deliver(RejoinScenario::INFORMED, LeaseMessageBody::Verdicts(vec![verdict.clone()]), 600);
    assert_eq!(scenario.propose(620), [LeaseMessageBody::Verdicts(vec![verdict])]);
}

#[test]
fn restarted_node_votes_once_synced_or_after_timeout() {
    let mut scenario = RejoinScenario::new();
    for from in [RejoinScenario::PROPOSER, RejoinScenario::INFORMED] {
        let beat = LeaseMessageBody::Beat {
            sent: 100,
            digest: Succession::default().digest(),
            takeover_after: None,
        };
        scenario.deliver(from, beat, 100);
    }
    assert!(matches!(scenario.propose(400)[..], [LeaseMessageBody::Promised { .. }]));
    assert!(matches!(RejoinScenario::new().propose(1_900)[..], [LeaseMessageBody::No { .. }]));
    assert!(matches!(RejoinScenario::new().propose(2_000)[..], [LeaseMessageBody::Promised { .. }]));
}

#[test]
fn reborn_node_missing_from_gossip_is_a_voter() {
    let dead = node(1);
    let reborn = incarnation(2, 2);
    let mut lease = Lease::new(node(4), 0, LeaseRules::ALL);
    lease.set_nodes([dead, node(2)].map(|node| (node, Phase::Active)).into_iter(), true, 3_000);
    // Node 2's previous incarnation may have accepted a verdict on the dead node.
    let beat =
        LeaseMessageBody::Beat { sent: 1, digest: Succession::default().digest(), takeover_after: None };
    lease.handle_message(&LeaseMessage::new(reborn, node(4), beat), 3_000);
    assert_eq!(lease.later_incarnation(node(2)), Some(reborn));
    lease.record_exit(dead, 3_000);
    lease.probe(dead, 3_000);
    for tick in 151..200 {
        lease.tick(tick * 20);
    }
    assert!(!lease.succession().has_verdict(dead));
    let is_asked = |effect| matches!(effect, Effect::Send { to, body: LeaseMessageBody::Prepare { .. }, .. } if to == reborn);
    assert!(lease.effects().into_iter().any(is_asked));
}

#[test]
fn verdict_does_not_delay_proof_of_witness_death() {
    let mut cluster = TestCluster::with_nodes(2);
    let newcomer = node(3);
    cluster.join(3);
    cluster.advance(200);
    cluster.ended.insert(newcomer);
    let began = cluster.now;
    while !cluster.nodes[&node(1)].is_gone(newcomer) {
        cluster.nodes.get_mut(&node(1)).expect("a node").record_refusal(newcomer, cluster.now);
        cluster.advance(100);
        if cluster.now == began + 1_000 {
            let verdict = LeaseMessageBody::Verdicts(vec![Verdict { over: newcomer, heirs: vec![node(2)] }]);
            let messages = LeaseMessage::new(node(2), node(1), verdict);
            cluster.nodes.get_mut(&node(1)).expect("a node").handle_message(&messages, cluster.now);
        }
        assert!(cluster.now <= began + SILENCE_TIMEOUT + 2 * BEAT_INTERVAL, "{} ms", cluster.now - began);
    }
}

#[test]
fn draining_node_never_picks_draining_heir() {
    let mut cluster = TestCluster::with_nodes(12);
    let leaver = node(1);
    let also_leaves = cluster.nodes[&leaver].heirs()[0];
    for node in [leaver, also_leaves] {
        cluster.nodes.get_mut(&node).expect("a node").start_drain();
    }
    cluster.advance(1_000);
    assert!(!cluster.nodes[&leaver].is_settled(), "a draining heir blocks the handover");
    let phase = |node| if node == also_leaves { Phase::Draining } else { Phase::Active };
    let nodes: Vec<_> = cluster.nodes.keys().map(|node| (*node, phase(*node))).collect();
    let now = cluster.now;
    cluster.nodes.get_mut(&leaver).expect("a node").set_nodes(nodes.into_iter(), true, now);
    cluster.advance(500);
    let lease = &cluster.nodes[&leaver];
    assert!(lease.is_settled() && !lease.heirs().contains(&also_leaves), "{:?}", lease.witnesses());
    assert!(cluster.nodes.values().all(|other| other.knows_heirs(leaver)), "all nodes know the heirs");
}

#[test]
fn heir_that_starts_draining_later_remains_heir() {
    let mut cluster = TestCluster::with_nodes(12);
    cluster.nodes.get_mut(&node(1)).expect("a node").start_drain();
    cluster.advance(500);
    let heirs = cluster.nodes[&node(1)].heirs();
    let all = cluster
        .nodes
        .keys()
        .map(|node| (*node, if heirs[0] == *node { Phase::Draining } else { Phase::Active }));
    let all = all.collect::<Vec<_>>();
    let now = cluster.now;
    for lease in cluster.nodes.values_mut() {
        lease.set_nodes(all.iter().copied(), true, now);
    }
    cluster.advance(500);
    assert!(cluster.nodes[&node(1)].is_settled() && cluster.nodes[&node(1)].heirs() == heirs);
}

#[test]
fn drain_waits_for_hung_new_heir_only_until_timeout() {
    let mut cluster = TestCluster::with_nodes(12);
    let leaver = node(1);
    let is_heir = |tag: &u32| {
        let others = (2..=12).chain([*tag]).map(node);
        witness::choose(leaver, others, |_| None).contains(&node(*tag))
    };
    let newcomer = (13..).find(is_heir).expect("one of many");
    // The new node hangs before its first response, and gossip has not noticed.
    cluster.ended.insert(node(newcomer));
    cluster.join(newcomer);
    cluster.nodes.get_mut(&leaver).expect("a node").start_drain();
    cluster.advance(SILENCE_TIMEOUT - BEAT_INTERVAL);
    assert!(!cluster.nodes[&leaver].is_settled(), "the new heir may still respond");
    cluster.advance(3 * BEAT_INTERVAL);
    let lease = &cluster.nodes[&leaver];
    assert!(lease.is_settled() && lease.heirs().contains(&node(newcomer)), "{:?}", lease.witnesses());
}

#[test]
fn connecting_to_new_incarnation_marks_old_one_gone() {
    let was = node(2);
    let reborn = incarnation(2, 2);
    let mut lease = Lease::new(node(4), 0, LeaseRules::ALL);
    lease.set_nodes([(was, Phase::Active)].into_iter(), true, 3_000);
    lease.record_connect(reborn, 3_000);
    assert!(lease.is_gone(was));
    assert_eq!(lease.later_incarnation(was), Some(reborn));
}

#[test]
fn missed_verdict_does_not_wait_behind_a_long_history() {
    let mut pair = NodePair::new();
    let verdict = |tag| Verdict { over: node(tag), heirs: vec![node(1)] };
    for tag in 10..5_000 {
        for lease in &mut pair.nodes {
            lease.apply_verdict(&verdict(tag), pair.now);
        }
    }
    pair.nodes[0].apply_verdict(&verdict(5_000), pair.now);
    pair.advance(BEAT_INTERVAL, |_| true);
    assert_eq!(pair.nodes[1].succession().digest(), pair.nodes[0].succession().digest());
}
