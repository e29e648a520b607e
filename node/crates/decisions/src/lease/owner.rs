//! A node's own lease: its witness set, the witnesses' acknowledgements, and the messages sent to them.

use super::length::{Ack, LeaseLength};
use super::rules::LeaseRules;
use super::unanswered::UnansweredBeats;
use super::{BEAT_INTERVAL, LEASE, Ms, SILENCE_TIMEOUT};
use crate::witness::Quorum;
use proto::id::NodeRef;
use proto::wire::{LeaseMessageBody, WitnessSet};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone, Debug, Default, Hash)]
pub(super) struct OwnLease {
    pub(super) set: WitnessSet,
    /// The highest version of the set that each witness has stored.
    stored: BTreeMap<NodeRef, u32>,
    /// The latest beat that each witness has acknowledged.
    acked: BTreeMap<NodeRef, Ack>,
    pub(super) length: LeaseLength,
    pub(super) unanswered: UnansweredBeats,
    /// Whether other nodes have taken over the previous incarnation, and none has answered this one yet. A node that
    /// can only receive would otherwise continue as a cluster of one.
    pub(super) is_expelled: bool,
    /// The witnesses that were dead while this node still had its lease, and so have decided no verdict on it.
    dead_under_lease: Vec<NodeRef>,
    /// See [`Lease::rebuilds`](super::Lease::rebuilds).
    pub(super) rebuilds: u64,
    /// When each current witness was sent its first beat.
    first_beat_at: BTreeMap<NodeRef, Ms>,
    /// Whether a quorum has stored a first set. Until then the heirs can't be determined.
    established: bool,
    /// The highest version that a quorum has stored.
    settled: u32,
    pub(super) next_beat: Ms,
    /// Whether the witnesses are being asked to take over this node's sessions.
    pub(super) retiring: bool,
    /// Whether the witnesses have agreed to be heirs, which freezes the set.
    pub(super) heirs_frozen: bool,
    /// The nodes that renew the lease once a frozen set has lost its quorum; see [`Self::update_substitute_witnesses`].
    substitute_witnesses: Option<WitnessSet>,
    /// Whether this node has proposed a verdict on itself.
    pub(super) resigned: bool,
}

impl OwnLease {
    pub(super) fn new(rules: LeaseRules) -> Self {
        Self { unanswered: UnansweredBeats::new(rules), ..Self::default() }
    }

    /// Discards all that belongs to the incarnation rather than to the process.
    pub(super) fn reset(&mut self) {
        let unanswered = std::mem::take(&mut self.unanswered);
        *self = Self { unanswered, length: self.length, rebuilds: self.rebuilds, ..Self::default() };
    }

    /// Returns whether a quorum has stored the current set, and no change is in progress.
    pub(super) fn is_settled(&self) -> bool {
        self.established
            && self.set.before.is_none()
            && self.settled == self.set.ver
            && self.set.is_handing_over == self.retiring
    }

    /// Takes a step towards freezing a set of heirs that are certain to stay. Gossip may be late to report that a
    /// desired heir is draining too; such a node refuses to store the set. Until all have stored it, no session is
    /// handed over and other heirs can be chosen.
    pub(super) fn freeze_heirs(&mut self, desired: &[NodeRef], now: Ms) {
        if self.heirs_frozen {
            return;
        }
        let is_desired = self.set.witnesses == desired;
        if !self.is_settled() {
            self.retiring &= is_desired;
            return;
        }
        // A new node may hang before it has acknowledged anything.
        let is_silent = |node: &NodeRef| {
            let since = self.first_beat_at.get(node).map(|probed| self.last_acknowledged(*node).max(*probed));
            since.is_some_and(|since| since < now.saturating_sub(SILENCE_TIMEOUT))
        };
        let has_agreed = |node: &NodeRef| self.stored.get(node) == Some(&self.set.ver) || is_silent(node);
        self.heirs_frozen = self.retiring && is_desired && self.set.witnesses.iter().all(has_agreed);
        self.retiring = is_desired && desired.len() > 1;
    }

