//! Tracks the incarnations that a node knows of: which are alive, proven dead, or ended by a verdict.

use super::acceptor::Acceptor;
use super::owner::OwnLease;
use crate::succession::Succession;
use crate::witness::{self, Quorum};
use proto::id::{Incarnation, NodeRef, Tag};
use proto::protocol::{Ms, SILENCE_TIMEOUT, WITNESSES_MAX};
use proto::wire::{LeaseMessageBody, Phase, Verdict, WitnessSet};
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Limit on the processes remembered as proven dead, separate from the verdicts on them.
const GONE_MAX: usize = 1_000;
/// Verdicts per message: 8 with 7 heirs of 12 bytes each fit the 1,100 bytes of a datagram.
const VERDICTS_PER_MESSAGE: usize = 8;
/// The number of verdicts that a peer receives within a second, at one message per beat.
const SHORT_HISTORY_MAX: usize = 10 * VERDICTS_PER_MESSAGE;
/// The minimum time that a new process spends learning verdicts before it votes: a few gossip rounds, to find the
/// nodes.
const LEARNING_MIN: Ms = 300;
/// The maximum time that a new process spends learning verdicts, if some nodes are silent.
const LEARNING_MAX: Ms = 2_000;

#[derive(Clone, Debug, Hash)]
pub(super) struct Roster {
    pub(super) me: NodeRef,
    /// The other nodes according to gossip, each in its latest incarnation.
    pub(super) listed: BTreeMap<NodeRef, Phase>,
    /// Whether gossip's list has been stable for a while and is believed to be complete.
    pub(super) settled: bool,
    pub(super) peers: BTreeMap<NodeRef, LeasePeer>,
    /// Processes proven dead, and since when.
    pub(super) gone: BTreeMap<NodeRef, Ms>,
    /// The nodes that count as gone only for votes, because an era has begun without them. They may still hold records.
    pub(super) outvoted: BTreeSet<NodeRef>,
    /// The listed nodes that have died before the cluster took their application. No decision waits for them.
    pub(super) strangers: BTreeSet<NodeRef>,
    pub(super) deaths: u64,
    /// The latest known incarnation of each node; earlier ones are dead.
    pub(super) latest: BTreeMap<Tag, Incarnation>,
    pub(super) succession: Succession,
    /// When this process started.
    started_at: Ms,
    /// The offset of the next page of verdicts to send to a peer with a different digest.
    page_offset: usize,
    /// The nodes whose verdicts this node has learned last.
    recently_ended: VecDeque<NodeRef>,
}

/// This node's state about another incarnation.
#[derive(Clone, Debug, Hash)]
pub(super) struct LeasePeer {
    /// When its last beat arrived, or when it first became known.
    pub(super) heard_at: Ms,
    /// The send time of its latest beat, by its own clock.
    pub(super) beat: Option<Ms>,
    /// The silence after that beat which this node has promised to tolerate.
    pub(super) promised: Ms,
    /// The start of its silence, moved forward by this node's own stalls. Outdated by any later contact.
    pub(super) watched_since: Ms,
    /// Whether it has ever accepted a lifeline, so that its exit can be proven at once.
    pub(super) has_connected: bool,
    /// Whether its exit is proven. A process that merely has a successor may still run elsewhere.
    pub(super) has_exited: bool,
    /// Whether gossip has ever listed it as more than a joining node.
    pub(super) has_joined: bool,
    pub(super) is_draining: bool,
    pub(super) acceptor: Acceptor,
    /// When the last proposal on its silence expires, of those that this node has supported.
    pub(super) judged_until: Ms,
    /// Its witness set, as stored by this node.
    pub(super) set: Option<WitnessSet>,
    /// Whether its verdict digest has ever matched this process's.
    pub(super) has_synced: bool,
    /// When its address refused connections, if that alone does not prove its death.
    pub(super) refusals: Option<TimeSpan>,
}

/// The first and the latest time that a condition was observed.
#[derive(Clone, Copy, Debug, Hash)]
pub(super) struct TimeSpan {
    pub(super) since: Ms,
    pub(super) last: Ms,
}

impl TimeSpan {
    /// Extends the span to `now`, or starts a new one.
    pub(super) fn extend(known: Option<Self>, now: Ms) -> Self {
        Self { since: known.map_or(now, |known| known.since), last: now }
    }
}

impl Roster {
    pub(super) fn new(me: NodeRef, now: Ms) -> Self {
        Self {
            me,
            listed: BTreeMap::new(),
            settled: false,
            peers: BTreeMap::new(),
            gone: BTreeMap::new(),
            outvoted: BTreeSet::new(),
            strangers: BTreeSet::new(),
            deaths: 0,
            latest: BTreeMap::from([(me.tag, me.inc)]),
            succession: Succession::default(),
            started_at: now,
            page_offset: 0,
            recently_ended: VecDeque::new(),
        }
    }

