//! Simulated gossip, which delivers membership late, out of order and sometimes wrong.
//!
//! An abstraction of chitchat: pairs of nodes exchange their whole state, and a node without a new heartbeat for about
//! 5 s is considered dead.

use super::event::Event;
use super::gossip_state::GossipEntry;
use super::requests::Pid;
use super::world::World;
use proto::id::{NodeRef, Tag};
use proto::wire::{NodeInfo, Phase};
use ringway_decisions::lease::Ms;
use ringway_decisions::seeds::{MissingSeeds, SeedCounts, SeedRoster};
use ringway_decisions::view::View;

/// How long a node may be silent before gossip reports it dead.
const DEAD_AFTER: Ms = 5_000;
/// How long a view must be unchanged to count as settled.
const SETTLED_AFTER: Ms = 5_000;

impl World {
    /// Exchanges a process's gossip state with a random peer.
    pub(super) fn gossip(&mut self, pid: Pid) {
        let now = self.now;
        let next = now + self.rng.between(120, 260);
        self.events.schedule(next, Event::Gossip(pid));
        self.bump_heartbeat(pid);
        let others: Vec<usize> = (0..self.hosts.len())
            .filter(|host| *host != pid.host && self.net.is_up_both_ways(pid.host, *host, now))
            .filter(|host| self.running(*host).is_some())
            .collect();
        let deaf =
            |world: &Self, host: usize| world.running(host).is_none_or(|process| process.deaf_until > now);
        let partner = self.rng.pick(&others).filter(|host| !deaf(self, pid.host) && !deaf(self, *host));
        if let Some(partner) = partner {
            self.exchange_gossip(pid.host, partner);
            self.update_view(partner);
        }
        self.update_view(pid.host);
        self.dial_all(pid);
    }

    pub(super) fn bump_heartbeat(&mut self, pid: Pid) {
        let now = self.now;
        let Some(process) = self.process(pid) else { return };
        process.beat += 1;
        let me = process.me();
        let is_parked = process.phase == Phase::Active && process.lease.is_parked(process.clock.read(now));
        let entry =
            GossipEntry { inc: me.inc, beat: process.beat, phase: process.phase, is_parked, updated_at: now };
        process.gossip.insert(me.tag, entry);
    }

    pub(super) fn exchange_gossip(&mut self, one: usize, other: usize) {
        let now = self.now;
        for (from, to) in [(one, other), (other, one)] {
            let Some(news) = self.running(from).map(|process| process.gossip.clone()) else { continue };
            let Some(process) = self.hosts[to].process.as_mut() else { continue };
            for (tag, entry) in news.into_iter().filter(|(tag, _)| *tag != process.lease.me().tag) {
                let known = process.gossip.get(&tag);
                if known.is_none_or(|known| (known.inc, known.beat) < (entry.inc, entry.beat)) {
                    process.gossip.insert(tag, GossipEntry { updated_at: now, ..entry });
                }
            }
        }
    }

    /// Rebuilds a process's view from its gossip state, and passes it to the lease.
    pub(super) fn update_view(&mut self, host: usize) {
        let now = self.now;
        let Some(process) = self.hosts[host].process.as_mut() else { return };
        let me = process.me();
        let phase_of = |tag: Tag, entry: &GossipEntry| {
            let flaps = process.flap.is_some_and(|(flapping, until)| flapping == tag && now < until);
            let silent = tag != me.tag && now.saturating_sub(entry.updated_at) > DEAD_AFTER;
            if flaps || silent { Phase::Dead } else { entry.phase }
        };
        let seen: Vec<_> = process
            .gossip
            .iter()
            .map(|(tag, entry)| (NodeRef { tag: *tag, inc: entry.inc }, phase_of(*tag, entry)))
            .collect();
        let changed = seen != process.seen;
        if changed {
            let to_info = |(node, phase): &(NodeRef, Phase)| {
                let index = self.by_tag[&node.tag];
                let name = self.names[index].clone();
                let settings = &self.plan.settings[index];
                NodeInfo {
                    zone: settings.zone.clone(),
                    takeover_after: settings.takeover_after,
                    ..NodeInfo::at(name, *node, *phase, self.address)
                }
            };
            process.view = View::new(seen.iter().map(to_info).collect());
            process.ring = self.rings.get_or_build(process.view.active().map(|info| info.node).collect());
            process.lease.set_node_settings(&process.view);
            process.seen = seen;
            process.view_changed = now;
        }

        let is_stable = now.saturating_sub(process.view_changed) > SETTLED_AFTER;
        let settled = is_stable && self.are_seeds_identified(host);
        let missing_seeds = self.missing_seeds(host);
        let Some(process) = self.hosts[host].process.as_mut() else { return };
        let local = process.clock.read(now);
        process.lease.set_missing_seeds(missing_seeds);
        process.lease.set_seed_roster(SeedRoster { nodes: self.plan.nodes, ..SeedRoster::default() });
        process.lease.set_nodes(process.seen.iter().copied(), settled, local);
        if changed {
            let pid = process.pid;
            if self.is_tracing() {
                let text: Vec<_> = self.hosts[host].process.as_ref().map_or(Vec::new(), |process| {
                    process
                        .seen
                        .iter()
                        .map(|(node, phase)| format!("{}={phase}", self.node_label(*node)))
                        .collect()
                });
                self.trace(host, format_args!("sees {}", text.join(" ")));
            }
            self.wake_all(pid);
        }
    }

