//! Tests each kind of violation, along with similar observations that are allowed.

use std::time::Duration;

use super::impact::SessionRecovery;
use super::*;
use ringway_chaos::schedule::{FaultKind, UpstreamFault};

mod operation;

fn ms(ms: u64) -> RunTime {
    Duration::from_millis(ms)
}

/// Returns a ledger with sessions 0 and 1, both owned by `a` in epoch 1.
fn two_sessions(upstreams: Upstreams) -> Ledger {
    let mut ledger = Ledger::new(upstreams, 3);
    for _ in 0..2 {
        let session = ledger.add_session();
        ledger.record_owner(&ownership(session, "a", 1, 0));
    }
    ledger
}

fn ownership(session: SessionNo, owner: &str, epoch: u64, at: u64) -> Ownership {
    let sent = ms(at);
    let done = ms(at + 1);
    Ownership { session, owner: owner.to_owned(), epoch: Some(epoch), sent, done, has_served: false }
}

/// Returns a call of session 0 through `b`, served by `a` after 10 ms.
fn call(at: u64, kind: CallKind, outcome: Outcome) -> Call {
    Call {
        session: 0,
        kind,
        entry: "b".to_owned(),
        sent: ms(at),
        done: ms(at + 10),
        outcome,
        owner: Some("a".to_owned()),
        epoch: None,
    }
}

fn counted(at: u64, number: u64) -> Call {
    call(at, CallKind::Count, Outcome::Counted(number))
}

fn refused(at: u64) -> Call {
    call(at, CallKind::Count, Outcome::Refused)
}

fn served_by(owner: &str, epoch: u64, call: Call) -> Call {
    Call { owner: Some(owner.to_owned()), epoch: Some(epoch), ..call }
}

fn not_served(may_have_run: bool) -> Outcome {
    Outcome::NotServed { reason: "owner_lost".to_owned(), may_have_run }
}

fn numbers(ledger: &mut Ledger, numbers: &[u64]) {
    for (at, number) in (1..).zip(numbers) {
        ledger.record_call(&counted(at * 100, *number));
    }
}

fn violations(ledger: &Ledger) -> Vec<ViolationKind> {
    ledger.findings().into_iter().map(|finding| finding.kind).collect()
}

fn fault(kind: FaultKind, node: &str) -> Fault {
    Fault { kind, nodes: vec![node.to_owned()] }
}

#[test]
fn consecutive_counter_values_pass() {
    let mut ledger = two_sessions(Upstreams::Http);
    numbers(&mut ledger, &[1, 2, 3]);
    assert!(ledger.is_clean());
    assert_eq!((ledger.tally().ok, ledger.tally().failed()), (3, 0));
}

#[test]
fn repeated_counter_value_is_reported_once() {
    let mut ledger = two_sessions(Upstreams::Http);
    numbers(&mut ledger, &[1, 2, 2, 3]);
    assert_eq!(violations(&ledger), [ViolationKind::Repeated]);
    assert!(!ledger.is_clean());
}

#[test]
fn decreasing_counter_is_a_violation() {
    let mut ledger = two_sessions(Upstreams::Http);
    numbers(&mut ledger, &[1, 2, 3, 1, 2]);
    assert_eq!(violations(&ledger), [ViolationKind::Backwards]);
}

#[test]
fn counter_may_skip_only_after_call_with_unknown_outcome() {
    let mut ledger = two_sessions(Upstreams::Http);
    numbers(&mut ledger, &[1, 3]);
    assert_eq!(violations(&ledger), [ViolationKind::Skipped]);

    for (outcome, is_unknown) in [
        (not_served(true), true),
        (Outcome::TimedOut, true),
        (Outcome::Broken, true),
        (not_served(false), false),
        (Outcome::NotFound, false),
    ] {
        let mut ledger = two_sessions(Upstreams::Http);
        ledger.record_call(&call(50, CallKind::Count, outcome.clone()));
        // The call may run late, so its number may go missing later.
        numbers(&mut ledger, &[1, 2, 4]);
        assert_eq!(ledger.findings().is_empty(), is_unknown, "{outcome:?}");
        ledger.record_call(&counted(900, 6));
        assert_eq!(violations(&ledger).last(), Some(&ViolationKind::Skipped), "one call explains one number");
    }
}

