//! Exhaustive tests of routing invariants with three nodes. Node `a` decides; the session's opener is `a`, `b` or an
//! earlier incarnation of either, and some of them have a verdict.

use super::*;
use crate::succession::SessionOwner;
use crate::view::tests::node_info;
use proto::id::{Incarnation, RouteId, Tag};
use proto::wire::{NodeInfo, Verdict};
use std::sync::LazyLock;

const HOPS: [Hop; 3] = [Hop::Entry, Hop::Forwarded { same_view: true }, Hop::Forwarded { same_view: false }];
const NONCE: Nonce = Nonce([7; 12]);

/// Returns the context of an active entry node `a` that has a lease and does not know the session.
fn entry<'a>(view: &'a View, ring: &'a Ring, succession: &'a Succession) -> RoutingContext<'a> {
    RoutingContext {
        me: node("a", 2),
        my_phase: Phase::Active,
        view,
        ring,
        succession,
        leased: true,
        isolated: false,
        is_external: false,
        unavailable: &[],
        unknown_is_gone: false,
        hop: Hop::Entry,
        tried: &[],
        without_route: &[],
        hint: None,
        holding: SessionHolding::Unknown,
        on_loss: OnLoss::Expire,
    }
}

impl RoutingContext<'_> {
    fn is_serving(&self, node: NodeRef) -> bool {
        is_serving(node, self.view) && !self.succession.has_verdict(node)
    }

    fn session(&self, birth: &Birth) -> RoutingDecision {
        decide(RoutingTarget::Session { birth, nonce: NONCE }, self)
    }

    fn owner(&self, birth: &Birth) -> SessionOwner {
        self.succession.owner(birth.opener, Position::for_session(NONCE))
    }
}

fn node(name: &str, inc: u64) -> NodeRef {
    // Called millions of times, so the common names are hashed only once.
    static TAGS: LazyLock<[Tag; 3]> =
        LazyLock::new(|| ["a", "b", "c"].map(|name| node_info(name, 1, Phase::Active).node.tag));
    match name.as_bytes() {
        [letter @ b'a'..=b'c'] => NodeRef { tag: TAGS[usize::from(letter - b'a')], inc: Incarnation(inc) },
        _ => node_info(name, inc, Phase::Active).node,
    }
}

fn birth(opener: NodeRef) -> Birth {
    Birth::new(0, opener, RouteId(1))
}

fn births() -> [Birth; 4] {
    [node("a", 2), node("a", 1), node("b", 2), node("b", 1)].map(birth)
}

/// Returns the ways that `a` may see a node: absent, or in an older, the current or a later incarnation, in any phase.
fn node_variants(name: &str) -> Vec<Option<NodeInfo>> {
    let seen = (1..=3).flat_map(|inc| Phase::ALL.map(|phase| Some(node_info(name, inc, phase))));
    seen.chain([None]).collect()
}

/// Returns sets of verdicts: none, on `b`, on an earlier incarnation of `a`, and on both with one as the other's heir.
fn successions() -> Vec<Succession> {
    let b = Verdict { over: node("b", 2), heirs: vec![node("a", 2), node("c", 2)] };
    let to_c = Verdict { over: node("b", 2), heirs: vec![node("c", 2)] };
    let a = Verdict { over: node("a", 1), heirs: vec![node("b", 2)] };
    let known = |verdicts: &[&Verdict]| {
        let mut succession = Succession::default();
        assert!(verdicts.iter().all(|verdict| succession.insert(verdict)));
        succession
    };
    vec![known(&[]), known(&[&b]), known(&[&to_c]), known(&[&a]), known(&[&a, &b])]
}

fn subsets(nodes: [NodeRef; 3]) -> Vec<Vec<NodeRef>> {
    (0..8)
        .map(|bits| (0..3).filter(|index| bits >> index & 1 == 1).map(|index| nodes[index]).collect())
        .collect()
}

