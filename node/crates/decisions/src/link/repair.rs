//! Searches for a session whose upstream address has failed, and gives it up only with evidence.
//!
//! Each round probes the session's own address and then the others. A failure counts only after a control
//! experiment: a new session opens, and the old one still fails afterwards. So an outage that affects new sessions too,
//! such as a balancer's restart, loses no session however long it lasts.
//!
//! A server that answers pings with errors may do so in every session. The control session must then answer a ping.
//! A rejected ping first leads to an [`Experiment`], which can prove a loss without waiting.

use super::experiment::{Experiment, Finding};
use super::{Evidence, LinkRule, LinkRules, OUTAGE_TIMEOUT, Observation, Rejection};
use proto::wire::Ms;
use std::ops::ControlFlow;

/// Bounds of the backoff between rounds, which otherwise equals the time waited so far.
const BACKOFF_MIN: Ms = 100;
const BACKOFF_MAX: Ms = 1_000;

/// How long a busy server may cause gateway timeouts, or errors beside a running call, before it counts as unreachable.
const BUSY_TIMEOUT: Ms = 60_000;

/// The options that a repair has for a lost session.
#[derive(Clone, Copy, Debug)]
pub struct RepairPolicy {
    /// A lost session is reinitialized rather than ended.
    pub reinitializes: bool,
    /// The session's replica is retired but still usable, so the session stays there if it can't move.
    pub can_stay: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RepairAction {
    /// Ping the session at its own address. Wait as long as a busy server may need, unless the probe `is_brief`.
    Probe { is_brief: bool },
    /// Ping a session id that no server has issued, at the session's own address and with its cookies.
    ProbeMadeUp,
    /// Ping the held session.
    ProbeControl,
    /// Ping the session at the route's other addresses, and report [`Observation::most_promising`].
    TryOthers,
    /// Send `initialize` without the session's cookies, and hold the new session.
    Open { at_own_address: bool },
    /// Send `initialize` to the session's own address with its cookies, and hold the new session.
    OpenAtSameServer,
    /// Open and hold a new session at any address, and report the result of a ping in that session.
    OpenAndProbe,
    /// Close a held session, pause, and call [`Repair::resume`].
    Wait(Ms),
    /// Continue the session at the address that responded.
    Move,
    /// Continue with the held session, and report the loss.
    Reinitialize(Evidence),
    /// End the session, and report the loss.
    End(Evidence),
    /// Leave the session as it is.
    Keep(RepairOutcome),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RepairOutcome {
    /// The first probe succeeded, or failed as it would in any session.
    Intact,
    /// The session is reachable again, possibly at another address.
    Restored,
    Reinitialized,
    /// The upstream rejects the client's credentials. The client gets that response.
    Denied,
    /// The request fails and the session is kept.
    Unavailable,
    Ended,
}

#[derive(Debug)]
pub struct Repair {
    rules: LinkRules,
    policy: RepairPolicy,
    began: Ms,
    step: RepairStep,
    /// The latest observation of the session's own address.
    own: Observation,
    /// The control session opened in this round.
    control: Option<ControlSession>,
    /// The outcome if the latest probe turns out to have reached the session.
    if_reached: RepairOutcome,
    /// Whether the control session of any round has answered a ping.
    has_compared: bool,
    has_running_call: bool,
    /// A repair has at most one experiment, so that it ends however the server's responses change.
    has_experimented: bool,
    rejection_of_unknown: Option<Rejection>,
}

/// The action whose result is pending.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RepairStep {
    FirstProbe,
    Probing,
    Searching,
    /// Checks whether the session's own address has an MCP endpoint at all.
    OpeningHere,
    Opening(Evidence),
    /// Checks whether pings fail in a new session too.
    Comparing,
    Experimenting(Experiment),
}

#[derive(Clone, Copy, Debug)]
struct ControlSession {
    at_own_address: bool,
    is_compatible: bool,
    has_answered_ping: bool,
}

impl Repair {
    /// Starts a repair. `cause` is the result of a request, or the reason why it was not sent.
    pub fn start(
        cause: Observation,
        policy: RepairPolicy,
        rules: LinkRules,
        now: Ms,
    ) -> (Self, RepairAction) {
        let mut repair = Self {
            rules,
            policy,
            began: now,
            step: RepairStep::FirstProbe,
            own: cause,
            control: None,
            if_reached: RepairOutcome::Intact,
            has_compared: false,
            has_running_call: false,
            has_experimented: false,
            rejection_of_unknown: None,
        };
        let action = if cause == Observation::Asleep {
            repair.give_up(Evidence::Slept)
        } else if cause == Observation::Exited {
            repair.give_up(Evidence::Exited)
        } else if cause.is_rejection() || cause == Observation::GatewayError {
            // The error may concern only the request. A busy server must not delay one that is likely to stand.
            RepairAction::Probe { is_brief: cause.is_deliberate() }
        } else {
            repair.search()
        };
        (repair, action)
    }

