//! Who may own sessions: one node's part in the agreement, as a state machine.
//!
//! A node may serve while a quorum of its witnesses has acknowledged a beat that it sent less than a
//! [lease](LEASE) ago. When it is gone for certain, or silent for longer than any lease, its
//! witnesses agree on a verdict: its incarnation is over, and these are its heirs. Agreeing is
//! fencing: a witness that has agreed acknowledges none of its beats again. So
//! by the time a verdict stands, the node it is about has no lease and never will have one.
//!
//! Everything comes in through [`Lease::hear`] and [`Lease::tick`], everything goes out as
//! [`Effect`]s; the network may lose, delay, repeat and reorder all of it.

mod acceptor;
mod outrank;
mod owner;
mod proposal;
mod rules;

pub use super::protocol::{BEAT, LEASE, Ms, SILENCE};
pub use rules::{Rule, Rules};

use super::succession::Succession;
use super::view::Phase;
use super::witness;
use crate::id::{Incarnation, NodeRef, Tag};
use crate::wire::{Note, Say, Verdict, WitnessSet};
use acceptor::Acceptor;
use owner::Own;
use proposal::{Proposal, Question};
use std::collections::{BTreeMap, BTreeSet, btree_map::Entry};

/// Five beats in a row are lost once in 100 such rows at 40 % loss, and seldom otherwise.
const QUIET: Ms = 5 * BEAT;
/// A witness that was not running itself for this long judges nobody until it has heard the network
/// again for [`GRACE`].
const GAP: Ms = 250;
const GRACE: Ms = 300;
/// For how long a request that waits for a node, or goes to it, keeps the interest in it alive.
const WANTED: Ms = 3_000;
/// Processes that are remembered as gone for certain, beside the verdicts about them.
const GONE_MAX: usize = 1_000;
/// Refusals are repeated at least this often while an address refuses connections.
const REFUSES_FOR: Ms = 2_500;
/// The first in rank proposes at once; each of the others waits this much longer, so that they
/// seldom get into each other's way.
const RANK_STEP_PROOF: Ms = 40;
const RANK_STEP_SILENCE: Ms = 350;
/// Verdicts in one message: 8 with 7 heirs of 12 bytes are below the 1,100 bytes of a datagram.
const VERDICTS_AT_ONCE: usize = 8;

/// What follows from what a node was told.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    Send {
        to: NodeRef,
        say: Say,
    },
    /// A node's incarnation is over. Learnt once for each, also of this node's own.
    Over(Verdict),
    /// That process is gone: its address refuses connections, and it answers nothing.
    Gone(NodeRef),
    /// This node's incarnation is over and it goes on as another; its sessions are still its own
    /// if it is its own heir.
    Reborn {
        was: NodeRef,
        heir: bool,
    },
}

/// What a node knows of another one.
#[derive(Clone, Debug)]
struct Peer {
    /// When a beat of it last came, or when it was first heard of.
    heard: Ms,
    /// When the latest beat that came was sent, by its own clock.
    beat: Option<Ms>,
    acceptor: Acceptor,
    /// Its witnesses, as far as this node has stored them.
    set: Option<WitnessSet>,
    /// At some time it has known the same verdicts as this process.
    has_agreed: bool,
    /// Its address refuses connections, and no connection of this node's has ever stood.
    refuses: Option<Span>,
}

/// The first and the last time that something was so.
#[derive(Clone, Copy, Debug)]
struct Span {
    since: Ms,
    last: Ms,
}

impl Span {
    /// It is so now, and may have been before.
    fn extend(known: Option<Self>, now: Ms) -> Self {
        Self { since: known.map_or(now, |known| known.since), last: now }
    }
}

/// The witnesses that a node wishes for, and among whom it has chosen them: that changes seldom.
#[derive(Clone, Debug)]
struct Chosen {
    by: NodeRef,
    among: Vec<NodeRef>,
    witnesses: Vec<NodeRef>,
}