fn request_variants(hinted: NodeRef) -> Vec<(Hop, Option<NodeRef>, SessionHolding, bool, OnLoss)> {
    let holdings = [
        SessionHolding::Live,
        SessionHolding::Given(node("c", 2)),
        SessionHolding::Ended(GoneReason::Deleted),
        SessionHolding::Unknown,
    ];
    let mut all = Vec::new();
    for hop in HOPS {
        for hint in [None, Some(hinted)] {
            for holding in holdings {
                for leased in [true, false] {
                    for on_loss in [OnLoss::Expire, OnLoss::Reinitialize] {
                        all.push((hop, hint, holding, leased, on_loss));
                    }
                }
            }
        }
    }
    all
}

/// Calls `check` for every scenario: 4 phases of `a`, 13 views of `b`, 3 of `c`, and all combinations of the other
/// inputs.
fn for_each_scenario(mut check: impl FnMut(&RoutingContext<'_>)) -> usize {
    let mut scenarios = 0;
    let nodes = [node("a", 2), node("b", 2), node("c", 2)];
    let requests = request_variants(nodes[1]);
    let successions = successions();
    let variants_of_c = [Phase::Active, Phase::Dead].map(|phase| Some(node_info("c", 2, phase)));
    let others: Vec<_> = variants_of_c
        .into_iter()
        .chain([None])
        .flat_map(|c| node_variants("b").into_iter().map(move |b| (b, c.clone())))
        .collect();
    for my_phase in Phase::ALL {
        for (b, c) in &others {
            let known = [Some(node_info("a", 2, my_phase)), b.clone(), c.clone()].into_iter().flatten();
            let view = View::new(known.collect());
            let ring = Ring::new(&view);
            for tried in subsets(nodes) {
                for succession in &successions {
                    for (hop, hint, holding, leased, on_loss) in requests.iter().copied() {
                        let base =
                            RoutingContext { my_phase, tried: &tried, ..entry(&view, &ring, succession) };
                        check(&RoutingContext { hop, hint, holding, leased, on_loss, ..base });
                        scenarios += 1;
                    }
                }
            }
        }
    }
    scenarios
}

fn targets<'a>(births: &'a [Birth]) -> Vec<RoutingTarget<'a>> {
    let opens = [None, Some(node("a", 2)), Some(node("b", 2))].map(|chosen| RoutingTarget::Open { chosen });
    let keys = (0..2u8).map(|key| unbound_key(Position::for_key(&[key])));
    let sessions = births.iter().map(|birth| RoutingTarget::Session { birth, nonce: NONCE });
    let openers = [node("a", 1), node("b", 2)];
    let pinned = openers.into_iter().flat_map(|opener| [true, false].map(|is_mine| pinned(opener, is_mine)));
    sessions.chain(opens).chain(keys).chain(pinned).chain([RoutingTarget::Anyone]).collect()
}

fn pinned(opener: NodeRef, is_mine: bool) -> RoutingTarget<'static> {
    RoutingTarget::Pinned { opener, is_mine, position: Position::for_key(b"x") }
}

fn unbound_key(position: Position) -> RoutingTarget<'static> {
    RoutingTarget::Key { position, bound: None }
}

#[test]
fn invariants_hold_in_every_scenario() {
    let births = births();
    let targets = targets(&births);
    let scenarios = for_each_scenario(|scenario| {
        for target in &targets {
            let decided = decide(*target, scenario);
            let context = || format!("{target:?} in {scenario:?}: {decided:?}");
            if let Hop::Forwarded { .. } = scenario.hop {
                let sends_on = matches!(decided, RoutingDecision::There(_) | RoutingDecision::Wait(_));
                assert!(!sends_on, "a forwarded request is not forwarded again: {}", context());
            } else {
                let redirects = matches!(decided, RoutingDecision::NotHere(_));
                assert!(!redirects, "an entry node never redirects: {}", context());
            }
            match decided {
                RoutingDecision::There(to) => {
                    assert_ne!(to, scenario.me, "nobody forwards to itself: {}", context());
                    let by_ring = matches!(target, RoutingTarget::Open { chosen } if *chosen == Some(to))
                        || matches!(target, RoutingTarget::Key { .. });
                    assert!(by_ring || scenario.is_serving(to), "only to live nodes: {}", context());
                    let placed = matches!(target, RoutingTarget::Open { .. });
                    assert!(placed || !scenario.tried.contains(&to), "nobody is asked twice: {}", context());
                }
                RoutingDecision::Refuse(Refusal::Undelivered { may_have_run, .. }) => {
                    assert!(!may_have_run, "nothing was sent yet: {}", context());
                }
                RoutingDecision::StandIn(_) => panic!("no server is external"),
                RoutingDecision::Open | RoutingDecision::Recover => {
                    assert!(scenario.leased, "nothing begins without a lease: {}", context());
                }
                RoutingDecision::Here
                | RoutingDecision::Wait(_)
                | RoutingDecision::NotHere(_)
                | RoutingDecision::Refuse(Refusal::Gone(_)) => {}
            }
        }
    });
    assert_eq!(scenarios, 4 * 13 * 3 * 8 * 5 * 3 * 2 * 4 * 2 * 2, "all scenarios were checked");
}

