//! Generates a deployment and its fault schedule.

use crate::rng::Rng;
use proto::wire::Ms;
use std::collections::VecDeque;

/// The minimum time between a recovery and the next fault.
const STABLE_PERIOD: Ms = 10_000;
/// The minimum time that an address is out of DNS and down before another service reuses it.
const REUSE_AFTER: Ms = 2_000;
/// The statuses with which servers reject a working session on purpose.
pub(super) const DELIBERATE: [u16; 8] = [401, 402, 403, 408, 409, 423, 425, 429];

#[derive(Clone, Copy, Debug)]
pub(super) struct Deployment {
    pub(super) topology: Topology,
    pub(super) replicas: usize,
    /// The number of addresses at the start.
    pub(super) addresses: usize,
    /// The status with which the servers report an unknown session.
    pub(super) loss_status: u16,
    /// Whether the client is a merger, which sends a call once more if the member's session has ended.
    pub(super) is_merged: bool,
    /// The route's `on_loss`.
    pub(super) reinitializes: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Topology {
    /// Each address leads to one replica; a replica may have several addresses.
    Direct,
    /// Every address leads to the cookie's replica. If that is dead, a balancer that `fails_over` picks another.
    Cookies { fails_over: bool },
    /// Every address leads to the only replica.
    Proxy,
    /// The server is a child process of the node.
    Child,
}

/// A temporary fault. The number is the index of an address or a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    Refusing(usize),
    Silent(usize),
    /// The balancer at this address returns a bare 404.
    NoRoutes(usize),
    Unlisted(usize),
    Retired(usize),
    /// The replica loses its sessions.
    Dead(usize),
    /// The replica is unreachable and keeps its sessions.
    CutOff(usize),
    /// The replica returns 429.
    Overloaded(usize),
    /// The replica returns 500, and keeps its sessions.
    Erroring(usize),
    TokenExpired,
    /// The client's upstream session gets this status on purpose: it has reached a limit, or is bound to another token.
    Barred(u16),
    /// A limit that all sessions share answers half of the requests with 429.
    Throttled,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Event {
    Begin(Fault),
    End(Fault),
    /// DNS lists a new address that leads where this one does.
    Replace(usize),
    /// An unrelated service starts accepting connections at this address.
    Reuse(usize),
    /// A reload gives the upstream another URL with the same addresses.
    Rename,
    Takeover,
    /// The client's upstream session gets only 500 from now on, as when its target inside another gateway exits.
    BreakSession,
}

impl Deployment {
    pub(super) fn generate(rng: &mut Rng) -> Self {
        let (replicas, addresses) = (1 + rng.index(3), 1 + rng.index(3));
        let (topology, replicas, addresses) = match rng.below(10) {
            0 => (Topology::Child, 1, 1),
            1 => (Topology::Proxy, 1, addresses),
            2..6 => (Topology::Cookies { fails_over: rng.percent(50) }, replicas, addresses),
            _ => (Topology::Direct, replicas, replicas * (1 + rng.index(2))),
        };
        let loss_status = match rng.below(4) {
            0 => 404,
            1 => DELIBERATE[rng.index(DELIBERATE.len())],
            _ => any_error(rng),
        };
        let is_merged = rng.percent(30);
        Self { topology, replicas, addresses, loss_status, is_merged, reinitializes: rng.percent(60) }
    }

