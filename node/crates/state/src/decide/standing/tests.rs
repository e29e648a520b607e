use super::*;
use proto::id::{Incarnation, Tag};

/// A capital letter is a draining node.
fn peer(letter: char) -> StatePeer {
    let name = letter.to_ascii_lowercase();
    let node = NodeRef { tag: Tag(name.into()), inc: Incarnation(1) };
    StatePeer {
        name: name.to_string().parse().expect("a name"),
        node,
        address: ([127, 0, 0, 1], name as u16).into(),
        zone: None,
        is_active: name == letter,
        is_draining: name != letter,
    }
}

impl Standing {
    fn see(&mut self, others: &str) {
        self.see_peers(others.chars().map(peer).collect());
    }

    fn see_peers(&mut self, others: Vec<StatePeer>) {
        let me = peer('a');
        let observation = Observation {
            me,
            others,
            is_leased: true,
            lease_lapses: 0,
            lease_rebuilds: 0,
            seeds: Seeds::Reached,
            uptime: Duration::ZERO,
        };
        self.observe(observation, |_| false, |_| SeatStatus::Unknown);
    }

    fn read_list_of(&mut self, letter: char) {
        self.record_comparison(self.tenure, peer(letter).node, None);
    }
}

#[test]
fn peer_death_before_comparison_restarts_all_comparisons() {
    let mut standing = Standing::default();
    standing.see("bc");
    standing.read_list_of('b');
    standing.see("b");
    assert!(!standing.knows_all_states());
    standing.read_list_of('b');
    standing.see("b");
    assert!(standing.knows_all_states());
}

#[test]
fn node_without_a_saved_roster_starts_as_new() {
    let saved = Roster { ended: vec![peer('a').node], ..Roster::default() };
    assert!(!Standing::new(true, &saved).has_never_joined());
    assert!(Standing::new(true, &Roster { is_blank: true, ..saved }).has_never_joined());
    assert!(Standing::new(true, &Roster::default()).has_never_joined());
}

#[test]
fn states_may_be_missing_after_nodes_are_forgotten() {
    let mut standing = Standing::default();
    standing.see("bc");
    standing.see("");
    let observation = standing.last.take().expect("an observation");
    standing.observe(observation, |_| true, |_| SeatStatus::Unknown);
    assert!(standing.knows_all_states() && standing.may_miss_states());
    standing.record_return(&peer('b').name);
    assert!(!standing.may_miss_states());

    let mut blank = Standing::default();
    let observation = Observation { seeds: Seeds::Forgotten, ..standing.last.expect("an observation") };
    blank.observe(observation, |_| false, |_| SeatStatus::Unknown);
    assert!(blank.knows_all_states() && blank.may_miss_states());
}

#[test]
fn peer_that_dies_while_joining_is_awaited() {
    let mut standing = Standing::default();
    standing.see_peers(vec![StatePeer { is_active: false, ..peer('b') }]);
    standing.see("");
    assert_eq!(standing.absent_nodes(), [peer('b').name]);
}

#[test]
fn finished_handover_counts_until_the_peer_restarts() {
    for (phases, is_drained) in [("B", true), ("bB", false)] {
        let mut standing = Standing::default();
        standing.see("B");
        standing.read_list_of('b');
        standing.record_handover(peer('b').node);
        for mut later in phases.chars().map(peer) {
            later.node.inc = Incarnation(2);
            standing.see_peers(vec![later]);
        }
        standing.see("");
        assert_eq!(standing.drained_nodes().len(), usize::from(is_drained), "{phases}");
    }
}

#[test]
fn no_node_counts_as_drained_after_an_interrupted_drain() {
    let mut standing = Standing::default();
    standing.see("Bc");
    standing.read_list_of('b');
    standing.read_list_of('c');
    standing.record_handover(peer('b').node);
    standing.see("C");
    assert_eq!(standing.drained_nodes(), [peer('b').name]);
    standing.see("");
    assert_eq!(standing.drained_nodes(), []);

    let mut restarted = Standing::new(true, &standing.to_roster());
    restarted.see("");
    assert_eq!(restarted.drained_nodes(), []);
    restarted.see("c");
    assert_eq!(restarted.drained_nodes(), [peer('b').name]);
}

#[test]
fn roster_keeps_a_departed_peer_until_pointers_are_stored() {
    let mut standing = Standing::default();
    standing.see("b");
    standing.read_list_of('b');
    standing.see("b");
    standing.see("");
    assert_eq!(standing.to_roster().peers.len(), 1);
    standing.record_pointers_stored();
    assert_eq!(standing.to_roster().peers, []);
}

#[test]
fn only_a_new_name_replaces_a_dead_node() {
    // Node `c` dies first.
    for (views, is_missed) in [
        (["bcd", "bd", "Bd", "d", "bd"].as_slice(), true),
        (&["bc", "b", "B", "", "b"], true),
        (&["bc", "b", "B", ""], false),
        (&["bc", "b", "be"], false),
        (&["bc", "b", "be", "Be", "e", "be"], false),
    ] {
        for restarts in [false, true] {
            let mut standing = Standing::default();
            for view in views {
                if restarts {
                    let stored = serde_json::to_vec(&standing.to_roster()).expect("JSON");
                    standing = Standing::new(true, &serde_json::from_slice(&stored).expect("a roster"));
                }
                standing.see(view);
            }
            let missed = Vec::from_iter(is_missed.then(|| peer('c').name));
            assert_eq!(standing.dead_nodes(), missed, "{views:?}, restarts: {restarts}");
        }
    }
}

#[test]
fn dead_node_counts_as_long_as_its_seat() {
    let mut standing = Standing::default();
    standing.see("bc");
    standing.see("b");
    for (seat, is_missed) in [(SeatStatus::Held, true), (SeatStatus::Removed, false)] {
        let last = standing.last.take().expect("an observation");
        standing.observe(Observation { others: vec![peer('b'), peer('d')], ..last }, |_| false, |_| seat);
        assert_eq!(standing.dead_nodes(), Vec::from_iter(is_missed.then(|| peer('c').name)));
    }
}

#[test]
fn roster_has_addresses_of_peers_that_have_not_left() {
    let mut standing = Standing::default();
    standing.see("bcd");
    standing.see("Bd");
    let addresses = ['c', 'd'].map(peer).map(|peer| (peer.name, peer.address));
    assert_eq!(Standing::new(true, &standing.to_roster()).to_roster().addresses, addresses);
    standing.see("D");
    assert_eq!(standing.to_roster().addresses, []);
}

#[test]
fn roster_of_0_7_0_tells_a_returning_node_from_a_new_one() {
    let stored = r#"{"members": [], "ended": [], "expected": ["c"], "drained": ["b"]}"#;
    let mut standing = Standing::new(true, &serde_json::from_str(stored).expect("a roster"));
    standing.see("b");
    assert_eq!(standing.dead_nodes(), [peer('c').name]);
}
