//! Each kind of violation, together with similar observations that are none.

use std::time::Duration;

use super::super::schedule::{FaultKind, UpstreamFault};
use super::impact::Served;
use super::*;

fn ms(ms: u64) -> At {
    Duration::from_millis(ms)
}

/// A ledger with sessions 0 and 1, both looked up as `a`'s under epoch 1.
fn two_sessions(upstreams: Upstreams) -> Ledger {
    let mut ledger = Ledger::new(upstreams, 3);
    for _ in 0..2 {
        let session = ledger.opened();
        ledger.owned(&ownership(session, "a", 1, 0));
    }
    ledger
}

fn ownership(session: SessionNo, owner: &str, epoch: u64, at: u64) -> Ownership {
    let (sent, done) = (ms(at), ms(at + 1));
    Ownership { session, owner: owner.to_owned(), epoch: Some(epoch), sent, done, has_served: false }
}

/// A call of session 0 through `b`, answered by `a` after 10 ms.
fn call(at: u64, asked: Asked, outcome: Outcome) -> Call {
    Call {
        session: 0,
        asked,
        entry: "b".to_owned(),
        sent: ms(at),
        done: ms(at + 10),
        outcome,
        owner: Some("a".to_owned()),
        epoch: None,
    }
}

fn counted(at: u64, number: u64) -> Call {
    call(at, Asked::Count, Outcome::Counted(number))
}

fn by(owner: &str, epoch: u64, call: Call) -> Call {
    Call { owner: Some(owner.to_owned()), epoch: Some(epoch), ..call }
}

fn honest(may_have_run: bool) -> Outcome {
    Outcome::Honest { reason: "owner_lost".to_owned(), may_have_run }
}

fn numbers(ledger: &mut Ledger, numbers: &[u64]) {
    for (at, number) in (1..).zip(numbers) {
        ledger.called(&counted(at * 100, *number));
    }
}

fn wrongs(ledger: &Ledger) -> Vec<Wrong> {
    ledger.findings().into_iter().map(|finding| finding.wrong).collect()
}

fn fault(kind: FaultKind, node: &str) -> Fault {
    Fault { kind, nodes: vec![node.to_owned()] }
}

#[test]
fn numbers_that_follow_each_other_are_right() {
    let mut ledger = two_sessions(Upstreams::Http);
    numbers(&mut ledger, &[1, 2, 3]);
    assert!(ledger.is_clean());
    assert_eq!((ledger.tally().ok, ledger.tally().failed()), (3, 0));
}

#[test]
fn a_number_given_twice_is_wrong_once() {
    let mut ledger = two_sessions(Upstreams::Http);
    numbers(&mut ledger, &[1, 2, 2, 3]);
    assert_eq!(wrongs(&ledger), [Wrong::Repeated]);
    assert!(!ledger.is_clean());
}

#[test]
fn a_number_that_goes_backwards_is_wrong() {
    let mut ledger = two_sessions(Upstreams::Http);
    numbers(&mut ledger, &[1, 2, 3, 1, 2]);
    assert_eq!(wrongs(&ledger), [Wrong::Backwards]);
}

#[test]
fn a_number_left_out_needs_a_call_of_unknown_outcome() {
    let mut ledger = two_sessions(Upstreams::Http);
    numbers(&mut ledger, &[1, 3]);
    assert_eq!(wrongs(&ledger), [Wrong::Skipped]);

    for (outcome, is_unknown) in [
        (honest(true), true),
        (Outcome::TimedOut, true),
        (Outcome::Broken, true),
        (honest(false), false),
        (Outcome::NotFound, false),
    ] {
        let mut ledger = two_sessions(Upstreams::Http);
        ledger.called(&call(50, Asked::Count, outcome.clone()));
        // The call may run late: then its number is missing later.
        numbers(&mut ledger, &[1, 2, 4]);
        assert_eq!(ledger.findings().is_empty(), is_unknown, "{outcome:?}");
        ledger.called(&counted(900, 6));
        assert_eq!(wrongs(&ledger).last(), Some(&Wrong::Skipped), "one call explains one number");
    }
}