#[test]
fn counter_gap_after_failed_read_is_a_violation() {
    let mut ledger = two_sessions(Upstreams::Http);
    ledger.record_call(&call(50, CallKind::Read, Outcome::TimedOut));
    numbers(&mut ledger, &[1, 3]);
    assert_eq!(violations(&ledger), [ViolationKind::Skipped]);
}

#[test]
fn response_from_other_upstream_session_is_a_violation() {
    let mut ledger = two_sessions(Upstreams::Http);
    let named = |name: &str| call(1, CallKind::WhoAmI, Outcome::Named(name.to_owned()));
    ledger.record_call(&named("7:1"));
    ledger.record_call(&Call { session: 1, ..named("7:2") });
    ledger.record_call(&named("7:1"));
    assert!(ledger.is_clean());
    ledger.record_call(&named("7:2"));
    assert_eq!(violations(&ledger), [ViolationKind::OtherSession]);
    // An unknown upstream session is a violation too.
    ledger.record_call(&Call { session: 1, ..named("7:3") });
    assert_eq!(violations(&ledger), [ViolationKind::OtherSession, ViolationKind::OtherSession]);
}

#[test]
fn two_owners_in_one_epoch_are_a_violation() {
    let mut ledger = two_sessions(Upstreams::Http);
    ledger.record_call(&served_by("b", 1, counted(100, 1)));
    assert_eq!(violations(&ledger), [ViolationKind::TwoOwners]);

    let mut ledger = two_sessions(Upstreams::Http);
    ledger.record_call(&served_by("b", 2, counted(100, 1)));
    ledger.record_owner(&ownership(0, "b", 2, 200));
    assert!(ledger.is_clean());
    ledger.record_owner(&ownership(0, "c", 2, 300));
    assert_eq!(violations(&ledger), [ViolationKind::TwoOwners]);
}

#[test]
fn serving_in_superseded_epoch_is_a_violation() {
    let mut ledger = two_sessions(Upstreams::Http);
    ledger.record_call(&served_by("b", 2, counted(100, 1)));
    // Allowed: a call sent before the new epoch was known, and a stale lookup at a partitioned node.
    ledger.record_call(&served_by("a", 1, call(105, CallKind::Read, Outcome::Read)));
    ledger.record_owner(&ownership(0, "a", 1, 200));
    assert!(ledger.is_clean());
    ledger.record_call(&served_by("a", 1, counted(200, 2)));
    assert_eq!(violations(&ledger), [ViolationKind::TwoOwners]);
}

#[test]
fn new_owner_without_epoch_triggers_lookup() {
    let mut ledger = two_sessions(Upstreams::Http);
    assert_eq!(ledger.record_call(&counted(100, 1)), FollowUp::Nothing);
    let elsewhere = Call { owner: Some("b".to_owned()), ..counted(200, 2) };
    assert_eq!(ledger.record_call(&elsewhere), FollowUp::LookUp);
    ledger.record_owner(&ownership(0, "b", 1, 300));
    assert_eq!(violations(&ledger), [ViolationKind::TwoOwners]);
}

#[test]
fn local_upstream_may_restart_only_in_later_epoch() {
    let mut ledger = two_sessions(Upstreams::Local);
    numbers(&mut ledger, &[1, 2, 3]);
    ledger.record_call(&refused(400));
    assert_eq!(ledger.record_call(&served_by("b", 2, counted(500, 1))), FollowUp::Nothing);
    assert_eq!(ledger.record_call(&served_by("b", 2, counted(600, 2))), FollowUp::Nothing);
    assert!(ledger.is_clean());
    ledger.record_call(&refused(650));
    ledger.record_call(&served_by("b", 2, counted(700, 1)));
    assert_eq!(violations(&ledger), [ViolationKind::Backwards]);

    let mut ledger = two_sessions(Upstreams::Http);
    numbers(&mut ledger, &[1, 2, 3]);
    ledger.record_call(&served_by("b", 2, counted(500, 1)));
    assert_eq!(violations(&ledger), [ViolationKind::Backwards], "an upstream that lives on has lost nothing");
}

#[test]
fn counter_may_restart_only_after_a_refusal() {
    for (outcome, expected) in [
        (Outcome::Refused, &[][..]),
        (Outcome::Broken, &[]),
        (not_served(true), &[ViolationKind::SilentReset]),
    ] {
        let mut ledger = two_sessions(Upstreams::Local);
        numbers(&mut ledger, &[1, 2, 3]);
        ledger.record_call(&call(400, CallKind::Count, outcome.clone()));
        ledger.record_call(&served_by("b", 2, counted(500, 1)));
        assert_eq!(violations(&ledger), expected, "{outcome:?}");
    }
}

