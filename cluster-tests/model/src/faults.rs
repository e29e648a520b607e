//! The choices of the checker: what may go wrong, and when.

use crate::Bound;
use crate::world::{Host, Membership, Moment, Payload, World};
use proto::id::Incarnation;
use proto::wire::Phase;

/// A group of faults, with their repairs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FaultKind {
    Partition,
    PowerCut,
    Crash,
    Drain,
    /// A platform deletes a host for good.
    Vanish,
    /// Starts from an empty, restored or cloned disk.
    Disk,
    /// Lost, late and repeated packets.
    Packet,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// No fault: the world runs on.
    Continue,
    /// Separates the hosts in this bit set from the others, in place of an earlier partition. Zero heals.
    Partition(u8),
    PowerCut(usize),
    Crash(usize),
    Drain(usize),
    /// Ends a host for good, and takes it out of the seeds' DNS name.
    Vanish(usize),
    Start(usize),
    /// A disk gives the lease only a lower bound for its incarnation, which matters if the clock was set back. This start
    /// has such a clock, and an empty or restored disk.
    StartWithOldDisk(usize),
    /// A copy of the host starts at another address, while the original process runs on without any link.
    Clone(usize),
    LosePacket,
    DelayPacket,
    /// Delivers the next packet, and delays a copy.
    RepeatPacket,
    DeliverDelayedPacket,
}

impl World {
    pub(crate) fn actions(&self, bound: &Bound) -> Vec<Action> {
        let mut actions = Vec::new();
        if self.moment != Moment::Rest {
            actions.push(Action::Continue);
        }
        if self.delayed.is_some() {
            actions.push(Action::DeliverDelayedPacket);
        }
        if self.faults_left > 0 && (self.moment != Moment::Protocol || self.interruptions_left > 0) {
            for kind in bound.kinds {
                actions.extend(self.faults_of(*kind));
            }
            actions.extend(self.stopped_hosts().map(Action::Start));
        }
        actions
    }

    fn faults_of(&self, kind: FaultKind) -> Vec<Action> {
        let phase = |host: &usize| self.hosts[*host].process.as_ref().map(|process| process.phase);
        let running = (0..self.hosts.len()).filter(|host| phase(host).is_some());
        match kind {
            FaultKind::Partition => {
                // The last host is always on the near side, since the sides are interchangeable.
                let sides = 0..1 << (self.hosts.len() - 1);
                sides.filter(|side| *side != self.far_side()).map(Action::Partition).collect()
            }
            FaultKind::PowerCut => running.map(Action::PowerCut).collect(),
            FaultKind::Vanish => running.map(Action::Vanish).collect(),
            FaultKind::Crash => running.map(Action::Crash).collect(),
            FaultKind::Drain => {
                running.filter(|host| phase(host) == Some(Phase::Active)).map(Action::Drain).collect()
            }
            FaultKind::Disk => {
                let clones = running.filter(|_| self.originals.is_empty()).map(Action::Clone);
                self.stopped_hosts().map(Action::StartWithOldDisk).chain(clones).collect()
            }
            FaultKind::Packet if !self.next_packet_has_news() => Vec::new(),
            FaultKind::Packet if self.delayed.is_some() => vec![Action::LosePacket],
            FaultKind::Packet => vec![Action::LosePacket, Action::DelayPacket, Action::RepeatPacket],
        }
    }

    fn stopped_hosts(&self) -> impl Iterator<Item = usize> {
        // The spares are interchangeable.
        let spare = self.hosts.iter().position(|host| host.membership == Membership::Unstarted);
        let has_stopped = |host: &Host| {
            host.process.is_none() && !host.has_vanished && host.membership != Membership::Unstarted
        };
        (0..self.hosts.len()).filter(move |host| has_stopped(&self.hosts[*host])).chain(spare)
    }

    fn far_side(&self) -> u8 {
        self.hosts.iter().enumerate().map(|(index, host)| u8::from(host.is_cut_off) << index).sum()
    }

    pub(crate) fn apply(&mut self, action: Action) {
        match action {
            Action::Continue => return self.run(),
            Action::DeliverDelayedPacket => {
                self.packets.extend(self.delayed.take());
                self.last_fault_at = self.now;
                return self.run();
            }
            Action::Partition(far_side) => {
                for (index, host) in self.hosts.iter_mut().enumerate() {
                    host.is_cut_off = far_side >> index & 1 == 1;
                }
            }
            Action::PowerCut(host) => {
                self.hosts[host].process = None;
                self.hosts[host].has_power = false;
            }
            Action::Vanish(host) => {
                self.hosts[host].process = None;
                self.hosts[host].has_power = false;
                self.hosts[host].has_vanished = true;
            }
            Action::Crash(host) => self.hosts[host].process = None,
            Action::Drain(host) => {
                self.hosts[host].process.iter_mut().for_each(|process| process.start_drain())
            }
            Action::Start(host) => self.start(host, self.next_incarnation()),
            // Two processes never share an incarnation, which has the resolution of a millisecond.
            Action::StartWithOldDisk(host) => self.start(host, Incarnation(10 * u64::from(self.faults_left))),
            Action::Clone(host) => {
                self.originals.extend(self.hosts[host].process.take());
                self.start(host, self.next_incarnation());
            }
            Action::LosePacket => drop(self.packets.pop_front()),
            Action::DelayPacket => self.delayed = self.packets.pop_front(),
            Action::RepeatPacket => self.delayed = self.packets.front().cloned(),
        }

        self.faults_left -= 1;
        if self.moment == Moment::Protocol {
            self.interruptions_left -= 1;
        }
        self.moment = Moment::Fault;
        self.last_fault_at = self.now;
    }

    /// Returns an incarnation above those of all processes that have started in the same round.
    fn next_incarnation(&self) -> Incarnation {
        Incarnation(self.wall_clock().0 + 99 - 10 * u64::from(self.faults_left))
    }

    /// Describes a fault for a counterexample.
    pub(crate) fn describe_action(&self, action: Action) -> Option<String> {
        let before = self.packets.front().map_or(String::new(), |packet| {
            let payload = match &packet.payload {
                Payload::Gossip(_) => "gossip".to_owned(),
                Payload::Lease(message) => format!("{:?}", message.body),
            };
            format!(", before {} receives from {}: {payload}", packet.to, packet.from)
        });
        (action != Action::Continue).then(|| format!("{} ms: {action:?}{before}", self.now))
    }
}
