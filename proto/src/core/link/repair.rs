//! Looks for a session whose way has failed, and gives it up only with evidence.
//!
//! Each round probes the session's own way and then the others. Unless the server itself disowns the session, a
//! failure counts only beside a control: a new session opens, and the old one still can't be reached afterwards. An
//! outage that affects new sessions too, such as a balancer's restart, therefore loses nothing however long it lasts.

use super::{Observation, PATIENCE, Rule, Rules};
use crate::wire::Ms;

/// The pause between rounds is the time waited so far, within these bounds.
const PAUSE_MIN: Ms = 100;
const PAUSE_MAX: Ms = 1_000;

/// How long a server may be too busy to answer its gateway.
const BUSY_PATIENCE: Ms = 60_000;

/// What may become of a session.
#[derive(Clone, Copy, Debug)]
pub struct Policy {
    /// A lost session is reinitialized rather than ended.
    pub reinitializes: bool,
    /// The session's replica is out of service but still usable, so the session stays if it can't move.
    pub can_stay: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Ping the session by its own way. Wait as long as a busy server may need, unless the probe `is_brief`.
    Probe { is_brief: bool },
    /// Ping the session at the route's other addresses, and report [`Observation::best`].
    TryOthers,
    /// Send `initialize` without the session's cookies, and hold the new session.
    Open { at_own_address: bool },
    /// Close a held session, pause, and call [`Repair::resume`].
    Wait(Ms),
    /// Continue the session at the address that answered.
    Move,
    /// Continue with the held session, and report the loss.
    Reinitialize(Evidence),
    /// End the session, and report the loss.
    End(Evidence),
    /// Leave the session as it is.
    Keep(Outcome),
}

/// How a repair ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The first probe got through.
    Intact,
    /// The session can be reached again, perhaps by another way.
    Restored,
    Reinitialized,
    /// The upstream refuses the client's credentials. The client gets that response.
    Denied,
    /// The request fails and the session is kept.
    Unavailable,
    Ended,
}

/// Why an upstream session is given up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Evidence {
    /// The server does not know the session.
    Disowned,
    /// No way has led to the server for [`PATIENCE`], while new sessions open.
    Unreachable,
    /// The address left DNS and stopped answering, and no other address knows the session.
    LeftDns,
    /// No upstream of this node's configuration knows the session.
    NotConfigured,
    /// An operator retired the replica, and no other address knows the session.
    Retired,
    /// The server's process or connection has ended.
    Exited,
    /// Ringway ended the idle server, as the route asks.
    Slept,
}

impl Evidence {
    /// The word in logs and metrics.
    pub fn word(self) -> &'static str {
        match self {
            Self::Disowned => "disowned",
            Self::Unreachable => "unreachable",
            Self::LeftDns => "left_dns",
            Self::NotConfigured => "not_configured",
            Self::Retired => "retired",
            Self::Exited => "exited",
            Self::Slept => "slept",
        }
    }
}

#[derive(Debug)]
pub struct Repair {
    rules: Rules,
    policy: Policy,
    began: Ms,
    step: Step,
    /// The latest news of the session's own way.
    own: Observation,
    /// The session that was opened in this round.
    control: Option<Control>,
}

/// The action whose result is awaited.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    FirstProbe,
    Probing,
    Searching,
    /// Finds out whether the own address has an MCP endpoint at all.
    OpeningHere,
    Opening(Evidence),
}

#[derive(Clone, Copy, Debug)]
struct Control {
    at_own_address: bool,
    is_compatible: bool,
}

impl Repair {
    /// Starts from the result of a request, or from the obstacle that kept it from being sent.
    pub fn begin(cause: Observation, policy: Policy, rules: Rules, now: Ms) -> (Self, Action) {
        let mut repair =
            Self { rules, policy, began: now, step: Step::FirstProbe, own: cause, control: None };
        let action = if cause == Observation::Asleep {
            repair.give_up(Evidence::Slept)
        } else if cause == Observation::Exited {
            repair.give_up(Evidence::Exited)
        } else if cause.is_rejection() || cause == Observation::GatewayError {
            Action::Probe { is_brief: false } // the response may have been about the request
        } else {
            repair.search()
        };
        (repair, action)
    }

    /// Takes the result of [`Action::Probe`], [`Action::TryOthers`] or [`Action::Open`].
    pub fn observe(&mut self, seen: Observation, now: Ms) -> Action {
        match self.step {
            Step::FirstProbe => self.probed(seen, Outcome::Intact),
            Step::Probing => self.probed(seen, Outcome::Restored),
            Step::Searching => self.searched(seen, now),
            Step::OpeningHere => self.opened(seen, None, now),
            Step::Opening(evidence) => self.opened(seen, Some(evidence), now),
        }
    }

    /// Starts the next round.
    pub fn resume(&mut self) -> Action {
        if matches!(self.own, Observation::Retired | Observation::SettingsChanged) {
            return self.search();
        }
        self.step = Step::Probing;
        Action::Probe { is_brief: self.control.is_some() }
    }

