use super::Observation::*;
use super::*;
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;
use proto::wire::Ms;

const REINITIALIZE: RepairPolicy = RepairPolicy { reinitializes: true, can_stay: false };
const FAILURES: &[Observation] = &[Refused, Silent, Down, GatewayError, NotFound, LeftDns];
const BAD_REQUEST: Observation = rejected(400);
const DENIED: Observation = rejected(401);
const LIMITED: Observation = rejected(429);

/// The results of probing the session's own address, probing the others, and sending `initialize`.
type UpstreamResponses = (Observation, Observation, Observation);

const fn rejected(status: u16) -> Observation {
    Rejected(Rejection::bare(status))
}

fn failure_or(more: &[Observation]) -> impl Strategy<Value = Observation> + use<> {
    select([FAILURES, more].concat())
}

fn policy() -> impl Strategy<Value = RepairPolicy> {
    any::<(bool, bool)>().prop_map(|(reinitializes, can_stay)| RepairPolicy { reinitializes, can_stay })
}

/// Runs a repair against an upstream that cycles through `states`. Returns the last action and its time.
fn repair(cause: Observation, policy: RepairPolicy, states: &[UpstreamResponses]) -> (RepairAction, Ms) {
    let mut now = 0;
    let (mut repair, mut action) = Repair::start(cause, policy, LinkRules::ALL, now);
    for &(own, others, opening) in states.iter().cycle().take(200) {
        action = match action {
            RepairAction::Probe { .. } | RepairAction::ProbeMadeUp => repair.observe(own, now),
            RepairAction::TryOthers => repair.observe(others, now),
            RepairAction::Open { .. }
            | RepairAction::OpenAtSameServer
            | RepairAction::OpenAndProbe
            | RepairAction::ProbeControl => repair.observe(opening, now),
            RepairAction::Wait(pause) => {
                now += pause;
                repair.resume()
            }
            RepairAction::Move
            | RepairAction::Reinitialize(_)
            | RepairAction::End(_)
            | RepairAction::Keep(_) => {
                return (action, now);
            }
        };
    }
    panic!("the repair does not end: {repair:?}");
}

proptest! {
    #[test]
    fn every_repair_terminates_within_timeout(
        cause in failure_or(&[BAD_REQUEST, DENIED, LIMITED, SettingsChanged, Retired, Exited, Asleep]),
        policy in policy(),
        states in vec((
            failure_or(&[Answered, BAD_REQUEST, DENIED, LIMITED, Inconclusive, Failed, SessionUnknown, Exited]),
            failure_or(&[Answered, DENIED, LIMITED, Inconclusive, SessionUnknown]),
            select(vec![Answered, Unauthorized, Inconclusive, Incompatible]),
        ), 1..8),
    ) {
        prop_assert!(repair(cause, policy, &states).1 <= OUTAGE_TIMEOUT);
    }

    #[test]
    fn keeps_session_while_no_new_session_opens(
        cause in failure_or(&[SettingsChanged, Retired]),
        policy in policy(),
        states in vec((
            failure_or(&[Failed, BAD_REQUEST, DENIED, LIMITED]),
            failure_or(&[SessionUnknown]),
            select(vec![Unauthorized, Inconclusive]),
        ), 1..8),
    ) {
        prop_assert!(matches!(repair(cause, policy, &states).0, RepairAction::Keep(_)));
    }
}

#[test]
fn reinitializes_only_after_session_loss_is_proven() {
    for (own, others, evidence, after) in [
        (SessionUnknown, Refused, Evidence::Disowned, 0),
        (NotFound, NotFound, Evidence::Disowned, 0),
        (BAD_REQUEST, BAD_REQUEST, Evidence::Disowned, 0),
        (DENIED, DENIED, Evidence::Disowned, 0),
        (LIMITED, LIMITED, Evidence::Disowned, 0),
        (Refused, SessionUnknown, Evidence::Unreachable, OUTAGE_TIMEOUT),
        (GatewayError, SessionUnknown, Evidence::Unreachable, OUTAGE_TIMEOUT),
        (Down, SessionUnknown, Evidence::Unreachable, 0),
        (Down, NotFound, Evidence::Unreachable, 0),
        (Down, LIMITED, Evidence::Unreachable, OUTAGE_TIMEOUT),
        (LeftDns, Silent, Evidence::LeftDns, OUTAGE_TIMEOUT),
        (Retired, SessionUnknown, Evidence::Retired, 0),
        (Retired, Refused, Evidence::Retired, OUTAGE_TIMEOUT),
    ] {
        let ended = repair(own, REINITIALIZE, &[(own, others, Answered)]);
        assert_eq!(ended, (RepairAction::Reinitialize(evidence), after), "{own:?}, {others:?}");
        assert_eq!(repair(own, REINITIALIZE, &[(own, Answered, Answered)]), (RepairAction::Move, 0));
    }
}

#[test]
fn failing_pings_count_only_if_new_session_answers() {
    let kept = (RepairAction::Keep(RepairOutcome::Intact), 0);
    for (own, control, expected) in [
        (Failed, Answered, (RepairAction::Reinitialize(Evidence::Unreachable), OUTAGE_TIMEOUT)),
        (Failed, Failed, kept),
        (Failed, Incompatible, kept),
        (Inconclusive, Answered, kept),
        (DENIED, Unauthorized, kept),
    ] {
        let ended = repair(GatewayError, REINITIALIZE, &[(own, SessionUnknown, control)]);
        assert_eq!(ended, expected, "{own:?}, {control:?}");
    }
}

