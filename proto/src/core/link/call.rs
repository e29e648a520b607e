//! One request of a session: whether its result is passed on, or the request is sent again after a repair.

use super::{Link, Observation, Outcome, Rule, Rules};

/// The most repairs that one request waits for.
const REPAIRS_MAX: u8 = 3;

#[derive(Debug)]
pub struct Call {
    rules: Rules,
    /// The result of the attempt that led to the current repair, if the request was sent.
    result: Option<Observation>,
    is_safe: bool,
    repairs: u8,
    has_new_session: bool,
}

/// What follows an attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Next {
    PassOn,
    Repair,
}

/// What follows a repair.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Then {
    Send,
    /// The session is alive, so the last attempt's response was about the request.
    PassOn,
    Fail {
        may_have_run: bool,
    },
}

impl Call {
    pub fn new(rules: Rules) -> Self {
        Self { rules, result: None, is_safe: false, repairs: 0, has_new_session: false }
    }

    pub fn is_first_attempt(&self) -> bool {
        self.repairs == 0
    }

    /// Whether the session was reinitialized for this request. An upstream that loses the new session as well would
    /// lose every further one.
    pub fn has_new_session(&self) -> bool {
        self.has_new_session
    }

    /// Takes the result of an attempt. `is_safe` says whether the request may run twice.
    pub fn attempted(&mut self, link: &mut Link, seen: Observation, is_safe: bool) -> Next {
        self.is_safe = is_safe || !self.rules.has(Rule::NeverTwice);
        self.result = Some(seen).filter(|seen| !seen.is_unsent());
        let is_suspect = seen == Observation::GatewayError && self.rules.has(Rule::ProbeAfterGatewayError);
        if is_suspect {
            *link = Link::Failing;
        }
        if seen.is_unsent() || seen.is_rejection() || (is_suspect && self.is_safe) {
            Next::Repair
        } else {
            Next::PassOn
        }
    }

    /// Takes the outcome of a repair, which followed either an attempt or an obstacle.
    pub fn repaired(&mut self, outcome: Outcome) -> Then {
        let result = self.result.take();
        self.repairs += 1;
        self.has_new_session |= outcome == Outcome::Reinitialized;
        match outcome {
            // A safe request gets a second chance, because a balancer may have recovered just before the probe.
            Outcome::Intact if result.is_some() && !(self.is_safe && self.repairs == 1) => Then::PassOn,
            Outcome::Intact | Outcome::Restored | Outcome::Reinitialized if self.repairs < REPAIRS_MAX => {
                Then::Send
            }
            Outcome::Intact
            | Outcome::Restored
            | Outcome::Reinitialized
            | Outcome::Denied
            | Outcome::Unavailable
            | Outcome::Ended => Then::Fail { may_have_run: result == Some(Observation::GatewayError) },
        }
    }
}
