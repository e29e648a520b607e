//! What clients saw, and the verdict about it. Takes observations in any order that could have happened.
//! Pure: time is the time since the run began. Fed by `load`, `streams` and `mod`.
//!
//! `book` checks one session, `impact` tracks what one fault did to all of them and which failed calls it
//! excuses, `tally` counts all others. `observations` has the types they share.

mod book;
mod impact;
mod observations;
mod tally;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use super::options::Upstreams;
use super::schedule::Fault;
use book::Book;
pub(super) use impact::{Impact, Noticed, Wait};
pub(super) use observations::{Asked, At, Call, Finding, Next, Outcome, Ownership, SessionNo, Wrong};
pub(super) use tally::{Failure, Tally};

/// All observations of a run.
#[derive(Debug)]
pub(super) struct Ledger {
    upstreams: Upstreams,
    /// The number of nodes in the cluster.
    nodes: usize,
    books: Vec<Book>,
    /// Which session each upstream session belongs to.
    names: BTreeMap<String, SessionNo>,
    impacts: Vec<Impact>,
    tally: Tally,
    findings: Vec<Finding>,
}

impl Ledger {
    pub(super) fn new(upstreams: Upstreams, nodes: usize) -> Ledger {
        Ledger {
            upstreams,
            nodes,
            books: Vec::new(),
            names: BTreeMap::new(),
            impacts: Vec::new(),
            tally: Tally::default(),
            findings: Vec::new(),
        }
    }

    /// A session has been opened.
    pub(super) fn opened(&mut self) -> SessionNo {
        self.books.push(Book::default());
        self.books.len() - 1
    }

    /// A call has ended.
    pub(super) fn called(&mut self, call: &Call) -> Next {
        for impact in &mut self.impacts {
            impact.noticed(call);
        }
        if !call.outcome.is_good() {
            self.failed(call);
            return Next::Nothing;
        }
        self.tally.ok += 1;
        for impact in &mut self.impacts {
            impact.served(call);
        }
        let mut is_unplaced = false;
        if let Some(owner) = &call.owner {
            is_unplaced = call.epoch.is_none() && self.books[call.session].owner() != Some(owner);
            self.owned(&Ownership {
                session: call.session,
                owner: owner.clone(),
                epoch: call.epoch,
                sent: call.sent,
                done: call.done,
                has_served: true,
            });
        }
        let book = &mut self.books[call.session];
        let wrong = match &call.outcome {
            Outcome::Counted(number) => book.counted(self.upstreams, *number),
            Outcome::Named(name) => match self.names.get(name) {
                Some(other) if *other != call.session => {
                    Some((Wrong::OtherSession, format!("{name} is session {other}'s")))
                }
                Some(_) | None => {
                    self.names.insert(name.clone(), call.session);
                    book.named(self.upstreams, name)
                }
            },
            Outcome::Read
            | Outcome::Honest { .. }
            | Outcome::NotFound
            | Outcome::BadGateway
            | Outcome::Broken
            | Outcome::TimedOut
            | Outcome::Strange(_) => None,
        };
        let to_explain = book.is_unexplained();
        self.found(call.session, call.done, wrong);
        if is_unplaced || to_explain { Next::LookUp } else { Next::Nothing }
    }

    /// A node has said who owns a session.
    pub(super) fn owned(&mut self, said: &Ownership) {
        let book = &mut self.books[said.session];
        let before = book.owner().cloned();
        let wrong = book.owned(said);
        if before.is_some()
            && book.owner() != before.as_ref()
            && let Some(impact) = self.impacts.last_mut()
        {
            impact.moved(said.session);
        }
        self.found(said.session, said.done, wrong);
    }

    /// A fault begins now.
    pub(super) fn begun(&mut self, fault: Fault, at: At) {
        let taken =
            |book: &Book| book.owner().is_some_and(|owner| fault.nodes.iter().any(|node| node == owner));
        let sessions = self.in_use().filter(|(_, book)| taken(book)).map(|(no, _)| no).collect();
        self.impacts.push(Impact::new(fault, at, sessions, self.nodes));
    }

    /// A server process is about to be killed. Each of its sessions may start over once.
    pub(super) fn server_dies(&mut self, pid: libc::pid_t) {
        let prefix = format!("{pid}:");
        self.books.iter_mut().for_each(|book| book.server_dies(&prefix));
    }

    /// The fault did not happen as planned.
    pub(super) fn mishap(&mut self, why: String) {
        if let Some(impact) = self.impacts.last_mut() {
            impact.mishap = Some(why);
        }
    }