    /// Returns whether this host can rule out undiscovered nodes at the initial hosts, which act as seeds.
    pub(super) fn are_seeds_identified(&self, host: usize) -> bool {
        let Some(process) = self.hosts[host].process.as_ref() else { return false };
        let seeds = (0..self.plan.nodes).filter(|seed| *seed != host);
        let is_known = |seed: &usize| process.gossip.contains_key(&self.tags[*seed]);
        let all = seeds.clone().count();
        let known = seeds.filter(|seed| is_known(seed) || self.refuses_connection(host, *seed)).count();
        SeedCounts { all, known }.is_complete(self.now - process.began)
    }

    fn missing_seeds(&self, host: usize) -> MissingSeeds {
        let Some(process) = self.hosts[host].process.as_ref() else { return MissingSeeds::default() };
        let missing = (0..self.plan.nodes).filter(|seed| !process.gossip.contains_key(&self.tags[*seed]));
        let silent = missing.clone().filter(|seed| !self.refuses_connection(host, *seed)).count();
        MissingSeeds { all: missing.count(), silent }.after(self.now - process.began)
    }

    /// Returns whether `host` refuses connections from `from` because no process runs there.
    pub(super) fn refuses_connection(&self, from: usize, host: usize) -> bool {
        self.hosts[host].process.is_none() && self.net.is_up_both_ways(from, host, self.now)
    }

    /// Schedules the missing lifelines. A refusal after an established lifeline, or a later incarnation at the address,
    /// proves that a process has exited.
    fn dial_all(&mut self, pid: Pid) {
        let Some(process) = self.running(pid.host) else { return };
        let is_connected = |node: &NodeRef| {
            let listener = self.hosts[self.by_tag[&node.tag]].process.as_ref();
            process.reached.contains(node) && listener.is_some_and(|process| process.me() == *node)
        };
        let dialled: Vec<_> = process.lease.lifeline_targets().filter(|node| !is_connected(node)).collect();
        for peer in dialled {
            let due = self.now + self.rng.between(5, 80);
            self.events.schedule(due, Event::Dial { pid, peer });
        }
    }

    pub(super) fn dial(&mut self, pid: Pid, peer: NodeRef) {
        let host = self.by_tag[&peer.tag];
        let now = self.now;
        if !self.net.is_up_both_ways(pid.host, host, now) {
            return; // retried with the next gossip round
        }

        let listener =
            self.hosts[host].process.as_ref().map(|process| (process.me(), process.frozen_since.is_some()));
        let Some(process) =
            self.process(pid).filter(|process| process.lease.lifeline_targets().any(|node| node == peer))
        else {
            return;
        };
        let local = process.clock.read(now);
        match listener {
            Some((_, true)) => {} // frozen: the kernel accepts, but there is no greeting
            Some((me, _)) if me == peer => {
                process.reached.insert(peer);
                process.lease.record_connect(peer, local);
            }
            Some((me, _)) if me.inc < peer.inc => {}
            // Without an earlier lifeline, a refusal is no proof of death.
            None if !process.reached.contains(&peer) => process.lease.record_refusal(peer, local),
            instead => {
                if let Some((later, _)) = instead {
                    process.lease.record_connect(later, local);
                }
                process.lease.record_exit(peer, local);
                let text = self.node_label(peer);
                self.trace(pid.host, format_args!("has proof that {text} is gone"));
                self.run_effects(pid.host);
            }
        }
    }
}