/// One node's part.
#[derive(Clone, Debug)]
pub struct Lease {
    me: NodeRef,
    rules: Rules,
    /// Every member by gossip, in its latest incarnation.
    members: BTreeMap<NodeRef, Phase>,
    own: Own,
    chosen: Chosen,
    peers: BTreeMap<NodeRef, Peer>,
    /// Processes that are gone for certain, since when.
    gone: BTreeMap<NodeRef, Ms>,
    deaths: u64,
    /// The latest incarnation that is known of under each name: those before it are gone.
    latest: BTreeMap<Tag, Incarnation>,
    succession: Succession,
    proposals: BTreeMap<NodeRef, Proposal>,
    /// The last ballot that this node has made: none is used twice.
    ballots: u32,
    /// Nodes that requests wait for or go to.
    wanted: BTreeMap<NodeRef, Span>,
    /// When this process began.
    began: Ms,
    last_tick: Ms,
    /// No verdict by silence before this.
    judges_from: Ms,
    /// Where the next page of verdicts for who knows others begins.
    page: usize,
    /// It drains, or has: it comes back as nobody's heir.
    leaves: bool,
    /// It has told the others that it drains.
    is_announced: bool,
    /// The members have been the same for a while, and this node is not alone by mistake.
    settled: bool,
    effects: Vec<Effect>,
}

impl Lease {
    pub fn new(me: NodeRef, now: Ms, rules: Rules) -> Self {
        Self {
            me,
            rules,
            members: BTreeMap::new(),
            own: Own::new(),
            chosen: Chosen { by: me, among: Vec::new(), witnesses: vec![me] },
            peers: BTreeMap::new(),
            gone: BTreeMap::new(),
            deaths: 0,
            latest: BTreeMap::from([(me.tag, me.inc)]),
            succession: Succession::default(),
            proposals: BTreeMap::new(),
            ballots: 0,
            wanted: BTreeMap::new(),
            began: now,
            last_tick: now,
            judges_from: now + GRACE,
            page: 0,
            leaves: false,
            is_announced: false,
            settled: false,
            effects: Vec::new(),
        }
    }

    /// Who this node is now.
    pub fn me(&self) -> NodeRef {
        self.me
    }

    pub fn succession(&self) -> &Succession {
        &self.succession
    }

    /// The witnesses that this node has declared.
    pub fn witnesses(&self) -> &WitnessSet {
        &self.own.set
    }

    /// Who takes over from this node: those that it may give its sessions to.
    pub fn heirs(&self) -> Vec<NodeRef> {
        self.own.set.members.iter().copied().filter(|node| *node != self.me).collect()
    }

    /// Whether this node could say to whom that one gives its sessions.
    pub fn knows_heirs(&self, node: NodeRef) -> bool {
        let set = self.peers.get(&node).and_then(|peer| peer.set.as_ref());
        node == self.me || set.is_some_and(|set| set.gives) || self.succession.is_over(node)
    }

    /// Whether a quorum has stored the witnesses that this node has declared, so that whoever asks
    /// finds these and no others. A node that [retires](Self::retire) gives nothing away before, nor before all of
    /// them have agreed to be its heirs.
    pub fn is_settled(&self) -> bool {
        self.own.is_settled() && self.own.retiring == self.leaves && self.own.is_bound == self.leaves
    }

    /// Until when this node may serve, if nothing more is heard.
    pub fn serves_until(&self) -> Ms {
        if self.keeps(Rule::Lease) { self.own.lease_until(self.me) } else { Ms::MAX }
    }

    pub fn may_serve(&self, now: Ms) -> bool {
        now < self.serves_until()
    }

    /// Whether this node lacks its lease because of a failure. For reporting only.
    ///
    /// A node that declares new witnesses may not serve until enough of them have answered, usually for one round trip.
    /// That is a failure only when they have been silent for as long as any witness may be.
    pub fn is_parked(&self, now: Ms) -> bool {
        !self.may_serve(now) && !self.own.expects_quorum(self.me, now)
    }

