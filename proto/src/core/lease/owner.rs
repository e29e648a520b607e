//! A node's right to serve: its witnesses, what they have acknowledged, and what it tells them.

use super::{BEAT, LEASE, Ms, SILENCE};
use crate::id::NodeRef;
use crate::wire::{Say, WitnessSet};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone, Debug)]
pub(super) struct Own {
    pub(super) set: WitnessSet,
    /// The highest version of it that each witness has stored.
    stored: BTreeMap<NodeRef, u32>,
    /// When the latest beat was sent that each witness has acknowledged.
    acked: BTreeMap<NodeRef, Ms>,
    /// Since when each of its present witnesses has been sent beats.
    asked_since: BTreeMap<NodeRef, Ms>,
    /// A quorum has stored a first set: before that nobody could say who the heirs are.
    established: bool,
    /// The highest version that a quorum has stored.
    settled: u32,
    next_beat: Ms,
    /// Its sessions are to be given to its witnesses.
    pub(super) retiring: bool,
    /// These have agreed to that, and stay as they are from now on.
    pub(super) is_bound: bool,
    /// It has asked for its own end.
    pub(super) resigned: bool,
}

impl Own {
    pub(super) fn new() -> Self {
        Self {
            set: WitnessSet::default(),
            stored: BTreeMap::new(),
            acked: BTreeMap::new(),
            asked_since: BTreeMap::new(),
            established: false,
            settled: 0,
            next_beat: 0,
            retiring: false,
            is_bound: false,
            resigned: false,
        }
    }

    /// Whether a quorum has stored the set that is declared now, and no change of it is under way.
    pub(super) fn is_settled(&self) -> bool {
        self.established
            && self.set.before.is_none()
            && self.settled == self.set.ver
            && self.set.gives == self.retiring
    }

    /// Moves towards heirs that stay for certain. Gossip may tell too late that one of those which are wished for leaves,
    /// too; that one does not store a set of heirs. Until all have, nothing is given, and others can be chosen.
    pub(super) fn bind(&mut self, wished: &[NodeRef], now: Ms) {
        if self.is_bound {
            return;
        }
        let is_wished = self.set.members == wished;
        if !self.is_settled() {
            self.retiring &= is_wished;
            return;
        }
        // A newcomer may hang before it has answered anything.
        let is_silent = |node: &NodeRef| {
            let since = self.asked_since.get(node).map(|asked| self.last_acknowledged(*node).max(*asked));
            since.is_some_and(|since| since < now.saturating_sub(SILENCE))
        };
        let has_agreed = |node: &NodeRef| self.stored.get(node) == Some(&self.set.ver) || is_silent(node);
        self.is_bound = self.retiring && is_wished && self.set.members.iter().all(has_agreed);
        self.retiring = is_wished && wished.len() > 1;
    }

    /// The latest moment by which a quorum has acknowledged, and a lease more.
    pub(super) fn lease_until(&self, me: NodeRef) -> Ms {
        if self.resigned || !self.established {
            return 0;
        }
        let by = |moment: Ms| {
            self.set.has_quorum(|node| node == me || self.acked.get(&node).is_some_and(|at| *at >= moment))
        };
        if by(Ms::MAX) {
            return Ms::MAX; // it needs nobody else
        }
        let witnesses = self.set.members.iter().chain(self.set.before.iter().flatten());
        let moments = witnesses.filter_map(|node| self.acked.get(node).copied());
        let latest =
            moments.fold(None, |latest, at| if Some(at) > latest && by(at) { Some(at) } else { latest });
        latest.map_or(0, |at| at + LEASE)
    }

    /// Whether a quorum has acknowledged a beat, or was sent its first one, less than a lease ago.
    pub(super) fn expects_quorum(&self, me: NodeRef, now: Ms) -> bool {
        let is_recent = |at: Option<&Ms>| at.is_some_and(|at| now < at.saturating_add(LEASE));
        let counts =
            |node| node == me || is_recent(self.acked.get(&node)) || is_recent(self.asked_since.get(&node));
        self.established && !self.resigned && self.set.has_quorum(counts)
    }

    /// Whether anybody else has ever taken this node for one that it witnesses for.
    pub(super) fn is_witnessed(&self, me: NodeRef) -> bool {
        self.stored.keys().chain(self.acked.keys()).any(|node| *node != me)
    }

    /// Whether this witness has acknowledged a beat that was sent since then.
    pub(super) fn has_answered(&self, node: NodeRef, since: Ms) -> bool {
        self.set.members.contains(&node) && self.acked.get(&node).is_some_and(|at| *at >= since)
    }

