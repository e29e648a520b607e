//! What gossip, connections and operators tell the lease protocol.

use super::roster::{TimeSpan, next_incarnation};
use super::{Lease, Ms, SILENCE_TIMEOUT, WitnessChoice};
use crate::seeds::{MissingSeeds, SeedRoster};
use crate::view::View;
use crate::witness::Quorum;
use proto::id::NodeRef;
use proto::wire::Phase;
use std::time::Duration;

impl Lease {
    /// Updates the nodes from gossip. `settled` means that they have been stable for a while.
    pub fn set_nodes(&mut self, nodes: impl Iterator<Item = (NodeRef, Phase)>, settled: bool, now: Ms) {
        self.roster.settled = settled;
        self.is_announced = false;
        let mut others = Vec::with_capacity(self.roster.listed.len());
        for (node, phase) in nodes {
            if node.tag == self.me().tag {
                self.is_announced |= phase == Phase::Draining;
            } else {
                others.push((node, phase));
            }
        }
        others.sort_by_key(|(node, _)| *node);

        let is_same = others.iter().map(|(node, phase)| (node, phase)).eq(&self.roster.listed);
        if !is_same || !self.roster.peers.keys().eq(self.roster.listed.keys()) {
            self.roster.listed = others.iter().copied().collect();
            for (node, phase) in others {
                let peer = self.roster.peer(node, now);
                peer.is_draining |= phase == Phase::Draining;
                peer.has_joined |= matches!(phase, Phase::Active | Phase::Draining);
                self.observe_incarnation(node, now);
            }
            self.roster.prune_dead_peers(|node| {
                self.probed.contains_key(&node) || self.proposals.contains_key(&node)
            });
        }
        let voters = self.own.set.voters();
        self.own.unanswered.retain(|node| self.roster.peers.contains_key(&node) || voters.contains(&node));
    }

    /// Sets the seeds at which a new cluster must expect further nodes.
    pub fn set_missing_seeds(&mut self, seeds: MissingSeeds) {
        self.missing_seeds = seeds;
    }

    /// Sets the nodes that the cluster should have according to its seeds.
    pub fn set_seed_roster(&mut self, seeds: SeedRoster) {
        self.seeds = seeds;
    }

    /// Updates the nodes' zones and their `takeover_after`. Call this whenever the view changes.
    pub fn set_node_settings(&mut self, view: &View) {
        let zones =
            view.nodes().iter().filter_map(|info| Some((info.node.tag, info.zone.clone()?))).collect();
        if self.zones != zones {
            self.zones = zones;
            self.desired = WitnessChoice::alone(self.me());
        }
        self.silence.set_takeover_delays(view);
    }

    /// Sets this node's own `takeover_after`, which may shorten the lease. Call this before announcing the value.
    pub fn set_takeover_after(&mut self, silence: Option<Duration>, now: Ms) {
        let silence = silence.and_then(|silence| Ms::try_from(silence.as_millis()).ok());
        self.own.length.set_takeover_after(silence.unwrap_or(SILENCE_TIMEOUT), now);
    }

    /// Records proof that the node's process has exited.
    pub fn record_exit(&mut self, node: NodeRef, now: Ms) {
        if node != self.me() {
            self.roster.peer(node, now).has_exited = true;
            self.mark_gone(node, now);
        }
    }

    pub(super) fn mark_gone(&mut self, node: NodeRef, now: Ms) {
        if node != self.me() {
            self.roster.record_exit(node, now);
            for proposal in self.proposals.values_mut() {
                proposal.retry_now(now);
            }
        }
    }

    /// Starts or continues probing `node`, because a request is waiting for it or going to it.
    pub fn probe(&mut self, node: NodeRef, now: Ms) {
        if node == self.me() || self.roster.succession.has_verdict(node) {
            return;
        }
        self.roster.peer(node, now);
        let known = self.probed.get(&node).copied();
        self.probed.insert(node, TimeSpan::extend(known, now));
        if known.is_none() && !self.has_shown_life(node, now) {
            self.send_beat(node, now);
        }
    }

    /// Records that the node's address refuses connections. This alone proves nothing: the port may never have been
    /// open to TCP.
    pub fn record_refusal(&mut self, node: NodeRef, now: Ms) {
        if node != self.me() && !self.is_gone(node) {
            let peer = self.roster.peer(node, now);
            peer.refusals = Some(TimeSpan::extend(peer.refusals, now));
        }
    }

    /// Records that `node` has accepted a connection. Its earlier incarnations are then dead, and it votes in their
    /// place when all live nodes must vote.
    pub fn record_connect(&mut self, node: NodeRef, now: Ms) {
        if node.tag != self.me().tag && !self.is_gone(node) {
            let peer = self.roster.peer(node, now);
            (peer.refusals, peer.has_connected) = (None, true);
            self.observe_incarnation(node, now);
        }
    }

    /// Treats all incarnations up to `last` as dead at an operator's request, for lost machines whose death can't be
    /// proven. Returns whether anything has changed.
    pub fn forget(&mut self, last: NodeRef, now: Ms) -> bool {
        if last.tag != self.me().tag {
            self.majority.table.end(last);
            self.review_seats(now);
        }
        self.treat_as_dead(last, now)
    }

    /// Treats all incarnations up to `last` as exited, but leaves their name its seat. Returns whether anything has changed.
    pub fn treat_as_dead(&mut self, last: NodeRef, now: Ms) -> bool {
        let is_new = last.tag != self.me().tag && !self.is_gone(last);
        if is_new {
            self.roster.peer(last, now).has_exited = true;
            self.observe_incarnation(next_incarnation(last), now);
        }
        is_new
    }

    /// Starts draining. The witness set is frozen as soon as no witness is draining, and gets this node's
    /// sessions. Until then, record copies move to nodes that stay.
    pub fn start_drain(&mut self) {
        self.is_leaving = true;
    }

    /// Gives up the lease, and proposes a verdict on this node.
    pub fn resign(&mut self, now: Ms) {
        self.is_leaving = true;
        self.own.resigned = true;
        self.propose(self.me(), now);
    }
}
