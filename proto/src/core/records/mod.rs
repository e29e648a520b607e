//! The sessions that a node owns, the copies that it keeps for others, and how both move: pure, and
//! apart from what serves them.
//!
//! An owner pushes each record to two backups, the first two of its heirs on their ring, until they
//! have it; the first of them is who takes over. What a node inherits, gives away or is given
//! follows from [`Succession`] alone.
//!
//! A node has hundreds of thousands of sessions, and serves none of them while it is busy here. So nothing
//! in here looks at all of them at once: what an event changes for many is noted, and done in steps
//! ([`RecordStore::catch_up`], [`RecordStore::parcels`], [`RecordStore::forget_old`]), or for one session as soon as
//! somebody asks for it ([`RecordStore::claim`]).

mod backups;
mod copies;
mod corrections;
mod ends;
mod parcels;
mod shared;
mod state;
mod takeover;
#[cfg(test)]
pub(crate) mod tests;

use self::backups::Backups;
use self::copies::{Copies, seconds};
use self::shared::Shared;
use self::state::{Backlog, CHANGE, Origin, Owned, Task};
pub use self::{
    parcels::Parcel,
    state::{BACKUPS, RecordStore, TOMBSTONES_MAX},
    takeover::Inherited,
};
use super::lease::{Ms, Rule, Rules};
use super::recovery::united;
use super::ring::{Position, Ring};
use super::succession::{Owner, Succession};
use crate::id::{NodeRef, Nonce};
use crate::wire::{GoneWhy, Item, Record, Whose};
use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
};

/// What a node has to do with a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Holding {
    /// It owns it.
    Live,
    /// It owned it, and gave it to that one.
    Given(NodeRef),
    Ended(GoneWhy),
    Unknown,
}

impl RecordStore {
    pub fn new(me: NodeRef, rules: Rules) -> Self {
        Self {
            me,
            rules,
            succession: Succession::default(),
            rebirths: 0,
            owned: BTreeMap::new(),
            unknown_backups: BTreeSet::new(),
            shared: Shared::default(),
            copies: Copies::default(),
            ahead: BTreeMap::new(),
            past: Copies::default(),
            given: BTreeMap::new(),
            untaken: 0,
            ending: BTreeMap::new(),
            recheck_ended_from: None,
            corrections: BTreeMap::new(),
            ended: BTreeMap::new(),
            ended_order: VecDeque::new(),
            due: BTreeSet::new(),
            heirs: Ring::over(Vec::new()).into(),
            recheck_owned_from: None,
            backlog: Backlog::default(),
        }
    }

    /// Who this node is, by the last that custody was told.
    pub fn me(&self) -> NodeRef {
        self.me
    }

    pub fn holding(&self, nonce: Nonce) -> Holding {
        if self.owned.contains_key(&nonce) {
            return Holding::Live;
        }
        if let Some(given) = self.given.get(&nonce) {
            return Holding::Given(given.to);
        }
        self.ended.get(&nonce).map_or(Holding::Unknown, |why| Holding::Ended(*why))
    }

    pub fn owned(&self) -> impl Iterator<Item = &Arc<Record>> {
        self.owned.values().map(|owned| &owned.record)
    }

    /// What it owns, what it has given to whom, and what it keeps a copy of although the copy's owner is over:
    /// from that nonce on, in the order of nonces, and at most so many. Complete where [`Self::digest`] is
    /// that of the verdicts.
    pub fn listed(&self, from: Nonce, most: usize) -> Vec<(Arc<Record>, Whose)> {
        let owned = self.owned.range(from..).map(|(_, owned)| (self.numbered(owned), Whose::Own)).take(most);
        let given = self.given.range(from..).filter(|(nonce, _)| !self.ended.contains_key(nonce));
        let given = given.map(|(_, given)| (given.record.clone(), Whose::Given { to: given.to })).take(most);
        let mut listed: BTreeMap<Nonce, (Arc<Record>, Whose)> =
            given.chain(owned).map(|(record, whose)| (record.nonce, (record, whose))).collect();
        for copies in [&self.past, &self.copies] {
            let is_news = |record: &&Arc<Record>| {
                !self.owned.contains_key(&record.nonce)
                    && !self.given.contains_key(&record.nonce)
                    && !self.ended.contains_key(&record.nonce)
            };
            for record in copies.unclaimed(from).filter(is_news).take(most) {
                let Owner { node, epoch } = self.owner(record);
                let record = Arc::new(Record { epoch, ..(**record).clone() });
                listed.insert(record.nonce, (record, Whose::Kept { owner: node }));
            }
        }
        listed.into_values().take(most).collect()
    }

