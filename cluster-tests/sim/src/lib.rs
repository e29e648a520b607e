//! A deterministic cluster simulator: the production state machines of [`ringway_decisions`] with simulated clients, network
//! and clock, all driven by one seed. A run, or *world*, first injects faults, then heals them and checks that the
//! cluster recovers.
//!
//! `faults` injects the faults, `network` models the links, and `checker` holds the invariants. The `vopr` binary runs
//! it.

mod checker;
mod client_port;
mod clients;
mod drain;
mod event;
mod faults;
mod gossip;
mod gossip_state;
mod large;
mod membership;
mod network;
mod owner;
mod plan;
mod process;
mod report;
mod requests;
mod rng;
mod rpc;
mod rules;
mod runs;
mod stand_in;
mod trace;
mod truth;
pub mod upstream;
mod work;
mod world;

pub use large::{ScaleReport, large};
pub use membership::{MembershipReport, membership};
pub use plan::scenario_name;
pub use report::{Counts, Report};
pub use rules::{NodeRule, Rule, Rules};
pub use runs::{BatchReport, MutationResult, mutate, run, run_many};
pub use trace::TraceMode;
pub use truth::Violation;

#[cfg(test)]
mod tests {
    use super::*;
    use ringway_decisions::lease::LeaseRule;

    /// The number of seeds run by the test; `cargo vopr --seeds 0..10000` runs more.
    const SEEDS: u64 = 60;

    /// For each rule, a seed that fails without it; found by `cargo vopr --mutations`.
    const MUTANTS: [(LeaseRule, u64); LeaseRule::ALL.len() - LEFT_TO_MODEL.len()] = [
        (LeaseRule::Lease, 2),
        (LeaseRule::AgreeingFences, 343),
        (LeaseRule::SilenceOutlastsLease, 2),
        (LeaseRule::OwnEvidence, 0),
        (LeaseRule::ObserverGrace, 3_407),
        (LeaseRule::LeaseFromSending, 7),
        (LeaseRule::AdoptAcceptedProposal, 9_833),
        (LeaseRule::KeepPromises, 41_551),
        (LeaseRule::JointChange, 29),
        (LeaseRule::LatestSet, 208),
        (LeaseRule::RecordsNeverRegress, 3),
        (LeaseRule::HandoverIsFinal, 0),
        (LeaseRule::CopiedBeforeAnswered, 127),
        (LeaseRule::EndedStaysEnded, 134),
        (LeaseRule::NeverTwice, 7),
        (LeaseRule::SignOfLife, 47),
        (LeaseRule::OutageGrace, 1_198),
        (LeaseRule::TakeoverDelay, 67),
        (LeaseRule::WitnessesSpanZones, 66),
        (LeaseRule::StandbysSpanZones, 3_305),
        (LeaseRule::ExpectedVerdicts, 310),
        (LeaseRule::SubstituteWitnesses, 7_110),
        (LeaseRule::BothDirections, 228),
        (LeaseRule::RejoinAfterAnswer, 1_268),
        (LeaseRule::SeatMajority, 19),
    ];
    /// The rules whose need the package `model` shows.
    const LEFT_TO_MODEL: [LeaseRule; 7] = [
        LeaseRule::AdmitByQuorum,
        LeaseRule::ApplyToQuorum,
        LeaseRule::EndAbsentSeats,
        LeaseRule::RemoveByMajority,
        LeaseRule::AwaitForeignLeases,
        LeaseRule::DiscardStaleVerdicts,
        LeaseRule::AwaitNamesake,
    ];
    const NODE_MUTANTS: [(NodeRule, u64); NodeRule::ALL.len()] = [
        (NodeRule::HandOverBusy, 20),
        (NodeRule::FinishAtFormerOwner, 100),
        (NodeRule::FormerOwnerIsQuiet, 30),
        (NodeRule::ChildFinishesCalls, 60),
        (NodeRule::ChildFinishesTasks, 20),
        (NodeRule::NoNewClients, 20),
        (NodeRule::ExitWhenDone, 20),
        (NodeRule::ExitAtDeadline, 30),
        (NodeRule::Relay, 62),
        (NodeRule::PortOutlastsOutage, 78),
        (NodeRule::ShedClients, 35),
        (NodeRule::WaitForPatientOwner, 2_185),
        (NodeRule::RemoteReplicas, 37),
        (NodeRule::StandIn, 29),
    ];

    /// Seeds that once exposed a bug.
    const REGRESSION_SEEDS: [u64; 28] = [
        779, 959, 2_093, 2_368, 2_543, 4_890, 6_619, 7_698, 7_712, 8_584, 9_479, 11_418, 11_769, 12_037,
        12_619, 12_915, 14_172, 20_938, 24_933, 30_166, 35_269, 38_005, 67_813, 73_023, 80_184, 81_503,
        85_470, 200_965,
    ];

    #[test]
    fn regression_seeds_pass() {
        for seed in REGRESSION_SEEDS {
            assert_eq!(run(seed, Rules::ALL, TraceMode::Silent).violation, None, "world {seed}");
        }
    }

    #[test]
    fn many_seeds_violate_no_invariant() {
        let tally = run_many(0..SEEDS, |_, _| {});
        assert_eq!(tally.failed, [], "replay with `cargo vopr SEED`");
        assert_eq!(tally.counts.worlds, SEEDS);
        assert!(tally.counts.inherited > SEEDS && tally.counts.given > SEEDS / 2, "{:?}", tally.counts);
    }

    #[test]
    fn short_run_covers_every_scenario() {
        let scenarios = |seeds| (0..seeds).map(scenario_name).collect::<std::collections::BTreeSet<_>>();
        assert_eq!(scenarios(SEEDS), scenarios(1_000));
    }

    #[test]
    fn runs_are_deterministic_per_seed() {
        for seed in [1, 2, 3] {
            let [one, again] = [(); 2].map(|()| run(seed, Rules::ALL, TraceMode::Hashed));
            assert_eq!(one, again);
        }
        let [one, other] = [1, 2].map(|seed| run(seed, Rules::ALL, TraceMode::Hashed).hash);
        assert_ne!(one, other);
    }

    #[test]
    fn lease_without_seats_violates_both_majority_invariants() {
        for (seed, invariant) in [(19, "I30"), (1_219, "I31")] {
            let report = run(seed, Rules::without(Rule::Lease(LeaseRule::SeatMajority)), TraceMode::Silent);
            assert_eq!(report.violation.map(|violation| violation.invariant), Some(invariant));
        }
    }

    #[test]
    fn disabling_any_rule_violates_an_invariant() {
        assert!(MUTANTS.iter().map(|(rule, _)| rule).chain(&LEFT_TO_MODEL).eq(&LeaseRule::ALL));
        assert_eq!(NODE_MUTANTS.map(|(rule, _)| rule), NodeRule::ALL);
        let lease = MUTANTS.map(|(rule, seed)| (Rule::Lease(rule), seed));
        let node = NODE_MUTANTS.map(|(rule, seed)| (Rule::Node(rule), seed));
        std::thread::scope(|scope| {
            for (rule, seed) in lease.into_iter().chain(node) {
                scope.spawn(move || {
                    let caught = mutate(rule, seed..seed + 1).caught;
                    assert!(caught.is_some(), "{rule:?} is not needed for seed {seed}");
                });
            }
        });
    }
}