#[test]
fn only_leased_owner_or_heir_serves_session() {
    let births = births();
    for_each_scenario(|scenario| {
        for birth in &births {
            let decided = scenario.session(birth);
            let owner = scenario.owner(birth);
            let serves = matches!(decided, RoutingDecision::Here | RoutingDecision::Recover);
            if serves {
                assert!(scenario.leased, "{decided:?}");
                let inherits = owner.node == node("a", 2) && owner.epoch > 1;
                match scenario.holding {
                    SessionHolding::Live => assert_eq!(decided, RoutingDecision::Here),
                    SessionHolding::Unknown => assert!(inherits, "{decided:?}"),
                    SessionHolding::Given(_) | SessionHolding::Ended(_) => {
                        panic!("the session has moved or ended: {decided:?}")
                    }
                }
            }
            if let RoutingDecision::There(to) = decided {
                let expected = [Some(owner.node), scenario.hint, Some(node("c", 2))];
                assert!(expected.contains(&Some(to)), "no other node is asked: {decided:?}");
            }
        }
    });
}

#[test]
fn returns_404_only_if_session_is_known_gone() {
    let births = births();
    for_each_scenario(|scenario| {
        for birth in &births {
            let RoutingDecision::Refuse(refusal) = scenario.session(birth) else { continue };
            let owner = scenario.owner(birth);
            match refusal {
                Refusal::Gone(GoneReason::LostOwner) => {
                    assert!(scenario.on_loss == OnLoss::Expire, "404 only where the route says so");
                    assert_eq!(owner.node, node("a", 2), "another node may have it");
                }
                Refusal::Gone(GoneReason::Unknown) => assert_eq!(owner.epoch, 1),
                Refusal::Gone(_) => assert!(matches!(scenario.holding, SessionHolding::Ended(_))),
                Refusal::Undelivered { .. } => panic!("somebody owns it"),
            }
        }
    });
}

#[test]
fn waits_only_for_unavailable_or_tried_node() {
    for_each_scenario(|scenario| {
        let birth = birth(node("b", 2));
        if let RoutingDecision::Wait(Some(node)) = scenario.session(&birth) {
            assert!(!scenario.is_serving(node) || scenario.tried.contains(&node));
        }
    });
}

#[test]
fn draining_node_rejects_forwarded_new_session() {
    for_each_scenario(|scenario| {
        let decided = decide(RoutingTarget::Open { chosen: Some(node("a", 2)) }, scenario);
        if scenario.my_phase == Phase::Draining && scenario.hop != Hop::Entry {
            let draining = NotHere { hint: None, why: NotHereReason::Draining };
            assert_eq!(decided, RoutingDecision::NotHere(draining));
        }
    });
}

