//! The simulated clock, the true state of the upstream, and the node state that events change.

use super::checker::{Checker, Invariant, Reachability};
use super::plan::{self, DELIBERATE, Deployment, Event, Fault, Topology};
use crate::rng::Rng;
use proto::wire::Ms;
use ringway_decisions::link::{Address, LinkRules, LinkState, Observation, Rejection};
use std::collections::{BTreeMap, VecDeque};
use std::fmt;

/// How often the node connects to unlisted addresses, and other sessions to listed ones.
const TICK: Ms = 500;
/// The JSON-RPC code that tells a barred session from an unknown one if their statuses are equal.
const BARRED_CODE: i64 = -32_000;

pub(super) const UNAUTHORIZED: Observation = Observation::Rejected(Rejection::bare(401));
const TOO_MANY_REQUESTS: Observation = Observation::Rejected(Rejection::bare(429));

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct UpstreamSession {
    id: u64,
    replica: usize,
}

impl UpstreamSession {
    /// Returns a session that no server has, with this session's cookie.
    pub(super) fn made_up(self) -> Self {
        Self { id: 0, ..self }
    }
}

/// The client's session at its owner.
#[derive(Clone, Copy, Debug)]
pub(super) struct Session {
    pub(super) upstream: UpstreamSession,
    pub(super) link: LinkState,
    /// The session's address; `None` if the owner has never had the session's URL.
    pub(super) way: Option<usize>,
    pub(super) is_renamed: bool,
    /// A repair is moving the session off a retired replica.
    pub(super) is_leaving: bool,
}

impl Session {
    pub(super) fn new(upstream: UpstreamSession, way: usize) -> Self {
        Self { upstream, link: LinkState::Serving, way: Some(way), is_renamed: false, is_leaving: false }
    }
}

struct Host {
    /// The replica behind the address if there is no balancer.
    replica: usize,
    is_stranger: bool,
    /// A connection has failed since the address left DNS.
    is_forbidden: bool,
    /// The node's view of the address.
    address: Address,
}

pub(super) struct World {
    pub(super) deployment: Deployment,
    pub(super) rng: Rng,
    pub(super) now: Ms,
    pub(super) checker: Checker,
    pub(super) session: Option<Session>,
    /// The number of takeovers so far.
    pub(super) epoch: u64,
    events: VecDeque<(Ms, Event)>,
    faults: Vec<Fault>,
    hosts: Vec<Host>,
    /// The sessions that exist on the servers.
    alive: Vec<UpstreamSession>,
    /// The sessions that only get 500.
    broken: Vec<UpstreamSession>,
    /// The session that [`Fault::Barred`] affects.
    barred: Option<UpstreamSession>,
    last_event_at: Ms,
    /// When each (address, replica) pair last worked.
    worked_at: BTreeMap<(usize, usize), Ms>,
    has_other_sessions: bool,
    rules: LinkRules,
    verbose: bool,
}

impl World {
    pub(super) fn new(seed: u64, rules: LinkRules, verbose: bool) -> Self {
        let mut rng = Rng::new(seed);
        let deployment = Deployment::generate(&mut rng);
        let mut world = Self {
            events: plan::events(deployment, &mut rng),
            has_other_sessions: rng.percent(50),
            deployment,
            rng,
            now: 0,
            checker: Checker::default(),
            session: None,
            epoch: 0,
            faults: Vec::new(),
            hosts: Vec::new(),
            alive: Vec::new(),
            broken: Vec::new(),
            barred: None,
            last_event_at: 0,
            worked_at: BTreeMap::new(),
            rules,
            verbose,
        };
        for way in 0..deployment.addresses {
            world.add_host(way % deployment.replicas);
        }
        world.log(format_args!("{deployment:?}"));
        world
    }

    pub(super) fn log(&self, line: fmt::Arguments<'_>) {
        if self.verbose && !self.checker.has_failed() {
            println!("{:>7} ms  {line}", self.now);
        }
    }

    pub(super) fn is_healed(&self) -> bool {
        self.events.is_empty()
    }

    /// Returns whether the client's upstream session is lost or only fails.
    pub(super) fn is_session_broken(&self) -> bool {
        self.deployment.topology != Topology::Child
            && self.session.is_some_and(|session| !self.alive.contains(&session.upstream))
    }

    /// Returns for how long new sessions have certainly worked.
    pub(super) fn calm_time(&self) -> Ms {
        if self.is_healed() || self.faults.is_empty() { self.now - self.last_event_at } else { 0 }
    }

    pub(super) fn advance(&mut self, time: Ms) {
        let end = self.now + time;
        self.checker.track(self.reachability(), self.now);
        while self.now < end {
            let next_event = self.events.front().map_or(end, |(due, _)| *due);
            self.now = end.min(next_event).min((self.now + 1).next_multiple_of(TICK));
            while let Some(&(_, event)) = self.events.front().filter(|(due, _)| *due <= self.now) {
                self.events.pop_front();
                self.apply(event);
                self.checker.track(self.reachability(), self.now);
            }
            if self.now.is_multiple_of(TICK) {
                self.connect_in_background();
            }
        }
    }