#[test]
fn refusal_for_a_surviving_server_is_a_violation() {
    let mut ledger = two_sessions(Upstreams::Http);
    ledger.record_call(&refused(100));
    assert_eq!(violations(&ledger), [ViolationKind::NeedlessRefusal]);
    assert_eq!((ledger.tally().told, ledger.tally().failed()), (1, 0));
}

#[test]
fn restart_is_excused_once_lookup_shows_later_epoch() {
    let mut ledger = two_sessions(Upstreams::Local);
    numbers(&mut ledger, &[1, 2, 3]);
    ledger.record_call(&refused(400));
    assert_eq!(ledger.record_call(&counted(500, 1)), FollowUp::LookUp);
    assert_eq!(violations(&ledger), [ViolationKind::Backwards]);
    ledger.record_owner(&ownership(0, "b", 2, 600));
    assert!(ledger.is_clean());
}

#[test]
fn new_upstream_session_and_counter_reset_are_one_restart() {
    let named = |name: &str| served_by("b", 2, call(550, CallKind::WhoAmI, Outcome::Named(name.to_owned())));
    for name_first in [true, false] {
        let mut ledger = two_sessions(Upstreams::Local);
        ledger.record_call(&call(1, CallKind::WhoAmI, Outcome::Named("7:1".to_owned())));
        numbers(&mut ledger, &[1, 2, 3]);
        ledger.record_call(&refused(400));
        let restart = served_by("b", 2, counted(500, 1));
        let seen = if name_first { [named("8:1"), restart] } else { [restart, named("8:1")] };
        for call in &seen {
            ledger.record_call(call);
        }
        assert!(ledger.is_clean(), "{:?}", ledger.findings());
    }
}

#[test]
fn upstream_change_before_first_count_is_allowed() {
    let named = |at, name: &str| call(at, CallKind::WhoAmI, Outcome::Named(name.to_owned()));
    let mut ledger = two_sessions(Upstreams::Local);
    ledger.record_call(&named(1, "7:1"));
    ledger.record_call(&served_by("b", 2, counted(100, 1)));
    ledger.record_call(&served_by("b", 2, counted(200, 2)));
    ledger.record_call(&served_by("b", 2, named(300, "8:1")));
    ledger.record_call(&served_by("b", 2, counted(400, 3)));
    assert!(ledger.is_clean(), "{:?}", ledger.findings());
    ledger.record_call(&served_by("b", 2, counted(500, 5)));
    assert_eq!(violations(&ledger), [ViolationKind::Skipped]);
}

#[test]
fn takeover_lasts_until_another_node_serves_session() {
    let mut ledger = two_sessions(Upstreams::Http);
    ledger.record_fault_start(fault(FaultKind::Partition, "a"), ms(1_000));
    assert_eq!(ledger.waiting(RecoveryGoal::Takeover), [0, 1]);
    // A call does not show a takeover if it was sent before the fault, or went through or was served by the partitioned node.
    ledger.record_call(&served_by("b", 2, counted(995, 1)));
    ledger.record_call(&Call { entry: "a".to_owned(), ..counted(1_100, 2) });
    ledger.record_call(&counted(1_100, 3));
    assert_eq!(ledger.waiting(RecoveryGoal::Takeover), [0, 1]);
    ledger.record_call(&served_by("b", 2, counted(2_500, 4)));
    assert_eq!(ledger.waiting(RecoveryGoal::Takeover), [1]);
    let served = SessionRecovery { after: ms(1_510), by_other: true };
    assert_eq!(ledger.impacts()[0].takeovers[&0], Some(served));
    ledger.mark_lost(1, "gone".to_owned());
    assert_eq!(ledger.waiting(RecoveryGoal::Takeover), [0; 0], "nobody waits for what is lost");
    ledger.record_healing(ms(5_000));
    assert_eq!(ledger.waiting(RecoveryGoal::Service), [0]);
    ledger.record_call(&served_by("b", 2, counted(5_100, 5)));
    assert_eq!(ledger.impacts()[0].after_healing[&0], Some(ms(110)));
}