    /// Records whether the server is working on a call of the session, and so may be too busy for pings.
    pub fn set_running_call(&mut self, has_running_call: bool) {
        self.has_running_call = has_running_call;
    }

    /// Returns the session's rejection, if that has turned out to be the server's report of an unknown session. A request
    /// with this rejection has not run.
    pub fn rejection_of_unknown(&self) -> Option<Rejection> {
        self.rejection_of_unknown
    }

    /// Handles the result of an action that contacts the upstream, and returns the next action.
    pub fn observe(&mut self, observed: Observation, now: Ms) -> RepairAction {
        match self.step {
            // The server has just responded, so a probe without a response does not show an outage.
            RepairStep::FirstProbe if self.own.is_deliberate() && !observed.is_rejection() => {
                RepairAction::Keep(RepairOutcome::Intact)
            }
            RepairStep::FirstProbe => self.on_probe(observed, RepairOutcome::Intact),
            RepairStep::Probing => self.on_probe(observed, RepairOutcome::Restored),
            RepairStep::Searching => self.on_search_result(observed, now),
            RepairStep::OpeningHere => self.on_open(observed, None, now),
            RepairStep::Opening(evidence) => self.on_open(observed, Some(evidence), now),
            RepairStep::Comparing => self.on_comparison(observed, now),
            RepairStep::Experimenting(mut experiment) => match experiment.observe(observed) {
                ControlFlow::Continue(action) => {
                    self.step = RepairStep::Experimenting(experiment);
                    action
                }
                ControlFlow::Break(finding) => self.on_finding(experiment.rejection, finding),
            },
        }
    }

    /// Starts the next round.
    pub fn resume(&mut self) -> RepairAction {
        if matches!(self.own, Observation::Retired | Observation::SettingsChanged) {
            return self.search();
        }
        self.step = RepairStep::Probing;
        RepairAction::Probe { is_brief: self.control.is_some() }
    }

    fn on_probe(&mut self, observed: Observation, if_reached: RepairOutcome) -> RepairAction {
        self.if_reached = if_reached;
        if matches!(observed, Observation::Answered | Observation::Inconclusive) {
            return RepairAction::Keep(if_reached);
        }
        if let Observation::Rejected(rejection) = observed {
            return self.on_rejection(rejection);
        }
        if observed == Observation::Failed && !self.rules.enforces(LinkRule::CompareFailures) {
            return RepairAction::Keep(if_reached);
        }
        let has_endpoint = self.control.is_some_and(|control| control.at_own_address);
        if observed == Observation::NotFound
            && (has_endpoint || !self.rules.enforces(LinkRule::DoubtNotFound))
        {
            return self.on_disowned();
        }

        // Keep the state `Down` if a brief probe times out: such a probe is too short to show that the address is still
        // down.
        if (self.own, observed) != (Observation::Down, Observation::Silent) {
            self.own = observed;
        }
        self.search()
    }

    fn on_rejection(&mut self, rejection: Rejection) -> RepairAction {
        if self.has_experimented {
            return self.on_unexplained(rejection);
        }
        let (experiment, action) = Experiment::start(rejection, self.rules);
        self.step = RepairStep::Experimenting(experiment);
        action
    }

    fn on_finding(&mut self, rejection: Rejection, finding: Finding) -> RepairAction {
        self.has_experimented = true;
        self.control = None; // the experiment's session has taken its place
        match finding {
            Finding::Lost { is_compatible } => {
                self.rejection_of_unknown = Some(rejection);
                self.control =
                    Some(ControlSession { at_own_address: true, is_compatible, has_answered_ping: true });
                self.on_disowned()
            }
            Finding::Changed(observed) => self.on_probe(observed, self.if_reached),
            Finding::Known => self.on_unexplained(rejection),
            Finding::ControlFailed(_) if rejection.is_deliberate() => self.on_unexplained(rejection),
            // The session seems lost, so the client should rather learn why it gets no other.
            Finding::ControlFailed(control) => {
                self.rejection_of_unknown = Some(rejection);
                if control == Observation::Unauthorized {
                    return RepairAction::Keep(RepairOutcome::Denied);
                }
                if control == Observation::Inconclusive {
                    self.if_reached = RepairOutcome::Unavailable;
                }
                self.on_unexplained(rejection)
            }
        }
    }

    /// Handles a rejected ping that has not proved a loss.
    fn on_unexplained(&mut self, rejection: Rejection) -> RepairAction {
        if rejection.is_denial() && self.own.is_rejection() {
            return RepairAction::Keep(RepairOutcome::Denied);
        }
        if rejection.is_deliberate() {
            return RepairAction::Keep(self.if_reached);
        }
        self.on_probe(Observation::Failed, self.if_reached)
    }

    fn on_disowned(&mut self) -> RepairAction {
        self.own = Observation::SessionUnknown;
        self.control.take_if(|control| !control.is_compatible); // another replica may be able to continue the session
        self.search()
    }

    fn search(&mut self) -> RepairAction {
        self.step = RepairStep::Searching;
        RepairAction::TryOthers
    }

