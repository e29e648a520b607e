//! The hosts and their network. Without a fault, the world is deterministic: in each round every process ticks, and
//! then all packets arrive in order.

#![expect(clippy::derived_hash_with_manual_eq, reason = "equality of worlds compares their hashes")]

use crate::invariants::Invariant;
use crate::process::{Answer, Gossip, Process};
use crate::{Action, Bound};
use proto::id::{Incarnation, NodeRef, Tag};
use proto::wire::{LeaseMessage, Phase};
use ringway_decisions::lease::{BEAT_INTERVAL, LeaseRules, Ms};
use ringway_decisions::seeds::{MissingSeeds, SeedRoster};
use std::collections::{BTreeSet, VecDeque};
use std::fmt;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

/// The time after a fault in which further faults may interrupt the protocol: two silences, and the votes on them.
const REACTION_TIME: Ms = 3_600;
/// The time after a fault by which the cluster must have recovered.
const RECOVERY_TIME: Ms = 6_000;
/// The incarnation of a process that starts at time zero with a correct clock.
const WALL_CLOCK_START: u64 = 100_000;

#[derive(Clone, Debug, Hash)]
pub(crate) struct Host {
    pub(crate) process: Option<Process>,
    pub(crate) rules: LeaseRules,
    /// A host with power but without a process refuses connections.
    pub(crate) has_power: bool,
    /// Whether the host is on the far side of the partition.
    pub(crate) is_cut_off: bool,
    pub(crate) has_vanished: bool,
    pub(crate) membership: Membership,
}

/// Whether a host counts for a majority, judged without the nodes' tables of seats.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Membership {
    Unstarted,
    /// The host has never reached a node that could have it admitted, or a majority has had time to end its seat.
    Outside,
    /// The host may have been admitted.
    Possible,
    Certain,
}

#[derive(Clone, Debug, Hash)]
pub(crate) struct Packet {
    pub(crate) from: usize,
    pub(crate) to: usize,
    pub(crate) payload: Payload,
}

#[derive(Clone, Debug, Hash)]
pub(crate) enum Payload {
    Gossip(Gossip),
    Lease(LeaseMessage),
}

/// The kind of moment at which the world waits for the checker's choice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Moment {
    /// Right after a fault.
    Fault,
    /// A lease has begun or ended, or a packet with news is about to arrive.
    Protocol,
    Rest,
}

#[derive(Clone, Debug, Hash)]
pub(crate) struct World {
    pub(crate) now: Ms,
    pub(crate) hosts: Vec<Host>,
    /// The number of hosts that start at time zero.
    pub(crate) founders: usize,
    withdraws_silent_nodes: bool,
    /// Processes that keep running without any link, after a clone has taken their place.
    pub(crate) originals: Vec<Process>,
    pub(crate) packets: VecDeque<Packet>,
    /// A packet that will arrive late.
    pub(crate) delayed: Option<Packet>,
    /// The incarnations that have held a lease, and so have opened sessions.
    pub(crate) openers: BTreeSet<NodeRef>,
    pub(crate) moment: Moment,
    pub(crate) last_fault_at: Ms,
    pub(crate) faults_left: u8,
    pub(crate) interruptions_left: u8,
    /// Whether a node has been ready while it listed all nodes as active.
    pub(crate) has_formed: bool,
    /// Whether the cluster has come to rest before all hosts were its nodes. A majority of the hosts need not serve then.
    pub(crate) lacks_nodes: bool,
    pub(crate) violations: BTreeSet<Invariant>,
    pub(crate) breaks_assumption: bool,
    leased: Vec<NodeRef>,
}

