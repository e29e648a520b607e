use super::*;
use proptest::prelude::*;

fn names(letters: &str) -> Vec<NodeName> {
    letters.chars().map(|letter| letter.to_string().parse().expect("a name")).collect()
}

fn empty(node: &str) -> HolderReport {
    HolderReport {
        node: names(node).remove(0),
        incarnation: None,
        may_lag: false,
        former_names: Vec::new(),
        stored: StoredMetadata::default(),
        is_damaged: false,
        is_current: false,
        is_blank: false,
        is_open: false,
        is_wanted: false,
        unsaved_ms: 0,
        awaited: Vec::new(),
        is_leaving: false,
        is_informed: false,
        complete_for: None,
        may_miss_states: false,
        is_pristine: false,
        later: None,
        is_unstored: false,
        is_unacknowledged: false,
        drained: Vec::new(),
        holder_nodes: Vec::new(),
        now_s: None,
        store_id: None,
        is_disk_down: false,
        is_sharing_history: false,
        peers: Vec::new(),
    }
}

fn copy(node: &str, seq: u64, holders: &str) -> HolderReport {
    let head = StateHead {
        version: StateVersion { history: 1, term: 1, seq },
        holders: names(holders),
        root: Some([0; 32]),
        ..StateHead::default()
    };
    HolderReport {
        stored: StoredMetadata { head: Some(head), has_data: true, ..StoredMetadata::default() },
        ..empty(node)
    }
}

#[test]
fn handover_needs_a_remaining_node_with_the_data() {
    let head = copy("a", 5, "ab").stored.head.expect("a head");
    let older = |root| {
        let mut report = copy("b", 4, "ab");
        report.stored.head.as_mut().expect("a head").root = root;
        report
    };
    let without_data = |seq, root| {
        let mut report = copy("b", seq, "ab");
        report.stored.has_data = false;
        report.stored.head.as_mut().expect("a head").root = root;
        report
    };
    for confirming in [copy("b", 5, "ab"), copy("b", 6, "b"), older(head.root), without_data(6, None)] {
        assert!(confirming.confirms_handover_of(&head), "{confirming:?}");
        assert!(!HolderReport { is_leaving: true, ..confirming }.confirms_handover_of(&head));
    }
    for other in [empty("b"), older(Some([99; 32])), without_data(6, Some([0; 32])), without_data(4, None)] {
        assert!(!other.confirms_handover_of(&head), "{other:?}");
    }
}

#[test]
fn recreated_state_waits_for_its_new_holders() {
    let mut deleted = copy("d", 5, "abd");
    deleted.stored.has_data = false;
    deleted.stored.head.as_mut().expect("a head").root = None;
    let later = copy("a", 9, "ab").stored.head.map(Box::new);
    let old = HolderReport { later, is_informed: true, ..copy("c", 1, "abc") };
    let survey = StateSurvey { reports: vec![old, deleted], silent: Vec::new() };
    assert_eq!(survey.decide(None, |_| false), StartingPoint::WaitFor(names("ab")));
}

#[test]
fn state_lacks_copies_only_if_more_can_be_made() {
    let current = |node| HolderReport { is_current: true, ..copy(node, 5, "abc") };
    let lacks = |reports: &[HolderReport], active| {
        StateSurvey { reports: reports.to_vec(), silent: Vec::new() }.lacks_copies(&names(active), |_| false)
    };
    assert!(lacks(&[current("a"), current("b")], "abc"));
    assert!(!lacks(&[current("a"), current("b")], "ab"));
    assert!(!lacks(&[current("a"), current("b"), current("c")], "abcde"));
    assert!(lacks(&[current("a"), current("b"), current("c")], "bcd"), "a is draining");
    let busy = [HolderReport { is_open: true, ..current("a") }, current("b"), current("c")];
    assert!(!lacks(&busy, "bcd") && lacks(&busy, "cde"), "a is draining, and still has a call");
    assert!(!lacks(&[copy("a", 5, "abc")], "ad"), "the state waits for b and c");
    assert!(lacks(&[copy("a", 5, "ab")], "ab"), "b has returned with an empty disk");
}

fn decide(reports: &[HolderReport], expected: &str, forgotten: &str) -> String {
    let survey = StateSurvey { reports: reports.to_vec(), silent: Vec::new() };
    match survey.decide(names(expected).first(), |name| forgotten.contains(name.as_str())) {
        StartingPoint::From { head, may_have_lost } => {
            format!("{}{}", head.map_or(0, |head| head.version.seq), if may_have_lost { " lost" } else { "" })
        }
        StartingPoint::WaitFor(nodes) => {
            format!("wait {}", nodes.iter().map(NodeName::as_str).collect::<String>())
        }
        StartingPoint::Damaged => "damaged".to_owned(),
    }
}