#[test]
fn serving_again_after_healing_is_not_a_takeover() {
    let mut ledger = two_sessions(Upstreams::Http);
    ledger.record_fault_start(fault(FaultKind::Freeze, "a"), ms(1_000));
    ledger.record_call(&counted(2_000, 1));
    assert_eq!(ledger.impacts()[0].takeovers[&0], None, "sent while it stood still");
    ledger.record_healing(ms(5_000));
    ledger.record_call(&counted(5_000, 2));
    let served = SessionRecovery { after: ms(4_010), by_other: false };
    assert_eq!(ledger.impacts()[0].takeovers[&0], Some(served));
}

/// Returns whether a fault on `a` starting at 1 s, in a cluster of `nodes`, excuses the failed call.
fn is_excused(kind: FaultKind, nodes: usize, call: &Call) -> bool {
    let mut ledger = Ledger { nodes, ..two_sessions(Upstreams::Http) };
    ledger.record_fault_start(fault(kind, "a"), ms(1_000));
    ledger.record_call(call);
    assert_eq!(ledger.tally().failed(), 1);
    assert_eq!(ledger.is_clean(), ledger.tally().failures.is_empty());
    ledger.is_clean()
}

fn failed(at: u64, asked: CallKind, outcome: Outcome) -> Call {
    Call { owner: None, ..call(at, asked, outcome) }
}

fn through(entry: &str, call: Call) -> Call {
    Call { entry: entry.to_owned(), ..call }
}

#[test]
fn kill_excuses_only_in_flight_calls_that_may_have_run() {
    let is_excused = |call| is_excused(FaultKind::Kill, 3, &call);
    assert!(is_excused(failed(995, CallKind::Count, not_served(true))));
    assert!(!is_excused(failed(995, CallKind::Count, not_served(false))), "it could be sent again");
    assert!(!is_excused(failed(995, CallKind::Read, not_served(true))), "so could this");
    assert!(!is_excused(failed(900, CallKind::Count, not_served(true))), "it failed before");
    for silence in [Outcome::Broken, Outcome::TimedOut, Outcome::Unexpected("HTTP 502".to_owned())] {
        assert!(!is_excused(failed(995, CallKind::Count, silence)), "its client is at a node that lives");
    }
    let other_sessions_call = Call { session: 1, ..failed(995, CallKind::Count, not_served(true)) };
    let mut ledger = two_sessions(Upstreams::Http);
    ledger.record_owner(&ownership(1, "c", 2, 10));
    ledger.record_fault_start(fault(FaultKind::Kill, "a"), ms(1_000));
    ledger.record_call(&other_sessions_call);
    assert_eq!(ledger.tally().failures.len(), 1, "its owner lives");
}

#[test]
fn calls_through_affected_node_may_fail_until_healed() {
    for kind in [FaultKind::Kill, FaultKind::Freeze, FaultKind::Partition, FaultKind::OneWay] {
        for outcome in [Outcome::TimedOut, Outcome::Broken, not_served(false)] {
            assert!(is_excused(kind, 3, &through("a", failed(1_100, CallKind::Read, outcome))), "{kind:?}");
        }
        let gone = through("a", failed(1_100, CallKind::Read, Outcome::NotFound));
        assert!(!is_excused(kind, 3, &gone), "its client would give up a session that lives");
    }
    let mut ledger = two_sessions(Upstreams::Http);
    ledger.record_fault_start(fault(FaultKind::Freeze, "a"), ms(1_000));
    ledger.record_healing(ms(5_000));
    ledger.record_call(&through("a", failed(5_001, CallKind::Read, Outcome::TimedOut)));
    assert_eq!(ledger.tally().failures.len(), 1);
}

#[test]
fn even_split_excuses_failures_on_both_sides() {
    let through_the_other = failed(1_100, CallKind::Read, not_served(false));
    assert!(is_excused(FaultKind::Partition, 2, &through_the_other));
    assert!(!is_excused(FaultKind::Partition, 3, &through_the_other));
    assert!(!is_excused(FaultKind::Kill, 2, &through_the_other), "a death is proved");
}

#[test]
fn graceful_and_load_faults_excuse_no_failure() {
    use FaultKind::{Busy, Drain, Loss, Restart, Rollout};
    for kind in [Drain, Restart, Rollout, Loss, Busy] {
        for entry in ["a", "b"] {
            for outcome in [not_served(true), not_served(false), Outcome::Broken, Outcome::TimedOut] {
                let call = through(entry, failed(995, CallKind::Count, outcome));
                assert!(!is_excused(kind, 3, &call), "{kind:?}: {call:?}");
            }
        }
    }
    let mut ledger = two_sessions(Upstreams::Http);
    ledger.record_call(&failed(100, CallKind::Read, not_served(false)));
    assert!(!ledger.is_clean(), "nothing has happened at all");
}