    /// Returns whether the process is proven dead or has a later incarnation.
    pub(super) fn is_gone(&self, node: NodeRef) -> bool {
        let latest = if node.tag == self.me.tag { Some(&self.me.inc) } else { self.latest.get(&node.tag) };
        self.gone.contains_key(&node) || latest.is_some_and(|inc| *inc > node.inc)
    }

    /// Returns whether the latest known process of this name has exited.
    pub(super) fn has_exited(&self, tag: Tag) -> bool {
        let latest = self.latest.get(&tag).map(|inc| NodeRef { tag, inc: *inc });
        latest.is_some_and(|node| self.gone.contains_key(&node) && !self.outvoted.contains(&node))
    }

    /// Discards all that a new process would not know. The node list and the lifelines remain.
    pub(super) fn restart(&mut self, now: Ms) {
        let earlier = std::mem::replace(self, Self::new(self.me, now));
        self.deaths = earlier.deaths;
        self.succession = earlier.succession;
        self.succession.clear();
        for node in earlier.listed.keys() {
            let has_connected = earlier.peers.get(node).is_some_and(|peer| peer.has_connected);
            self.peer(*node, now).has_connected = has_connected;
            self.update_latest_incarnation(*node);
        }
        self.listed = earlier.listed;
    }

    pub(super) fn later_incarnation(&self, node: NodeRef) -> Option<NodeRef> {
        let later = NodeRef { inc: *self.latest.get(&node.tag)?, ..node };
        let is_alive = self.peers.contains_key(&later) && !self.gone.contains_key(&later);
        (later.inc > node.inc && is_alive).then_some(later)
    }

    /// Records proof that another node's process has exited.
    pub(super) fn record_exit(&mut self, node: NodeRef, now: Ms) {
        self.peer(node, now);
        self.update_latest_incarnation(node);
        self.deaths += u64::from(self.outvoted.remove(&node));
        if let Entry::Vacant(entry) = self.gone.entry(node) {
            entry.insert(now);
            self.deaths += 1;
        }

        if self.gone.len() > GONE_MAX
            && let Some(oldest) = self.gone.keys().min_by_key(|node| (node.inc, node.tag)).copied()
        {
            self.gone.remove(&oldest);
            self.outvoted.remove(&oldest);
        }
    }

    /// Drops the state of dead processes, unless gossip lists them or a verdict on them may still come.
    pub(super) fn prune_dead_peers(&mut self, is_verdict_wanted: impl Fn(NodeRef) -> bool) {
        let gone: Vec<_> = self.peers.keys().copied().filter(|node| self.is_gone(*node)).collect();
        for node in gone {
            let peer = &self.peers[&node];
            let is_voter = peer.set.is_some() || peer.acceptor != Acceptor::default();
            if !is_voter && !self.listed.contains_key(&node) && !is_verdict_wanted(node) {
                self.peers.remove(&node);
            }
        }
    }

    /// Adds a verdict, and returns whether it was new.
    pub(super) fn add_verdict(&mut self, verdict: &Verdict) -> bool {
        let is_new = self.succession.insert(verdict);
        if is_new {
            self.recently_ended.push_front(verdict.over);
            self.recently_ended.truncate(VERDICTS_PER_MESSAGE);
        }
        is_new
    }

    /// Compares a peer's digest with this node's. Returns the next verdicts for the peer if they differ.
    pub(super) fn sync_verdicts(&mut self, node: NodeRef, digest: u64) -> Vec<LeaseMessageBody> {
        if digest == self.succession.digest() {
            if let Some(peer) = self.peers.get_mut(&node) {
                peer.has_synced = true;
            }
            return Vec::new();
        }
        if self.succession.is_empty() {
            return Vec::new();
        }

        let offset = self.page_offset % self.succession.len();
        let page: Vec<_> = self.succession.verdicts().skip(offset).take(VERDICTS_PER_MESSAGE).collect();
        self.page_offset = offset + page.len();
        let mut messages = vec![LeaseMessageBody::Verdicts(page)];

        // The peer has most likely missed a recent verdict, which must not wait for its page of a long history.
        if self.succession.len() > SHORT_HISTORY_MAX {
            let recent = self.recently_ended.iter().filter_map(|node| self.succession.verdict(*node));
            messages.push(LeaseMessageBody::Verdicts(recent.collect()));
        }
        messages
    }

    /// Returns the state about `node`, and starts tracking the node if it is new.
    pub(super) fn peer(&mut self, node: NodeRef, now: Ms) -> &mut LeasePeer {
        self.peers.entry(node).or_insert_with(|| LeasePeer {
            heard_at: now,
            beat: None,
            promised: 0,
            watched_since: now,
            has_connected: false,
            has_exited: false,
            has_joined: false,
            is_draining: false,
            acceptor: Acceptor::default(),
            judged_until: 0,
            set: None,
            has_synced: false,
            refusals: None,
        })
    }