#[test]
fn a_read_of_unknown_outcome_explains_no_number() {
    let mut ledger = two_sessions(Upstreams::Http);
    ledger.called(&call(50, Asked::Read, Outcome::TimedOut));
    numbers(&mut ledger, &[1, 3]);
    assert_eq!(wrongs(&ledger), [Wrong::Skipped]);
}

#[test]
fn the_upstream_session_of_another_session_may_not_answer() {
    let mut ledger = two_sessions(Upstreams::Http);
    let named = |name: &str| call(1, Asked::WhoAmI, Outcome::Named(name.to_owned()));
    ledger.called(&named("7:1"));
    ledger.called(&Call { session: 1, ..named("7:2") });
    ledger.called(&named("7:1"));
    assert!(ledger.is_clean());
    ledger.called(&named("7:2"));
    assert_eq!(wrongs(&ledger), [Wrong::OtherSession]);
    // Nor a session that nobody has.
    ledger.called(&Call { session: 1, ..named("7:3") });
    assert_eq!(wrongs(&ledger), [Wrong::OtherSession, Wrong::OtherSession]);
}

#[test]
fn one_epoch_has_one_owner() {
    let mut ledger = two_sessions(Upstreams::Http);
    ledger.called(&by("b", 1, counted(100, 1)));
    assert_eq!(wrongs(&ledger), [Wrong::TwoOwners]);

    let mut ledger = two_sessions(Upstreams::Http);
    ledger.called(&by("b", 2, counted(100, 1)));
    ledger.owned(&ownership(0, "b", 2, 200));
    assert!(ledger.is_clean());
    ledger.owned(&ownership(0, "c", 2, 300));
    assert_eq!(wrongs(&ledger), [Wrong::TwoOwners]);
}

#[test]
fn an_owner_that_goes_on_after_it_was_superseded_is_one_too_many() {
    let mut ledger = two_sessions(Upstreams::Http);
    ledger.called(&by("b", 2, counted(100, 1)));
    // It has been asked before a client knew better; and a node that is cut off can't know better.
    ledger.called(&by("a", 1, call(105, Asked::Read, Outcome::Read)));
    ledger.owned(&ownership(0, "a", 1, 200));
    assert!(ledger.is_clean());
    ledger.called(&by("a", 1, counted(200, 2)));
    assert_eq!(wrongs(&ledger), [Wrong::TwoOwners]);
}

#[test]
fn an_answer_from_elsewhere_without_its_epoch_is_looked_up() {
    let mut ledger = two_sessions(Upstreams::Http);
    assert_eq!(ledger.called(&counted(100, 1)), Next::Nothing);
    let elsewhere = Call { owner: Some("b".to_owned()), ..counted(200, 2) };
    assert_eq!(ledger.called(&elsewhere), Next::LookUp);
    ledger.owned(&ownership(0, "b", 1, 300));
    assert_eq!(wrongs(&ledger), [Wrong::TwoOwners]);
}

#[test]
fn a_local_upstream_begins_again_only_under_a_later_epoch() {
    let mut ledger = two_sessions(Upstreams::Local);
    numbers(&mut ledger, &[1, 2, 3]);
    assert_eq!(ledger.called(&by("b", 2, counted(500, 1))), Next::Nothing);
    assert_eq!(ledger.called(&by("b", 2, counted(600, 2))), Next::Nothing);
    assert!(ledger.is_clean());
    ledger.called(&by("b", 2, counted(700, 1)));
    assert_eq!(wrongs(&ledger), [Wrong::Backwards]);

    let mut ledger = two_sessions(Upstreams::Http);
    numbers(&mut ledger, &[1, 2, 3]);
    ledger.called(&by("b", 2, counted(500, 1)));
    assert_eq!(wrongs(&ledger), [Wrong::Backwards], "an upstream that lives on has lost nothing");
}

