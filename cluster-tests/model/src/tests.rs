use super::FaultKind::{Crash, Disk, Drain, Packet, Partition, PowerCut, Vanish};
use super::Invariant::{MajorityServes, OneOwner, OneSide, OneVerdict};
use super::*;
use ringway_decisions::lease::LeaseRule;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const RULES: LeaseRules = LeaseRules::ALL;

const THREE: Bound = Bound {
    nodes: &[RULES; 3],
    newcomers: 0,
    spares: 0,
    withdraws_silent_nodes: false,
    is_formed: true,
    prelude: &[],
    kinds: &[Partition, PowerCut, Crash, Drain, Disk, Packet],
    faults: 2,
    interruptions: 1,
    lifts_assumptions: false,
};

/// Nodes 0 and 1 end node 2. Node 1 forgets that by a restart, and begins an era with node 2, so only node 0 has the verdict.
const SECOND_ERA: &[Action] = &[
    Action::Partition(0b011),
    Action::Continue,
    Action::PowerCut(1),
    Action::Start(1),
    Action::Partition(0b001),
    Action::Continue,
];

/// Node 0 is cut off. Three nodes with new names start beside it, and vanish.
const GHOSTS: &[Action] = &[
    Action::Partition(0b111_001),
    Action::Continue,
    Action::Start(3),
    Action::Start(4),
    Action::Start(5),
    Action::Continue,
    Action::Vanish(3),
    Action::Vanish(4),
    Action::Vanish(5),
    Action::Continue,
];

/// A node with a new name starts, and then an old one vanishes.
const SURGE: &[Action] = &[Action::Start(3), Action::Continue, Action::Vanish(0), Action::Continue];

/// Four nodes, of which any silent one may lose its seat. No node restarts, because a restarted node can't know of a change
/// of the seats that it has missed (docs/internals/ownership.md).
const SHRINKING: Bound =
    Bound { nodes: &[RULES; 4], withdraws_silent_nodes: true, kinds: &[Partition], ..THREE };

const SAFETY: &[Invariant] = &[OneOwner, OneVerdict, OneSide];

fn at_rest(faults: u8, kinds: &'static [FaultKind]) -> Bound {
    Bound { kinds, faults, interruptions: 0, ..THREE }
}

fn assert_holds(bound: Bound, invariants: &'static [Invariant]) {
    let report = check(bound, invariants);
    if let Some(counterexample) = report.counterexample {
        panic!("{:?} is violated:\n{}", counterexample.invariant, counterexample.story);
    }
    println!("{} states", report.states);
}

fn assert_violates(bound: Bound, invariant: &'static [Invariant; 1]) {
    let counterexample = check(bound, invariant).counterexample.expect("a schedule violates the invariant");
    println!("{}", counterexample.story);
}

/// Disables a rule at three nodes, or at the given number.
macro_rules! without {
    ($rule:ident) => {
        without!($rule, 3)
    };
    ($rule:ident, $nodes:literal) => {
        &const { [LeaseRules::without(LeaseRule::$rule); $nodes] }
    };
}

mod small_bound {
    use super::*;

    #[test]
    fn one_fault_while_forming() {
        assert_holds(Bound { is_formed: false, faults: 1, ..THREE }, Invariant::ALL);
    }

    #[test]
    fn two_faults() {
        assert_holds(Bound { kinds: &[Partition, PowerCut, Packet], ..THREE }, Invariant::ALL);
    }

    #[test]
    fn three_faults_at_rest() {
        assert_holds(at_rest(3, &[Partition, PowerCut, Drain]), Invariant::ALL);
    }

    #[test]
    fn applicants_vanish_beside_a_minority() {
        let bound = Bound { nodes: &[RULES; 6], spares: 3, prelude: GHOSTS, ..at_rest(1, &[Partition]) };
        assert_holds(bound, Invariant::ALL);
    }

    #[test]
    fn two_faults_after_a_surge() {
        let bound = Bound { nodes: &[RULES; 5], spares: 2, prelude: SURGE, ..at_rest(2, &[Vanish]) };
        assert_holds(bound, Invariant::ALL);
    }

    #[test]
    fn three_faults_in_second_era() {
        assert_holds(Bound { prelude: SECOND_ERA, ..at_rest(3, &[Partition, PowerCut]) }, Invariant::ALL);
    }
}

mod large_bound {
    use super::*;

    #[test]
    #[ignore = "takes a minute"]
    fn two_faults_while_forming() {
        assert_holds(
            Bound { is_formed: false, kinds: &[Partition, PowerCut, Crash], ..THREE },
            Invariant::ALL,
        );
    }

    #[test]
    #[ignore = "takes a minute"]
    fn two_faults_of_any_kind() {
        assert_holds(THREE, Invariant::ALL);
    }

    #[test]
    #[ignore = "takes a minute"]
    fn two_interruptions() {
        assert_holds(Bound { kinds: &[Partition, Packet], interruptions: 2, ..THREE }, Invariant::ALL);
    }

    #[test]
    #[ignore = "takes a minute"]
    fn split_cluster_agrees_again() {
        let prelude = &[Action::Crash(2), Action::Continue, Action::Crash(1), Action::Continue];
        let bound = Bound { prelude, lifts_assumptions: true, ..at_rest(4, &[Partition, PowerCut]) };
        assert_holds(bound, &[OneVerdict]);
    }

    #[test]
    #[ignore = "takes a minute"]
    fn interruption_in_second_era() {
        assert_holds(
            Bound { prelude: SECOND_ERA, kinds: &[Partition, PowerCut, Packet], ..THREE },
            Invariant::ALL,
        );
    }