    pub fn record(&self, nonce: Nonce) -> Option<Arc<Record>> {
        self.owned.get(&nonce).map(|owned| self.numbered(owned))
    }

    pub fn copies(&self) -> impl Iterator<Item = &Arc<Record>> {
        self.copies.iter()
    }

    /// How many backups have the latest version of a session's record.
    pub fn kept_by(&self, nonce: Nonce) -> usize {
        self.owned.get(&nonce).map_or(0, |owned| owned.backups.count())
    }

    pub fn heirs(&self) -> &Arc<Ring> {
        &self.heirs
    }

    // --- as the owner ---

    /// A session of this node's is born, or was found again at its upstream.
    pub fn own(&mut self, record: Record, now: Ms) {
        let nonce = record.nonce;
        self.drop_copy(nonce);
        if let Some(before) = self.owned.get(&nonce) {
            self.due.remove(&(before.due, nonce, Task::Copy));
        }
        let is_born = record.epoch == 1;
        let record = Arc::new(self.shared.share(record));
        let (backups, numbered) = (Backups::default(), self.rebirths);
        let origin = (!is_born).then(|| Origin::new(record.clone(), now));
        self.owned.insert(nonce, Owned { record, backups, origin, numbered, due: now });
        self.due.insert((now, nonce, Task::Copy));
        if !is_born {
            self.trace(nonce);
        }
        if let Some(copy) = self.drop_correction(nonce) {
            self.take_in(&copy, now);
        }
    }

    /// Changes what is on record; nothing is written where nothing changes.
    pub fn change(&mut self, nonce: Nonce, change: impl FnOnce(&mut Record), now: Ms) {
        self.number(nonce);
        let Some(owned) = self.owned.get(&nonce) else { return };
        let mut record = (*owned.record).clone();
        change(&mut record);
        if record == *owned.record {
            return;
        }
        record.rev = (record.rev / CHANGE + 1).saturating_mul(CHANGE);
        self.replace(nonce, record, now);
    }

    /// A later version of what it owns, which its backups have to get.
    fn replace(&mut self, nonce: Nonce, record: Record, now: Ms) {
        let Some(owned) = self.owned.get_mut(&nonce) else { return };
        owned.record = record.into();
        owned.backups.invalidate();
        self.due.remove(&(owned.due, nonce, Task::Copy));
        owned.due = now;
        self.due.insert((now, nonce, Task::Copy));
    }

    /// Forgets a session that others may go on serving.
    pub fn let_go(&mut self, nonce: Nonce) {
        self.disown(nonce);
    }

    // --- as a backup ---

