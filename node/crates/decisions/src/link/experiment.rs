//! The experiment that shows whether a server rejects a session because it has lost that session.
//!
//! Each request differs from the session's rejected ping only in its session id:
//!
//! | request | if the session is lost | otherwise |
//! |---|---|---|
//! | a ping with a made-up id | gets the same rejection | the server knows the session, which may have reached a limit |
//! | `initialize` | opens a control session | the server rejects the caller, whose token may be wrong |
//! | pings with all three ids | succeed only in the control session | the rejection comes and goes, like a shared rate limit |

use super::{LinkRule, LinkRules, Observation, Rejection, RepairAction};
use std::ops::ControlFlow::{self, Break, Continue};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Experiment {
    rules: LinkRules,
    pub(super) rejection: Rejection,
    step: ExperimentStep,
}

/// The request whose result is pending.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ExperimentStep {
    MadeUp,
    Opening,
    Pinging { number: u32, is_compatible: bool },
}

/// Whose id a ping has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Subject {
    Control,
    Session,
    MadeUp,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Finding {
    /// The server does not know the session. The control session is held, and may be able to replace it.
    Lost { is_compatible: bool },
    /// The server treats the session differently from one that it does not know.
    Known,
    /// The control session, or its `initialize`, got this result instead of a success.
    ControlFailed(Observation),
    /// The session's ping got this result instead of the rejection.
    Changed(Observation),
}

impl Experiment {
    /// Starts an experiment for a session whose ping has got `rejection`.
    pub(super) fn start(rejection: Rejection, rules: LinkRules) -> (Self, RepairAction) {
        (Self { rules, rejection, step: ExperimentStep::MadeUp }, RepairAction::ProbeMadeUp)
    }

    /// Handles the result of the last action. Continues with the next action, or breaks with the finding.
    pub(super) fn observe(&mut self, observed: Observation) -> ControlFlow<Finding, RepairAction> {
        let is_rejected_alike = observed == Observation::Rejected(self.rejection);
        let compares_made_up = self.rules.enforces(LinkRule::CompareMadeUp);
        match self.step {
            ExperimentStep::MadeUp if is_rejected_alike || !compares_made_up => {
                self.step = ExperimentStep::Opening;
                Continue(RepairAction::OpenAtSameServer)
            }
            ExperimentStep::MadeUp => Break(Finding::Known),
            ExperimentStep::Opening if observed == Observation::Answered => self.ping(0, true),
            ExperimentStep::Opening if observed == Observation::Incompatible => self.ping(0, false),
            ExperimentStep::Opening => Break(Finding::ControlFailed(observed)),
            ExperimentStep::Pinging { number, is_compatible } => match Subject::of_ping(number) {
                Subject::Control if observed != Observation::Answered => {
                    Break(Finding::ControlFailed(observed))
                }
                Subject::Session if !is_rejected_alike => Break(Finding::Changed(observed)),
                Subject::MadeUp if !is_rejected_alike && compares_made_up => Break(Finding::Known),
                Subject::Control | Subject::Session | Subject::MadeUp => self.ping(number + 1, is_compatible),
            },
        }
    }

    fn ping(&mut self, number: u32, is_compatible: bool) -> ControlFlow<Finding, RepairAction> {
        if number == self.pings() {
            return Break(Finding::Lost { is_compatible });
        }
        self.step = ExperimentStep::Pinging { number, is_compatible };
        Continue(match Subject::of_ping(number) {
            Subject::Control => RepairAction::ProbeControl,
            Subject::Session => RepairAction::Probe { is_brief: false },
            Subject::MadeUp => RepairAction::ProbeMadeUp,
        })
    }

    /// Returns how many pings prove a loss. A server that rejects requests at random, whatever their session, gives n
    /// pings the results of a loss with a probability of at most 2^-n.
    fn pings(&self) -> u32 {
        match self.rejection {
            _ if !self.rules.enforces(LinkRule::RepeatPings) => 4,
            // A shared rate limit does just that, to many sessions and for hours.
            rejection if rejection.is_limit() => 32,
            // So does a check of tokens that fails now and then, but rarely.
            rejection if rejection.is_denial() => 8,
            _ => 4,
        }
    }
}

impl Subject {
    /// The control session gets one ping of each pair, in the order of the Thue-Morse sequence. That has no period, so a
    /// limit that refills at regular intervals does not keep step with it. The other two ids take turns.
    fn of_ping(number: u32) -> Self {
        if number.count_ones().is_multiple_of(2) {
            Self::Control
        } else if (number / 2).is_multiple_of(2) {
            Self::Session
        } else {
            Self::MadeUp
        }
    }
}
