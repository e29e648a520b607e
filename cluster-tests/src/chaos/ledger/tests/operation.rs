//! Tests the rules for drains with long work, glitches and the loss of a zone.

use super::*;
use ringway_chaos::schedule::Glitch;

fn failed_work(sent: u64, due: u64, done: u64) -> Work {
    let (entry, failure) = ("b".to_owned(), Some("broke".to_owned()));
    Work { agent: 0, kind: "call", entry, sent: ms(sent), due: ms(due), done: ms(done), failure }
}

#[test]
fn drain_may_fail_only_work_that_outlasts_its_deadline() {
    for (upstreams, work, is_excused) in [
        (Upstreams::Http, failed_work(0, 60_000, 40_000), true),
        (Upstreams::Http, failed_work(0, 30_000, 13_000), false),
        (Upstreams::Http, failed_work(0, 37_500, 37_000), false),
        (Upstreams::Stdio, failed_work(0, 30_000, 40_000), false),
        // The work failed before the drain.
        (Upstreams::Http, failed_work(0, 60_000, 9_000), false),
        // Another node could have done this work, unless it needs the session's child.
        (Upstreams::Http, failed_work(20_000, 60_000, 40_000), false),
        (Upstreams::Stdio, failed_work(20_000, 60_000, 40_000), true),
        (Upstreams::Stdio, failed_work(41_000, 60_000, 42_000), false),
    ] {
        let mut ledger = two_sessions(upstreams);
        ledger.record_fault_start(fault(FaultKind::Restart, "a"), ms(10_000));
        ledger.record_drain(Drain { began: ms(10_000), out_of_rotation: ms(11_000), deadline: ms(40_000) });
        ledger.record_work(work.clone());
        assert_eq!((ledger.is_clean(), ledger.tally().failed()), (is_excused, 1), "{upstreams:?} {work:?}");
    }
}

#[test]
fn unplanned_fault_excuses_only_work_that_it_can_break() {
    for (kind, sent, is_excused) in [
        (FaultKind::Kill, 0, true),
        (FaultKind::Kill, 9_000, false),
        (FaultKind::Glitch(Glitch::Outage), 0, false),
        (FaultKind::Glitch(Glitch::Partial), 0, true),
        (FaultKind::Glitch(Glitch::Partial), 4_001, false),
    ] {
        let mut ledger = two_sessions(Upstreams::Http);
        ledger.record_fault_start(fault(kind, "a"), ms(1_000));
        ledger.record_healing(ms(8_000));
        ledger.record_work(failed_work(sent, 20_000, 10_000));
        assert_eq!(ledger.is_clean(), is_excused, "{kind:?} {sent}");
    }
}

#[test]
fn call_failing_during_network_outage_fails_the_run() {
    for outcome in [not_served(true), not_served(false), Outcome::Broken, Outcome::TimedOut] {
        let call = through("a", failed(1_100, CallKind::Count, outcome));
        assert!(!is_excused(FaultKind::Glitch(Glitch::Outage), 3, &call), "{call:?}");
    }
}

#[test]
fn broken_link_excuses_failures_for_three_seconds() {
    for glitch in [Glitch::Partial, Glitch::PartialOneWay] {
        let is_excused = |entry, at, outcome| {
            is_excused(FaultKind::Glitch(glitch), 3, &through(entry, failed(at, CallKind::Count, outcome)))
        };
        assert!(is_excused("a", 3_900, not_served(true)));
        assert!(!is_excused("a", 4_001, not_served(true)));
        assert!(!is_excused("c", 1_100, not_served(true)), "its links work");
        assert!(!is_excused("a", 1_100, Outcome::TimedOut), "it hung beyond those seconds");
    }
}

#[test]
fn call_stalled_by_one_broken_link_is_a_violation() {
    for (sent, done, is_clean) in [(1_100, 4_500, true), (1_100, 9_100, false), (8_900, 9_100, true)] {
        let mut ledger = two_sessions(Upstreams::Http);
        ledger.record_fault_start(fault(FaultKind::Glitch(Glitch::Partial), "a"), ms(1_000));
        ledger.record_healing(ms(9_000));
        ledger.record_call(&Call { done: ms(done), ..counted(sent, 1) });
        assert_eq!(ledger.is_clean(), is_clean, "{sent} {done}");
    }
}