    /// Lets the `living` nodes renew the lease of a node whose drain has outlasted a quorum of its frozen witnesses.
    ///
    /// The set gets a new version, which all living nodes must store first, as for any change without a quorum. That
    /// rules out a verdict with the votes of the dead witnesses, and any other verdict needs this node's vote or death.
    pub(super) fn update_substitute_witnesses(
        &mut self,
        is_gone: impl Fn(NodeRef) -> bool,
        living: impl Iterator<Item = NodeRef>,
    ) {
        if !self.heirs_frozen || self.resigned || self.set.has_quorum(|node| !is_gone(node)) {
            return;
        }
        if self.substitute_witnesses.is_none() {
            self.set.ver += 1;
            self.next_beat = 0;
        }
        self.substitute_witnesses = Some(WitnessSet { witnesses: living.collect(), ..WitnessSet::default() });
    }

    pub(super) fn lease_until(&self, me: NodeRef) -> Ms {
        self.quorum_until(me, |ack| self.length.expiry(ack))
    }

    /// Returns until when the acknowledgements form a quorum, if each counts until its `expiry`.
    pub(super) fn quorum_until(&self, me: NodeRef, expiry: impl Fn(Ack) -> Ms) -> Ms {
        if self.resigned || !self.established {
            return 0;
        }
        let set = self.substitute_witnesses.as_ref().filter(|_| self.is_settled()).unwrap_or(&self.set);
        set.quorum_until(
            |node| if node == me { Ms::MAX } else { self.acked.get(&node).copied().map_or(0, &expiry) },
        )
    }

    /// Whether a quorum has acknowledged a beat, or was sent its first one, less than [`LEASE`] ago.
    pub(super) fn expects_quorum(&self, me: NodeRef, now: Ms) -> bool {
        let is_recent =
            |sent_at: Option<&Ms>| sent_at.is_some_and(|sent_at| now < sent_at.saturating_add(LEASE));
        let counts = |node| {
            node == me
                || is_recent(self.acked.get(&node).map(|ack| &ack.sent))
                || is_recent(self.first_beat_at.get(&node))
        };
        self.established && !self.resigned && self.set.has_quorum(counts)
    }

    /// Returns whether any other node has ever acted as this node's witness.
    pub(super) fn is_witnessed(&self, me: NodeRef) -> bool {
        self.stored.keys().chain(self.acked.keys()).any(|node| *node != me)
    }

    /// Returns whether this witness has acknowledged a beat sent at or after `since`.
    pub(super) fn has_acked_since(&self, node: NodeRef, since: Ms) -> bool {
        self.set.witnesses.contains(&node) && self.acked.get(&node).is_some_and(|ack| ack.sent >= since)
    }

    /// Returns the send time of the latest beat that `node` has acknowledged, whether or not it is a witness.
    pub(super) fn last_acknowledged(&self, node: NodeRef) -> Ms {
        self.acked.get(&node).map_or(0, |ack| ack.sent)
    }

    /// Returns the nodes that have acknowledged a beat sent after `since`.
    pub(super) fn answering_since(&self, since: Ms) -> impl Iterator<Item = NodeRef> {
        self.acked.iter().filter(move |(_, ack)| ack.sent > since).map(|(node, _)| *node)
    }

    /// Drops the state about an ended node, unless it is still a witness.
    pub(super) fn forget(&mut self, node: NodeRef) {
        if !self.set.voters().contains(&node) {
            self.acked.remove(&node);
            self.stored.remove(&node);
        }
    }

    pub(super) fn record_ack(&mut self, from: NodeRef, ack: Ack, stored: u32) {
        self.unanswered.record_ack(from);
        self.is_expelled = false;
        let acked = self.acked.entry(from).or_insert(ack);
        if ack.sent > acked.sent {
            *acked = ack;
        }
        self.record_stored(from, stored);
    }

    pub(super) fn record_stored(&mut self, from: NodeRef, ver: u32) {
        let known = self.stored.entry(from).or_default();
        *known = ver.max(*known);
    }

