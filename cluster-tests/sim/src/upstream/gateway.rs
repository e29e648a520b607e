//! Drives the state machines as the node's `sessions::exchange` and `sessions::recovery` do.

use super::checker::Invariant;
use super::plan::{Fault, Topology, any_error};
use super::world::{Session, UNAUTHORIZED, UpstreamSession, World};
use proto::wire::Ms;
use ringway_decisions::link::{
    AfterAttempt, AfterRepair, CallRetry, Evidence, LinkRules, Observation, Rejection, Repair, RepairAction,
    RepairOutcome, RepairPolicy,
};

const CONNECT_TIME_MAX: Ms = 5_000;
const BRIEF_TIME_MAX: Ms = 2_000;
const SYN_INTERVAL: Ms = 1_000;
const LATENCY_MAX: Ms = 60;
/// Limit on a repair's actions; several times what the longest needs.
const ACTIONS_MAX: usize = 600;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Reply {
    Served,
    Failed,
    SessionEnded,
}

pub(super) struct Gateway<'a> {
    pub(super) world: &'a mut World,
    rules: LinkRules,
    /// See [`Repair::rejection_of_unknown`].
    rejection_of_unknown: Option<Rejection>,
}

impl<'a> Gateway<'a> {
    pub(super) fn new(world: &'a mut World, rules: LinkRules) -> Self {
        Self { world, rules, rejection_of_unknown: None }
    }

    /// Makes one call, in a new session if the client has none. Returns whether the call was served.
    pub(super) fn call(&mut self) -> bool {
        self.open_if_ended();
        if self.world.is_session_broken() {
            self.world.checker.check_broken(self.world.calm_time());
        }
        let is_safe = self.world.rng.percent(30);
        self.world.checker.record_call(is_safe);
        let mut reply = self.serve(is_safe);
        if reply == Reply::SessionEnded && self.world.deployment.is_merged {
            self.open_if_ended();
            reply = self.serve(is_safe);
        }
        let is_served = reply == Reply::Served;
        self.world.checker.count(if is_served { "served" } else { "failed" });
        is_served
    }

    pub(super) fn idle(&mut self) {
        let time = self.world.rng.below(3_000);
        self.world.advance(time);
        if self.world.deployment.topology == Topology::Child && self.world.rng.percent(10) {
            self.world.put_to_sleep();
        }
    }

    fn open_if_ended(&mut self) {
        if self.world.session.is_none() {
            self.world.session = self.open(None, None).ok();
        }
    }

    fn serve(&mut self, is_safe: bool) -> Reply {
        let mut call = CallRetry::new(self.rules);
        while let Some(session) = self.world.session {
            let cause = match self.usable_way(session, &call) {
                Ok(way) => {
                    let observed = self.attempt(way);
                    self.world.log(format_args!("  call at {way}: {observed:?}"));
                    if observed == Observation::Answered {
                        self.session().link.on_served_call();
                        return Reply::Served;
                    }
                    if call.on_attempt(&mut self.session().link, observed, is_safe) == AfterAttempt::PassOn {
                        return Reply::Failed;
                    }
                    observed
                }
                Err(obstacle) => obstacle,
            };
            self.session().is_leaving = cause == Observation::Retired;
            let outcome = self.repair(cause, call.is_last_session());
            if let Some(session) = &mut self.world.session {
                session.link.on_repair(outcome);
                session.is_leaving = false;
            }
            match call.on_repair(outcome, self.rejection_of_unknown) {
                AfterRepair::Send => continue,
                AfterRepair::Fail { may_have_run: false } => self.world.checker.check_not_run(),
                AfterRepair::Fail { may_have_run: true } | AfterRepair::PassOn => return Reply::Failed,
            }
            return if outcome == RepairOutcome::Ended { Reply::SessionEnded } else { Reply::Failed };
        }
        Reply::Failed
    }