#[test]
fn what_a_later_epoch_would_excuse_waits_for_a_look_up() {
    let mut ledger = two_sessions(Upstreams::Local);
    numbers(&mut ledger, &[1, 2, 3]);
    assert_eq!(ledger.called(&counted(500, 1)), Next::LookUp);
    assert_eq!(wrongs(&ledger), [Wrong::Backwards]);
    ledger.owned(&ownership(0, "b", 2, 600));
    assert!(ledger.is_clean());
}

#[test]
fn a_fresh_local_upstream_is_one_event_however_it_shows() {
    let named = |name: &str| by("b", 2, call(550, Asked::WhoAmI, Outcome::Named(name.to_owned())));
    for name_first in [true, false] {
        let mut ledger = two_sessions(Upstreams::Local);
        ledger.called(&call(1, Asked::WhoAmI, Outcome::Named("7:1".to_owned())));
        numbers(&mut ledger, &[1, 2, 3]);
        let restart = by("b", 2, counted(500, 1));
        let seen = if name_first { [named("8:1"), restart] } else { [restart, named("8:1")] };
        for call in &seen {
            ledger.called(call);
        }
        assert!(ledger.is_clean(), "{:?}", ledger.findings());
    }
}

#[test]
fn a_fresh_local_upstream_may_go_on_where_the_old_one_had_not_begun() {
    let named = |at, name: &str| call(at, Asked::WhoAmI, Outcome::Named(name.to_owned()));
    let mut ledger = two_sessions(Upstreams::Local);
    ledger.called(&named(1, "7:1"));
    ledger.called(&by("b", 2, counted(100, 1)));
    ledger.called(&by("b", 2, counted(200, 2)));
    ledger.called(&by("b", 2, named(300, "8:1")));
    ledger.called(&by("b", 2, counted(400, 3)));
    assert!(ledger.is_clean(), "{:?}", ledger.findings());
    ledger.called(&by("b", 2, counted(500, 5)));
    assert_eq!(wrongs(&ledger), [Wrong::Skipped]);
}

#[test]
fn a_takeover_lasts_until_another_node_serves_the_session() {
    let mut ledger = two_sessions(Upstreams::Http);
    ledger.begun(fault(FaultKind::Partition, "a"), ms(1_000));
    assert_eq!(ledger.waiting(Wait::Takeover), [0, 1]);
    // Sent before the fault, sent to the node that is cut off, or answered by it: none of these is a
    // takeover.
    ledger.called(&by("b", 2, counted(995, 1)));
    ledger.called(&Call { entry: "a".to_owned(), ..counted(1_100, 2) });
    ledger.called(&counted(1_100, 3));
    assert_eq!(ledger.waiting(Wait::Takeover), [0, 1]);
    ledger.called(&by("b", 2, counted(2_500, 4)));
    assert_eq!(ledger.waiting(Wait::Takeover), [1]);
    let served = Served { after: ms(1_510), by_other: true };
    assert_eq!(ledger.impacts()[0].takeovers[&0], Some(served));
    ledger.lost(1, "gone".to_owned());
    assert_eq!(ledger.waiting(Wait::Takeover), [0; 0], "nobody waits for what is lost");
    ledger.healed(ms(5_000));
    assert_eq!(ledger.waiting(Wait::Service), [0]);
    ledger.called(&by("b", 2, counted(5_100, 5)));
    assert_eq!(ledger.impacts()[0].after_healing[&0], Some(ms(110)));
}

#[test]
fn a_node_that_serves_its_sessions_again_once_healed_has_not_been_replaced() {
    let mut ledger = two_sessions(Upstreams::Http);
    ledger.begun(fault(FaultKind::Freeze, "a"), ms(1_000));
    ledger.called(&counted(2_000, 1));
    assert_eq!(ledger.impacts()[0].takeovers[&0], None, "sent while it stood still");
    ledger.healed(ms(5_000));
    ledger.called(&counted(5_000, 2));
    let served = Served { after: ms(4_010), by_other: false };
    assert_eq!(ledger.impacts()[0].takeovers[&0], Some(served));
}