    fn on_search_result(&mut self, others: Observation, now: Ms) -> RepairAction {
        if others == Observation::Answered && self.rules.enforces(LinkRule::TryOthers) {
            return RepairAction::Move;
        }
        match self.evidence(others, now) {
            Some(evidence) => self.give_up(evidence),
            None if self.own == Observation::NotFound => {
                self.step = RepairStep::OpeningHere;
                RepairAction::Open { at_own_address: true }
            }
            // The first comparison is immediate, so that requests don't wait for a server whose pings always fail.
            None if self.own == Observation::Failed && (!self.has_compared || self.has_kept_failing(now)) => {
                self.step = RepairStep::Comparing;
                RepairAction::OpenAndProbe
            }
            None => self.wait(now),
        }
    }

    fn evidence(&self, others: Observation, now: Ms) -> Option<Evidence> {
        let has_waited = self.has_timed_out(now);
        let no_other_way = has_waited || !others.is_temporary();
        match self.own {
            Observation::SessionUnknown => Some(Evidence::Disowned),
            Observation::Retired => no_other_way.then_some(Evidence::Retired),
            Observation::GatewayTimeout => {
                (now.saturating_sub(self.began) >= BUSY_TIMEOUT).then_some(Evidence::Unreachable)
            }
            Observation::Failed => {
                let fails_alone = self.control.is_some_and(|control| control.has_answered_ping);
                (fails_alone && self.has_kept_failing(now)).then_some(Evidence::Unreachable)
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
            | Observation::Rejected(_)
            | Observation::Inconclusive
            | Observation::Incompatible => None,
        }
    }

    fn give_up(&mut self, evidence: Evidence) -> RepairAction {
        let reinitializes = self.policy.reinitializes || evidence == Evidence::Slept;
        let needs_control = !self.is_loss_certain() && self.rules.enforces(LinkRule::EndOnlyIfOpen);
        match self.control {
            None if reinitializes || needs_control => {
                self.step = RepairStep::Opening(evidence);
                RepairAction::Open { at_own_address: false }
            }
            Some(control) if reinitializes && control.is_compatible => RepairAction::Reinitialize(evidence),
            Some(_) | None if self.policy.can_stay => RepairAction::Keep(RepairOutcome::Restored),
            Some(_) | None => RepairAction::End(evidence),
        }
    }

    fn on_open(&mut self, observed: Observation, evidence: Option<Evidence>, now: Ms) -> RepairAction {
        if matches!(observed, Observation::Answered | Observation::Incompatible) {
            let is_compatible = observed == Observation::Answered;
            self.control = Some(ControlSession {
                at_own_address: evidence.is_none(),
                is_compatible,
                has_answered_ping: false,
            });
            // Probe the old session once more, since the outage may have ended just before the new session opened.
            let rechecks = !self.is_loss_certain() && self.rules.enforces(LinkRule::Recheck);
            return if rechecks {
                self.resume()
            } else {
                self.give_up(evidence.unwrap_or(Evidence::Disowned))
            };
        }
        if self.policy.can_stay {
            RepairAction::Keep(RepairOutcome::Restored)
        } else if observed == Observation::Unauthorized && self.rules.enforces(LinkRule::KeepUnauthorized) {
            RepairAction::Keep(RepairOutcome::Denied)
        } else if observed == Observation::Unauthorized {
            RepairAction::End(Evidence::Disowned)
        } else if self.is_loss_certain() || (evidence.is_some() && self.has_timed_out(now)) {
            RepairAction::Keep(RepairOutcome::Unavailable)
        } else {
            self.wait(now)
        }
    }

    fn on_comparison(&mut self, observed: Observation, now: Ms) -> RepairAction {
        if observed != Observation::Answered {
            return RepairAction::Keep(self.if_reached); // the client gets the server's own responses
        }
        self.has_compared = true;
        if !self.has_kept_failing(now) {
            return self.wait(now);
        }
        self.control =
            Some(ControlSession { at_own_address: false, is_compatible: true, has_answered_ping: true });
        self.resume()
    }

    fn wait(&mut self, now: Ms) -> RepairAction {
        self.control = None;
        let waited = now.saturating_sub(self.began);
        RepairAction::Wait(
            waited
                .clamp(BACKOFF_MIN, BACKOFF_MAX)
                .min(OUTAGE_TIMEOUT.checked_sub(waited).filter(|left| *left > 0).unwrap_or(BACKOFF_MAX)),
        )
    }

    fn has_timed_out(&self, now: Ms) -> bool {
        now.saturating_sub(self.began) >= OUTAGE_TIMEOUT || !self.rules.enforces(LinkRule::Wait)
    }

    fn has_kept_failing(&self, now: Ms) -> bool {
        if self.has_running_call {
            now.saturating_sub(self.began) >= BUSY_TIMEOUT
        } else {
            self.has_timed_out(now)
        }
    }

    /// Returns whether the session is known to be gone, rather than merely unreachable.
    fn is_loss_certain(&self) -> bool {
        matches!(self.own, Observation::SessionUnknown | Observation::Exited | Observation::Asleep)
    }
}
