use std::time::UNIX_EPOCH;

use super::EventKind::{BusyCpu, Drain, Kill, NoQuorum, Pause, PowerCut, Reload, SlowDisk, Start};
use super::Violation::*;
use super::*;

fn span(start: u64, end: u64) -> Span {
    Span { start: Duration::from_secs(start), end: Duration::from_secs(end) }
}

/// Returns the result of a process at the node `a`.
fn result(call: usize, pid: u32, writes: &[usize]) -> Outcome {
    let process = ServerProcess { started: UNIX_EPOCH, pid, node: "a".into(), settings: "0".into() };
    Outcome::Result(Snapshot { call, process, writes: writes.to_vec() })
}

fn failure(may_have_run: bool) -> Outcome {
    Outcome::Failed { error: String::new(), may_have_run }
}

/// Returns two writes through the node `b`: a successful one from 10 to 11 s, and one from 30 to 31 s. If another
/// process runs the second write, a refusal precedes it.
fn two_writes(second: Outcome, events: &[(EventKind, &str, u64, u64)]) -> History {
    let write = |number, start, outcome| Call {
        number,
        client: "ann".into(),
        state: StateId { scope: Scope::Caller, owner: "ann".into() },
        action: Action::Write,
        entry: "b".into(),
        phase: Phase::Faults,
        span: span(start, start + 1),
        outcome,
    };
    let events = events.iter().map(|&(kind, node, start, end)| Event {
        kind,
        node: node.into(),
        span: span(start, end),
    });
    let is_restarted = matches!(&second, Outcome::Result(snapshot) if snapshot.process.pid != 1);
    let mut calls = vec![write(0, 10, result(0, 1, &[0])), write(1, 30, second)];
    calls.extend(is_restarted.then(|| write(2, 28, Outcome::Refused)));
    History { events: events.collect(), calls, journal: vec![0, 1], ..History::default() }
}

fn violations(history: &History) -> Vec<Violation> {
    check(history).into_keys().collect()
}

#[test]
fn only_unsaved_writes_may_be_lost_in_a_kill() {
    let mut history = two_writes(result(1, 2, &[1]), &[(Kill, "a", 20, 20)]);
    assert_eq!(violations(&history), [LostWrite]);
    history.calls.iter_mut().for_each(|call| call.state.scope = Scope::Unsaved);
    assert_eq!(violations(&history), []);
}

#[test]
fn partial_fault_explains_only_its_own_victims() {
    for (kind, explains) in [
        (EventKind::KillServer(1), true),
        (EventKind::KillServer(7), false),
        (EventKind::KillSidecar, false),
        (EventKind::Cut(Cut::Deaf), true),
        (EventKind::Cut(Cut::OneLink), false),
    ] {
        for outcome in [failure(true), result(1, 2, &[0, 1])] {
            let history = two_writes(outcome, &[(kind, "a", 29, 42)]);
            assert_eq!(violations(&history).is_empty(), explains, "{kind:?}");
        }
        assert_eq!(violations(&two_writes(failure(true), &[(kind, "a", 20, 42)])), [UnexplainedFailure]);
    }
}

#[test]
fn result_may_lack_a_concurrent_write() {
    let mut history = two_writes(result(1, 1, &[1]), &[]);
    history.calls[0].span = span(10, 32);
    history.calls[0].outcome = result(0, 1, &[1, 0]);
    assert_eq!(violations(&history), []);
}

#[test]
fn restored_state_needs_all_writes() {
    let mut history = two_writes(result(1, 2, &[1]), &[]);
    history.calls[1..].iter_mut().for_each(|call| call.phase = Phase::Restored);
    assert_eq!(violations(&history), [LostWrite]);
}

#[test]
fn only_reads_may_run_twice() {
    let mut history = two_writes(result(1, 1, &[0, 1]), &[]);
    history.journal.push(1);
    assert_eq!(violations(&history), [RanTwice]);
    history.calls[1].action = Action::Read;
    assert_eq!(violations(&history), []);
}

#[test]
fn refused_call_must_not_run() {
    let mut history = two_writes(failure(false), &[(Kill, "a", 30, 30)]);
    assert_eq!(violations(&history), [RanDespiteRefusal]);
    history.journal.pop();
    assert_eq!(violations(&history), []);
}

#[test]
fn restart_needs_a_refusal_and_refusal_a_restart() {
    let mut history = two_writes(result(1, 2, &[0, 1]), &[(Kill, "a", 20, 20)]);
    assert_eq!(violations(&history), []);
    history.calls[2].span = span(32, 33);
    assert_eq!(violations(&history), [SilentRestart]);

    let history = two_writes(Outcome::Refused, &[(Kill, "a", 20, 20)]);
    assert_eq!(violations(&history), [RanDespiteRefusal, NeedlessRefusal]);
}