/// Whether a fault that hits `a`, one of `nodes` nodes, from 1 s on excuses the failed call.
fn is_excused(kind: FaultKind, nodes: usize, call: &Call) -> bool {
    let mut ledger = Ledger { nodes, ..two_sessions(Upstreams::Http) };
    ledger.begun(fault(kind, "a"), ms(1_000));
    ledger.called(call);
    assert_eq!(ledger.tally().failed(), 1);
    assert_eq!(ledger.is_clean(), ledger.tally().failures.is_empty());
    ledger.is_clean()
}

fn failed(at: u64, asked: Asked, outcome: Outcome) -> Call {
    Call { owner: None, ..call(at, asked, outcome) }
}

fn through(entry: &str, call: Call) -> Call {
    Call { entry: entry.to_owned(), ..call }
}

#[test]
fn a_call_that_was_in_progress_at_a_killed_owner_may_fail_if_it_says_that_it_may_have_run() {
    let is_excused = |call| is_excused(FaultKind::Kill, 3, &call);
    assert!(is_excused(failed(995, Asked::Count, honest(true))));
    assert!(!is_excused(failed(995, Asked::Count, honest(false))), "it could be sent again");
    assert!(!is_excused(failed(995, Asked::Read, honest(true))), "so could this");
    assert!(!is_excused(failed(900, Asked::Count, honest(true))), "it failed before");
    for silence in [Outcome::Broken, Outcome::TimedOut, Outcome::Strange("HTTP 502".to_owned())] {
        assert!(!is_excused(failed(995, Asked::Count, silence)), "its client is at a node that lives");
    }
    let of_another = Call { session: 1, ..failed(995, Asked::Count, honest(true)) };
    let mut ledger = two_sessions(Upstreams::Http);
    ledger.owned(&ownership(1, "c", 2, 10));
    ledger.begun(fault(FaultKind::Kill, "a"), ms(1_000));
    ledger.called(&of_another);
    assert_eq!(ledger.tally().failures.len(), 1, "its owner lives");
}

#[test]
fn calls_through_a_node_that_was_hit_may_fail_until_it_is_healed() {
    for kind in [FaultKind::Kill, FaultKind::Freeze, FaultKind::Partition, FaultKind::OneWay] {
        for outcome in [Outcome::TimedOut, Outcome::Broken, honest(false)] {
            assert!(is_excused(kind, 3, &through("a", failed(1_100, Asked::Read, outcome))), "{kind:?}");
        }
        let gone = through("a", failed(1_100, Asked::Read, Outcome::NotFound));
        assert!(!is_excused(kind, 3, &gone), "its client would give up a session that lives");
    }
    let mut ledger = two_sessions(Upstreams::Http);
    ledger.begun(fault(FaultKind::Freeze, "a"), ms(1_000));
    ledger.healed(ms(5_000));
    ledger.called(&through("a", failed(5_001, Asked::Read, Outcome::TimedOut)));
    assert_eq!(ledger.tally().failures.len(), 1);
}

#[test]
fn of_two_nodes_that_lose_sight_of_each_other_either_may_be_the_one_that_serves_nothing() {
    let through_the_other = failed(1_100, Asked::Read, honest(false));
    assert!(is_excused(FaultKind::Partition, 2, &through_the_other));
    assert!(!is_excused(FaultKind::Partition, 3, &through_the_other));
    assert!(!is_excused(FaultKind::Kill, 2, &through_the_other), "a death is proved");
}

#[test]
fn nothing_excuses_a_failure_while_nodes_leave_in_an_orderly_way_or_stay() {
    use FaultKind::{Busy, Drain, Loss, Restart, Rollout};
    for kind in [Drain, Restart, Rollout, Loss, Busy] {
        for entry in ["a", "b"] {
            for outcome in [honest(true), honest(false), Outcome::Broken, Outcome::TimedOut] {
                let call = through(entry, failed(995, Asked::Count, outcome));
                assert!(!is_excused(kind, 3, &call), "{kind:?}: {call:?}");
            }
        }
    }
    let mut ledger = two_sessions(Upstreams::Http);
    ledger.called(&failed(100, Asked::Read, honest(false)));
    assert!(!ledger.is_clean(), "nothing has happened at all");
}