    /// Whether that node has given a sign of life lately: what is sent to it now is not lost with it.
    ///
    /// A node beats to its witnesses, so most nodes of a large cluster hear no beats of it and may
    /// conclude nothing from that. Whom a request is for is asked: it gets this node's beats, and
    /// acknowledges them.
    pub fn answers(&mut self, node: NodeRef, now: Ms) -> bool {
        if self.is_out(node) {
            return false;
        }
        self.want(node, now);
        now.saturating_sub(self.last_sign(node)) <= QUIET || !self.keeps(Rule::SignOfLife)
    }

    /// When the last beat of that node came, or the last one was sent that it has acknowledged.
    fn last_sign(&self, node: NodeRef) -> Ms {
        let heard = self.peers.get(&node).map_or(0, |peer| peer.heard);
        heard.max(self.own.last_acknowledged(node))
    }

    /// The witnesses without whose acknowledgement this node may not serve; none while it may.
    pub fn missed(&self, now: Ms) -> Vec<NodeRef> {
        if self.may_serve(now) {
            return Vec::new();
        }
        let answers = |node: &NodeRef| now.saturating_sub(self.own.last_acknowledged(*node)) < LEASE;
        self.own.set.everyone().into_iter().filter(|node| *node != self.me && !answers(node)).collect()
    }

    /// Those whose end this node is trying to get agreed on.
    pub fn deciding(&self) -> impl Iterator<Item = NodeRef> {
        self.proposals.keys().copied()
    }

    /// How many processes have been found to be gone so far.
    pub fn deaths(&self) -> u64 {
        self.deaths
    }

    /// How much it remembers: nodes, proposals, verdicts.
    pub fn sizes(&self) -> [usize; 3] {
        [self.peers.len(), self.proposals.len(), self.succession.len()]
    }

    /// Those whose end would matter to this node, to be watched for proof of it.
    pub fn watched(&self) -> impl Iterator<Item = NodeRef> {
        let proposed = self.proposals.values().flat_map(Proposal::everyone);
        let known = self.members.keys().chain(self.peers.keys()).copied();
        let all: BTreeSet<_> = known.chain(self.own.set.everyone()).chain(proposed).collect();
        all.into_iter().filter(|node| *node != self.me && !self.is_gone(*node))
    }

    /// What gossip says now; `settled` where that has been so for a while.
    pub fn see(&mut self, members: impl Iterator<Item = (NodeRef, Phase)>, settled: bool, now: Ms) {
        self.settled = settled;
        self.is_announced = false;
        let is_other = |(node, phase): &(NodeRef, Phase)| {
            let is_me = node.tag == self.me.tag;
            self.is_announced |= is_me && *phase == Phase::Draining;
            !is_me
        };
        self.members = members.filter(is_other).collect();
        for node in self.members.keys().copied().collect::<Vec<_>>() {
            self.peer(node, now);
            self.meet(node, now);
        }
        self.forget_strangers();
    }

    /// This process is gone for certain.
    pub fn proven(&mut self, node: NodeRef, now: Ms) {
        if node != self.me {
            self.peer(node, now);
            self.note_incarnation(node);
            if let Entry::Vacant(gone) = self.gone.entry(node) {
                gone.insert(now);
                self.deaths += 1;
            }
            self.proposals.values_mut().for_each(|proposal| proposal.ask_anew(now));
            if self.gone.len() > GONE_MAX {
                let oldest = self.gone.keys().min_by_key(|node| (node.inc, node.tag)).copied();
                oldest.and_then(|oldest| self.gone.remove(&oldest));
            }
        }
    }

    /// Whether there is a node that gossip has not told of yet.
    pub fn knows_stranger(&self) -> bool {
        let is_stranger = |node: NodeRef| !self.members.contains_key(&node) && !self.is_out(node);
        self.peers.iter().any(|(node, peer)| peer.set.is_some() && is_stranger(*node))
    }

