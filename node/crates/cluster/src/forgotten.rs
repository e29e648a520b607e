//! The nodes that operators have declared permanently gone, with `ringway forget`.

use super::{Lease, seconds_since_epoch};
use crate::announcements::{Announcement, Values};
use proto::id::{Incarnation, NodeRef, Tag};
use ringway_runtime::MutexExt;
use std::cmp::Reverse;
use std::sync::{Arc, Mutex};
use tokio::sync::watch;

/// Limit on the list of nodes that operators have declared permanently gone. Their verdicts outlive the list.
const FORGOTTEN_MAX: usize = 100;

/// The last incarnation of each forgotten node.
#[derive(Debug)]
pub struct ForgottenNodes {
    /// The declarations made through this node.
    own: watch::Sender<Vec<NodeRef>>,
    /// The declarations of all nodes.
    all: Mutex<Vec<NodeRef>>,
    /// The declarations that no node announces any more, such as those of this node's earlier process.
    stored: Mutex<Vec<NodeRef>>,
    /// The declarations that this node has last tried to write to disk, and whether it has succeeded.
    written: watch::Sender<(Vec<NodeRef>, bool)>,
    /// The lease state, used to look up each node's latest incarnation.
    lease: Arc<Mutex<Lease>>,
}

/// The nodes that operators have declared permanently gone through one node: `TAG.INCARNATION`, separated by spaces.
#[derive(Debug, PartialEq, Eq)]
pub struct Declarations(pub Vec<NodeRef>);

impl Announcement for Declarations {
    fn write(&self, values: &mut Values) {
        values.set("forgotten", Vec::from_iter(self.0.iter().map(NodeRef::to_string)).join(" "));
    }

    /// Skips malformed entries.
    fn read(values: &Values) -> Option<Self> {
        let parse = |word: &str| {
            let (tag, inc) = word.split_once('.')?;
            let tag = Tag(u32::from_str_radix(tag, 16).ok()?);
            Some(NodeRef { tag, inc: Incarnation(inc.parse().ok()?) })
        };
        Some(Self(values.get("forgotten")?.split(' ').filter_map(parse).collect()))
    }
}

impl ForgottenNodes {
    pub(super) fn new(lease: Arc<Mutex<Lease>>) -> Self {
        Self {
            own: watch::Sender::default(),
            all: Mutex::default(),
            stored: Mutex::default(),
            written: watch::Sender::default(),
            lease,
        }
    }

    /// Subscribes to the declarations made through this node.
    pub fn watch_local_declarations(&self) -> watch::Receiver<Vec<NodeRef>> {
        self.own.subscribe()
    }

    /// Returns whether the list has changed.
    pub(super) fn set_all(&self, nodes: &[NodeRef]) -> bool {
        // Gossip drops a declaration some minutes after the end of the node that has made it.
        let mut stored = self.stored.locked();
        let dropped = Vec::from_iter(self.all.locked().iter().filter(|last| !nodes.contains(last)).copied());
        stored.extend(dropped);
        let surplus = stored.len().saturating_sub(FORGOTTEN_MAX);
        stored.drain(..surplus);
        std::mem::replace(&mut *self.all.locked(), nodes.to_vec()) != nodes
    }

    /// Sets the declarations of an earlier process. They are not announced, since a node may have returned meanwhile.
    pub fn restore(&self, nodes: Vec<NodeRef>) {
        self.record_write(nodes.clone(), true);
        *self.stored.locked() = nodes;
    }

    pub fn record_write(&self, nodes: Vec<NodeRef>, has_succeeded: bool) {
        self.written.send_replace((nodes, has_succeeded));
    }

    /// Waits for the write of a declaration to disk, and returns whether it has succeeded.
    pub async fn wait_until_written(&self, last: NodeRef) -> bool {
        let mut written = self.written.subscribe();
        written.wait_for(|(nodes, _)| nodes.contains(&last)).await.is_ok_and(|write| write.1)
    }

    /// Returns the declarations that still hold, at most the latest [`FORGOTTEN_MAX`].
    pub fn list(&self) -> Vec<NodeRef> {
        let mut nodes = self.declarations();
        nodes.retain(|last| self.is_last(*last));
        nodes.sort_unstable_by_key(|last| (Reverse(last.inc), last.tag));
        nodes.dedup();
        nodes.truncate(FORGOTTEN_MAX);
        nodes
    }

    pub(super) fn declarations(&self) -> Vec<NodeRef> {
        let mut nodes = self.all.locked().clone();
        nodes.extend(self.stored.locked().iter());
        nodes
    }

    /// Returns whether the node has not run after `last`.
    fn is_last(&self, last: NodeRef) -> bool {
        // Forgetting an incarnation implies a successor incarnation, which may get a verdict too.
        let latest = self.lease.locked().latest_incarnation(last.tag);
        latest.is_none_or(|latest| latest.inc <= last.inc.reborn().reborn())
    }

    /// Records that an operator has declared all incarnations of the node so far permanently gone, and returns the last.
    pub fn declare_gone(&self, tag: Tag) -> NodeRef {
        let last = self.lease.locked().latest_incarnation(tag).unwrap_or_else(|| {
            let now = Incarnation(u64::from(seconds_since_epoch()) * 1_000);
            NodeRef { tag, inc: now }
        });
        self.own.send_modify(|forgotten| {
            forgotten.retain(|other| other.tag != tag);
            forgotten.push(last);
            let surplus = forgotten.len().saturating_sub(FORGOTTEN_MAX);
            forgotten.drain(..surplus);
        });
        last
    }

    /// Returns whether an operator has declared the node permanently gone, and it has not restarted since.
    pub fn contains(&self, tag: Tag) -> bool {
        self.declarations().into_iter().any(|last| last.tag == tag && self.is_last(last))
    }

    pub fn is_empty(&self) -> bool {
        self.all.locked().is_empty() && self.stored.locked().is_empty()
    }

    /// Counts the nodes that may stand for any missing seed. A stored declaration names its seeds instead.
    pub fn count(&self) -> usize {
        let tags: std::collections::BTreeSet<_> = self.all.locked().iter().map(|last| last.tag).collect();
        tags.into_iter().filter(|tag| self.contains(*tag)).count()
    }
}

#[test]
fn declarations_round_trip_and_skip_malformed_entries() {
    let node = |tag, inc| NodeRef { tag: Tag(tag), inc: Incarnation(inc) };
    let mut values = Values::default();
    for nodes in [vec![node(0, 0), node(7, 1_766_000_000_000), node(u32::MAX, u64::MAX)], vec![]] {
        let declarations = Declarations(nodes);
        declarations.write(&mut values);
        assert_eq!(Declarations::read(&values), Some(declarations));
    }
    values.set("forgotten", "x 1.2.3 .5 00000007. 00000007.5 ffffffffff.1");
    assert_eq!(Declarations::read(&values), Some(Declarations(vec![node(7, 5)])));
}