#[test]
fn only_long_faults_may_lose_state_and_only_unsaved_state() {
    for (upstreams, kind, expected) in [
        (Upstreams::Stdio, FaultKind::Freeze, None),
        (Upstreams::Stdio, FaultKind::Glitch(Glitch::Pause), Some(ViolationKind::StateLost)),
        (Upstreams::Local, FaultKind::Glitch(Glitch::Flap), Some(ViolationKind::StateLost)),
        (Upstreams::Saved, FaultKind::Kill, Some(ViolationKind::Backwards)),
    ] {
        let mut ledger = two_sessions(upstreams);
        ledger.record_fault_start(fault(FaultKind::Glitch(Glitch::Cut), "c"), ms(0));
        numbers(&mut ledger, &[1, 2]);
        ledger.record_fault_start(fault(kind, "a"), ms(1_000));
        ledger.record_call(&refused(2_900));
        ledger.record_call(&served_by("b", 2, counted(3_000, 1)));
        assert_eq!(violations(&ledger), Vec::from_iter(expected), "{upstreams:?} {kind:?}");
    }
}

#[test]
fn only_a_write_at_a_silent_owner_may_wait_longer() {
    for (fault_kind, victim, kind, sent, may_wait) in [
        (FaultKind::ZoneLoss, "a", CallKind::Count, 1_100, true),
        (FaultKind::Partition, "a", CallKind::Count, 900, true),
        (FaultKind::Kill, "a", CallKind::Count, 1_100, false),
        (FaultKind::ZoneLoss, "c", CallKind::Count, 1_100, false),
        (FaultKind::ZoneLoss, "a", CallKind::Read, 1_100, false),
        (FaultKind::ZoneLoss, "a", CallKind::Count, 3_100, false),
    ] {
        let mut ledger = two_sessions(Upstreams::Saved);
        ledger.record_fault_start(fault(fault_kind, victim), ms(1_000));
        ledger.record_call(&served_by("b", 2, call(3_000, CallKind::Read, Outcome::Read)));
        let result = ledger.may_await_owner(0, kind, ms(sent));
        assert_eq!(result, may_wait, "{fault_kind:?} {victim} {kind:?} {sent}");
    }
}

#[test]
fn write_that_awaited_a_lost_zone_postpones_the_next() {
    for (read_at, outcome, written_at, is_served) in [
        (3_000, not_served(true), 21_200, true),
        (3_000, not_served(true), 24_200, false),
        (3_000, Outcome::TimedOut, 21_200, false),
        (16_000, not_served(true), 21_200, false),
    ] {
        let mut ledger = two_sessions(Upstreams::Saved);
        ledger.record_fault_start(fault(FaultKind::ZoneLoss, "a"), ms(1_000));
        ledger.record_call(&served_by("b", 2, Call { session: 1, ..counted(5_000, 1) }));
        ledger.record_call(&served_by("b", 2, call(read_at, CallKind::Read, Outcome::Read)));
        let awaited = Call { done: ms(21_100), owner: None, ..call(1_100, CallKind::Count, outcome) };
        ledger.record_call(&awaited);
        ledger.record_call(&served_by("b", 2, counted(written_at, 1)));
        ledger.record_healing(ms(25_000));
        let expected = (!is_served).then_some(ViolationKind::Unserved);
        assert_eq!(violations(&ledger), Vec::from_iter(expected), "{read_at} {awaited:?} {written_at}");
    }
}

#[test]
fn every_session_must_write_within_15_s_of_a_zone_loss() {
    for (call, is_served) in [
        (counted(15_000, 1), true),
        (counted(16_000, 1), false),
        (counted(1_100, 1), false),
        (call(15_000, CallKind::Read, Outcome::Read), false),
    ] {
        // The zone owns neither session, but may hold their witnesses or state.
        let mut ledger = two_sessions(Upstreams::Saved);
        ledger.record_fault_start(fault(FaultKind::ZoneLoss, "c"), ms(1_000));
        ledger.record_call(&Call { session: 1, ..counted(5_000, 1) });
        ledger.record_call(&call);
        ledger.record_healing(ms(17_000));
        let expected = (!is_served).then_some(ViolationKind::Unserved);
        assert_eq!(violations(&ledger), Vec::from_iter(expected), "{call:?}");
    }
}