#[test]
fn running_call_excuses_failing_pings_for_a_minute() {
    for (now, is_lost) in [(59_000, false), (60_000, true)] {
        let (mut repair, _) = Repair::start(GatewayError, REINITIALIZE, LinkRules::ALL, 0);
        repair.set_running_call(true);
        repair.observe(Failed, now);
        assert_eq!(repair.observe(SessionUnknown, now), RepairAction::OpenAndProbe);
        if matches!(repair.observe(Answered, now), RepairAction::Wait(_)) {
            repair.resume();
        }
        repair.observe(Failed, now);
        assert_eq!(matches!(repair.observe(SessionUnknown, now), RepairAction::Reinitialize(_)), is_lost);
    }
}

#[test]
fn only_consecutive_failed_calls_need_a_probe() {
    let mut link = LinkState::Serving;
    link.on_failed_call();
    link.on_served_call();
    link.on_failed_call();
    assert_eq!(link.blocked_by(), None);
    link.on_failed_call();
    assert_eq!(link.blocked_by(), Some(GatewayError));
}

#[test]
fn deliberate_rejection_of_a_known_session_opens_no_other() {
    for status in [401, 402, 403, 408, 409, 423, 425, 429] {
        let (mut repair, _) = Repair::start(rejected(status), REINITIALIZE, LinkRules::ALL, 0);
        assert_eq!(repair.observe(rejected(status), 0), RepairAction::ProbeMadeUp);
        assert!(matches!(repair.observe(NotFound, 0), RepairAction::Keep(_)), "{status}");
    }
}

#[test]
fn periodic_limit_does_not_look_like_a_loss() {
    for period in 2..=32 {
        for (admitted, phase) in
            (1..period).flat_map(|admitted| (0..period).map(move |phase| (admitted, phase)))
        {
            let mut results =
                (phase..).map(|number| if number % period < admitted { Answered } else { LIMITED });
            let (mut repair, mut action) = Repair::start(LIMITED, REINITIALIZE, LinkRules::ALL, 0);
            while !matches!(action, RepairAction::Keep(_)) {
                assert_ne!(action, RepairAction::TryOthers, "{admitted} of {period}, from {phase}");
                action = repair.observe(results.next().expect("an endless sequence"), 0);
            }
        }
    }
}

#[test]
fn flood_of_rejections_is_tested_sparsely() {
    let mut link = LinkState::Serving;
    let is_tested = |link: &mut LinkState| {
        let is_tested =
            CallRetry::new(LinkRules::ALL).on_attempt(link, DENIED, false) == AfterAttempt::Repair;
        if is_tested {
            link.on_repair(RepairOutcome::Denied);
        }
        is_tested
    };
    let tested = Vec::from_iter((1..=30).filter(|_| is_tested(&mut link)));
    assert_eq!(tested, [1, 2, 3, 4, 8, 16, 24]);
    link.on_served_call();
    assert!(is_tested(&mut link));
}

#[test]
fn rejected_call_is_sent_again_only_if_it_was_rejected_as_unknown() {
    use AfterRepair::{PassOn, Send};
    use RepairOutcome::{Ended, Intact, Reinitialized, Restored};
    let of_unknown = Some(Rejection::bare(401));
    for (result, is_safe, outcome, expected) in [
        (DENIED, false, Reinitialized, Send),
        (BAD_REQUEST, true, Reinitialized, Send),
        (BAD_REQUEST, false, Reinitialized, PassOn),
        (BAD_REQUEST, false, Restored, PassOn),
        (BAD_REQUEST, false, Ended, PassOn), // a merger would send it again after a 404
        (LIMITED, true, Intact, PassOn),
    ] {
        let mut call = CallRetry::new(LinkRules::ALL);
        call.on_attempt(&mut LinkState::Serving, result, is_safe);
        assert_eq!(call.on_repair(outcome, of_unknown), expected, "{result:?}, {outcome:?}");
    }
}

#[test]
fn probe_detects_exited_server() {
    let ended = repair(GatewayError, REINITIALIZE, &[(Exited, SessionUnknown, Answered)]);
    assert_eq!(ended, (RepairAction::Reinitialize(Evidence::Exited), 0));
}

#[test]
fn gateway_error_retries_only_safe_calls() {
    for (is_safe, next) in [(true, AfterAttempt::Repair), (false, AfterAttempt::PassOn)] {
        let mut link = LinkState::Serving;
        assert_eq!(CallRetry::new(LinkRules::ALL).on_attempt(&mut link, GatewayError, is_safe), next);
        assert_eq!(link.blocked_by(), Some(GatewayError));
    }
}

#[test]
fn call_waits_for_four_repairs_at_most() {
    let mut call = CallRetry::new(LinkRules::ALL);
    let steps = [RepairOutcome::Restored; 3].map(|outcome| call.on_repair(outcome, None));
    assert_eq!(steps, [AfterRepair::Send; 3]);
    assert_eq!(call.on_repair(RepairOutcome::Restored, None), AfterRepair::Fail { may_have_run: false });
}

#[test]
fn only_continuous_failures_mark_address_down() {
    for (gap, expected) in [(1_000, Down), (5_000, Refused)] {
        let mut address = Address::default();
        for now in (0..=OUTAGE_TIMEOUT).step_by(gap) {
            address.record_failure(now, now, false);
        }
        assert_eq!(address.classify_failure(), expected);
    }
}
