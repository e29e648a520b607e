//! A node's process: the production lease, and a small model of the gossip and the joining around it.

use proto::id::{Incarnation, NodeRef, Tag};
use proto::wire::{LeaseMessage, Phase};
use ringway_decisions::lease::{Effect, Lease, LeaseRules, Ms};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// Gossip's timeouts are shorter than a real node's, which shortens the runs. No safety rule relies on them.
const DEAD_AFTER: Ms = 2_000;
const SETTLED_AFTER: Ms = 1_000;

/// What gossip knows of each name.
pub(crate) type Gossip = BTreeMap<Tag, GossipEntry>;

#[derive(Clone, Copy, Debug, Hash)]
pub(crate) struct GossipEntry {
    inc: Incarnation,
    phase: Phase,
    /// The time of the latest heartbeat.
    heartbeat: Ms,
}

#[derive(Clone, Debug, Hash)]
pub(crate) struct Process {
    pub(crate) lease: Lease,
    pub(crate) phase: Phase,
    pub(crate) gossip: Gossip,
    /// The process knows the cluster's past: it began with the cluster, or has met a process that knows that past.
    pub(crate) has_history: bool,
    /// As of the last [step](Self::finish_step), since the invariants read it far more often than it changes.
    serves_until: Ms,
    view: Vec<(NodeRef, Phase)>,
    view_changed_at: Ms,
    lifelines: BTreeSet<NodeRef>,
    has_resigned: bool,
}

/// What answers a connection to a peer's address.
#[derive(Clone, Copy)]
pub(crate) enum Answer {
    Greeting(NodeRef),
    Refusal,
    Silence,
}

impl Process {
    pub(crate) fn new(me: NodeRef, rules: LeaseRules, now: Ms) -> Self {
        Self {
            lease: Lease::new(me, now, rules),
            phase: Phase::Joining,
            gossip: Gossip::new(),
            has_history: now == 0,
            serves_until: 0,
            view: Vec::new(),
            view_changed_at: now,
            lifelines: BTreeSet::new(),
            has_resigned: false,
        }
    }

    pub(crate) fn me(&self) -> NodeRef {
        self.lease.me()
    }

    pub(crate) fn has_lease(&self, now: Ms) -> bool {
        now < self.serves_until
    }

    /// Returns whether `gossip` has more than heartbeats for this process.
    pub(crate) fn is_news(&self, gossip: &Gossip) -> bool {
        gossip.iter().filter(|(tag, _)| **tag != self.me().tag).any(|(tag, entry)| {
            self.gossip.get(tag).is_none_or(|known| (known.inc, known.phase) < (entry.inc, entry.phase))
        })
    }

    pub(crate) fn receive_gossip(&mut self, gossip: &Gossip, now: Ms) {
        for (tag, entry) in gossip {
            if *tag == self.me().tag {
                if entry.inc > self.me().inc {
                    self.lease.raise_incarnation(entry.inc, now);
                }
                continue;
            }
            let known = self.gossip.entry(*tag).or_insert(*entry);
            if (known.inc, known.heartbeat) < (entry.inc, entry.heartbeat) {
                *known = *entry;
            }
        }
    }

    /// Maintains the lifeline to `peer`.
    pub(crate) fn dial(&mut self, peer: NodeRef, answer: Answer, now: Ms) {
        match answer {
            Answer::Greeting(node) if node == peer => {
                self.lifelines.insert(peer);
                self.lease.record_connect(peer, now);
            }
            Answer::Greeting(node) if node.inc > peer.inc => {
                self.lease.record_connect(node, now);
                self.lease.record_exit(peer, now);
            }
            Answer::Refusal if self.lifelines.contains(&peer) => self.lease.record_exit(peer, now),
            Answer::Refusal => self.lease.record_refusal(peer, now),
            Answer::Greeting(_) | Answer::Silence => {}
        }
    }

    /// Runs one round, in which clients wait for the sessions of these `owners`.
    pub(crate) fn tick(&mut self, owners: &[NodeRef], now: Ms) {
        self.update_view(now);
        let has_found_peer = self.view.iter().filter(|(_, phase)| *phase != Phase::Dead).count() > 1;
        if self.phase == Phase::Joining && !has_found_peer {
            return;
        }

        let is_settled = self.phase != Phase::Joining && now >= self.view_changed_at + SETTLED_AFTER;
        self.lease.set_nodes(self.view.iter().copied(), is_settled, now);
        if self.phase == Phase::Joining {
            if !self.lease.has_applied() {
                return self.lease.apply_for_seat(now);
            }
            self.phase = Phase::Active;
        }
        for owner in owners {
            self.lease.probe(*owner, now);
        }
        self.lease.tick(now);
        if self.phase == Phase::Draining && self.lease.is_settled() && !self.has_resigned {
            self.has_resigned = true;
            self.lease.resign(now);
        }
    }

    pub(crate) fn start_drain(&mut self) {
        self.phase = Phase::Draining;
        self.lease.start_drain();
    }

    /// Returns the messages that the lease has sent since the last call, when this process was `sender`.
    pub(crate) fn finish_step(&mut self, mut sender: NodeRef) -> Vec<LeaseMessage> {
        self.serves_until = self.lease.serves_until();
        let is_draining = self.phase == Phase::Draining;
        let mut messages = Vec::new();
        for effect in self.lease.effects() {
            match effect {
                Effect::Send { to, body, seating } => {
                    messages.push(LeaseMessage { from: sender, to, body, is_draining, seating })
                }
                Effect::Reborn { .. } if is_draining => self.phase = Phase::Dead,
                Effect::Reborn { .. } => sender = self.me(),
                Effect::IncarnationEnded(_) | Effect::Gone(_) => {}
            }
        }
        messages
    }

    /// Returns whether this process lists `count` nodes as active.
    pub(crate) fn lists_active(&self, count: usize) -> bool {
        self.view.iter().filter(|(_, phase)| *phase == Phase::Active).count() == count
    }

    fn update_view(&mut self, now: Ms) {
        let me = self.me();
        self.gossip.insert(me.tag, GossipEntry { inc: me.inc, phase: self.phase, heartbeat: now });
        let view = Vec::from_iter(self.gossip.iter().map(|(tag, entry)| {
            let phase = if now > entry.heartbeat + DEAD_AFTER { Phase::Dead } else { entry.phase };
            (NodeRef { tag: *tag, inc: entry.inc }, phase)
        }));
        if view != self.view {
            self.view = view;
            self.view_changed_at = now;
        }
    }
}

impl fmt::Display for Process {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let witnesses = list(&self.lease.witnesses().witnesses);
        write!(f, "{} is {}; witnesses: {witnesses}; verdicts:", list(&[self.me()]), self.phase)?;
        for verdict in self.lease.succession().verdicts() {
            write!(f, " {} to [{}]", list(&[verdict.over]), list(&verdict.heirs))?;
        }
        Ok(())
    }
}

fn list(nodes: &[NodeRef]) -> String {
    Vec::from_iter(nodes.iter().map(|node| format!("{}.{}", node.tag.0, node.inc.0))).join(" ")
}