#[test]
fn failure_records_time_nodes_reason_and_fault() {
    let mut ledger = two_sessions(Upstreams::Http);
    ledger.record_fault_start(fault(FaultKind::Drain, "a"), ms(1_000));
    ledger.record_healing(ms(4_000));
    ledger.record_recovery(ms(5_000));
    let late = Call { done: ms(14_900), ..failed(4_900, CallKind::Read, not_served(false)) };
    ledger.record_call(&late);
    ledger.record_fault_start(fault(FaultKind::Kill, "c"), ms(20_000));
    let failure = Failure {
        sent: ms(4_900),
        took: ms(10_000),
        session: 0,
        entry: "b".to_owned(),
        owner: Some("a".to_owned()),
        fault: Some("drain a".to_owned()),
        reason: "-31001 owner_lost, has not run".to_owned(),
    };
    assert_eq!(ledger.tally().failures, [failure]);
    let noticed = ClientStats { calls: 1, failed: 1, slowest: ms(10_000), streams: 0 };
    assert_eq!(ledger.impacts()[0].noticed, noticed);
    assert_eq!(ledger.impacts()[1].noticed, ClientStats::default());
}

#[test]
fn unclean_node_exit_fails_the_run() {
    let mut ledger = two_sessions(Upstreams::Http);
    ledger.record_fault_start(fault(FaultKind::Restart, "a"), ms(1_000));
    assert!(ledger.is_clean());
    ledger.record_fault_error("a left with signal: 9".to_owned());
    assert!(!ledger.is_clean());
}

#[test]
fn takeover_under_cpu_load_is_counted_as_unnecessary() {
    let mut ledger = two_sessions(Upstreams::Http);
    ledger.record_fault_start(Fault { kind: FaultKind::Busy, nodes: Vec::new() }, ms(1_000));
    ledger.record_call(&served_by("b", 2, counted(1_100, 1)));
    ledger.record_recovery(ms(2_000));
    ledger.record_call(&served_by("c", 3, counted(2_100, 2)));
    assert_eq!(ledger.impacts()[0].needless.len(), 1);
    assert!(ledger.is_clean());
    ledger.record_fault_start(Fault { kind: FaultKind::Rollout, nodes: Vec::new() }, ms(3_000));
    ledger.record_call(&served_by("b", 4, counted(3_100, 3)));
    assert_eq!(ledger.impacts()[1].needless.len(), 0, "a rollout moves every session");
}

#[test]
fn lost_session_fails_run_unless_regained() {
    let mut ledger = two_sessions(Upstreams::Http);
    ledger.mark_lost(1, "-31001 owner_lost".to_owned());
    assert_eq!(ledger.losses().collect::<Vec<_>>(), [(1, "-31001 owner_lost")]);
    assert!(!ledger.is_clean());
    ledger.mark_regained(1);
    assert!(ledger.is_clean());
}

#[test]
fn state_may_be_lost_once_when_its_server_is_killed() {
    for (killed, counts, is_clean) in
        [(71, [1, 2, 1, 2], true), (7, [1, 2, 1, 2], false), (71, [1, 2, 1, 1], false)]
    {
        let mut ledger = two_sessions(Upstreams::Http);
        ledger.record_call(&call(0, CallKind::WhoAmI, Outcome::Named("71:1".to_owned())));
        ledger.expect_server_kill(killed);
        numbers(&mut ledger, &counts[..2]);
        ledger.record_call(&refused(250));
        numbers(&mut ledger, &counts[2..]);
        assert_eq!(ledger.is_clean(), is_clean, "{killed}, {counts:?}");
    }
}

#[test]
fn upstream_faults_excuse_only_documented_errors() {
    for (fault, outcome, is_clean) in [
        (UpstreamFault::BalancerRestart, not_served(true), true),
        (UpstreamFault::BalancerRestart, Outcome::NotFound, false),
        (UpstreamFault::ReplicaKill, Outcome::BadGateway, true),
        (UpstreamFault::ConfigReload, not_served(false), false),
    ] {
        let mut ledger = two_sessions(Upstreams::Http);
        ledger.record_fault_start(Fault { kind: FaultKind::Upstream(fault), nodes: Vec::new() }, ms(0));
        ledger.record_call(&call(100, CallKind::Count, outcome));
        assert_eq!(ledger.is_clean(), is_clean, "{fault:?}");
    }
}