    fn usable_way(&self, session: Session, call: &CallRetry) -> Result<usize, Observation> {
        let world = &*self.world;
        let way = session.way.ok_or(Observation::SettingsChanged)?;
        let can_leave =
            world.deployment.reinitializes && call.is_first_attempt() && world.in_service().next().is_some();
        match session.link.blocked_by() {
            _ if world.address(way).is_abandoned() => Err(Observation::LeftDns),
            Some(obstacle) => Err(obstacle),
            None if can_leave && session.is_renamed => Err(Observation::SettingsChanged),
            None if can_leave && world.has_fault(Fault::Retired(way)) => Err(Observation::Retired),
            None => Ok(way),
        }
    }

    fn attempt(&mut self, way: usize) -> Observation {
        let upstream = self.session().upstream;
        let (observed, _) = self.request(upstream, vec![way], CONNECT_TIME_MAX);
        if observed != Observation::Answered {
            return observed;
        }
        self.world.checker.record_run(upstream);
        match self.world.rng.below(100) {
            _ if self.world.is_healed() || self.world.deployment.topology == Topology::Child => observed,
            0..3 if self.world.deployment.has_balancer() => Observation::GatewayError, // the response is lost
            3..13 => Observation::Failed,                                              // the tool returns 500
            13..23 => self.tool_error(),
            _ => observed,
        }
    }

    /// Returns a status that a tool has got from a service, and passes on.
    fn tool_error(&mut self) -> Observation {
        let error = Observation::of_failure(Rejection::bare(any_error(&mut self.world.rng)));
        let claims_loss = error == Observation::NotFound || error == self.world.loss_report();
        if claims_loss { Observation::Failed } else { error }
    }

    fn repair(&mut self, cause: Observation, is_last: bool) -> RepairOutcome {
        let epoch = self.world.epoch;
        let Session { upstream, way: own, .. } = *self.session();
        let is_forgetful = is_last && cause.is_rejection();
        let policy = RepairPolicy {
            reinitializes: self.world.deployment.reinitializes && !is_forgetful,
            can_stay: matches!(cause, Observation::Retired | Observation::SettingsChanged) && own.is_some(),
        };
        let (mut repair, mut action) = Repair::start(cause, policy, self.rules, self.world.now);
        let mut observed = cause;
        let mut found = None;
        let mut spare = None;
        for _ in 0..ACTIONS_MAX {
            self.rejection_of_unknown = repair.rejection_of_unknown();
            if self.world.epoch != epoch || (own.is_none() && matches!(action, RepairAction::Probe { .. })) {
                return RepairOutcome::Unavailable;
            }
            self.world.log(format_args!("    {observed:?} -> {action:?}"));
            match action {
                RepairAction::Probe { is_brief } => {
                    let limit = if is_brief { BRIEF_TIME_MAX } else { CONNECT_TIME_MAX };
                    (observed, _) = self.request(upstream, Vec::from_iter(own), limit);
                    if observed == self.world.loss_report() && self.world.deployment.loss_status == 504 {
                        observed = Observation::GatewayTimeout;
                    }
                }
                RepairAction::ProbeMadeUp => {
                    (observed, _) = self.request(upstream.made_up(), Vec::from_iter(own), CONNECT_TIME_MAX);
                }
                RepairAction::ProbeControl => {
                    observed = self.probe_control(spare.expect("a session is held"))
                }
                RepairAction::TryOthers => {
                    let own = own.filter(|_| !self.session().is_renamed);
                    let others = self.world.in_service().filter(|way| Some(*way) != own).collect();
                    (observed, found) = self.request(upstream, others, BRIEF_TIME_MAX);
                }
                RepairAction::Open { at_own_address } => {
                    let opened = self.open(own.filter(|_| at_own_address), None);
                    observed = opened.err().unwrap_or(Observation::Answered);
                    spare = opened.ok();
                }
                RepairAction::OpenAtSameServer => {
                    let opened = self.open(own, Some(upstream));
                    observed = opened.err().unwrap_or(Observation::Answered);
                    spare = opened.ok();
                }
                RepairAction::OpenAndProbe => {
                    let opened = self.open(None, None);
                    observed = opened.map_or_else(|failure| failure, |control| self.probe_control(control));
                    spare = opened.ok();
                }
                RepairAction::Wait(pause) => {
                    spare = None;
                    self.world.advance(pause);
                    action = repair.resume();
                    continue;
                }
                RepairAction::Move => {
                    let session = self.session();
                    *session = Session::new(session.upstream, found.expect("an address has answered"));
                    return RepairOutcome::Restored;
                }
                // The replica is back in service.
                RepairAction::Reinitialize(Evidence::Retired)
                    if own.is_some_and(|way| !self.world.has_fault(Fault::Retired(way))) =>
                {
                    return RepairOutcome::Restored;
                }
                RepairAction::Reinitialize(evidence) => {
                    self.give_up(evidence, Some(spare.expect("a session is held")));
                    return RepairOutcome::Reinitialized;
                }
                RepairAction::End(evidence) => {
                    if self.world.deployment.reinitializes {
                        self.world
                            .checker
                            .fail(Invariant::Rollout, "a session ended although its servers work");
                    }
                    self.give_up(evidence, None);
                    return RepairOutcome::Ended;
                }
                RepairAction::Keep(outcome) => return outcome,
            }
            action = repair.observe(observed, self.world.now);
        }
        self.world.checker.fail(Invariant::Progress, "a repair does not end");
        RepairOutcome::Unavailable
    }

