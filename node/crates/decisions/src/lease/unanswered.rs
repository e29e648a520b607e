//! Counts the beats that each node has left unanswered, which tests a link in both directions.
//!
//! A node that can send but not receive must not look alive. Towards a peer that does not answer, a node therefore only
//! repeats an old beat. Witnesses acknowledge a repeated beat, but don't take it as a sign of life. A
//! one-way link thus has the effect of a cut link, and the first acknowledgement ends that state.
//!
//! These are counts rather than times, so that a node's own stall is no evidence against its peers.

use super::rules::{LeaseRule, LeaseRules};
use super::{BEAT_INTERVAL, Ms, UNRESPONSIVE_AFTER};
use proto::id::NodeRef;
use std::collections::BTreeMap;

/// One second of beats. The shortest lease has nearly expired by then, so further beats could hardly save it.
const SILENT_AFTER: u32 = 10;
/// Three seconds of beats, within which a quorum takes over even a node that can still send: 1 s until its beats
/// repeat, and 1.5 s of silence.
const UNREACHABLE_AFTER: u32 = 30;

#[derive(Clone, Debug, Default, Hash)]
pub(super) struct UnansweredBeats {
    rules: LeaseRules,
    by_node: BTreeMap<NodeRef, Unanswered>,
}

#[derive(Clone, Copy, Debug, Default, Hash)]
struct Unanswered {
    count: u32,
    /// The send time in the latest beat.
    sent: Ms,
}

impl UnansweredBeats {
    pub(super) fn new(rules: LeaseRules) -> Self {
        Self { rules, by_node: BTreeMap::new() }
    }

    /// Counts a beat to `node`, and returns the send time that the beat must carry.
    pub(super) fn record_beat(&mut self, node: NodeRef, now: Ms) -> Ms {
        let repeats = self.withholds_news(node);
        let unanswered = self.by_node.entry(node).or_default();
        unanswered.count = unanswered.count.saturating_add(1);
        if !repeats {
            unanswered.sent = now;
        }
        unanswered.sent
    }

    pub(super) fn record_ack(&mut self, node: NodeRef) {
        self.by_node.remove(&node);
    }

    /// Returns whether a request to `node` would probably be lost, even if its own beats arrive.
    pub(super) fn is_unresponsive(&self, node: NodeRef) -> bool {
        Ms::from(self.count(node)) * BEAT_INTERVAL > UNRESPONSIVE_AFTER
    }

    pub(super) fn is_silent(&self, node: NodeRef) -> bool {
        self.count(node) >= SILENT_AFTER
    }

    /// Returns whether `node` gets neither new beats nor new witness sets. A node that hears nobody would otherwise
    /// declare itself its only witness, and no verdict could be reached without its vote.
    pub(super) fn withholds_news(&self, node: NodeRef) -> bool {
        self.is_silent(node) && self.rules.enforces(LeaseRule::BothDirections)
    }

    pub(super) fn unreachable(&self) -> impl Iterator<Item = NodeRef> {
        self.by_node
            .iter()
            .filter(|(_, unanswered)| unanswered.count >= UNREACHABLE_AFTER)
            .map(|(node, _)| *node)
    }

    pub(super) fn retain(&mut self, keep: impl Fn(NodeRef) -> bool) {
        self.by_node.retain(|node, _| keep(*node));
    }

    fn count(&self, node: NodeRef) -> u32 {
        self.by_node.get(&node).map_or(0, |unanswered| unanswered.count)
    }
}