    /// A request waits for what this node owns, or goes to it.
    pub fn want(&mut self, node: NodeRef, now: Ms) {
        if node == self.me || self.succession.is_over(node) {
            return;
        }
        self.peer(node, now);
        let known = self.wanted.get(&node).copied();
        self.wanted.insert(node, Span::extend(known, now));
        if known.is_none() && now.saturating_sub(self.last_sign(node)) > QUIET {
            let digest = self.succession.digest();
            self.send(node, Say::Beat { sent: now, digest });
        }
    }

    /// The address of that process refuses connections, and never took one of this node's. By itself
    /// that proves nothing: its port may never have been open to TCP.
    pub fn refuses(&mut self, node: NodeRef, now: Ms) {
        if node != self.me && !self.is_gone(node) {
            let peer = self.peer(node, now);
            peer.refuses = Some(Span::extend(peer.refuses, now));
        }
    }

    /// That process has taken a connection: whoever was there under this name before is gone, and it is asked instead
    /// where all who live have a say.
    pub fn reached(&mut self, node: NodeRef, now: Ms) {
        if node.tag != self.me.tag && !self.is_gone(node) {
            self.peer(node, now).refuses = None;
            self.meet(node, now);
        }
    }

    /// Whoever was started under this name up to this incarnation is gone for good: an operator says so,
    /// where machines were lost that can't prove it. Whether that is news.
    pub fn forget(&mut self, last: NodeRef, now: Ms) -> bool {
        let is_news = last.tag != self.me.tag && !self.is_gone(last);
        if is_news {
            self.peer(last, now);
            self.meet(next_of(last), now);
        }
        is_news
    }

    /// Who the process with this name is by now, if it lives and has not been heard of any more.
    pub fn latest(&self, tag: Tag) -> Option<NodeRef> {
        let latest = NodeRef { tag, inc: *self.latest.get(&tag)? };
        Some(if self.succession.is_over(latest) { next_of(latest) } else { latest })
    }

    /// How many verdicts to remember.
    pub fn remember(&mut self, count: usize) {
        self.succession.remember(count);
    }

    /// This node leaves. As soon as none of its witnesses does so too they stay as they are, and its sessions are
    /// given to them; until then it moves its copies to nodes that stay.
    pub fn retire(&mut self) {
        self.leaves = true;
    }

    /// This node serves nothing any more: its end shall be agreed on.
    pub fn resign(&mut self, now: Ms) {
        (self.leaves, self.own.resigned) = (true, true);
        self.propose(self.me, now);
    }

    /// Lets time pass; to be called every 20 ms or so, and the result of [`effects`](Self::effects)
    /// to be carried out.
    pub fn tick(&mut self, now: Ms) {
        if now.saturating_sub(self.last_tick) > GAP && self.keeps(Rule::ObserverGrace) {
            self.judges_from = now + GRACE;
        }
        self.last_tick = now;
        self.wanted.retain(|_, wanted| now.saturating_sub(wanted.last) < WANTED);
        self.convict_the_refusing(now);
        self.keep_own(now);
        self.judge(now);
        self.push_proposals(now);
    }

    /// A message of another node's.
    pub fn hear(&mut self, note: &Note, now: Ms) {
        let from = note.from;
        if note.to != self.me || from == self.me {
            return;
        }
        if self.is_gone(from) {
            // What still comes of it was under way; or it was given up too early, and has to hear of that.
            if let (Say::Beat { .. }, Some(verdict)) = (&note.say, self.succession.verdict(from)) {
                self.send(from, Say::Verdicts(vec![verdict]));
            }
            return;
        }
        self.meet(from, now);
        match &note.say {
            Say::Beat { sent, digest } => self.witness_beat(from, *sent, *digest, now),
            Say::Acked { sent, stored, digest } => {
                let from_when = if self.keeps(Rule::LeaseFromSending) { *sent } else { now };
                self.own.acknowledged(from, from_when, *stored);
                self.tell_news(from, *digest);
            }
            Say::Fenced => self.step_down(now),
            Say::Declare { set } => self.store_set(from, set, now),
            Say::Stored { ver } => self.own.stored(from, *ver),
            &Say::Prepare { over, ballot, ver, ref without } => {
                let answer = self.on_prepare(Question { from, over, ballot, ver, without }, now);
                self.send(from, answer);
            }
            &Say::Accept { over, ballot, ver, ref without, ref heirs } => {
                let answer = self.on_accept(Question { from, over, ballot, ver, without }, heirs, now);
                self.send(from, answer);
            }
            Say::Promised { over, ballot, accepted } => self.on_promise(from, *over, *ballot, accepted, now),
            Say::Accepted { over, ballot } => self.on_accepted(from, *over, *ballot, now),
            Say::No { over, ballot, why } => self.on_no(*over, *ballot, why, now),
            Say::Verdicts(verdicts) => verdicts.iter().for_each(|verdict| self.learn(verdict, now)),
        }
    }