    /// Which hosts are a majority depends on when the new ones have joined.
    #[test]
    #[ignore = "takes a minute"]
    fn two_new_names() {
        let bound = Bound { nodes: &[RULES; 5], newcomers: 2, ..at_rest(2, &[Partition, PowerCut]) };
        assert_holds(bound, SAFETY);
        assert_holds(Bound { faults: 1, interruptions: 1, ..bound }, SAFETY);
    }

    #[test]
    #[ignore = "takes a minute"]
    fn nodes_come_and_go() {
        let bound = Bound { nodes: &[RULES; 5], spares: 2, ..at_rest(5, &[Vanish]) };
        assert_holds(bound, Invariant::ALL);
        assert_holds(Bound { faults: 2, interruptions: 1, ..bound }, Invariant::ALL);
        assert_holds(Bound { faults: 3, kinds: &[Vanish, Partition], ..bound }, Invariant::ALL);
    }

    #[test]
    #[ignore = "takes a minute"]
    fn removals_overlap() {
        assert_holds(Bound { faults: 3, ..SHRINKING }, SAFETY);
        assert_holds(Bound { nodes: &[RULES; 5], faults: 3, interruptions: 0, ..SHRINKING }, SAFETY);
    }

    #[test]
    #[ignore = "takes a minute"]
    fn three_faults() {
        assert_holds(Bound { kinds: &[Partition, PowerCut], faults: 3, ..THREE }, Invariant::ALL);
    }

    #[test]
    #[ignore = "takes a minute"]
    fn four_faults_at_rest() {
        assert_holds(at_rest(4, &[Partition, Crash, Drain]), Invariant::ALL);
        assert_holds(at_rest(4, &[Partition, PowerCut, Disk]), Invariant::ALL);
    }

    #[test]
    #[ignore = "takes a minute"]
    fn five_faults_at_rest() {
        assert_holds(at_rest(5, &[Partition, PowerCut]), Invariant::ALL);
    }

    #[test]
    #[ignore = "takes a minute"]
    fn four_and_five_nodes() {
        let kinds = &[Partition, PowerCut];
        assert_holds(Bound { nodes: &[RULES; 4], ..at_rest(3, kinds) }, Invariant::ALL);
        assert_holds(Bound { nodes: &[RULES; 5], ..at_rest(2, kinds) }, Invariant::ALL);
        assert_holds(
            Bound { nodes: &[RULES; 5], is_formed: false, kinds, faults: 1, ..THREE },
            Invariant::ALL,
        );
    }
}

/// The checker must find each of these bugs.
mod bugs {
    use super::*;

    #[test]
    fn forming_cluster_splits_without_seats() {
        let bound = Bound {
            nodes: without!(SeatMajority),
            is_formed: false,
            kinds: &[Partition],
            faults: 1,
            ..THREE
        };
        assert_violates(bound, &[OneSide]);
    }

    #[test]
    fn majority_parks_without_seats() {
        assert_violates(
            Bound { nodes: without!(SeatMajority), ..at_rest(3, &[PowerCut]) },
            &[MajorityServes],
        );
    }

    #[test]
    fn witness_does_not_fence() {
        let bound =
            Bound { nodes: without!(AgreeingFences), kinds: &[Partition, Packet], faults: 3, ..THREE };
        assert_violates(bound, &[OneOwner]);
    }

    #[test]
    fn verdict_comes_during_lease() {
        assert_violates(
            Bound { nodes: without!(SilenceOutlastsLease), ..at_rest(1, &[Partition]) },
            &[OneOwner],
        );
    }

    #[test]
    fn clone_ends_its_original_at_once() {
        assert_violates(Bound { nodes: without!(AwaitNamesake), ..at_rest(1, &[Disk]) }, &[OneOwner]);
    }

    #[test]
    fn absent_node_keeps_its_verdicts() {
        let bound = Bound {
            nodes: without!(DiscardStaleVerdicts),
            prelude: &SECOND_ERA[..2],
            ..at_rest(4, &[Partition, PowerCut])
        };
        assert_violates(bound, &[OneOwner]);
    }

    #[test]
    fn restarted_node_votes_at_once() {
        let bound = Bound {
            nodes: without!(AwaitForeignLeases),
            prelude: SECOND_ERA,
            ..at_rest(3, &[Partition, PowerCut])
        };
        assert_violates(bound, &[OneOwner]);
    }

    #[test]
    fn applicant_is_admitted_at_once() {
        let nodes = without!(AdmitByQuorum, 5);
        assert_violates(Bound { nodes, newcomers: 2, ..at_rest(1, &[Partition]) }, &[OneSide]);
    }

    #[test]
    fn minority_takes_applications() {
        let nodes = without!(ApplyToQuorum, 6);
        assert_violates(
            Bound { nodes, spares: 3, prelude: GHOSTS, ..at_rest(1, &[Partition]) },
            &[MajorityServes],
        );
    }

    #[test]
    fn vanished_node_keeps_its_seat() {
        let nodes = without!(EndAbsentSeats, 4);
        assert_violates(
            Bound { nodes, spares: 1, prelude: SURGE, ..at_rest(1, &[Vanish]) },
            &[MajorityServes],
        );
    }

    #[test]
    #[ignore = "takes a minute"]
    fn one_node_ends_a_seat() {
        assert_violates(Bound { nodes: without!(RemoveByMajority, 4), faults: 3, ..SHRINKING }, &[OneSide]);
    }

    #[test]
    fn restarted_majority_meets_no_other_node() {
        assert_violates(Bound { lifts_assumptions: true, ..at_rest(5, &[Partition, Crash]) }, &[OneSide]);
    }
}