#[test]
fn silence_explains_a_refusal_only_before_the_first_write() {
    let judge = |event| {
        let mut history = two_writes(Outcome::Refused, &[event]);
        history.journal.pop();
        violations(&history)
    };
    assert_eq!(judge((Pause, "c", 5, 25)), []);
    assert_eq!(judge((EventKind::Unplug, "c", 5, 5)), []);
    assert_eq!(judge((Pause, "c", 12, 25)), [NeedlessRefusal]);
    assert_eq!(judge((Pause, "c", 5, 8)), [NeedlessRefusal]);
    assert_eq!(judge((Kill, "c", 5, 5)), [NeedlessRefusal]);
}

#[test]
fn refusal_may_overtake_only_a_call_that_is_held_up() {
    let judge = |events: &[_], refusal| {
        let mut history = two_writes(result(1, 2, &[0, 1]), events);
        history.calls[1].span = span(30, 35);
        history.calls[2].span = refusal;
        violations(&history)
    };
    let events = [(Kill, "a", 20, 20), (Pause, "b", 30, 34)];
    assert_eq!(judge(&events, span(32, 33)), []);
    assert_eq!(judge(&events[..1], span(32, 33)), [SilentRestart]);
    assert_eq!(judge(&events, span(36, 37)), [SilentRestart]);
}

#[test]
fn finds_another_callers_write() {
    let mut history = two_writes(result(1, 2, &[0, 1]), &[]);
    history.calls.truncate(2);
    history.calls[1].state.owner = "bob".into();
    assert_eq!(violations(&history), [ForeignData]);
}

#[test]
fn result_must_come_from_its_own_run() {
    assert_eq!(violations(&two_writes(result(0, 1, &[0]), &[])), [WrongAnswer]);
    let history = History { journal: vec![0], ..two_writes(result(1, 1, &[0, 1]), &[]) };
    assert_eq!(violations(&history), [WrongAnswer]);
}

#[test]
fn kill_explains_no_silence_wrong_answer_or_final_failure() {
    let kill = [(Kill, "a", 30, 30)];
    assert_eq!(violations(&two_writes(Outcome::Unanswered, &kill)), [Unanswered]);
    assert_eq!(violations(&two_writes(Outcome::Wrong("404".into()), &kill)), [WrongAnswer]);
    let mut history = two_writes(failure(true), &kill);
    history.calls[1].phase = Phase::Healed;
    assert_eq!(violations(&history), [NotServed]);
}

#[test]
fn only_a_recent_loss_explains_a_failure() {
    let judge = |events: &[_]| violations(&two_writes(failure(true), events));
    for event in [(Kill, "a", 28, 28), (Pause, "a", 28, 40), (Pause, "b", 20, 35)] {
        assert_eq!(judge(&[event]), [], "{event:?}");
    }
    assert_eq!(judge(&[(Kill, "a", 24, 24), (Pause, "c", 25, 29)]), []);
    for event in [(Kill, "a", 24, 24), (Kill, "a", 32, 32), (Pause, "a", 20, 35)] {
        assert_eq!(judge(&[event]), [UnexplainedFailure], "{event:?}");
    }
    for kind in [Drain, Start, Pause, SlowDisk(Duration::MAX), BusyCpu, Reload] {
        assert_eq!(judge(&[(kind, "b", 29, 35)]), [UnexplainedFailure], "{kind:?}");
    }
}

#[test]
fn only_its_own_node_explains_a_restart() {
    let judge = |event| violations(&two_writes(result(1, 2, &[0, 1]), &[event]));
    for event in [(Kill, "a", 20, 20), (Drain, "a", 5, 12), (Pause, "a", 12, 25)] {
        assert_eq!(judge(event), [], "{event:?}");
    }
    let stall = SlowDisk(Duration::MAX);
    for event in [(Kill, "c", 20, 20), (Kill, "a", 5, 5), (Pause, "a", 12, 18), (stall, "a", 12, 29)] {
        assert_eq!(judge(event), [UnexplainedRestart], "{event:?}");
    }
}

#[test]
fn loss_of_any_node_explains_a_saved_sessions_restart() {
    let mut history = two_writes(result(1, 2, &[0, 1]), &[(Kill, "c", 20, 20)]);
    history.calls.iter_mut().for_each(|call| call.state.scope = Scope::Session);
    assert_eq!(violations(&history), []);
    history.events[0].kind = Pause;
    assert_eq!(violations(&history), [UnexplainedRestart]);
}

