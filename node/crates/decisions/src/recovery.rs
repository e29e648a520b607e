//! Recovers a session that a node has inherited without a copy, by merging its peers' responses. The caller must query
//! all nodes, including those with a verdict: their processes may still run and hold the record.

use proto::wire::{GoneReason, Record, RecordUpdate};
use std::sync::Arc;

/// Accumulates the peers' responses about one session.
#[derive(Clone, Debug, Default)]
pub struct RecordRecovery {
    latest: Option<RecordUpdate>,
    unsure: bool,
}

/// The result of recovering a session's record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RecoveryResult {
    /// Continue from this record, which has the new owner's epoch.
    Record(Box<Record>),
    Ended(GoneReason),
    /// No node has the record.
    Nothing,
    /// No node that responded has the record, but another one may.
    Unsure,
}

impl RecordRecovery {
    /// Adds one node's response.
    pub fn add_response(&mut self, item: Option<RecordUpdate>) {
        self.latest = self.latest.take().into_iter().chain(item).reduce(merge_items);
    }

    /// Records that a node which may have the record did not respond.
    pub fn add_missing_response(&mut self) {
        self.unsure = true;
    }

    /// Returns whether a response had the record or the session's end.
    pub fn is_found(&self) -> bool {
        matches!(self.latest, Some(RecordUpdate::Live(_) | RecordUpdate::Ended { .. }))
    }

    /// Returns the result. `epoch` is the new owner's, and `settled` means that all nodes are known.
    pub fn conclude(self, epoch: u32, settled: bool) -> RecoveryResult {
        match self.latest {
            Some(RecordUpdate::Live(record)) => {
                RecoveryResult::Record(Box::new(record.for_next_owner(epoch)))
            }
            Some(RecordUpdate::Ended { why, .. }) => RecoveryResult::Ended(why),
            Some(RecordUpdate::Elsewhere { .. }) | None if self.unsure || !settled => RecoveryResult::Unsure,
            Some(RecordUpdate::Elsewhere { .. }) | None => RecoveryResult::Nothing,
        }
    }
}

/// Merges two items about a session. The newer wins, but a later owner may have started without the client's settings or
/// its `initialize`. The settings therefore come from the higher sequence number.
pub(super) fn merge_items(one: RecordUpdate, other: RecordUpdate) -> RecordUpdate {
    let (earlier, later) = if precedence(&one) < precedence(&other) { (one, other) } else { (other, one) };
    let (RecordUpdate::Live(copy), RecordUpdate::Live(record)) = (&earlier, &later) else { return later };
    let changed = if copy.rev > record.rev { copy } else { record };
    let Record { rev, log_level, subscriptions, .. } = (**changed).clone();
    let initialize = known_initialize(record, copy).clone();
    RecordUpdate::Live(Record { rev, log_level, subscriptions, initialize, ..(**record).clone() }.into())
}

/// Returns the `initialize` of `record`, or else that of an earlier copy. A record that was rebuilt from the id has none.
pub(super) fn known_initialize<'a>(record: &'a Record, copy: &'a Record) -> &'a Arc<[u8]> {
    if record.initialize.is_empty() { &copy.initialize } else { &record.initialize }
}

/// Returns the sort key of an item; an end outranks every version.
fn precedence(item: &RecordUpdate) -> (u8, (u32, u32)) {
    match item {
        RecordUpdate::Elsewhere { .. } => (0, (0, 0)),
        RecordUpdate::Live(record) => (1, record.version()),
        RecordUpdate::Ended { .. } => (2, (0, 0)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::records::tests::record;
    use proto::id::{Incarnation, NodeRef, Nonce, Tag};

    const NONCE: Nonce = Nonce([7; 12]);
    const ENDED: RecordUpdate = RecordUpdate::Ended { nonce: NONCE, why: GoneReason::Deleted };

    fn live(epoch: u32, rev: u32) -> RecordUpdate {
        let opener = NodeRef { tag: Tag(1), inc: Incarnation(1) };
        RecordUpdate::Live(Record { epoch, rev, ..record(NONCE, opener) }.into())
    }

    fn with_responses(items: &[Option<RecordUpdate>]) -> RecordRecovery {
        let mut recovery = RecordRecovery::default();
        for item in items.iter().cloned() {
            recovery.add_response(item);
        }
        recovery
    }

    fn version(found: RecoveryResult) -> Option<(u32, u32)> {
        match found {
            RecoveryResult::Record(record) => Some(record.version()),
            RecoveryResult::Ended(_) | RecoveryResult::Nothing | RecoveryResult::Unsure => None,
        }
    }

    #[test]
    fn recovers_newest_version_despite_missing_nodes() {
        let mut recovery = with_responses(&[live(1, 1), live(2, 1), live(2, 0)].map(Some));
        recovery.add_response(None);
        recovery.add_missing_response();
        assert_eq!(version(recovery.clone().conclude(4, false)), Some((4, 1)));
        assert_eq!(version(recovery.conclude(2, true)), Some((3, 1)), "epoch 2 was already used");
    }

    #[test]
    fn keeps_client_settings_from_earlier_epoch() {
        let RecordUpdate::Live(record) = live(1, 16) else { unreachable!("it lives") };
        let set = RecordUpdate::Live(Record { log_level: Some("debug".into()), ..(*record).clone() }.into());
        for items in [[live(2, 0), set.clone()], [set, live(2, 0)]] {
            let RecoveryResult::Record(found) = with_responses(&items.map(Some)).conclude(3, true) else {
                panic!("a record")
            };
            assert_eq!((found.version(), found.log_level.as_deref()), ((3, 16), Some("debug")));
        }
    }

    #[test]
    fn keeps_initialize_from_earlier_epoch() {
        let RecordUpdate::Live(record) = live(2, 0) else { unreachable!("it lives") };
        let rebuilt = RecordUpdate::Live(Record { initialize: Arc::default(), ..(*record).clone() }.into());
        for items in [[live(1, 0), rebuilt.clone()], [rebuilt, live(1, 0)]] {
            let found = with_responses(&items.map(Some)).conclude(3, true);
            assert_eq!(found, RecoveryResult::Record(Box::new(record.for_next_owner(3))));
        }
    }

    #[test]
    fn session_end_overrides_live_copy() {
        for items in [[live(9, 9), ENDED], [ENDED, live(9, 9)]] {
            let result = with_responses(&items.map(Some)).conclude(2, true);
            assert_eq!(result, RecoveryResult::Ended(GoneReason::Deleted));
        }
    }

    #[test]
    fn record_is_lost_only_if_all_nodes_of_settled_view_responded() {
        assert_eq!(with_responses(&[None, None]).conclude(2, true), RecoveryResult::Nothing);
        assert_eq!(with_responses(&[None, None]).conclude(2, false), RecoveryResult::Unsure);
        let mut recovery = with_responses(&[None]);
        recovery.add_missing_response();
        assert_eq!(recovery.conclude(2, true), RecoveryResult::Unsure);
    }
}