#[test]
fn a_failure_is_named_with_its_time_entry_owner_reason_and_fault() {
    let mut ledger = two_sessions(Upstreams::Http);
    ledger.begun(fault(FaultKind::Drain, "a"), ms(1_000));
    ledger.healed(ms(4_000));
    ledger.ended(ms(5_000));
    let late = Call { done: ms(14_900), ..failed(4_900, Asked::Read, honest(false)) };
    ledger.called(&late);
    ledger.begun(fault(FaultKind::Kill, "c"), ms(20_000));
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
    let noticed = Noticed { calls: 1, failed: 1, slowest: ms(10_000), streams: 0 };
    assert_eq!(ledger.impacts()[0].noticed, noticed);
    assert_eq!(ledger.impacts()[1].noticed, Noticed::default());
}

#[test]
fn a_node_that_does_not_leave_as_it_should_is_a_verdict() {
    let mut ledger = two_sessions(Upstreams::Http);
    ledger.begun(fault(FaultKind::Restart, "a"), ms(1_000));
    assert!(ledger.is_clean());
    ledger.mishap("a left with signal: 9".to_owned());
    assert!(!ledger.is_clean());
}

#[test]
fn ownership_that_moves_under_mere_load_is_needless() {
    let mut ledger = two_sessions(Upstreams::Http);
    ledger.begun(Fault { kind: FaultKind::Busy, nodes: Vec::new() }, ms(1_000));
    ledger.called(&by("b", 2, counted(1_100, 1)));
    ledger.ended(ms(2_000));
    ledger.called(&by("c", 3, counted(2_100, 2)));
    assert_eq!(ledger.impacts()[0].needless.len(), 1);
    assert!(ledger.is_clean());
    ledger.begun(Fault { kind: FaultKind::Rollout, nodes: Vec::new() }, ms(3_000));
    ledger.called(&by("b", 4, counted(3_100, 3)));
    assert_eq!(ledger.impacts()[1].needless.len(), 0, "a rollout moves every session");
}

#[test]
fn a_lost_session_is_a_verdict_unless_it_comes_back() {
    let mut ledger = two_sessions(Upstreams::Http);
    ledger.lost(1, "-31001 owner_lost".to_owned());
    assert_eq!(ledger.losses().collect::<Vec<_>>(), [(1, "-31001 owner_lost")]);
    assert!(!ledger.is_clean());
    ledger.regained(1);
    assert!(ledger.is_clean());
}

#[test]
fn state_may_be_lost_only_once_and_with_its_server() {
    for (killed, counts, is_clean) in
        [(71, [1, 2, 1, 2], true), (7, [1, 2, 1, 2], false), (71, [1, 2, 1, 1], false)]
    {
        let mut ledger = two_sessions(Upstreams::Http);
        ledger.called(&call(0, Asked::WhoAmI, Outcome::Named("71:1".to_owned())));
        ledger.server_dies(killed);
        numbers(&mut ledger, &counts);
        assert_eq!(ledger.is_clean(), is_clean, "{killed}, {counts:?}");
    }
}

#[test]
fn upstream_faults_excuse_only_honest_failures() {
    for (fault, outcome, is_clean) in [
        (UpstreamFault::BalancerRestart, honest(true), true),
        (UpstreamFault::BalancerRestart, Outcome::NotFound, false),
        (UpstreamFault::ReplicaKill, Outcome::BadGateway, true),
        (UpstreamFault::ConfigReload, honest(false), false),
    ] {
        let mut ledger = two_sessions(Upstreams::Http);
        ledger.begun(Fault { kind: FaultKind::Upstream(fault), nodes: Vec::new() }, ms(0));
        ledger.called(&call(100, Asked::Count, outcome));
        assert_eq!(ledger.is_clean(), is_clean, "{fault:?}");
    }
}