#[test]
fn reload_explains_only_an_outdated_servers_restart() {
    let mut history = two_writes(result(1, 2, &[0, 1]), &[(Reload, "", 20, 20)]);
    assert_eq!(violations(&history), [UnexplainedRestart]);
    history.calls.iter_mut().for_each(|call| call.state.scope = Scope::Shared);
    assert_eq!(violations(&history), []);
    if let Outcome::Result(snapshot) = &mut history.calls[0].outcome {
        snapshot.process.settings = "1".into();
    }
    assert_eq!(violations(&history), [UnexplainedRestart]);
}

#[test]
fn call_must_not_wait_for_the_end_of_a_cut() {
    for (end, paused_until, expected) in [(61, 36, &[OutlastedCut][..]), (59, 36, &[]), (61, 48, &[])] {
        let events = [(EventKind::Cut(Cut::Deaf), "a", 30, 60), (Pause, "c", 35, paused_until)];
        let mut history = two_writes(result(1, 1, &[0, 1]), &events);
        history.calls[1].span = span(30, end);
        assert_eq!(violations(&history), expected);
    }
}

#[test]
fn lost_nodes_do_not_excuse_each_other() {
    let history = two_writes(failure(true), &[(Pause, "a", 20, 40), (Pause, "c", 20, 40)]);
    assert_eq!(violations(&history), [UnexplainedFailure]);
}

#[test]
fn running_majority_must_serve_all_but_saved_states() {
    for (scope, quorum_returns, all_return, expected) in [
        (Scope::Unsaved, 35, 40, &[][..]),
        (Scope::Unsaved, 25, 40, &[UnexplainedFailure]),
        (Scope::Caller, 25, 40, &[]),
        (Scope::Caller, 25, 28, &[UnexplainedFailure]),
        (Scope::Remote, 35, 40, &[UnexplainedFailure]),
    ] {
        let events = [(PowerCut, "", 20, all_return), (NoQuorum, "", 20, quorum_returns)];
        let mut history = two_writes(failure(true), &events);
        history.calls.iter_mut().for_each(|call| call.state.scope = scope);
        assert_eq!(violations(&history), expected, "{scope}, {quorum_returns} s, {all_return} s");
    }
}

#[test]
fn saved_state_may_wait_only_for_the_last_working_disk() {
    let hang = SlowDisk(Duration::from_secs(13));
    for (earlier, expected) in [
        (&[(hang, "a", 1, 9), (hang, "b", 1, 9)][..], &[][..]),
        (&[(hang, "a", 1, 6), (hang, "b", 1, 6)], &[UnexplainedFailure]),
        (&[(hang, "a", 1, 9), (hang, "b", 1, 9), (hang, "c", 1, 9)], &[UnexplainedFailure]),
        (&[(PowerCut, "", 1, 9)], &[UnexplainedFailure]),
    ] {
        let mut history = two_writes(failure(true), &[earlier, &[(Pause, "c", 10, 40)]].concat());
        history.calls.iter_mut().for_each(|call| call.state.scope = Scope::Caller);
        assert_eq!(violations(&history), expected, "{earlier:?}");
    }
}

#[test]
fn only_saved_state_may_outlast_a_cut_of_the_last_working_disk() {
    let hang = SlowDisk(Duration::from_secs(13));
    for (scope, cut, disks_return, expected) in [
        (Scope::Caller, Cut::Deaf, 29, &[][..]),
        (Scope::Caller, Cut::Deaf, 26, &[OutlastedCut]),
        (Scope::Caller, Cut::OneLink, 29, &[OutlastedCut]),
        (Scope::Unsaved, Cut::Deaf, 29, &[OutlastedCut]),
    ] {
        let events = [
            (hang, "b", 13, disks_return),
            (hang, "c", 13, disks_return),
            (EventKind::Cut(cut), "a", 30, 60),
        ];
        let mut history = two_writes(result(1, 1, &[0, 1]), &events);
        history.calls.iter_mut().for_each(|call| call.state.scope = scope);
        history.calls[1].span = span(30, 61);
        assert_eq!(violations(&history), expected, "{scope}, {cut:?}, {disks_return} s");
    }
}

#[test]
fn power_cut_restarts_only_a_survivors_saved_servers() {
    let events = [(PowerCut, "", 15, 25), (NoQuorum, "", 15, 20), (Kill, "b", 15, 15), (Kill, "c", 15, 15)];
    let mut history = two_writes(result(1, 2, &[0, 1]), &events);
    assert_eq!(violations(&history), []);
    history.calls.iter_mut().for_each(|call| call.state.scope = Scope::Unsaved);
    assert_eq!(violations(&history), [UnexplainedRestart]);
}