    /// Raises the node's latest known incarnation. Returns whether it has increased.
    pub(super) fn update_latest_incarnation(&mut self, node: NodeRef) -> bool {
        let latest = self.latest.entry(node.tag).or_insert(Incarnation(0));
        let is_new = *latest < node.inc;
        *latest = node.inc.max(*latest);
        if is_new {
            self.outvoted.retain(|earlier| earlier.tag != node.tag);
        }
        is_new
    }

    /// Returns whether the node has a verdict or is dead.
    pub(super) fn has_verdict_or_is_gone(&self, node: NodeRef) -> bool {
        self.succession.has_verdict(node) || self.is_gone(node)
    }

    /// Returns this node and the current incarnation of every peer that is neither proven dead nor a stranger.
    pub(super) fn live_nodes(&self) -> Vec<NodeRef> {
        let now =
            |node: &NodeRef| if self.is_gone(*node) { self.later_incarnation(*node) } else { Some(*node) };
        self.listed
            .keys()
            .filter(|node| !self.strangers.contains(node))
            .filter_map(now)
            .chain([self.me])
            .collect()
    }

    /// Returns how many live nodes precede this one in the order for proposing a verdict on `node`.
    pub(super) fn rank(&self, node: NodeRef) -> Ms {
        let own_rank = witness::rank(node.tag, self.me);
        let set = self.peers.get(&node).and_then(|peer| peer.set.as_ref());
        let others = set.map_or_else(|| self.live_nodes(), WitnessSet::voters);
        let is_before = |other: &NodeRef| {
            *other != node
                && !self.has_verdict_or_is_gone(*other)
                && witness::rank(node.tag, *other) < own_rank
        };
        others.iter().filter(|other| is_before(other)).count() as Ms
    }

    /// Returns whether this process is so new that it may lack verdicts known to others. When too few witnesses remain,
    /// all live nodes vote; an uninformed voter could then help an ended node regain sessions that others now own.
    pub(super) fn may_lack_verdicts(&self, now: Ms) -> bool {
        let age = now.saturating_sub(self.started_at);
        let has_agreed = |(node, phase): (&NodeRef, &Phase)| {
            *phase == Phase::Dead
                || self.is_gone(*node)
                || self.peers.get(node).is_some_and(|peer| peer.has_synced)
        };
        let knows_all = !self.listed.is_empty() && self.listed.iter().all(has_agreed);
        age < LEARNING_MIN || (age < LEARNING_MAX && !knows_all)
    }

    /// Returns whether all live nodes may decide on a node whose witnesses are unknown. Unless its process is dead, it
    /// may hold a lease from witnesses that this node has not discovered.
    pub(super) fn can_decide_without_witnesses(&self, over: NodeRef) -> bool {
        self.settled && self.is_gone(over)
    }

    /// Chooses the heirs: the eligible witnesses, or else other live nodes. If the node may have handed sessions over,
    /// its heirs are the possible recipients. `is_leaving` says whether this node is draining.
    pub(super) fn choose_heirs(
        &self,
        over: NodeRef,
        set: Option<&WitnessSet>,
        is_leaving: bool,
    ) -> Vec<NodeRef> {
        if over == self.me && !is_leaving {
            return vec![next_incarnation(self.me)];
        }
        let is_eligible = |node: NodeRef| {
            if node == self.me {
                !is_leaving && over != self.me
            } else {
                !self.has_verdict_or_is_gone(node) && self.listed.get(&node) == Some(&Phase::Active)
            }
        };
        let has_handed_over = set.is_some_and(|set| set.is_handing_over);
        let witnesses = set.map(|set| set.witnesses.clone()).unwrap_or_default();
        let mut heirs: Vec<_> = witnesses
            .into_iter()
            .filter(|node| *node != over && (has_handed_over || is_eligible(*node)))
            .collect();
        if heirs.is_empty() {
            heirs =
                self.live_nodes().into_iter().filter(|node| *node != over && is_eligible(*node)).collect();
            heirs.sort_unstable_by_key(|node| witness::rank(over.tag, *node));
            heirs.truncate(WITNESSES_MAX);
        }
        if heirs.is_empty() && over != self.me {
            heirs.push(self.me);
        }
        heirs.sort_unstable();
        heirs
    }

    pub(super) fn eligible_witnesses(&self, own: &OwnLease, now: Ms) -> impl Iterator<Item = NodeRef> {
        // A witness that still responds is not replaced just because gossip reports it dead.
        let responds = move |node: NodeRef| own.has_acked_since(node, now.saturating_sub(SILENCE_TIMEOUT));
        let eligible = move |(node, phase): (&NodeRef, &Phase)| {
            let serves = *phase == Phase::Active || (*phase == Phase::Dead && responds(*node));
            (serves && !self.has_verdict_or_is_gone(*node)).then_some(*node)
        };
        self.listed.iter().filter_map(eligible)
    }
}

/// Returns the incarnation that `node` becomes when reborn in the same process.
pub(super) fn next_incarnation(node: NodeRef) -> NodeRef {
    NodeRef { tag: node.tag, inc: node.inc.reborn() }
}
