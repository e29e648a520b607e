//! Applies faults to the simulated cluster.

use super::event::Event;
use super::network::NetworkFault;
use super::plan::{Fault, RECOVERY_TIME};
use super::world::World;
use proto::id::NodeRef;
use ringway_decisions::lease::Ms;

impl World {
    pub(super) fn inject(&mut self, fault: Fault) {
        self.counts.faults[fault.kind()] += 1;
        self.trace_global(format_args!("FAULT {fault:?}"));
        match fault {
            Fault::Crash { host, back_after, clock_back } => {
                self.crash(host);
                if let Some(after) = back_after {
                    self.events.schedule(self.now + after, Event::Start { host, clock_back });
                }
            }
            Fault::CrashTwo { hosts, back_after } => {
                for host in hosts {
                    self.crash(host);
                    let after = self.now + back_after + self.rng.below(500);
                    self.events.schedule(after, Event::Start { host, clock_back: false });
                }
            }
            Fault::CrashOpening => self.crash_at_next_opening = true,
            Fault::Freeze { host, time } => self.freeze(host, time),
            Fault::FreezeOthers { host, time } => {
                for other in (0..self.hosts.len()).filter(|other| *other != host) {
                    let time = time + self.rng.below(200);
                    self.freeze(other, time);
                }
            }
            Fault::Network { fault, time } => {
                self.net.add_fault(fault.clone(), self.now);
                self.events.schedule(self.now + time, Event::NetworkFaultEnds(fault));
            }
            Fault::Drain { host } => self.start_draining(host),
            Fault::DrainAndCrash { host, other, after } => {
                self.start_draining(host);
                let fault = Fault::Crash { host: other, back_after: None, clock_back: false };
                self.plan.faults.push((self.now + after, fault));
                self.events.schedule(self.now + after, Event::Fault(self.plan.faults.len() - 1));
            }
            Fault::Join { host } => self.start(host, false),
            Fault::Newcomers { hosts, live_for } => {
                for host in hosts {
                    let after = self.rng.below(300);
                    self.events.schedule(self.now + after, Event::Start { host, clock_back: false });
                    let dies = self.now + 300 + live_for + self.rng.below(30);
                    self.events.schedule(dies, Event::Crash { host, for_good: true });
                }
            }
            Fault::Lose { hosts, forgotten_after } => {
                for host in hosts {
                    self.lose(host);
                    self.events.schedule(self.now + forgotten_after, Event::Forget(host));
                }
            }
            Fault::LoseZone { hosts } => {
                for host in hosts {
                    self.lose(host);
                }
                self.expect_recovery(None);
            }
            Fault::CutOff { host, links } => {
                self.net.add_fault(NetworkFault::Cut(links), self.now);
                self.expect_recovery(Some(host));
            }
            Fault::Split { links, off } => {
                self.net.add_fault(NetworkFault::Cut(links), self.now);
                for host in off {
                    self.crash(host);
                }
                self.events.schedule(self.now + RECOVERY_TIME, Event::ProbeEveryNode);
            }
            Fault::PowerCut { host, links, time, keeps_disk } => {
                self.inject(Fault::Network { fault: NetworkFault::Cut(links), time });
                self.crash(host);
                self.hosts[host].persisted.take_if(|_| !keeps_disk);
                self.events.schedule(self.now + time, Event::Start { host, clock_back: false });
            }
            Fault::Divide { links, off } => {
                self.net.add_fault(NetworkFault::Cut(links), self.now);
                for host in off {
                    self.crash(host);
                }
                self.events.schedule(self.plan.fault_phase - 1, Event::DivisionDue);
            }
            Fault::StopServers { hosts } => {
                for host in hosts {
                    self.hosts[host].is_server_down = true;
                }
                self.expect_recovery(None);
            }
            Fault::FalseDeath { host, suspect: of, time } => {
                let tag = self.tags[of];
                let until = self.now + time;
                if let Some(process) = self.hosts[host].process.as_mut() {
                    process.flap = Some((tag, until));
                }
            }
            Fault::Deaf { host, time } => {
                let until = self.now + time;
                if let Some(process) = self.hosts[host].process.as_mut() {
                    process.deaf_until = until;
                }
            }
            Fault::WallClock { host, by } => self.hosts[host].wall = by,
        }
    }

    fn lose(&mut self, host: usize) {
        self.net.lose(host);
        self.hosts[host].left = true;
        self.crash(host);
    }

    /// Declares a machine permanently gone at every node, as an operator would.
    pub(super) fn forget(&mut self, host: usize) {
        let tag = self.tags[host];
        let now = self.now;
        let known = self.hosts.iter().filter_map(|host| host.process.as_ref()?.gossip.get(&tag));
        let Some(inc) = known.map(|entry| entry.inc).max() else { return };
        let name = self.names[host].clone();
        self.trace_global(format_args!("an operator says that {name} is gone for good"));
        for other in 0..self.hosts.len() {
            let Some(process) = self.hosts[other].process.as_mut() else { continue };
            let local = process.clock.read(now);
            process.lease.forget(NodeRef { tag, inc }, local);
            self.run_effects(other);
        }
    }

    fn freeze(&mut self, host: usize, time: Ms) {
        let now = self.now;
        let Some(process) = self.hosts[host].process.as_mut() else { return };
        if process.frozen_since.is_none() {
            process.frozen_since = Some(now);
            self.net.set_relaying(host, false);
            self.events.schedule(now + time, Event::Thaw(host));
        }
    }

    /// Resumes a frozen process. Its queued messages are handled before or after its timers, at random.
    pub(super) fn thaw(&mut self, host: usize) {
        let now = self.now;
        let Some(process) = self.hosts[host].process.as_mut() else { return };
        let Some(since) = process.frozen_since.take() else { return };
        process.frozen_total += now - since;
        process.thawed = now;
        self.net.set_relaying(host, self.relays);
        let mut inbox = std::mem::take(&mut process.inbox);
        let is_timer = |event: &Event| matches!(event, Event::Tick(_));
        if self.rng.percent(50) {
            inbox.sort_by_key(|event| !is_timer(event));
        }
        if self.rng.percent(30) {
            // Simulate an overflowing socket buffer.
            let mut room = 40;
            inbox.retain(|event| {
                let is_datagram = matches!(event, Event::Datagram { .. });
                room -= i32::from(is_datagram);
                !is_datagram || room >= 0
            });
        }

        self.trace(host, format_args!("runs again after {} ms", now - since));
        for event in inbox {
            self.events.schedule(now, event);
        }
    }

    pub(super) fn heal(&mut self) {
        self.trace_global(format_args!("everything heals"));
        for host in (0..self.hosts.len()).filter(|host| self.net.has_fault(*host)) {
            self.fault_ended_at[host] = self.now;
        }
        self.net.heal();
        self.crash_at_next_opening = false;
        self.clients_paused = true;
        self.is_healed = true;
        for host in 0..self.hosts.len() {
            self.thaw(host);
            self.hosts[host].is_server_down = false;
            if let Some(process) = self.hosts[host].process.as_mut() {
                process.flap = None;
                process.deaf_until = 0;
            }
            if host < self.plan.nodes || self.hosts[host].has_started() {
                self.start(host, false);
            }
        }
    }
}