#[test]
fn restarted_holder_waits_for_other_holders() {
    assert_eq!(decide(&[copy("c", 5, "abc")], "", ""), "wait ab");
    assert_eq!(decide(&[copy("c", 5, "abc"), copy("b", 9, "ab")], "", ""), "wait a");
    assert_eq!(decide(&[copy("c", 5, "abc"), copy("a", 12, "a")], "", ""), "12");
    assert_eq!(decide(&[HolderReport { is_current: true, ..copy("c", 5, "abc") }], "", ""), "5");
    assert_eq!(decide(&[HolderReport { former_names: names("a"), ..copy("x", 5, "a") }], "", ""), "5");
}

#[test]
fn holder_that_may_lag_needs_a_second_one() {
    let late = || HolderReport { is_current: true, may_lag: true, ..copy("c", 5, "abc") };
    let mut refilled = copy("a", 5, "abc");
    refilled.stored.is_fill = true;
    assert_eq!(decide(&[late()], "", ""), "wait ab");
    assert_eq!(decide(&[late()], "", "ab"), "5 lost");
    assert_eq!(decide(&[late(), copy("b", 6, "abc")], "", ""), "6");
    assert_eq!(decide(&[late(), empty("a")], "", ""), "wait b");
    assert_eq!(decide(&[late(), refilled], "", ""), "wait b");
    assert_eq!(decide(&[HolderReport { stored: copy("c", 5, "ac").stored, ..late() }], "", ""), "5");
}

#[test]
fn holder_that_all_others_saw_drain_is_not_awaited() {
    let saw = |node| HolderReport { drained: names("c"), ..copy(node, 5, "abc") };
    assert_eq!(decide(&[saw("a"), saw("b")], "", ""), "5");
    assert_eq!(decide(&[saw("a"), copy("b", 5, "abc")], "", ""), "wait c");
}

#[test]
fn drained_holder_is_awaited_for_a_version_that_no_other_node_has() {
    let saw = |node, seq| HolderReport { drained: names("c"), ..copy(node, seq, "abc") };
    let behind = HolderReport { later: copy("a", 6, "abc").stored.head.map(Box::new), ..saw("b", 5) };
    assert_eq!(decide(&[saw("a", 5), behind.clone()], "", ""), "wait c");
    assert_eq!(decide(&[saw("a", 6), behind], "", ""), "6");
}

#[test]
fn forgotten_or_wiped_holder_means_possible_loss() {
    assert_eq!(decide(&[copy("b", 9, "ab")], "", "a"), "9 lost");
    assert_eq!(decide(&[copy("b", 9, "ab"), empty("a")], "", ""), "9 lost");
    assert_eq!(decide(&[empty("a")], "a", ""), "0 lost");
}

#[test]
fn known_state_does_not_start_empty() {
    assert_eq!(decide(&[empty("b")], "", ""), "0");
    assert_eq!(decide(&[empty("b")], "a", ""), "wait a");
    assert_eq!(decide(&[HolderReport { awaited: names("a"), ..empty("b") }], "", ""), "wait a");
    assert_eq!(decide(&[HolderReport { is_damaged: true, ..empty("b") }], "", ""), "damaged");
    let mut pointer = copy("d", 3, "ab");
    pointer.stored.has_data = false;
    assert_eq!(decide(&[pointer], "", ""), "wait ab");
}

#[test]
fn deletion_overrides_stale_copy() {
    let mut deleted = copy("a", 6, "a");
    deleted.stored.has_data = false;
    deleted.stored.head.as_mut().expect("a head").root = None;
    assert_eq!(decide(&[deleted, copy("b", 5, "ab")], "", ""), "0");
}

proptest! {
    /// Any nodes may stop, start or restart between two saves.
    #[test]
    fn no_owner_continues_from_a_stale_version(steps in prop::collection::vec((1u8..32, 0u8..32), 1..40)) {
        let mut nodes = ["a", "b", "c", "d", "e"].map(|name| copy(name, 1, "abc"));
        let mut acknowledged = 1;
        for (up, restarted) in steps.into_iter().chain([(31, 31)]) {
            for (index, node) in nodes.iter_mut().enumerate() {
                node.is_current &= (up & !restarted) >> index & 1 == 1;
            }
            let living: Vec<_> = (0..5).filter(|index| up >> index & 1 == 1).collect();
            let reports: Vec<_> = living.iter().map(|index| nodes[*index].clone()).collect();
            let decided = decide(&reports, "", "");
            if decided.starts_with("wait") && up != 31 {
                continue;
            }
            prop_assert_eq!(decided, acknowledged.to_string());
            acknowledged += 1;
            let holders: String = reports.iter().take(3).map(|report| report.node.as_str()).collect();
            for (rank, index) in living.into_iter().enumerate() {
                if rank < 3 {
                    nodes[index] = copy(nodes[index].node.as_str(), acknowledged, &holders);
                }
                nodes[index].is_current = rank < 3;
                nodes[index].stored.claim = Some(OwnershipClaim::of_holder(acknowledged, reports[0].node.clone()));
            }
        }
    }
}
