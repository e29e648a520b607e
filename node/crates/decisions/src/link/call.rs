//! Decides whether to return a request's result, or to retry the request after its session has been repaired.

use super::{LinkRule, LinkRules, LinkState, Observation, Rejection, RepairOutcome};

/// The most repairs that one request waits for: a probe before the request, two new sessions, and the session's end.
const REPAIRS_MAX: u8 = 4;

#[derive(Debug)]
pub struct CallRetry {
    rules: LinkRules,
    /// The result of the attempt that led to the current repair, if the request was sent.
    result: Option<Observation>,
    is_safe: bool,
    repairs: u8,
    new_sessions: u8,
}

/// The next step after an attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AfterAttempt {
    PassOn,
    Repair,
}

/// The next step after a repair.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AfterRepair {
    Send,
    /// The last response concerned the request itself, and is returned.
    PassOn,
    Fail {
        may_have_run: bool,
    },
}

impl CallRetry {
    pub fn new(rules: LinkRules) -> Self {
        Self { rules, result: None, is_safe: false, repairs: 0, new_sessions: 0 }
    }

    pub fn is_first_attempt(&self) -> bool {
        self.repairs == 0
    }

    /// Returns whether the session was reinitialized for this request.
    pub fn has_new_session(&self) -> bool {
        self.new_sessions > 0
    }

    /// Returns whether an upstream that loses the current session too would lose every further one. The first new
    /// session proves nothing, since its replica may have been the next of a rollout.
    pub fn is_last_session(&self) -> bool {
        self.new_sessions > u8::from(self.rules.enforces(LinkRule::ReinitializeTwice))
    }

    /// Records the result of an attempt. `is_safe` says whether the request may run twice.
    pub fn on_attempt(&mut self, link: &mut LinkState, observed: Observation, is_safe: bool) -> AfterAttempt {
        self.is_safe = is_safe || !self.rules.enforces(LinkRule::NeverTwice);
        self.result = Some(observed).filter(|observed| !observed.is_unsent());
        let is_suspect =
            observed == Observation::GatewayError && self.rules.enforces(LinkRule::ProbeAfterGatewayError);
        if is_suspect {
            *link = LinkState::Failing;
        } else if observed == Observation::Failed {
            link.on_failed_call();
        } else if observed.is_deliberate() {
            let is_tested = link.on_deliberate_rejection();
            return if is_tested { AfterAttempt::Repair } else { AfterAttempt::PassOn };
        }
        if observed.is_unsent() || observed.is_rejection() || (is_suspect && self.is_safe) {
            AfterAttempt::Repair
        } else {
            AfterAttempt::PassOn
        }
    }

    /// Records the outcome of a repair, whether or not an attempt preceded it. `of_unknown` is the repair's
    /// [`rejection_of_unknown`](super::Repair::rejection_of_unknown).
    pub fn on_repair(&mut self, outcome: RepairOutcome, of_unknown: Option<Rejection>) -> AfterRepair {
        let result = self.result.take();
        self.repairs += 1;
        self.new_sessions += u8::from(outcome == RepairOutcome::Reinitialized);
        if let Some(Observation::Rejected(rejection)) = result
            && self.stands(rejection, outcome, of_unknown)
        {
            return AfterRepair::PassOn;
        }
        match outcome {
            // A safe request gets a second chance, because a balancer may have recovered just before the probe.
            RepairOutcome::Intact if result.is_some() && !(self.is_safe && self.repairs == 1) => {
                AfterRepair::PassOn
            }
            RepairOutcome::Intact | RepairOutcome::Restored | RepairOutcome::Reinitialized
                if self.repairs < REPAIRS_MAX =>
            {
                AfterRepair::Send
            }
            RepairOutcome::Intact
            | RepairOutcome::Restored
            | RepairOutcome::Reinitialized
            | RepairOutcome::Denied
            | RepairOutcome::Unavailable
            | RepairOutcome::Ended => {
                AfterRepair::Fail { may_have_run: result == Some(Observation::GatewayError) }
            }
        }
    }

    /// Returns whether the request's rejection is its final result.
    fn stands(&self, rejection: Rejection, outcome: RepairOutcome, of_unknown: Option<Rejection>) -> bool {
        // With any other rejection the request may have run, and have passed on the status of a service behind its server.
        let is_for_session = of_unknown == Some(rejection) || !self.rules.enforces(LinkRule::MatchRejection);
        match outcome {
            RepairOutcome::Intact | RepairOutcome::Denied if rejection.is_deliberate() => true,
            RepairOutcome::Unavailable if rejection.is_deliberate() => !is_for_session,
            RepairOutcome::Intact
            | RepairOutcome::Restored
            | RepairOutcome::Reinitialized
            | RepairOutcome::Denied
            | RepairOutcome::Unavailable
            | RepairOutcome::Ended => !is_for_session && !self.is_safe,
        }
    }
}