    /// The addresses that get new sessions.
    pub(super) fn in_service(&self) -> impl Iterator<Item = usize> {
        (0..self.hosts.len())
            .filter(|way| !self.has_fault(Fault::Unlisted(*way)) && !self.has_fault(Fault::Retired(*way)))
    }

    pub(super) fn address(&self, way: usize) -> Address {
        self.hosts[way].address
    }

    pub(super) fn has_fault(&self, fault: Fault) -> bool {
        self.faults.contains(&fault)
    }

    /// Returns whether a connection attempt is still pending.
    pub(super) fn is_connecting(&self, way: usize) -> bool {
        !self.address(way).is_abandoned() && self.accepts(way) == Err(Observation::Silent)
    }

    /// Completes a connection attempt, and delivers a request in a session.
    pub(super) fn request(&mut self, way: usize, session: UpstreamSession, began: Ms) -> Observation {
        let is_alive = self.alive.contains(&session);
        if self.deployment.topology == Topology::Child {
            return if is_alive { Observation::Answered } else { Observation::Exited };
        }
        match self.deliver(way, session.replica, began) {
            Ok(replica) if replica == session.replica && self.broken.contains(&session) => {
                Observation::Failed
            }
            Ok(replica) if is_alive && replica == session.replica => {
                self.bar(session).unwrap_or(Observation::Answered)
            }
            Ok(_) => self.loss_report(),
            Err(observed) => observed,
        }
    }

    pub(super) fn loss_report(&self) -> Observation {
        Observation::of_failure(Rejection::bare(self.deployment.loss_status))
    }

    /// Completes a connection attempt, and delivers `initialize`, with the cookie of the session that it is `beside`.
    pub(super) fn initialize(
        &mut self,
        way: usize,
        beside: Option<UpstreamSession>,
        began: Ms,
    ) -> Result<Session, Observation> {
        let up: Vec<_> =
            (0..self.deployment.replicas).filter(|replica| !self.has_fault(Fault::Dead(*replica))).collect();
        let choice = beside.map(|session| session.replica).or_else(|| self.rng.pick(&up)).unwrap_or_default();
        let session = UpstreamSession { replica: self.deliver(way, choice, began)?, id: self.rng.next() };
        self.alive.push(session);
        self.checker.record_open();
        Ok(Session::new(session, way))
    }

    /// Stops an idle child process.
    pub(super) fn put_to_sleep(&mut self) {
        if let Some(session) = &mut self.session {
            session.link = LinkState::Asleep;
            self.alive.clear();
        }
    }

    pub(super) fn reachability(&self) -> Reachability {
        let Some(session) = self.session.filter(|session| self.alive.contains(&session.upstream)) else {
            return Reachability::Gone;
        };
        let replica = session.upstream.replica;
        let is_leaving = |way| session.is_renamed || self.has_fault(Fault::Retired(way));
        let own = session.way.filter(|way| !self.hosts[*way].is_forbidden && !is_leaving(*way));
        let is_foreign = self.barred == Some(session.upstream)
            && (self.has_fault(Fault::Barred(401)) || self.has_fault(Fault::Barred(403)));
        let others = self.in_service().filter(|_| !is_foreign);
        let ways = others.chain(own).filter(|way| !session.is_leaving || Some(*way) != session.way);
        ways.filter(|way| self.deployment.has_balancer() || self.hosts[*way].replica == replica)
            .map(|way| {
                if self.works(way, replica) {
                    Reachability::Reachable
                } else {
                    Reachability::Unreachable {
                        since: self.worked_at.get(&(way, replica)).copied().unwrap_or_default(),
                    }
                }
            })
            .max()
            .unwrap_or(Reachability::NoWay)
    }

    fn works(&self, way: usize, replica: usize) -> bool {
        self.accepts(way).and_then(|()| self.route(way, replica)).and_then(|replica| self.admit(replica))
            == Ok(replica)
            && !self.has_fault(Fault::Throttled)
            && self.session.is_none_or(|session| self.bar(session.upstream).is_none())
    }

    /// Returns the rejection that the client's session gets on purpose.
    fn bar(&self, session: UpstreamSession) -> Option<Observation> {
        let status = DELIBERATE.into_iter().find(|status| self.has_fault(Fault::Barred(*status)));
        let status = status.filter(|_| self.barred == Some(session))?;
        let code = (status == self.deployment.loss_status).then_some(BARRED_CODE);
        Some(Observation::Rejected(Rejection { code, ..Rejection::bare(status) }))
    }

    fn deliver(&mut self, way: usize, wanted: usize, began: Ms) -> Result<usize, Observation> {
        self.connect(way, began)?;
        if self.hosts[way].is_stranger || self.hosts[way].is_forbidden {
            self.checker
                .fail(Invariant::Credentials, "a request went to an address that left DNS and failed");
        }
        let replica = self.route(way, wanted)?;
        if self.has_fault(Fault::Throttled) && self.rng.percent(50) {
            return Err(TOO_MANY_REQUESTS);
        }
        self.admit(replica)
    }