    /// Keeps what an owner has sent to this node, if it is still the one that was meant: of an earlier
    /// incarnation in this process the owner may have taken leave already.
    pub fn keep(&mut self, from: NodeRef, to: NodeRef, item: &Item, now: Ms) {
        match item {
            Item::Live(_) | Item::Elsewhere { .. } if to != self.me => {}
            Item::Live(record) => {
                let nonce = record.nonce;
                if self.ended.contains_key(&nonce) && self.rules.keeps(Rule::EndedStaysEnded) {
                    return self.tell_end(nonce, from, record, now);
                }
                if self.owned.contains_key(&nonce) {
                    return self.take_in(record, now);
                }
                let owner = self.owner(record);
                if self.is_hearsay(from, record, owner) {
                    return;
                }
                self.correct(from, record, now);
                self.pass_on(from, record, now);
                let later = self.copies.get(nonce).filter(|known| known.version() > record.version());
                let is_void = later.is_some_and(|known| self.is_void(known, owner));
                if is_void && let Some(void) = later.cloned() {
                    self.past.put(void, owner, seconds(now));
                }
                if later.is_none() || is_void || !self.rules.keeps(Rule::RecordsNeverRegress) {
                    match record.epoch > owner.epoch {
                        true => drop(self.ahead.insert(nonce, from)),
                        false => drop(self.ahead.remove(&nonce)),
                    }
                    let record = self.shared.share((**record).clone());
                    self.copies.put(record.into(), owner, seconds(now));
                }
            }
            Item::Elsewhere { nonce, version } => {
                self.correct_before_dropping(from, *nonce, *version, now);
                if self.copies.get(*nonce).is_some_and(|copy| copy.version() <= *version) {
                    self.drop_copy(*nonce);
                }
            }
            Item::Ended { nonce, why } => self.hear_of_end(from, *nonce, *why, now),
        }
    }

    /// What this node knows of a session, for a new owner that knows less.
    pub fn recall(&self, nonce: Nonce) -> Option<Item> {
        if let Some(why) = self.ended.get(&nonce) {
            return Some(Item::Ended { nonce, why: *why });
        }
        self.known(nonce).map(Item::Live).reduce(united)
    }

    /// The latest version of a session's record that this node has.
    pub fn version(&self, nonce: Nonce) -> Option<(u32, u32)> {
        self.known(nonce).map(|record| record.version()).max()
    }

    fn known(&self, nonce: Nonce) -> impl Iterator<Item = Arc<Record>> {
        let copies = [self.copies.get(nonce), self.past.get(nonce)].into_iter().flatten().cloned();
        let given = self.given.get(&nonce).map(|given| given.record.clone());
        copies.chain(self.record(nonce)).chain(given).chain(self.backlog.former(nonce))
    }

    /// Drops copies that nobody has told of for too long; looks at so many at most. Whether there are more.
    pub fn forget_old(&mut self, now: Ms, most: usize) -> bool {
        let copies = self.copies.forget_old(seconds(now), most);
        self.past.forget_old(seconds(now), most) || copies
    }

    // --- small things ---

    /// Whose that session is by the verdicts.
    fn owner(&self, record: &Record) -> Owner {
        self.succession.owner(record.birth.home, Position::of_session(record.nonce))
    }

    /// Somebody who never owned the session tells of it, for an owner who goes on from an older copy. Where nothing is known
    /// of it, it may have ended since: others are asked when somebody asks for it.
    fn is_hearsay(&self, from: NodeRef, record: &Record, owner: Owner) -> bool {
        let has_owned = || {
            let line = self.succession.line(record.birth.home, Position::of_session(record.nonce));
            line.contains(&from)
        };
        from != owner.node
            && record.epoch <= owner.epoch
            && self.copies.get(record.nonce).is_none()
            && !has_owned()
    }

    /// The copy is of an owner that is over, and so is the verdict that made it one: nobody else had learnt that.
    fn is_void(&self, copy: &Record, owner: Owner) -> bool {
        let told_by = self.ahead.get(&copy.nonce);
        copy.epoch > owner.epoch && told_by.is_some_and(|from| self.succession.is_over(*from))
    }

    fn drop_copy(&mut self, nonce: Nonce) {
        self.ahead.remove(&nonce);
        if let Some(copy) = self.copies.get(nonce) {
            let owner = self.owner(copy);
            self.copies.remove(nonce, owner.node);
        }
    }

    fn disown(&mut self, nonce: Nonce) -> Option<Owned> {
        let owned = self.owned.remove(&nonce)?;
        self.due.remove(&(owned.due, nonce, Task::Copy));
        self.unknown_backups.remove(&nonce);
        Some(owned)
    }
}
