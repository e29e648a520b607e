//! Checks one session: whether its numbers are consecutive, and whether it had one owner at a time. Pure.
//!
//! For each call with an unknown outcome one number may be missing, now or later, but no more. An upstream
//! that dies with its node may start again at 1, but only in a later epoch of the session's ownership, from
//! which its client can tell. A session whose replica was killed may start again once.

use std::collections::BTreeMap;

use super::super::options::Upstreams;
use super::observations::{At, Ownership, Wrong};

type Mistake = (Wrong, String);

/// What is known of a session.
#[derive(Debug, Default)]
pub(super) struct Book {
    last: u64,
    /// Calls with an unknown outcome to which no missing number has been attributed yet.
    unknown: u64,
    name: Option<String>,
    /// The last number at the time when the upstream session's name was seen.
    named_at: u64,
    /// The upstream session is another one, and it is unknown whether the last number came from it.
    may_begin_again: bool,
    /// The upstream session's server was killed.
    is_orphaned: bool,
    owner: Option<String>,
    /// The owner in each epoch.
    owners: BTreeMap<u64, String>,
    /// The latest epoch, and since when a client knew of it.
    newest: Option<(u64, At)>,
    /// The epoch in which the upstream session began, if known.
    began: Option<u64>,
    /// An upstream session that began anew, with no later epoch seen so far.
    unexplained: Option<Mistake>,
    pub(super) lost: Option<String>,
}

impl Book {
    pub(super) fn owner(&self) -> Option<&String> {
        self.owner.as_ref()
    }

    pub(super) fn is_unexplained(&self) -> bool {
        self.unexplained.is_some()
    }

    pub(super) fn unexplained(&self) -> Option<Mistake> {
        self.unexplained.clone()
    }

    /// The names of the dying server's sessions start with `prefix`.
    pub(super) fn server_dies(&mut self, prefix: &str) {
        self.is_orphaned |= self.name.as_ref().is_some_and(|name| name.starts_with(prefix));
    }

    /// A call for a number ended without one, but may have run.
    pub(super) fn not_known(&mut self) {
        self.unknown += 1;
    }

    pub(super) fn counted(&mut self, upstreams: Upstreams, number: u64) -> Option<Mistake> {
        let (last, unknown) = (self.last, self.unknown);
        // Counted on from here in any case, so that one mistake is reported once.
        self.last = number;
        let may_begin_again = std::mem::take(&mut self.may_begin_again);
        if number > last {
            let left_out = number - last - 1;
            self.unknown = unknown.saturating_sub(left_out);
            let what = || format!("{number} after {last}, with {unknown} calls of unknown outcome");
            return (left_out > unknown).then(|| (Wrong::Skipped, what()));
        }
        let mistake = match number == last {
            true => (Wrong::Repeated, format!("{number} twice")),
            false => (Wrong::Backwards, format!("{number} after {last}")),
        };
        // Calls with unknown outcomes may have been the first ones of the new upstream session.
        if number == 0 || number - 1 > unknown {
            return Some(mistake);
        }
        self.unknown -= number - 1;
        if may_begin_again {
            return None;
        }
        self.name = None;
        self.fresh(upstreams, mistake)
    }

    pub(super) fn named(&mut self, upstreams: Upstreams, name: &str) -> Option<Mistake> {
        let named_at = std::mem::replace(&mut self.named_at, self.last);
        let before = self.name.replace(name.to_owned())?;
        if before == name {
            return None;
        }
        // If 1 could have followed, the numbers since then may be those of the new upstream session.
        if named_at <= self.unknown {
            self.may_begin_again = true;
        } else {
            (self.last, self.named_at) = (0, 0);
        }
        self.fresh(upstreams, (Wrong::OtherSession, format!("{name} answers for {before}")))
    }

    pub(super) fn owned(&mut self, said: &Ownership) -> Option<Mistake> {
        let owner = &said.owner;
        let Some(epoch) = said.epoch else {
            self.owner = Some(owner.clone());
            return None;
        };
        self.began.get_or_insert(epoch);
        let first = self.owners.entry(epoch).or_insert_with(|| owner.clone());
        if first != owner {
            return Some((Wrong::TwoOwners, format!("epoch {epoch} is {first}'s and {owner}'s")));
        }
        match self.newest {
            // A client knew of a later epoch before this was asked: a superseded owner still serves.
            Some((newest, since)) if epoch < newest && said.has_served && said.sent >= since => {
                return Some((
                    Wrong::TwoOwners,
                    format!("{owner} serves epoch {epoch} after epoch {newest}"),
                ));
            }
            // The answer was overtaken by a newer one, or comes from a node that can't know of the new owner.
            Some((newest, _)) if epoch < newest => return None,
            Some((newest, _)) if epoch == newest => {}
            Some(_) | None => self.newest = Some((epoch, said.done)),
        }
        self.owner = Some(owner.clone());
        if self.unexplained.is_some() && self.began.is_some_and(|began| epoch > began) {
            (self.began, self.unexplained) = (Some(epoch), None);
        }
        None
    }

    /// The upstream session is another one than before. That is allowed if the old one could have died with
    /// its node and the owner has changed since, which a later look-up may have to show.
    fn fresh(&mut self, upstreams: Upstreams, mistake: Mistake) -> Option<Mistake> {
        if upstreams == Upstreams::Http {
            return (!std::mem::take(&mut self.is_orphaned)).then_some(mistake);
        }
        let newest = self.newest.map(|(newest, _)| newest);
        if newest > self.began {
            self.began = newest;
            return None;
        }
        // An earlier unexplained one is still a mistake.
        self.unexplained.replace(mistake)
    }
}