    /// The fault was reverted: the node is thawed, connected or started again.
    pub(super) fn healed(&mut self, at: At) {
        let sessions = self.in_use().map(|(no, _)| no).collect();
        if let Some(impact) = self.impacts.last_mut() {
            impact.healed(at, sessions);
        }
    }

    /// Everything has recovered from the fault, or the time for that is over.
    pub(super) fn ended(&mut self, at: At) {
        if let Some(impact) = self.impacts.last_mut() {
            impact.ended = Some(at);
        }
    }

    /// A client has opened its stream again.
    pub(super) fn reopened(&mut self) {
        if let Some(impact) = self.impacts.last_mut().filter(|impact| impact.ended.is_none()) {
            impact.noticed.streams += 1;
        }
    }

    /// The session can't be used, for now or for good; `why` is the last response.
    pub(super) fn lost(&mut self, session: SessionNo, why: String) {
        self.books[session].lost = Some(why);
    }

    /// The session can be used again.
    pub(super) fn regained(&mut self, session: SessionNo) {
        self.books[session].lost = None;
    }

    /// The sessions in use that have not recovered from the current fault.
    pub(super) fn waiting(&self, wait: Wait) -> Vec<SessionNo> {
        let unserved = self.open_impact().map(|impact| impact.waiting(wait)).unwrap_or_default();
        unserved.into_iter().filter(|no| self.books[*no].lost.is_none()).collect()
    }

    /// Whether this session is among them.
    pub(super) fn is_waiting(&self, wait: Wait, session: SessionNo) -> bool {
        let is_unserved = self.open_impact().is_some_and(|impact| impact.is_waiting(wait, session));
        is_unserved && self.books[session].lost.is_none()
    }

    pub(super) fn tally(&self) -> &Tally {
        &self.tally
    }

    pub(super) fn impacts(&self) -> &[Impact] {
        &self.impacts
    }

    /// The number of sessions that were ever opened.
    pub(super) fn sessions(&self) -> usize {
        self.books.len()
    }

    /// Lost sessions, each with the last response.
    pub(super) fn losses(&self) -> impl Iterator<Item = (SessionNo, &str)> {
        self.books.iter().enumerate().filter_map(|(no, book)| Some((no, book.lost.as_deref()?)))
    }

    /// All violations, including upstream sessions that began anew without a later epoch.
    pub(super) fn findings(&self) -> Vec<Finding> {
        let fresh = self.books.iter().enumerate().filter_map(|(no, book)| {
            let (wrong, what) = book.unexplained()?;
            Some(Finding { wrong, session: no, at: At::MAX, what })
        });
        self.findings.iter().cloned().chain(fresh).collect()
    }

    /// Faults that did not happen as planned: a node that did not leave in time, or did not come back.
    pub(super) fn mishaps(&self) -> impl Iterator<Item = &str> {
        self.impacts.iter().filter_map(|impact| impact.mishap.as_deref())
    }

    /// Whether clients could rely on the cluster.
    pub(super) fn is_clean(&self) -> bool {
        self.findings().is_empty()
            && self.losses().next().is_none()
            && self.tally.failures.is_empty()
            && self.mishaps().next().is_none()
    }

    fn failed(&mut self, call: &Call) {
        if call.asked == Asked::Count && call.outcome.is_unknown() {
            self.books[call.session].not_known();
        }
        if self.impacts.iter().any(|impact| impact.excuses(call)) {
            *self.tally.excused.entry(call.outcome.kind()).or_default() += 1;
            return;
        }
        let fault = self.impacts.iter().find(|impact| impact.is_during(call));
        self.tally.failures.push(Failure {
            sent: call.sent,
            took: call.done.saturating_sub(call.sent),
            session: call.session,
            entry: call.entry.clone(),
            owner: call.owner.as_ref().or_else(|| self.books[call.session].owner()).cloned(),
            fault: fault.map(|impact| impact.fault.to_string()),
            reason: call.outcome.kind(),
        });
    }

    fn found(&mut self, session: SessionNo, at: At, wrong: Option<(Wrong, String)>) {
        self.findings.extend(wrong.map(|(wrong, what)| Finding { wrong, session, at, what }));
    }

    fn in_use(&self) -> impl Iterator<Item = (SessionNo, &Book)> {
        self.books.iter().enumerate().filter(|(_, book)| book.lost.is_none())
    }

    fn open_impact(&self) -> Option<&Impact> {
        self.impacts.last().filter(|impact| impact.ended.is_none())
    }
}