    fn probe_control(&mut self, control: Session) -> Observation {
        let began = self.simulate_latency();
        self.world.request(control.way.expect("a new session has an address"), control.upstream, began)
    }

    fn give_up(&mut self, evidence: Evidence, successor: Option<Session>) {
        self.world.checker.check_loss(evidence, self.world.reachability(), self.world.now);
        self.world.session = successor;
    }

    /// Sends a request of a session to all these addresses at once. Returns the best result, and the address that
    /// responded.
    fn request(
        &mut self,
        upstream: UpstreamSession,
        mut ways: Vec<usize>,
        limit: Ms,
    ) -> (Observation, Option<usize>) {
        let began = self.simulate_latency();
        let mut failures = Vec::new();
        while let Some(way) = self.next_connection(&mut ways, began + limit) {
            // A brief probe is cancelled before its connection attempt fails.
            let is_cancelled = limit < CONNECT_TIME_MAX && self.world.is_connecting(way);
            let observed =
                if is_cancelled { Observation::Silent } else { self.world.request(way, upstream, began) };
            if observed == Observation::Answered {
                return (observed, Some(way));
            }
            failures.push(observed);
        }
        (Observation::most_promising(failures), None)
    }

    fn open(
        &mut self,
        only_at: Option<usize>,
        beside: Option<UpstreamSession>,
    ) -> Result<Session, Observation> {
        let began = self.simulate_latency();
        let mut ways = only_at.map_or_else(|| self.world.in_service().collect(), |way| vec![way]);
        let first = self.world.rng.index(ways.len());
        ways.rotate_left(first);
        let mut failure = Observation::Inconclusive;
        while let Some(way) = self.next_connection(&mut ways, began + CONNECT_TIME_MAX) {
            match self.world.initialize(way, beside, began) {
                Ok(session) => return Ok(session),
                Err(UNAUTHORIZED) => failure = Observation::Unauthorized,
                Err(_) => {}
            }
        }
        Err(failure)
    }

    /// Waits until one connection attempt completes or times out, and removes its address from `ways`.
    fn next_connection(&mut self, ways: &mut Vec<usize>, deadline: Ms) -> Option<usize> {
        while !ways.is_empty() {
            match ways.iter().position(|way| self.world.now >= deadline || !self.world.is_connecting(*way)) {
                Some(index) => return Some(ways.remove(index)),
                None => self.world.advance(SYN_INTERVAL),
            }
        }
        None
    }

    /// Advances time by a message's latency, and returns its arrival time.
    fn simulate_latency(&mut self) -> Ms {
        let latency = self.world.rng.between(1, LATENCY_MAX);
        self.world.advance(latency);
        self.world.now
    }

    fn session(&mut self) -> &mut Session {
        self.world.session.as_mut().expect("a call is being served")
    }
}