    /// What is to be done now, in the order in which it was decided.
    pub fn effects(&mut self) -> Vec<Effect> {
        std::mem::take(&mut self.effects)
    }

    // --- as a witness of others ---

    fn witness_beat(&mut self, from: NodeRef, sent: Ms, digest: u64, now: Ms) {
        if let Some(verdict) = self.succession.verdict(from) {
            return self.send(from, Say::Verdicts(vec![verdict]));
        }
        let fences = self.keeps(Rule::AgreeingFences);
        let peer = self.peer(from, now);
        if peer.acceptor.is_fencing() && fences {
            return self.send(from, Say::Fenced);
        }
        // One that comes again, or late, is no sign of life: whoever listens on the way can play it back.
        // It is acknowledged all the same, which lets nobody serve for longer.
        if peer.beat.is_none_or(|latest| latest < sent) {
            (peer.beat, peer.heard) = (Some(sent), now);
        }
        let stored = peer.set.as_ref().map_or(0, |set| set.ver);
        self.send(from, Say::Acked { sent, stored, digest: self.succession.digest() });
        self.tell_news(from, digest);
    }

    fn store_set(&mut self, from: NodeRef, set: &WitnessSet, now: Ms) {
        if self.succession.is_over(from) {
            return;
        }
        if self.is_learning(now) && !set.has_quorum(|node| !self.is_gone(node)) {
            return; // it is declared again
        }
        let leaves = self.leaves || self.is_announced;
        let is_heir = set.gives && set.members.contains(&self.me);
        let peer = self.peer(from, now);
        // Who leaves does not become the heir of another one that does, which has to look for others. It stays the heir of
        // those whose heir it was before.
        let is_news = peer.set.as_ref().is_none_or(|stored| stored.ver < set.ver);
        if leaves && is_heir && is_news {
            return;
        }
        // What it has agreed on was by the set that it had.
        if peer.acceptor.is_fencing() {
            return self.send(from, Say::Fenced);
        }
        if is_news {
            peer.set = Some(set.clone());
        }
        let ver = peer.set.as_ref().map_or(0, |set| set.ver);
        self.send(from, Say::Stored { ver });
    }

    /// Whether this node, by what it has seen itself, may agree that `node` is over.
    fn has_evidence(&self, node: NodeRef, now: Ms) -> bool {
        if !self.keeps(Rule::OwnEvidence) {
            return true;
        }
        self.peers.get(&node).is_some_and(|peer| {
            // Most have just been heard.
            (self.is_silent_since(peer.heard, now) && self.is_silent_since(self.last_sign(node), now))
                || peer.acceptor.is_fencing()
                || self.is_gone(node)
        })
    }

    /// Whether this node was listening all the time, and longer than a lease can last.
    fn is_silent_since(&self, last: Ms, now: Ms) -> bool {
        now >= self.judges_from && now.saturating_sub(last) > self.silence()
    }

    /// Whoever refuses connections and does not answer beats either is gone. Newcomers that die before a
    /// connection to them has stood can be found out in no other way.
    fn convict_the_refusing(&mut self, now: Ms) {
        let is_gone = |(node, peer): (&NodeRef, &Peer)| {
            let refuses = peer.refuses.filter(|refuses| now.saturating_sub(refuses.last) <= REFUSES_FOR)?;
            // It has been asked since it was first refused.
            self.is_silent_since(refuses.since.max(self.last_sign(*node)), now).then_some(*node)
        };
        let gone: Vec<_> =
            self.peers.iter().filter_map(is_gone).filter(|node| !self.is_gone(*node)).collect();
        for node in gone {
            self.proven(node, now);
            self.effects.push(Effect::Gone(node));
        }
    }