    fn probed(&mut self, seen: Observation, if_reached: Outcome) -> Action {
        if seen == Observation::Unauthorized && self.own.is_rejection() {
            return Action::Keep(Outcome::Denied);
        }
        if matches!(seen, Observation::Answered | Observation::Unauthorized | Observation::Inconclusive) {
            return Action::Keep(if_reached);
        }
        let is_believed = seen == Observation::NotFound && !self.rules.has(Rule::DoubtNotFound);
        // A brief probe gives up before the address can report that it is still down.
        if (self.own, seen) != (Observation::Down, Observation::Silent) {
            self.own = if is_believed { Observation::SessionUnknown } else { seen };
        }
        self.search()
    }

    fn search(&mut self) -> Action {
        self.step = Step::Searching;
        Action::TryOthers
    }

    fn searched(&mut self, others: Observation, now: Ms) -> Action {
        if others == Observation::Answered && self.rules.has(Rule::TryOthers) {
            return Action::Move;
        }
        match self.evidence(others, now) {
            Some(evidence) => self.give_up(evidence),
            None if self.own == Observation::NotFound => {
                self.step = Step::OpeningHere;
                Action::Open { at_own_address: true }
            }
            None => self.wait(now),
        }
    }

    fn evidence(&self, others: Observation, now: Ms) -> Option<Evidence> {
        let has_waited = self.has_waited(now);
        let no_other_way = has_waited || !others.is_temporary();
        let has_endpoint = self.control.is_some_and(|control| control.at_own_address);
        match self.own {
            Observation::SessionUnknown => Some(Evidence::Disowned),
            Observation::NotFound if has_endpoint => Some(Evidence::Disowned),
            Observation::Retired => no_other_way.then_some(Evidence::Retired),
            Observation::GatewayTimeout => {
                (now.saturating_sub(self.began) >= BUSY_PATIENCE).then_some(Evidence::Unreachable)
            }
            Observation::Exited => Some(Evidence::Exited),
            Observation::Asleep => Some(Evidence::Slept),
            Observation::LeftDns => no_other_way.then_some(Evidence::LeftDns),
            Observation::SettingsChanged => no_other_way.then_some(Evidence::NotConfigured),
            Observation::Down => no_other_way.then_some(Evidence::Unreachable),
            Observation::Refused
            | Observation::Silent
            | Observation::GatewayError
            | Observation::NotFound => has_waited.then_some(Evidence::Unreachable),
            Observation::Answered
            | Observation::Unauthorized
            | Observation::Inconclusive
            | Observation::Incompatible => None,
        }
    }

    fn give_up(&mut self, evidence: Evidence) -> Action {
        let reinitializes = self.policy.reinitializes || evidence == Evidence::Slept;
        let needs_control = !self.is_certain() && self.rules.has(Rule::EndOnlyIfOpen);
        match self.control {
            None if reinitializes || needs_control => {
                self.step = Step::Opening(evidence);
                Action::Open { at_own_address: false }
            }
            Some(control) if reinitializes && control.is_compatible => Action::Reinitialize(evidence),
            Some(_) | None if self.policy.can_stay => Action::Keep(Outcome::Restored),
            Some(_) | None => Action::End(evidence),
        }
    }

    fn opened(&mut self, seen: Observation, evidence: Option<Evidence>, now: Ms) -> Action {
        if matches!(seen, Observation::Answered | Observation::Incompatible) {
            let is_compatible = seen == Observation::Answered;
            self.control = Some(Control { at_own_address: evidence.is_none(), is_compatible });
            // The outage may have ended just before the new session opened.
            let rechecks = !self.is_certain() && self.rules.has(Rule::Recheck);
            return if rechecks {
                self.resume()
            } else {
                self.give_up(evidence.unwrap_or(Evidence::Disowned))
            };
        }
        if self.policy.can_stay {
            Action::Keep(Outcome::Restored)
        } else if seen == Observation::Unauthorized && self.rules.has(Rule::KeepUnauthorized) {
            Action::Keep(Outcome::Denied)
        } else if seen == Observation::Unauthorized {
            Action::End(Evidence::Disowned)
        } else if self.is_certain() || (evidence.is_some() && self.has_waited(now)) {
            Action::Keep(Outcome::Unavailable)
        } else {
            self.wait(now)
        }
    }

    fn wait(&mut self, now: Ms) -> Action {
        self.control = None;
        let waited = now.saturating_sub(self.began);
        Action::Wait(
            waited
                .clamp(PAUSE_MIN, PAUSE_MAX)
                .min(PATIENCE.checked_sub(waited).filter(|left| *left > 0).unwrap_or(PAUSE_MAX)),
        )
    }

    fn has_waited(&self, now: Ms) -> bool {
        now.saturating_sub(self.began) >= PATIENCE || !self.rules.has(Rule::Wait)
    }

    /// Whether the session is known to be gone, not merely out of reach.
    fn is_certain(&self) -> bool {
        matches!(self.own, Observation::SessionUnknown | Observation::Exited | Observation::Asleep)
    }
}
