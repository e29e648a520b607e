//! Checks that one session's counter values are consecutive, and that it has one owner at a time.
//!
//! Each call with an unknown outcome excuses one missing number, now or later. An upstream that dies with its node may
//! restart at 1, but only in a later epoch, which lets its client detect that. A session whose replica was killed may
//! restart once. Saved state may never restart, and no state may because of a glitch. A refusal must precede each
//! restart of the counter.

use std::collections::BTreeMap;

use super::super::options::Upstreams;
use super::observations::{Ownership, RunTime, ViolationKind};

type SessionViolation = (ViolationKind, String);

/// The observed history of one session.
#[derive(Debug, Default)]
pub(super) struct SessionHistory {
    last: u64,
    /// Calls with an unknown outcome to which no missing number has been attributed yet.
    unknown: u64,
    name: Option<String>,
    /// The last number when the upstream session's name was last seen.
    named_at: u64,
    /// The upstream session has changed, and the last number may have come from either.
    may_restart: bool,
    /// The upstream session's server was killed.
    is_orphaned: bool,
    /// The last number that a call has returned, unless Ringway has tried to report a replacement since.
    relied_on: Option<u64>,
    owner: Option<String>,
    /// The owner in each epoch.
    owners: BTreeMap<u64, String>,
    /// The latest epoch, and since when a client knew of it.
    newest: Option<(u64, RunTime)>,
    /// The epoch in which the upstream session started, if known.
    began: Option<u64>,
    /// A restart of the upstream session that no later epoch has explained yet.
    unexplained: Option<SessionViolation>,
    /// The latest fault is a glitch, which must lose no state.
    pub(super) must_keep_state: bool,
    pub(super) lost: Option<String>,
}

impl SessionHistory {
    pub(super) fn owner(&self) -> Option<&String> {
        self.owner.as_ref()
    }

    pub(super) fn is_unexplained(&self) -> bool {
        self.unexplained.is_some()
    }

    pub(super) fn unexplained(&self) -> Option<SessionViolation> {
        self.unexplained.clone()
    }

    /// Allows one restart if the upstream session's name starts with the dying server's `prefix`.
    pub(super) fn expect_server_kill(&mut self, prefix: &str) {
        self.is_orphaned |= self.name.as_ref().is_some_and(|name| name.starts_with(prefix));
    }

    /// Records a counting call that failed but may have run.
    pub(super) fn record_unknown_outcome(&mut self) {
        self.unknown += 1;
    }

    /// Records a tool call whose response did not arrive, and so may have been a refusal.
    pub(super) fn record_missed_response(&mut self) {
        self.relied_on = None;
    }

    pub(super) fn check_refusal(&mut self, upstreams: Upstreams) -> Option<SessionViolation> {
        self.relied_on = None;
        let has_survived = upstreams == Upstreams::Http && !self.is_orphaned;
        has_survived.then(|| (ViolationKind::NeedlessRefusal, "its server was not killed".to_owned()))
    }

    pub(super) fn check_number(&mut self, upstreams: Upstreams, number: u64) -> Option<SessionViolation> {
        let relied_on = self.relied_on.replace(number);
        if let Some(violation) = self.check_sequence(upstreams, number) {
            return Some(violation);
        }
        let last = relied_on.filter(|last| number <= *last)?;
        Some((ViolationKind::SilentReset, format!("{number} after {last}, without a refusal")))
    }

    fn check_sequence(&mut self, upstreams: Upstreams, number: u64) -> Option<SessionViolation> {
        let last = self.last;
        let unknown = self.unknown;
        // Continue from this number in any case, so that one error is reported once.
        self.last = number;
        let may_restart = std::mem::take(&mut self.may_restart);
        if number > last {
            let left_out = number - last - 1;
            self.unknown = unknown.saturating_sub(left_out);
            let what = || format!("{number} after {last}, with {unknown} calls of unknown outcome");
            return (left_out > unknown).then(|| (ViolationKind::Skipped, what()));
        }
        let violation = match number == last {
            true => (ViolationKind::Repeated, format!("{number} twice")),
            false => (ViolationKind::Backwards, format!("{number} after {last}")),
        };
        // Calls with unknown outcomes may have been the first ones of the new upstream session.
        if number == 0 || number - 1 > unknown {
            return Some(violation);
        }
        self.unknown -= number - 1;
        if may_restart {
            return None;
        }
        self.name = None;
        self.check_restart(upstreams, violation)
    }

    pub(super) fn check_name(&mut self, upstreams: Upstreams, name: &str) -> Option<SessionViolation> {
        let named_at = std::mem::replace(&mut self.named_at, self.last);
        let before = self.name.replace(name.to_owned())?;
        if before == name {
            return None;
        }
        // If the new upstream session could have produced the numbers since then, keep them.
        if named_at <= self.unknown {
            self.may_restart = true;
        } else {
            (self.last, self.named_at) = (0, 0);
        }
        self.check_restart(upstreams, (ViolationKind::OtherSession, format!("{name} answers for {before}")))
    }

    pub(super) fn check_owner(&mut self, report: &Ownership) -> Option<SessionViolation> {
        let owner = &report.owner;
        let Some(epoch) = report.epoch else {
            self.owner = Some(owner.clone());
            return None;
        };
        self.began.get_or_insert(epoch);
        let first = self.owners.entry(epoch).or_insert_with(|| owner.clone());
        if first != owner {
            return Some((ViolationKind::TwoOwners, format!("epoch {epoch} is {first}'s and {owner}'s")));
        }
        match self.newest {
            // A client knew of a later epoch before this request was sent, so a superseded owner is still serving.
            Some((newest, since)) if epoch < newest && report.has_served && report.sent >= since => {
                return Some((
                    ViolationKind::TwoOwners,
                    format!("{owner} serves epoch {epoch} after epoch {newest}"),
                ));
            }
            // The response was overtaken by a newer one, or comes from a node that can't know of the new owner.
            Some((newest, _)) if epoch < newest => return None,
            Some((newest, _)) if epoch == newest => {}
            Some(_) | None => self.newest = Some((epoch, report.done)),
        }
        self.owner = Some(owner.clone());
        if self.unexplained.is_some() && self.began.is_some_and(|began| epoch > began) {
            self.began = Some(epoch);
            self.unexplained = None;
        }
        None
    }

    /// Checks a change of the upstream session. It is allowed if the old one could have died with its node and the
    /// owner has changed since, which may take a later lookup to confirm.
    fn check_restart(
        &mut self,
        upstreams: Upstreams,
        violation: SessionViolation,
    ) -> Option<SessionViolation> {
        if matches!(upstreams, Upstreams::Http | Upstreams::Saved) {
            return (!std::mem::take(&mut self.is_orphaned)).then_some(violation);
        }
        if self.must_keep_state {
            return Some((ViolationKind::StateLost, violation.1));
        }
        let newest = self.newest.map(|(newest, _)| newest);
        if newest > self.began {
            self.began = newest;
            return None;
        }
        // An earlier unexplained restart is still a violation.
        self.unexplained.replace(violation)
    }
}
