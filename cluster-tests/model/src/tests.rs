use super::FaultKind::{Crash, Disk, Drain, Packet, Partition, PowerCut};
use super::*;
use ringway_decisions::lease::LeaseRule;

const THREE: Bound = Bound {
    nodes: &[LeaseRules::ALL; 3],
    is_formed: true,
    kinds: &[Partition, PowerCut, Crash, Drain, Disk, Packet],
    faults: 2,
    interruptions: 1,
    lifts_assumptions: false,
};

fn assert_violates(bound: Bound, invariant: &'static [Invariant; 1]) {
    let report = check(bound, invariant);
    let counterexample = report.counterexample.expect("a schedule violates the invariant");
    println!("{:?} after {} states:\n{}", counterexample.invariant, report.states, counterexample.story);
}

#[test]
fn finds_split_of_forming_cluster() {
    assert_violates(
        Bound { is_formed: false, kinds: &[Partition], faults: 1, ..THREE },
        &[Invariant::OneSide],
    );
}

#[test]
fn finds_parked_majority() {
    let bound = Bound { kinds: &[PowerCut], faults: 3, interruptions: 0, ..THREE };
    assert_violates(bound, &[Invariant::MajorityServes]);
}

#[test]
fn finds_witness_that_does_not_fence() {
    const NODES: [LeaseRules; 3] = [LeaseRules::without(LeaseRule::AgreeingFences); 3];
    assert_violates(
        Bound { nodes: &NODES, kinds: &[Partition, Packet], faults: 3, ..THREE },
        &[Invariant::OneOwner],
    );
}

#[test]
fn finds_verdict_during_lease() {
    const NODES: [LeaseRules; 3] = [LeaseRules::without(LeaseRule::SilenceOutlastsLease); 3];
    assert_violates(Bound { nodes: &NODES, kinds: &[Partition], faults: 1, ..THREE }, &[Invariant::OneOwner]);
}

#[test]
fn finds_witnesses_that_change_in_one_step() {
    const NODES: [LeaseRules; 3] = [LeaseRules::without(LeaseRule::JointChange); 3];
    assert_violates(Bound { nodes: &NODES, kinds: &[Partition], ..THREE }, &[Invariant::OneOwner]);
}