    fn silence(&self) -> Ms {
        if self.keeps(Rule::SilenceOutlastsLease) { SILENCE } else { LEASE / 2 }
    }

    /// Whether the process is gone for certain, or goes on as a later incarnation: then nothing it is
    /// asked will be answered. A verdict alone is no reason to think so: until it hears of it, a
    /// silent node may still agree to others' ends.
    pub fn is_gone(&self, node: NodeRef) -> bool {
        let latest = if node.tag == self.me.tag { Some(&self.me.inc) } else { self.latest.get(&node.tag) };
        self.gone.contains_key(&node) || latest.is_some_and(|inc| *inc > node.inc)
    }

    /// The later incarnation of that name that is there, as far as is known: what the process had and agreed to as
    /// this one it may still know. Gossip may be the last to tell of it. Of a machine that was
    /// [given up](Self::forget) no later one was ever heard.
    pub fn goes_on_as(&self, node: NodeRef) -> Option<NodeRef> {
        goes_on_as(node, &self.latest, &self.peers, &self.gone)
    }

    /// Not one to count on: over, or gone.
    fn is_out(&self, node: NodeRef) -> bool {
        self.succession.is_over(node) || self.is_gone(node)
    }

    /// Something came from this incarnation: those before it are gone.
    fn meet(&mut self, from: NodeRef, now: Ms) {
        if self.note_incarnation(from) {
            let first = NodeRef { inc: Incarnation(0), ..from };
            let earlier: Vec<_> = self.peers.range(first..from).map(|(node, _)| *node).collect();
            earlier.into_iter().for_each(|node| self.proven(node, now));
        }
    }

    /// There is or was this incarnation, so there is none before it any more. Whether it is the
    /// latest that is known of.
    fn note_incarnation(&mut self, node: NodeRef) -> bool {
        let latest = self.latest.entry(node.tag).or_insert(Incarnation(0));
        let is_news = *latest < node.inc;
        *latest = node.inc.max(*latest);
        is_news
    }

    /// Of a process that is gone, that never had witnesses and that nobody asks for, nothing is needed.
    fn forget_strangers(&mut self) {
        let gone: Vec<_> = self.peers.keys().copied().filter(|node| self.is_gone(*node)).collect();
        for node in gone {
            let is_needed = self.members.contains_key(&node) || self.is_judged(node);
            if !is_needed {
                self.peers.remove(&node);
            }
        }
    }

    // --- verdicts ---

    fn learn(&mut self, verdict: &Verdict, now: Ms) {
        if !self.succession.learn(verdict) {
            return;
        }
        self.note_incarnation(verdict.over);
        self.own.forget(verdict.over);
        self.proposals.remove(&verdict.over);
        self.wanted.remove(&verdict.over);
        if let Some(Peer { heard, refuses: Some(refuses), .. }) = self.peers.remove(&verdict.over) {
            // As a witness of this node's it is counted on until it is known to be gone.
            self.peer(verdict.over, heard).refuses = Some(refuses);
        }
        self.effects.push(Effect::Over(verdict.clone()));
        if verdict.over == self.me {
            self.be_reborn(next_of(self.me), verdict, now);
        }
    }

    /// Goes on as a new incarnation, with nothing but what everybody knows.
    fn be_reborn(&mut self, next: NodeRef, verdict: &Verdict, now: Ms) {
        let was = self.me;
        self.me = next;
        self.latest.insert(self.me.tag, self.me.inc);
        self.own = Own::new();
        self.own.resigned = self.leaves;
        self.proposals.clear();
        self.judges_from = now + GRACE;
        self.effects.push(Effect::Reborn { was, heir: verdict.heirs == [self.me] });
    }

