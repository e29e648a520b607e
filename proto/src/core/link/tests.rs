use super::Observation::*;
use super::*;
use crate::wire::Ms;
use proptest::{collection::vec, prelude::*, sample::select};

const REINITIALIZE: Policy = Policy { reinitializes: true, can_stay: false };
const FAILURES: &[Observation] = &[Refused, Silent, Down, GatewayError, NotFound, LeftDns];

/// What the own way, the other ways and `initialize` answer.
type Upstream = (Observation, Observation, Observation);

fn failure_or(more: &[Observation]) -> impl Strategy<Value = Observation> + use<> {
    select([FAILURES, more].concat())
}

fn policy() -> impl Strategy<Value = Policy> {
    any::<(bool, bool)>().prop_map(|(reinitializes, can_stay)| Policy { reinitializes, can_stay })
}

/// Runs a repair against an upstream that cycles through `states`. Returns the last action and its time.
fn repair(cause: Observation, policy: Policy, states: &[Upstream]) -> (Action, Ms) {
    let mut now = 0;
    let (mut repair, mut action) = Repair::begin(cause, policy, Rules::ALL, now);
    for &(own, others, opening) in states.iter().cycle().take(200) {
        action = match action {
            Action::Probe { .. } => repair.observe(own, now),
            Action::TryOthers => repair.observe(others, now),
            Action::Open { .. } => repair.observe(opening, now),
            Action::Wait(pause) => {
                now += pause;
                repair.resume()
            }
            Action::Move | Action::Reinitialize(_) | Action::End(_) | Action::Keep(_) => {
                return (action, now);
            }
        };
    }
    panic!("the repair does not end: {repair:?}");
}

proptest! {
    #[test]
    fn every_repair_ends(
        cause in failure_or(&[SessionUnknown, SettingsChanged, Retired, Exited, Asleep]),
        policy in policy(),
        states in vec((
            failure_or(&[Answered, Unauthorized, Inconclusive, SessionUnknown, Exited]),
            failure_or(&[Answered, Unauthorized, Inconclusive, SessionUnknown]),
            select(vec![Answered, Unauthorized, Inconclusive, Incompatible]),
        ), 1..8),
    ) {
        prop_assert!(repair(cause, policy, &states).1 <= PATIENCE);
    }

    #[test]
    fn nothing_is_lost_while_no_session_opens(
        cause in failure_or(&[SettingsChanged, Retired]),
        policy in policy(),
        states in vec((
            failure_or(&[]),
            failure_or(&[SessionUnknown]),
            select(vec![Unauthorized, Inconclusive]),
        ), 1..8),
    ) {
        prop_assert!(matches!(repair(cause, policy, &states).0, Action::Keep(_)));
    }
}

#[test]
fn loss_waits_for_its_evidence() {
    for (own, others, evidence, after) in [
        (SessionUnknown, Refused, Evidence::Disowned, 0),
        (NotFound, NotFound, Evidence::Disowned, 0),
        (Refused, SessionUnknown, Evidence::Unreachable, PATIENCE),
        (GatewayError, SessionUnknown, Evidence::Unreachable, PATIENCE),
        (Down, SessionUnknown, Evidence::Unreachable, 0),
        (Down, NotFound, Evidence::Unreachable, PATIENCE),
        (LeftDns, Silent, Evidence::LeftDns, PATIENCE),
        (Retired, SessionUnknown, Evidence::Retired, 0),
        (Retired, Refused, Evidence::Retired, PATIENCE),
    ] {
        let ended = repair(own, REINITIALIZE, &[(own, others, Answered)]);
        assert_eq!(ended, (Action::Reinitialize(evidence), after), "{own:?}, {others:?}");
        assert_eq!(repair(own, REINITIALIZE, &[(own, Answered, Answered)]), (Action::Move, 0));
    }
}

#[test]
fn probe_can_find_the_server_exited() {
    let ended = repair(GatewayError, REINITIALIZE, &[(Exited, SessionUnknown, Answered)]);
    assert_eq!(ended, (Action::Reinitialize(Evidence::Exited), 0));
}

#[test]
fn gateway_error_repeats_only_safe_calls() {
    for (is_safe, next) in [(true, Next::Repair), (false, Next::PassOn)] {
        let mut link = Link::Serving;
        assert_eq!(Call::new(Rules::ALL).attempted(&mut link, GatewayError, is_safe), next);
        assert_eq!(link.obstacle(), Some(GatewayError));
    }
}

#[test]
fn call_waits_for_three_repairs_at_most() {
    let mut call = Call::new(Rules::ALL);
    let steps = [Outcome::Restored; 3].map(|outcome| call.repaired(outcome));
    assert_eq!(steps, [Then::Send, Then::Send, Then::Fail { may_have_run: false }]);
}

#[test]
fn only_continuous_failures_take_an_address_down() {
    for (gap, expected) in [(1_000, Down), (5_000, Refused)] {
        let mut address = Address::default();
        (0..=PATIENCE).step_by(gap).for_each(|now| address.failed(now, now, false));
        assert_eq!(address.failure(), expected);
    }
}