    /// Takes a step towards the `desired` witness set, by joint consensus: a new set applies alone only once quorums of
    /// both the old and the new set have stored it.
    pub(super) fn update_witnesses(
        &mut self,
        me: NodeRef,
        desired: &[NodeRef],
        is_gone: impl Fn(NodeRef) -> bool,
        living: impl Iterator<Item = NodeRef>,
        joint: bool,
        now: Ms,
    ) {
        if self.is_settled() && desired == self.set.witnesses {
            return;
        }
        self.record_stored(me, self.set.ver);
        let ver = self.set.ver;
        let has_stored = |node: NodeRef| self.stored.get(&node) == Some(&ver);
        let is_stored = ver > 0 && self.set.is_decided(has_stored, &is_gone, living);
        let dead: Vec<_> = self.set.voters().into_iter().filter(|node| is_gone(*node)).collect();
        if now < self.lease_until(me) {
            self.dead_under_lease = dead;
        } else if is_stored && self.settled != ver && !self.set.has_quorum(|node| !is_gone(node)) {
            self.rebuilds += u64::from(dead.iter().any(|node| !self.dead_under_lease.contains(node)));
        }
        if is_stored {
            self.established = true;
            self.settled = ver;
            if self.set.before.is_some() || self.set.is_handing_over != self.retiring {
                let gives = self.set.before.is_none() && self.retiring;
                self.set = WitnessSet {
                    ver: ver + 1,
                    before: None,
                    is_handing_over: gives,
                    ..std::mem::take(&mut self.set)
                };
                self.next_beat = 0;
                return self.record_stored(me, ver + 1);
            }
        }
        if self.resigned || self.retiring || desired == self.set.witnesses {
            return;
        }

        let before = match self.set.before.take() {
            Some(before) => Some(before),
            // This includes a first set whose storage is unconfirmed: witnesses may have stored the set, and a verdict
            // may rely on it.
            None if ver > 0 && joint => Some(std::mem::take(&mut self.set.witnesses)),
            None => None,
        };
        self.set = WitnessSet { ver: ver + 1, witnesses: desired.to_vec(), before, is_handing_over: false };
        self.next_beat = 0; // send at once: a joint set needs more nodes than either set alone
        self.record_stored(me, ver + 1);
    }

    pub(super) fn beat(&mut self, to: NodeRef, digest: u64, now: Ms) -> LeaseMessageBody {
        let sent = self.unanswered.record_beat(to, now);
        LeaseMessageBody::Beat { sent, digest, takeover_after: Some(self.length.takeover_after()) }
    }

    /// Returns the messages that are due: beats for the witnesses and the `probed` nodes, and the set for nodes that
    /// have not stored it.
    pub(super) fn due_messages(
        &mut self,
        me: NodeRef,
        digest: u64,
        is_gone: impl Fn(NodeRef) -> bool,
        living: impl Iterator<Item = NodeRef>,
        probed: impl Iterator<Item = NodeRef>,
        now: Ms,
    ) -> Vec<(NodeRef, LeaseMessageBody)> {
        if now < self.next_beat {
            return Vec::new();
        }
        self.next_beat = now + BEAT_INTERVAL;
        let voters = self.set.voters();
        self.first_beat_at.retain(|node, _| voters.contains(node));
        for node in &voters {
            self.first_beat_at.entry(*node).or_insert(now);
        }

        let mut recipients: Vec<_> = voters.iter().copied().filter(|node| *node != me).collect();
        // A draining node has no set in its final incarnation, which owns nothing.
        if self.set.is_handing_over || (self.set.ver > 0 && !self.set.has_quorum(|node| !is_gone(node))) {
            // Without a live quorum, a change needs all live nodes. So does a handover: a session may pass to the
            // successor of an ended heir, and must be found even if all heirs are lost.
            let others = living.filter(|node| *node != me && !is_gone(*node) && !voters.contains(node));
            recipients.extend(others.filter(|node| self.lacks_set(*node)));
        }

        let substitute_witnesses = self.substitute_witnesses.iter().flat_map(WitnessSet::voters);
        let probed: BTreeSet<_> = probed
            .chain(substitute_witnesses)
            .filter(|node| *node != me && !recipients.contains(node))
            .collect();
        let mut messages = Vec::new();
        for node in probed {
            messages.push((node, self.beat(node, digest, now)));
        }
        for node in recipients {
            messages.push((node, self.beat(node, digest, now)));
            if self.lacks_set(node) && !self.unanswered.withholds_news(node) {
                messages.push((node, LeaseMessageBody::Declare { set: self.set.clone() }));
            }
        }
        messages
    }

    fn lacks_set(&self, node: NodeRef) -> bool {
        self.stored.get(&node).is_none_or(|ver| *ver < self.set.ver)
    }
}