    /// When the latest beat was sent that this node has acknowledged, a witness or not.
    pub(super) fn last_acknowledged(&self, node: NodeRef) -> Ms {
        self.acked.get(&node).copied().unwrap_or(0)
    }

    /// Nothing more comes of that node.
    pub(super) fn forget(&mut self, node: NodeRef) {
        if !self.set.everyone().contains(&node) {
            self.acked.remove(&node);
            self.stored.remove(&node);
        }
    }

    pub(super) fn acknowledged(&mut self, from: NodeRef, sent: Ms, stored: u32) {
        let acked = self.acked.entry(from).or_insert(sent);
        *acked = sent.max(*acked);
        self.stored(from, stored);
    }

    pub(super) fn stored(&mut self, from: NodeRef, ver: u32) {
        let known = self.stored.entry(from).or_default();
        *known = ver.max(*known);
    }

    /// Moves towards the witnesses that are wished for: one change at a time, and each of them in
    /// force alone only once a quorum of the old and of the new ones know of it.
    pub(super) fn change(
        &mut self,
        me: NodeRef,
        wished: &[NodeRef],
        gone: impl Fn(NodeRef) -> bool,
        living: impl Iterator<Item = NodeRef>,
        joint: bool,
    ) {
        if self.is_settled() && wished == self.set.members {
            return;
        }
        self.stored(me, self.set.ver);
        let ver = self.set.ver;
        let has = |node: NodeRef| self.stored.get(&node) == Some(&ver);
        let is_stored = ver > 0 && self.set.is_decided(has, gone, living);
        if is_stored {
            (self.established, self.settled) = (true, ver);
            if self.set.before.is_some() || self.set.gives != self.retiring {
                let gives = self.set.before.is_none() && self.retiring;
                self.set = WitnessSet { ver: ver + 1, before: None, gives, ..std::mem::take(&mut self.set) };
                self.next_beat = 0;
                return self.stored(me, ver + 1);
            }
        }
        if self.resigned || self.retiring || wished == self.set.members {
            return;
        }
        let before = match self.set.before.take() {
            Some(before) => Some(before),
            // Also of a first set that is not known to be stored: it may be, and be decided by.
            None if ver > 0 && joint => Some(std::mem::take(&mut self.set.members)),
            None => None,
        };
        self.set = WitnessSet { ver: ver + 1, members: wished.to_vec(), before, gives: false };
        self.next_beat = 0; // while a change is on its way, more nodes are needed than before or after
        self.stored(me, ver + 1);
    }

    /// Its beat, when one is due, also to those that are `asked` for a sign of life; and its set to whoever
    /// has not stored that.
    pub(super) fn say(
        &mut self,
        me: NodeRef,
        digest: u64,
        gone: impl Fn(NodeRef) -> bool,
        living: impl Iterator<Item = NodeRef>,
        asked: impl Iterator<Item = NodeRef>,
        now: Ms,
    ) -> Vec<(NodeRef, Say)> {
        if now < self.next_beat {
            return Vec::new();
        }
        self.next_beat = now + BEAT;
        let everyone = self.set.everyone();
        self.asked_since.retain(|node, _| everyone.contains(node));
        for node in &everyone {
            self.asked_since.entry(*node).or_insert(now);
        }
        let asked: BTreeSet<_> = asked.filter(|node| !everyone.contains(node)).collect();
        let mut said: Vec<_> =
            asked.into_iter().map(|node| (node, Say::Beat { sent: now, digest })).collect();
        for node in everyone.iter().copied().filter(|node| *node != me) {
            said.push((node, Say::Beat { sent: now, digest }));
            if self.stored.get(&node).is_none_or(|ver| *ver < self.set.ver) {
                said.push((node, Say::Declare { set: self.set.clone() }));
            }
        }
        // A node that leaves has none in its last moments, and owns nothing.
        if self.set.gives || (self.set.ver > 0 && !self.set.has_quorum(|node| !gone(node))) {
            // Then a change needs all who live. So does a gift: it may go to whoever comes after an heir that is over, and
            // has to be found also if all the heirs are lost.
            let others = living.filter(|node| *node != me && !gone(*node) && !everyone.contains(node));
            let untold = others.filter(|node| self.stored.get(node).is_none_or(|ver| *ver < self.set.ver));
            said.extend(untold.map(|node| (node, Say::Declare { set: self.set.clone() })));
        }
        said
    }
}