impl World {
    pub(crate) fn new(bound: &Bound) -> Self {
        let started = bound.nodes.len() - bound.spares;
        let host = |(index, rules): (usize, &LeaseRules)| Host {
            process: None,
            rules: *rules,
            has_power: true,
            is_cut_off: false,
            has_vanished: false,
            membership: if index < started { Membership::Certain } else { Membership::Unstarted },
        };
        let mut world = Self {
            now: 0,
            hosts: bound.nodes.iter().enumerate().map(host).collect(),
            founders: started - bound.newcomers,
            withdraws_silent_nodes: bound.withdraws_silent_nodes,
            originals: Vec::new(),
            packets: VecDeque::new(),
            delayed: None,
            openers: BTreeSet::new(),
            moment: Moment::Fault,
            last_fault_at: 0,
            faults_left: 0,
            interruptions_left: 0,
            has_formed: false,
            lacks_nodes: false,
            violations: BTreeSet::new(),
            breaks_assumption: false,
            leased: Vec::new(),
        };
        for host in 0..world.founders {
            world.start(host, world.wall_clock());
        }
        if bound.is_formed {
            world.run();
        }
        for host in world.founders..started {
            world.start(host, world.wall_clock());
            world.moment = Moment::Fault;
            world.last_fault_at = world.now;
        }
        world.faults_left =
            bound.faults + bound.prelude.iter().filter(|it| **it != Action::Continue).count() as u8;
        for action in bound.prelude {
            world.apply(*action);
        }
        world.interruptions_left = bound.interruptions;
        world
    }

    pub(crate) fn wall_clock(&self) -> Incarnation {
        Incarnation(WALL_CLOCK_START + self.now)
    }

    pub(crate) fn start(&mut self, index: usize, inc: Incarnation) {
        let host = &mut self.hosts[index];
        host.process = Some(Process::new(NodeRef { tag: Tag(index as u32), inc }, host.rules, self.now));
        host.has_power = true;
        if host.membership == Membership::Unstarted {
            host.membership = Membership::Outside;
        }
    }

    pub(crate) fn processes(&self) -> impl Iterator<Item = &Process> {
        self.hosts.iter().filter_map(|host| host.process.as_ref()).chain(&self.originals)
    }

    /// Runs to the next moment at which the checker has a choice.
    pub(crate) fn run(&mut self) {
        self.moment = Moment::Protocol;
        loop {
            if let Some(packet) = self.packets.pop_front() {
                self.deliver(&packet);
            } else if self.now >= self.last_fault_at + RECOVERY_TIME {
                self.moment = Moment::Rest;
                return self.check_at_rest();
            } else {
                self.run_round();
            }

            let has_lease_changed = self.observe_leases();
            if self.is_interruptible() && (has_lease_changed || self.next_packet_has_news()) {
                return;
            }
        }
    }

    /// Returns whether the next packet is more than a heartbeat.
    pub(crate) fn next_packet_has_news(&self) -> bool {
        let Some(packet) = self.packets.front() else { return false };
        let Some(receiver) = self.hosts[packet.to].process.as_ref() else { return false };
        let has_news = match &packet.payload {
            Payload::Gossip(gossip) => receiver.is_news(gossip),
            Payload::Lease(message) => !message.is_routine(),
        };
        has_news && self.is_linked(packet.from, packet.to)
    }

    fn is_interruptible(&self) -> bool {
        let has_choice = self.delayed.is_some() || (self.faults_left > 0 && self.interruptions_left > 0);
        has_choice && self.now < self.last_fault_at + REACTION_TIME
    }

    fn is_linked(&self, one: usize, other: usize) -> bool {
        self.hosts[one].is_cut_off == self.hosts[other].is_cut_off
    }

    fn run_round(&mut self) {
        self.now += BEAT_INTERVAL;
        for index in 0..self.hosts.len() {
            let Some(mut process) = self.hosts[index].process.take() else { continue };
            if process.phase == Phase::Dead {
                continue; // its drain has ended
            }
            let sender = process.me();
            for peer in Vec::from_iter(process.lease.lifeline_targets()) {
                let is_original = self.originals.iter().any(|original| original.me() == peer);
                let answer =
                    if is_original { Answer::Silence } else { self.answer(index, peer.tag.0 as usize) };
                process.dial(peer, answer, self.now);
            }
            process.lease.set_missing_seeds(self.missing_seeds(index, &process));
            process.lease.set_seed_roster(self.seed_roster());
            process.tick(&self.session_owners(&process), self.now);

            let peers = (0..self.hosts.len()).filter(|peer| *peer != index);
            let gossip = |to| Packet { from: index, to, payload: Payload::Gossip(process.gossip.clone()) };
            self.packets.extend(peers.map(gossip));
            self.hosts[index].process = Some(process);
            self.send_messages(index, sender);
        }
        self.track_membership();
        self.check_owners();
    }