    /// Tells a page of what is known here to whoever knows something else.
    fn tell_news(&mut self, to: NodeRef, digest: u64) {
        if digest == self.succession.digest() {
            if let Some(peer) = self.peers.get_mut(&to) {
                peer.has_agreed = true;
            }
            return;
        }
        if self.succession.is_empty() {
            return;
        }
        let from = self.page % self.succession.len();
        let page: Vec<_> = self.succession.verdicts().skip(from).take(VERDICTS_AT_ONCE).collect();
        self.page = from + page.len();
        self.send(to, Say::Verdicts(page));
    }

    // --- as the owner of sessions ---

    fn keep_own(&mut self, now: Ms) {
        // Gossip alone turns away no witness that still answers.
        let answers = |node: NodeRef| self.own.has_answered(node, now.saturating_sub(SILENCE));
        let eligible = |(node, phase): (&NodeRef, &Phase)| {
            let serves = *phase == Phase::Active || (*phase == Phase::Dead && answers(*node));
            (serves && !self.is_out(*node)).then_some(*node)
        };
        let eligible: Vec<_> = self.members.iter().filter_map(eligible).collect();
        if self.chosen.by != self.me || self.chosen.among != eligible {
            let witnesses = witness::choose(self.me, eligible.iter().copied());
            self.chosen = Chosen { by: self.me, among: eligible, witnesses };
        }
        let digest = self.succession.digest();
        let (all_gone, latest) = (&self.gone, &self.latest);
        let gone = |node: NodeRef| {
            all_gone.contains_key(&node) || latest.get(&node.tag).is_some_and(|inc| *inc > node.inc)
        };
        let living = self.members.keys().filter_map(|node| match gone(*node) {
            true => goes_on_as(*node, latest, &self.peers, all_gone),
            false => Some(*node),
        });
        let living = living.chain([self.me]);
        let joint = self.rules.keeps(Rule::JointChange);
        let wished = &self.chosen.witnesses;
        self.own.change(self.me, wished, gone, living.clone(), joint);
        if self.leaves {
            self.own.bind(wished, now);
        }
        let refusing = self.peers.iter().filter(|(_, peer)| peer.refuses.is_some()).map(|(node, _)| *node);
        let asked = self.wanted.keys().copied().chain(refusing).filter(|node| !gone(*node));
        let said = self.own.say(self.me, digest, gone, living, asked, now);
        self.effects.extend(said.into_iter().map(|(to, say)| Effect::Send { to, say }));
    }

    /// A witness has agreed that this node is over. It serves nothing more as who it is, and asks to
    /// go on as its own heir; if others have become its heirs already, it learns that instead.
    fn step_down(&mut self, now: Ms) {
        if !self.own.resigned {
            self.own.resigned = true;
            self.propose(self.me, now);
        }
    }

    // --- small things ---

    fn peer(&mut self, node: NodeRef, now: Ms) -> &mut Peer {
        self.peers.entry(node).or_insert_with(|| Peer {
            heard: now,
            beat: None,
            acceptor: Acceptor::default(),
            set: None,
            has_agreed: false,
            refuses: None,
        })
    }

    fn send(&mut self, to: NodeRef, say: Say) {
        self.effects.push(Effect::Send { to, say });
    }

    fn keeps(&self, rule: Rule) -> bool {
        self.rules.keeps(rule)
    }
}

fn goes_on_as(
    node: NodeRef,
    latest: &BTreeMap<Tag, Incarnation>,
    peers: &BTreeMap<NodeRef, Peer>,
    gone: &BTreeMap<NodeRef, Ms>,
) -> Option<NodeRef> {
    let later = NodeRef { inc: *latest.get(&node.tag)?, ..node };
    (later.inc > node.inc && peers.contains_key(&later) && !gone.contains_key(&later)).then_some(later)
}

/// Who goes on in the same process.
fn next_of(node: NodeRef) -> NodeRef {
    NodeRef { tag: node.tag, inc: node.inc.reborn() }
}

#[cfg(test)]
mod tests;
