//! Models what gossip and leases tell the store.
//!
//! A node has a lease while most nodes that have not ended answer it. A node ends when its host refuses a
//! connection, or when most others have not heard it for a while and its lease has lapsed. A node that learns of its own
//! end continues as a new incarnation. A node that starts alone forms a cluster of its own.
//!
//! A lease counts as rebuilt if most witnesses have ended during its lapse. So does any lease that follows a verdict, as
//! the simulator of the real lease shows (I27).

use super::machines::Machines;
use proto::id::{Incarnation, NodeRef};
use proto::wire::Phase;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::Instant;

pub(super) const STEP: Duration = Duration::from_millis(300);
const LEASE: Duration = Duration::from_millis(1_200);
const JOIN_TIME: Duration = Duration::from_millis(900);

/// The latest incarnation of another machine that a process has heard of.
#[derive(Clone, Copy, Debug)]
pub(super) struct KnownPeer {
    pub(super) machine: usize,
    pub(super) node: NodeRef,
    pub(super) phase: Phase,
}

/// What one process knows about the cluster. Keys are indexes of machines.
#[derive(Clone, Debug)]
pub(super) struct View {
    pub(super) me: NodeRef,
    pub(super) phase: Phase,
    pub(super) started: Instant,
    pub(super) peers: BTreeMap<usize, KnownPeer>,
    pub(super) ended: BTreeSet<NodeRef>,
    /// The last incarnations of the machines that an operator has declared gone.
    pub(super) forgotten: BTreeSet<NodeRef>,
    pub(super) lapses: u64,
    pub(super) rebuilds: u64,
    /// The incarnation of this process that last got a verdict, which the process may not know.
    judged: Option<NodeRef>,
    /// The live peers at the last renewal of the lease.
    witnesses: Vec<KnownPeer>,
    leased_until: Instant,
    heard: BTreeMap<usize, Instant>,
}

impl View {
    pub(super) fn new(me: NodeRef) -> Self {
        let now = Instant::now();
        let (peers, ended, forgotten, heard) = Default::default();
        Self {
            me,
            phase: Phase::Joining,
            started: now,
            peers,
            ended,
            forgotten,
            lapses: 0,
            rebuilds: 0,
            judged: None,
            witnesses: Vec::new(),
            leased_until: now,
            heard,
        }
    }

    pub(super) fn is_leased(&self) -> bool {
        Instant::now() < self.leased_until
    }

    pub(super) fn live(&self) -> impl Iterator<Item = KnownPeer> {
        self.peers.values().copied().filter(|peer| !self.ended.contains(&peer.node))
    }

    fn learn(&mut self, peer: KnownPeer) {
        if peer.node.tag == self.me.tag {
            return;
        }

        let rank = |phase| Phase::ALL.iter().position(|other| *other == phase);
        let known = self.peers.entry(peer.machine).or_insert(peer);
        if known.node.inc < peer.node.inc {
            self.ended.insert(known.node);
        }
        if (known.node.inc, rank(known.phase)) < (peer.node.inc, rank(peer.phase)) {
            *known = peer;
        }
        self.heard.entry(peer.machine).or_insert_with(Instant::now);
    }
}

impl Machines {
    pub(super) fn step_membership(&mut self) {
        for machine in self.running() {
            let mut view = self.view(machine).clone();
            self.gossip(machine, &mut view);
            self.renew_lease(machine, &mut view);
            *self.view_mut(machine) = view;
            self.pass_verdicts(machine);
        }
    }

    fn gossip(&mut self, machine: usize, view: &mut View) {
        for other in
            self.running().into_iter().filter(|other| *other != machine && self.hears(machine, *other))
        {
            let theirs = self.view(other);
            view.heard.insert(other, Instant::now());
            view.ended.extend(theirs.ended.difference(&view.ended).copied().collect::<Vec<_>>());
            if view.phase == Phase::Joining || self.rng.percent(70) {
                view.learn(KnownPeer { machine: other, node: theirs.me, phase: theirs.phase });
                for peer in theirs.live() {
                    view.learn(peer);
                }
                view.forgotten.extend(&theirs.forgotten);
            }
        }

        let has_exited = |peer: &KnownPeer| {
            self.all[peer.machine].is_powered
                && self.is_linked(machine, peer.machine)
                && !self.runs(peer.machine, peer.node)
        };
        let exited: Vec<_> = view.live().filter(has_exited).map(|peer| peer.node).collect();
        view.ended.extend(exited);

        if view.ended.contains(&view.me) {
            view.me.inc = self.next_incarnation();
            view.leased_until = view.leased_until.min(Instant::now());
        }
        if view.phase == Phase::Joining && view.started.elapsed() > JOIN_TIME {
            view.phase = Phase::Active;
        }
    }

    fn renew_lease(&self, machine: usize, view: &mut View) {
        let answers =
            |peer: &KnownPeer| self.hears(machine, peer.machine) && self.runs(peer.machine, peer.node);
        if view.phase != Phase::Joining
            && 2 * (1 + view.live().filter(answers).count()) > 1 + view.live().count()
        {
            view.lapses += u64::from(!view.is_leased());
            let remaining = view.witnesses.iter().filter(|peer| !view.ended.contains(&peer.node)).count();
            let has_lost_quorum = 2 * (1 + remaining) <= 1 + view.witnesses.len();
            view.rebuilds +=
                u64::from(!view.is_leased() && (has_lost_quorum || view.judged == Some(view.me)));
            view.witnesses = view.live().collect();
            view.leased_until = Instant::now() + LEASE;
        }
    }

    fn pass_verdicts(&mut self, machine: usize) {
        let view = self.view(machine);
        let is_silent = |peer: &KnownPeer| {
            view.is_leased()
                && view.heard[&peer.machine].elapsed() > self.silence_timeout
                && !(self.runs(peer.machine, peer.node) && self.view(peer.machine).is_leased())
        };
        let live: Vec<_> = view.live().map(|peer| peer.machine).chain([machine]).collect();
        let silent_peers: Vec<_> = view.live().filter(is_silent).collect();

        for silent in silent_peers {
            let agrees =
                |voter: &&usize| self.hears(machine, **voter) && !self.hears(**voter, silent.machine);
            let voters: Vec<_> = live.iter().filter(agrees).collect();
            if 2 * voters.len() > live.len() {
                let judged = &mut self.view_mut(silent.machine).judged;
                *judged = Some(silent.node).max(*judged);
                for voter in voters {
                    self.view_mut(*voter).ended.insert(silent.node);
                }
            }
        }
    }

    pub(super) fn next_incarnation(&mut self) -> Incarnation {
        self.incarnations += 1;
        Incarnation(self.incarnations)
    }
}
