//! Distinguishes a node's clean exit from its death, and reports each departure once.

use crate::events::{DeathDetection, Event, Events};
use crate::timers::DRAIN_END_WAIT;
use proto::id::{NodeRef, Tag};
use proto::wire::EventNotice;
use ringway_cluster::{Cluster, Topology};
use ringway_decisions::view::View;
use ringway_runtime::MutexExt;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Mutex};
use tokio::sync::watch;
use tokio::time::sleep;

/// Reports each node's departure once, although it is detected in several ways and in any order.
#[derive(Debug, Default)]
pub struct DepartureTracker {
    /// Ended incarnations, each with whether an event was emitted for it.
    departed: Mutex<VecDeque<(NodeRef, bool)>>,
    /// Incarnations that this node has had in its view, as opposed to those that ended before it joined.
    seen: Mutex<BTreeSet<NodeRef>>,
    /// The last reported drain of each node, with the incarnation that was current then. A node sends these events at
    /// once, whereas gossip may take longer than a short drain.
    drains: watch::Sender<BTreeMap<Tag, (NodeRef, DrainStage)>>,
}

impl DepartureTracker {
    /// The maximum number of incarnations tracked; equals the limit on verdicts.
    const KNOWN_MAX: usize = proto::protocol::VERDICTS_MAX;

    /// Records another node's event, if it is about that node's drain.
    pub(crate) fn record_event(&self, view: &View, event: &EventNotice<'_>) {
        let stage = match event.kind {
            "drain_began" => DrainStage::Begun,
            "drain_ended" => DrainStage::Ended,
            _ => return,
        };
        self.drains.send_modify(|drains| {
            drains.retain(|tag, _| view.by_tag(*tag).is_some());
            if let Some(info) = view.nodes().iter().find(|info| info.name == event.by) {
                drains.insert(info.node.tag, (info.node, stage));
            }
        });
    }

    /// Records that a node has called itself draining in a lease message.
    pub fn record_drain(&self, node: NodeRef) {
        self.drains.send_if_modified(|drains| {
            let stage = match drains.get(&node.tag) {
                Some((known, _)) if known.inc >= node.inc => return false,
                // The incarnation that finishes the same drain.
                Some((known, stage)) if known.inc.reborn() == node.inc => *stage,
                Some(_) | None => DrainStage::Begun,
            };
            drains.insert(node.tag, (node, stage));
            true
        });
    }

    /// Returns the stage of the drain that has ended, or will end, this incarnation.
    pub fn drain_stage(&self, node: NodeRef) -> Option<DrainStage> {
        let (reporter, stage) = *self.drains.borrow().get(&node.tag)?;
        // A drained node sends its last event as a new incarnation, so accept later incarnations too.
        (reporter.inc >= node.inc).then_some(stage)
    }

    /// Emits an event for the node's departure, unless it is already recorded.
    pub fn report(&self, events: &Events, topology: &Topology, node: NodeRef, kind: DepartureKind) {
        let Some(info) = topology.view.by_tag(node.tag) else {
            return; // never in this node's view
        };
        let name = info.name.clone();
        // Report a node that finished its drain as having left, even without a verdict: if all nodes drain at once,
        // none gets a verdict.
        let kind = if self.drain_stage(node) == Some(DrainStage::Ended) { DepartureKind::Left } else { kind };
        let is_known = self.has_seen(node);
        if self.record(node, is_known) && is_known {
            events.emit(match kind {
                DepartureKind::Left => Event::Left { name },
                DepartureKind::Died(how) => Event::Died { name, how },
            });
        }
    }

    /// Reports a draining node that is gone before its verdict has arrived. The node may have been killed, or may have
    /// continued as the incarnation that finishes its drain, which takes a moment to become known.
    pub fn report_when_known(self: &Arc<Self>, events: &Arc<Events>, cluster: &Arc<Cluster>, node: NodeRef) {
        let Some(name) = cluster.topology().view.by_tag(node.tag).map(|info| info.name.clone()) else {
            return;
        };
        let is_known = self.has_seen(node);
        if !(self.record(node, is_known) && is_known) {
            return;
        }

        let (tracker, events, cluster) = (self.clone(), events.clone(), cluster.clone());
        ringway_runtime::spawn(async move {
            let has_finished = || {
                let successor = cluster.topology().view.by_tag(node.tag).map(|info| info.node.inc);
                tracker.drain_stage(node) == Some(DrainStage::Ended) || successor == Some(node.inc.reborn())
            };
            let (mut drains, mut topology_rx) = (tracker.drains.subscribe(), cluster.watch_topology());
            let mut deadline = std::pin::pin!(sleep(DRAIN_END_WAIT));
            while !has_finished() {
                tokio::select! {
                    _ = drains.changed() => {}
                    _ = topology_rx.changed() => {}
                    () = &mut deadline => break,
                }
            }
            events.emit(if has_finished() {
                Event::Left { name }
            } else {
                Event::Died { name, how: DeathDetection::Proven }
            });
        });
    }

    pub fn has_seen(&self, node: NodeRef) -> bool {
        self.seen.locked().contains(&node)
    }

    pub fn record_nodes(&self, view: &View) {
        let mut seen = self.seen.locked();
        seen.extend(view.nodes().iter().map(|info| info.node));
        while seen.len() > Self::KNOWN_MAX {
            // Sorted by tag and then incarnation, so a node's earliest incarnation is evicted first.
            let is_past = |node: &&NodeRef| view.get(**node).is_none();
            let Some(past) = seen.iter().find(is_past).copied() else { break };
            seen.remove(&past);
        }
    }

    /// Records a node's departure. Returns `false` if it was already recorded.
    pub fn record(&self, node: NodeRef, is_reported: bool) -> bool {
        let mut departed = self.departed.locked();
        let is_first = departed.iter().all(|(other, _)| *other != node);
        if is_first {
            if departed.len() == Self::KNOWN_MAX {
                departed.pop_front();
            }
            departed.push_back((node, is_reported));
        }
        is_first
    }

    /// Returns whether this incarnation's end goes unreported: it ended before this node joined, or was the final
    /// incarnation of a draining node.
    pub fn is_unreported(&self, node: NodeRef) -> bool {
        self.departed.locked().contains(&(node, false))
    }
}

#[derive(Clone, Copy, Debug)]
pub enum DepartureKind {
    Left,
    Died(DeathDetection),
}

/// How far a node's drain has come, by its own messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DrainStage {
    Begun,
    Ended,
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::id::Incarnation;

    #[test]
    fn late_lease_message_keeps_the_end_of_its_drain() {
        let node = |inc| NodeRef { tag: Tag(1), inc: Incarnation(inc) };
        let tracker = DepartureTracker::default();
        tracker.drains.send_replace(BTreeMap::from([(Tag(1), (node(5), DrainStage::Ended))]));
        for (inc, expected) in [(5, DrainStage::Ended), (6, DrainStage::Ended), (90, DrainStage::Begun)] {
            tracker.record_drain(node(inc));
            assert_eq!(tracker.drain_stage(node(inc)), Some(expected), "{inc}");
        }
        assert_eq!(tracker.drain_stage(node(91)), None);
    }
}