    fn seed_roster(&self) -> SeedRoster {
        let hosts = (0..).map(Tag).zip(&self.hosts);
        let withdrawn = hosts.filter(|(_, host)| host.has_vanished || self.withdraws_silent_nodes);
        SeedRoster { nodes: self.founders, withdrawn: withdrawn.map(|(tag, _)| tag).collect() }
    }

    fn missing_seeds(&self, index: usize, process: &Process) -> MissingSeeds {
        let seeds = (0..self.founders).filter(|seed| *seed != index && !self.hosts[*seed].has_vanished);
        let missing = Vec::from_iter(seeds.filter(|seed| !process.gossip.contains_key(&Tag(*seed as u32))));
        let refuses = |seed: &usize| matches!(self.answer(index, *seed), Answer::Refusal);
        MissingSeeds { all: missing.len(), silent: missing.iter().filter(|seed| !refuses(seed)).count() }
    }

    fn answer(&self, from: usize, to: usize) -> Answer {
        let host = &self.hosts[to];
        if !self.is_linked(from, to) || !host.has_power {
            return Answer::Silence;
        }
        host.process.as_ref().map_or(Answer::Refusal, |process| Answer::Greeting(process.me()))
    }

    pub(crate) fn deliver(&mut self, packet: &Packet) {
        if !self.is_linked(packet.from, packet.to) {
            return;
        }
        let has_history = self.hosts[packet.from].process.as_ref().is_some_and(|sender| sender.has_history);
        let Some(process) = self.hosts[packet.to].process.as_mut() else { return };
        let receiver = process.me();
        let verdicts = process.lease.succession().digest();
        match &packet.payload {
            Payload::Gossip(gossip) => process.receive_gossip(gossip, self.now),
            Payload::Lease(message) => {
                process.has_history |= has_history;
                process.lease.handle_message(message, self.now);
            }
        }
        let has_new_verdict = process.lease.succession().digest() != verdicts;
        self.send_messages(packet.to, receiver);
        if has_new_verdict {
            self.check_owners();
        }
    }

    fn send_messages(&mut self, from: usize, sender: NodeRef) {
        let Some(process) = self.hosts[from].process.as_mut() else { return };
        for message in process.finish_step(sender) {
            let to = message.to.tag.0 as usize;
            self.packets.push_back(Packet { from, to, payload: Payload::Lease(message) });
        }
    }

    /// Returns whether any lease has begun or ended.
    fn observe_leases(&mut self) -> bool {
        if self.lease_holders().map(Process::me).eq(self.leased.iter().copied()) {
            return false;
        }
        self.leased = self.lease_holders().map(Process::me).collect();
        self.openers.extend(&self.leased);
        self.check_assumptions();
        self.check_owners();
        true
    }

    pub(crate) fn lease_holders(&self) -> impl Iterator<Item = &Process> {
        self.processes().filter(|process| process.has_lease(self.now))
    }
}

/// Compares fingerprints, as the checker itself does.
impl PartialEq for World {
    fn eq(&self, other: &Self) -> bool {
        let hasher = BuildHasherDefault::<DefaultHasher>::default();
        hasher.hash_one(self) == hasher.hash_one(other)
    }
}

impl fmt::Display for World {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ms: the end", self.now)?;
        for process in self.processes() {
            let lease = if process.has_lease(self.now) { "with a lease" } else { "without a lease" };
            write!(f, "\n  {lease}: {process}")?;
        }
        Ok(())
    }
}