    fn admit(&self, replica: usize) -> Result<usize, Observation> {
        match replica {
            _ if self.has_fault(Fault::TokenExpired) => Err(UNAUTHORIZED),
            replica if self.has_fault(Fault::Overloaded(replica)) => Err(TOO_MANY_REQUESTS),
            replica if self.has_fault(Fault::Erroring(replica)) => Err(Observation::Failed),
            replica => Ok(replica),
        }
    }

    fn connect(&mut self, way: usize, began: Ms) -> Result<(), Observation> {
        let accepted = self.accepts(way);
        let is_unlisted = self.has_fault(Fault::Unlisted(way));
        let host = &mut self.hosts[way];
        match accepted {
            _ if host.address.is_abandoned() => {}
            Ok(()) => {
                host.address.record_success();
                return Ok(());
            }
            Err(observed) => {
                host.is_forbidden |= is_unlisted;
                host.address.record_failure(began, self.now, observed == Observation::Silent);
            }
        }
        Err(host.address.classify_failure())
    }

    fn connect_in_background(&mut self) {
        for way in 0..self.hosts.len() {
            if self.has_other_sessions || self.address(way).unlisted_since().is_some() {
                let _ = self.connect(way, self.now); // the `Address` keeps the result
            }
        }
    }

    fn accepts(&self, way: usize) -> Result<(), Observation> {
        let host = &self.hosts[way];
        let is_direct = !self.deployment.has_balancer();
        if host.is_stranger {
            Ok(())
        } else if self.has_fault(Fault::Silent(way))
            || (is_direct && self.has_fault(Fault::CutOff(host.replica)))
        {
            Err(Observation::Silent)
        } else if self.has_fault(Fault::Refusing(way))
            || (is_direct && self.has_fault(Fault::Dead(host.replica)))
        {
            Err(Observation::Refused)
        } else {
            Ok(())
        }
    }

    /// Returns the replica that gets a request, or the balancer's own error.
    fn route(&self, way: usize, wanted: usize) -> Result<usize, Observation> {
        let is_up = |replica: &usize| {
            !self.has_fault(Fault::Dead(*replica)) && !self.has_fault(Fault::CutOff(*replica))
        };
        match self.deployment.topology {
            Topology::Direct | Topology::Child => Ok(self.hosts[way].replica),
            _ if self.has_fault(Fault::NoRoutes(way)) => Err(Observation::NotFound),
            Topology::Cookies { fails_over: true } if self.has_fault(Fault::Dead(wanted)) => {
                (0..self.deployment.replicas).find(is_up).ok_or(Observation::GatewayError)
            }
            Topology::Cookies { .. } | Topology::Proxy => {
                Some(wanted).filter(is_up).ok_or(Observation::GatewayError)
            }
        }
    }

    fn apply(&mut self, event: Event) {
        self.log(format_args!("{event:?}"));
        self.last_event_at = self.now;
        for way in 0..self.hosts.len() {
            for replica in 0..self.deployment.replicas {
                if self.works(way, replica) {
                    self.worked_at.insert((way, replica), self.now);
                }
            }
        }

        match event {
            Event::Begin(fault) => {
                self.faults.push(fault);
                if matches!(fault, Fault::Barred(_)) {
                    self.barred = self.session.map(|session| session.upstream);
                }
                self.alive.retain(|session| fault != Fault::Dead(session.replica));
                self.broken.retain(|session| fault != Fault::Dead(session.replica));
            }
            Event::End(fault) => {
                let index =
                    self.faults.iter().position(|active| *active == fault).expect("the fault has begun");
                self.faults.swap_remove(index);
            }
            Event::Replace(old) => self.add_host(self.hosts[old].replica),
            Event::Reuse(way) => self.hosts[way].is_stranger = true,
            Event::Rename => {
                if let Some(session) = &mut self.session {
                    session.is_renamed = true;
                }
            }
            Event::Takeover => self.take_over(),
            Event::BreakSession => {
                self.broken.extend(self.session.map(|session| session.upstream));
                self.alive.retain(|session| !self.broken.contains(session));
            }
        }

        for (way, host) in self.hosts.iter_mut().enumerate() {
            let is_listed = !self.faults.contains(&Fault::Unlisted(way));
            host.address.set_listed(is_listed, self.now);
            host.is_forbidden &= !is_listed;
        }
    }

    /// Simulates a takeover: the new owner has the record and the DNS history, but knows of no outage.
    fn take_over(&mut self) {
        self.epoch += 1;
        for host in &mut self.hosts {
            host.address.record_success();
        }
        if self.deployment.topology == Topology::Child {
            self.alive.clear();
        }
        if let Some(session) = &mut self.session {
            session.link = LinkState::Serving;
            session.way = session.way.filter(|_| !session.is_renamed);
        }
    }

    fn add_host(&mut self, replica: usize) {
        let address = Address::new(self.rules);
        self.hosts.push(Host { replica, is_stranger: false, is_forbidden: false, address });
    }
}