#[test]
fn key_waits_for_silent_owner_only_with_takeover_after() {
    let owner = node("b", 2);
    for takeover_after in [None, Some(std::time::Duration::from_secs(10))] {
        let nodes = ["a", "b"].map(|name| NodeInfo { takeover_after, ..node_info(name, 2, Phase::Active) });
        let view = View::new(nodes.to_vec());
        let (ring, succession) = (Ring::new(&view), Succession::default());
        let key = (0..=u8::MAX)
            .map(|key| Position::for_key(&[key]))
            .find(|position| ring.owner(*position) == Some(owner));
        let context = RoutingContext { tried: &[owner], ..entry(&view, &ring, &succession) };
        let expected = takeover_after.map_or(RoutingDecision::Here, |_| RoutingDecision::Wait(Some(owner)));
        let target = || unbound_key(key.expect("a key of b"));
        assert_eq!(decide(target(), &context), expected);
        assert_eq!(
            decide(target(), &RoutingContext { without_route: &[owner], ..context }),
            RoutingDecision::Here
        );
    }
}

#[test]
fn two_nodes_with_one_view_agree_on_every_key() {
    let view = View::new(["a", "b", "c"].map(|name| node_info(name, 2, Phase::Active)).to_vec());
    let ring = Ring::new(&view);
    let succession = Succession::default();
    for key in 0..1_000u32 {
        let target = unbound_key(Position::for_key(&key.to_be_bytes()));
        let answers = ["a", "b", "c"].map(|me| {
            let me = node(me, 2);
            match decide(target, &RoutingContext { me, ..entry(&view, &ring, &succession) }) {
                RoutingDecision::Here => me,
                RoutingDecision::There(node) => node,
                other @ (RoutingDecision::Open
                | RoutingDecision::Recover
                | RoutingDecision::StandIn(_)
                | RoutingDecision::Wait(_)
                | RoutingDecision::NotHere(_)
                | RoutingDecision::Refuse(_)) => panic!("{other:?}"),
            }
        });
        assert!(answers.iter().all(|answer| *answer == answers[0]));
    }
}

#[test]
fn pinned_request_goes_only_to_live_opener() {
    for_each_scenario(|scenario| {
        let opener = node("b", 2);
        if scenario.hop != Hop::Entry || !scenario.is_serving(opener) {
            return;
        }
        let decided = decide(pinned(opener, true), scenario);
        let was_asked = scenario.tried.contains(&opener);
        let expected =
            if was_asked { RoutingDecision::Wait(Some(opener)) } else { RoutingDecision::There(opener) };
        assert_eq!(decided, expected);
    });
}

#[test]
fn pinned_request_falls_back_to_node_with_upstream() {
    for_each_scenario(|scenario| {
        let opener = node("b", 1);
        if scenario.hop != Hop::Entry || scenario.my_phase == Phase::Joining {
            return;
        }
        let restarted = node("b", 2);
        let is_asked = scenario.is_serving(restarted) && !scenario.tried.contains(&restarted);
        let [mine, foreign] = [true, false].map(|is_mine| decide(pinned(opener, is_mine), scenario));
        let started_again = scenario.view.by_tag(opener.tag).is_some_and(|info| info.node == restarted);
        if started_again && is_asked {
            assert_eq!(mine, RoutingDecision::There(restarted));
            assert_eq!(foreign, RoutingDecision::There(restarted));
        } else if !scenario.is_serving(opener) && !started_again {
            assert!(matches!(mine, RoutingDecision::Here | RoutingDecision::There(_)), "{mine:?}");
            assert_ne!(foreign, RoutingDecision::Here);
        }
        if let RoutingDecision::Refuse(refusal) = foreign {
            assert_eq!(refusal, Refusal::not_run(Reason::NoUpstream));
            let mut left = scenario.ring.nodes().iter().filter(|node| scenario.is_serving(**node));
            assert!(left.all(|left| *left == node("a", 2) || scenario.tried.contains(left)));
        }
    });
}

#[test]
fn forwarded_pinned_request_needs_local_upstream() {
    for_each_scenario(|scenario| {
        if let Hop::Forwarded { .. } = scenario.hop {
            let opener = node("c", 2);
            assert_eq!(decide(pinned(opener, true), scenario), RoutingDecision::Here);
            let not_here = NotHere { hint: None, why: NotHereReason::NoUpstream };
            assert_eq!(decide(pinned(opener, false), scenario), RoutingDecision::NotHere(not_here));
        }
    });
}