    pub(super) fn has_balancer(&self) -> bool {
        matches!(self.topology, Topology::Cookies { .. } | Topology::Proxy)
    }
}

pub(super) fn any_error(rng: &mut Rng) -> u16 {
    u16::try_from(rng.between(400, 599)).expect("a status")
}

/// Generates incidents of overlapping faults, ordered by time.
pub(super) fn events(deployment: Deployment, rng: &mut Rng) -> VecDeque<(Ms, Event)> {
    let addresses = (0..deployment.addresses).collect();
    let mut plan = Plan { deployment, rng, addresses, events: Vec::new() };
    let mut start = 1_000;
    for _ in 0..plan.rng.between(1, 5) {
        // Every fault of an incident begins before the first one ends.
        let onsets: Vec<_> = (0..plan.rng.between(1, 4)).map(|_| plan.duration()).collect();
        let peak = start + onsets.iter().sum::<Ms>();
        for onset in onsets {
            start += onset;
            plan.add_fault(start, peak);
        }
        plan.events.sort_by_key(|(due, _)| *due);
        start = plan.events.last().map_or(peak, |(due, _)| peak.max(*due)) + STABLE_PERIOD;
    }
    if deployment.replicas > 1 && plan.rng.percent(30) {
        plan.events.push((start, Event::Begin(Fault::Dead(0)))); // a permanent scale-down
    }
    plan.events.into()
}

struct Plan<'a> {
    deployment: Deployment,
    rng: &'a mut Rng,
    /// The addresses that have not been replaced.
    addresses: Vec<usize>,
    events: Vec<(Ms, Event)>,
}

impl Plan<'_> {
    fn add_fault(&mut self, from: Ms, peak: Ms) {
        let slot = self.rng.index(self.addresses.len());
        let address = self.addresses[slot];
        let replica = self.rng.index(self.deployment.replicas);
        let fault = match self.rng.below(20) {
            0 => return self.events.push((from, Event::Takeover)),
            _ if self.deployment.topology == Topology::Child => Fault::Dead(replica),
            1 => return self.events.push((from, Event::Rename)),
            2 => return self.replace(slot, from, peak),
            3 => return self.restart(address, from, peak),
            4 | 5 => {
                for address in self.addresses.clone() {
                    self.restart(address, from, peak);
                }
                return;
            }
            6 if self.deployment.has_balancer() => Fault::NoRoutes(address),
            6 | 7 => Fault::Silent(address),
            8 => Fault::Unlisted(address),
            9 => Fault::Retired(address),
            10 => Fault::Dead(replica),
            11 => Fault::CutOff(replica),
            12 => Fault::Overloaded(replica),
            13 => Fault::Erroring(replica),
            14 => return self.events.push((from, Event::BreakSession)),
            15 | 16 => Fault::Dead(replica),
            17 => Fault::Barred(DELIBERATE[self.rng.index(DELIBERATE.len())]),
            18 => Fault::Throttled,
            _ => Fault::TokenExpired,
        };
        self.schedule_fault(fault, from, peak);
    }

    fn restart(&mut self, address: usize, from: Ms, peak: Ms) {
        let listening = self.schedule_fault(Fault::Refusing(address), from, peak);
        if self.deployment.has_balancer() {
            self.schedule_fault(Fault::NoRoutes(address), from, listening);
        }
    }

    fn replace(&mut self, slot: usize, from: Ms, peak: Ms) {
        let old = self.addresses[slot];
        self.addresses[slot] = self.addresses.iter().max().map_or(0, |last| last + 1);
        let down = if self.rng.percent(50) { Fault::Refusing(old) } else { Fault::Silent(old) };
        let reused = peak + REUSE_AFTER + self.duration();
        self.events.extend([
            (peak + 1, Event::Replace(old)), // a new address counts as a recovery
            (from, Event::Begin(Fault::Unlisted(old))),
            (self.rng.between(from, peak), Event::Begin(down)),
            (reused, Event::Reuse(old)),
        ]);
    }

    /// Schedules a fault's start and end, and returns the end time.
    fn schedule_fault(&mut self, fault: Fault, from: Ms, at_least_until: Ms) -> Ms {
        let until = at_least_until + self.duration();
        self.events.extend([(from, Event::Begin(fault)), (until, Event::End(fault))]);
        until
    }

    fn duration(&mut self) -> Ms {
        let longest = [100, 2_000, 7_000, 20_000][self.rng.index(4)];
        self.rng.between(1, longest)
    }
}
