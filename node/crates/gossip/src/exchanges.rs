//! Limits the exchanges of digests and states, whose cost grows with the cluster. A slow peer gets fewer, not more.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::net::SocketAddr;

/// Rounds after which an unanswered exchange counts as lost.
const UNANSWERED_ROUNDS_MAX: u32 = 5;

/// The exchanges that this node has begun.
#[derive(Default)]
pub(super) struct Exchanges {
    open: BTreeMap<SocketAddr, Exchange>,
    has_reconciled: bool,
}

#[derive(Default)]
struct Exchange {
    is_sent: bool,
    rounds: u32,
}

impl Exchanges {
    /// Returns `false` if an exchange with `peer` is open.
    pub(super) fn begin(&mut self, peer: SocketAddr) -> bool {
        let Entry::Vacant(entry) = self.open.entry(peer) else { return false };
        entry.insert(Exchange::default());
        true
    }

    /// Like [`Self::begin`], but once per round, since most differing summaries stem from the same changes.
    pub(super) fn begin_for_difference(&mut self, peer: SocketAddr) -> bool {
        let has_begun = !self.has_reconciled && self.begin(peer);
        self.has_reconciled |= has_begun;
        has_begun
    }

    /// Returns whether an exchange waits for its first message. chitchat's own timer creates such messages too.
    pub(super) fn mark_sent(&mut self, peer: SocketAddr) -> bool {
        self.open.get_mut(&peer).is_some_and(|exchange| !std::mem::replace(&mut exchange.is_sent, true))
    }

    pub(super) fn record_answer(&mut self, peer: SocketAddr) {
        self.open.remove(&peer);
    }

    pub(super) fn finish_round(&mut self) {
        self.has_reconciled = false;
        self.open.values_mut().for_each(|exchange| exchange.rounds += 1);
        self.open.retain(|_, exchange| exchange.rounds < UNANSWERED_ROUNDS_MAX);
    }
}