#[test]
fn unknown_opener_node_counts_as_gone_only_after_timeout() {
    let other = node_info("b", 2, Phase::Active);
    let view = View::new(vec![node_info("a", 2, Phase::Active), other.clone()]);
    let ring = Ring::new(&view);
    let succession = Succession::default();
    let routed = |opener: NodeRef, unknown_is_gone: bool, holding: SessionHolding| {
        let base = RoutingContext { on_loss: OnLoss::Reinitialize, ..entry(&view, &ring, &succession) };
        let context = RoutingContext { unknown_is_gone, holding, ..base };
        decide(RoutingTarget::Session { birth: &birth(opener), nonce: NONCE }, &context)
    };
    let lost = node("lost", 1);
    let unknown = |opener, unknown_is_gone| routed(opener, unknown_is_gone, SessionHolding::Unknown);
    assert_eq!(unknown(lost, false), RoutingDecision::Wait(Some(lost)), "it may turn up yet");
    assert_eq!(unknown(lost, true), RoutingDecision::Refuse(Refusal::Gone(GoneReason::LostOwner)));
    assert_eq!(routed(lost, true, SessionHolding::Given(other.node)), RoutingDecision::There(other.node));
    let earlier = node("b", 1);
    assert_eq!(unknown(earlier, true), RoutingDecision::Wait(Some(earlier)), "its end is being agreed on");
}

#[test]
fn isolated_node_serves_all_sessions_locally() {
    let me = node_info("a", 2, Phase::Active);
    let view = View::new(vec![me.clone()]);
    let ring = Ring::new(&view);
    let succession = Succession::default();
    for opener in [me.node, node("a", 1), node("a", 3), node("b", 1)] {
        for (holding, expected) in [
            (SessionHolding::Unknown, RoutingDecision::Recover),
            (SessionHolding::Live, RoutingDecision::Here),
            (
                SessionHolding::Ended(GoneReason::Deleted),
                RoutingDecision::Refuse(Refusal::Gone(GoneReason::Deleted)),
            ),
        ] {
            let base = entry(&view, &ring, &succession);
            let context = RoutingContext { isolated: true, unknown_is_gone: true, holding, ..base };
            let birth = birth(opener);
            assert_eq!(decide(RoutingTarget::Session { birth: &birth, nonce: NONCE }, &context), expected);
        }
    }
}

#[test]
fn only_entry_node_bypasses_owner_of_external_session() {
    let (me, other) = (node("a", 2), node("b", 2));
    let view = View::new(vec![node_info("a", 2, Phase::Active), node_info("b", 2, Phase::Active)]);
    let (ring, succession) = (Ring::from_nodes(vec![me, other]), Succession::default());
    let unavailable = [me, other];
    let parked = RoutingContext {
        leased: false,
        is_external: true,
        unavailable: &unavailable,
        ..entry(&view, &ring, &succession)
    };
    for (opener, holding, expected) in [
        (me, SessionHolding::Live, RoutingDecision::Here),
        (me, SessionHolding::Unknown, RoutingDecision::StandIn(me)),
        (other, SessionHolding::Unknown, RoutingDecision::StandIn(other)),
    ] {
        let birth = Birth::new(0, opener, RouteId(1));
        let context = RoutingContext { holding, ..parked };
        assert_eq!(context.session(&birth), expected);
        for changed in [
            RoutingContext { is_external: false, ..context },
            RoutingContext { unavailable: &[], ..context },
            RoutingContext { hop: Hop::Forwarded { same_view: true }, ..context },
        ] {
            assert_ne!(changed.session(&birth), expected);
        }
    }

    let position = Position::for_session(NONCE);
    for target in [unbound_key(position), RoutingTarget::Pinned { opener: other, is_mine: true, position }] {
        assert_eq!(decide(target, &parked), RoutingDecision::Here);
    }
    assert_eq!(decide(RoutingTarget::Open { chosen: Some(other) }, &parked), RoutingDecision::Open);
}
