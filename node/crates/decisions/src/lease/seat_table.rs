//! The cluster's seats, as a table that nodes merge in any order.
//!
//! A seat belongs to a name, and outlasts that name's processes.

use proto::id::{Fingerprint, Incarnation, NodeRef, Tag};
use proto::wire::{ROLL_ENTRIES_MAX, Seat};
use std::collections::BTreeMap;

#[derive(Clone, Debug, Default, Hash)]
pub(super) struct SeatTable {
    entries: BTreeMap<Tag, Seat>,
    digest: Fingerprint,
}

pub(super) fn is_held(seat: &Seat) -> bool {
    seat.granted > seat.ended
}

pub(super) fn is_wanted(seat: &Seat) -> bool {
    !is_held(seat) && seat.applied > seat.ended
}

fn has_ended(seat: &Seat) -> bool {
    !is_held(seat) && !is_wanted(seat)
}

fn blank(tag: Tag) -> Seat {
    let none = Incarnation(0);
    Seat { tag, applied: none, takeover_after: 0, granted: none, ended: none, removed_by: None }
}

impl SeatTable {
    pub(super) fn digest(&self) -> Fingerprint {
        self.digest
    }

    pub(super) fn entries(&self) -> impl Iterator<Item = &Seat> {
        self.entries.values()
    }

    pub(super) fn get(&self, tag: Tag) -> Seat {
        self.entries.get(&tag).copied().unwrap_or_else(|| blank(tag))
    }

    pub(super) fn holders(&self) -> impl Iterator<Item = Tag> {
        self.entries().filter(|seat| is_held(seat)).map(|seat| seat.tag)
    }

    pub(super) fn applicants(&self) -> impl Iterator<Item = Tag> {
        self.entries().filter(|seat| is_wanted(seat)).map(|seat| seat.tag)
    }

    pub(super) fn has_seat(&self, tag: Tag) -> bool {
        is_held(&self.get(tag))
    }

    /// Returns whether the name has a seat or has applied for one.
    pub(super) fn is_member(&self, tag: Tag) -> bool {
        !has_ended(&self.get(tag))
    }

    pub(super) fn member_count(&self) -> usize {
        self.entries().filter(|seat| !has_ended(seat)).count()
    }

    /// Returns whether `node` has no seat, and only a later incarnation or a new application can get it one.
    pub(super) fn excludes(&self, node: NodeRef) -> bool {
        let seat = self.get(node.tag);
        has_ended(&seat) && node.inc <= seat.ended
    }

    /// Returns whether the name has lost its seat for its absence, and has not applied again.
    pub(super) fn was_removed(&self, tag: Tag) -> bool {
        let seat = self.get(tag);
        has_ended(&seat) && seat.removed_by.is_some()
    }

    /// Returns the first of the seats whose removal has been proposed.
    pub(super) fn next_removal(&self) -> Option<Tag> {
        self.entries()
            .find(|seat| is_held(seat) && seat.removed_by == Seat::REMOVAL_PROPOSED)
            .map(|seat| seat.tag)
    }

    pub(super) fn propose_removal(&mut self, tag: Tag) {
        self.merge(&Seat { removed_by: Seat::REMOVAL_PROPOSED, ..self.get(tag) });
    }

    pub(super) fn contains(&self, tag: Tag) -> bool {
        self.entries.contains_key(&tag)
    }

    /// Drops all entries but one.
    pub(super) fn keep_only(&mut self, tag: Tag) {
        self.entries.retain(|other, _| *other == tag);
        self.digest = self.compute_digest();
    }

    /// Returns the name whose seat has ended last, if any has.
    pub(super) fn last_to_leave(&self) -> Option<Tag> {
        let left = self.entries().filter(|seat| !is_held(seat) && seat.ended > Incarnation(0));
        left.max_by_key(|seat| (seat.ended, seat.tag)).map(|seat| seat.tag)
    }

    /// Applies for a seat, even if the node's seat has ended. Returns the incarnation in the application.
    pub(super) fn apply(&mut self, node: NodeRef, takeover_after: u32) -> Incarnation {
        let applied = node.inc.max(self.get(node.tag).ended.reborn());
        self.merge(&Seat { applied, takeover_after, ..blank(node.tag) });
        applied
    }

    pub(super) fn grant(&mut self, node: NodeRef) {
        self.merge(&Seat { granted: node.inc, ..blank(node.tag) });
    }

    pub(super) fn admit(&mut self, applicant: Tag) {
        self.grant(NodeRef { tag: applicant, inc: self.get(applicant).applied });
    }

    /// Ends the seat of all incarnations up to `last`.
    pub(super) fn end(&mut self, last: NodeRef) {
        if self.entries.contains_key(&last.tag) {
            self.merge(&Seat { ended: last.inc, ..blank(last.tag) });
        }
    }

    /// Ends the seat or the application of all incarnations in the table.
    pub(super) fn vacate(&mut self, tag: Tag, removed_by: Option<Tag>) {
        let seat = self.get(tag);
        self.merge(&Seat { ended: seat.applied.max(seat.granted), removed_by, ..seat });
    }

    pub(super) fn merge(&mut self, other: &Seat) {
        let known = self.get(other.tag);
        let (ended, removed_by) = (known.ended, known.removed_by).max((other.ended, other.removed_by));
        let (applied, takeover_after) =
            (known.applied, known.takeover_after).max((other.applied, other.takeover_after));
        let granted = known.granted.max(other.granted);
        let merged = Seat { tag: other.tag, applied, takeover_after, granted, ended, removed_by };
        if merged != known {
            self.entries.insert(merged.tag, merged);
            self.evict_oldest();
            self.digest = self.compute_digest();
        }
    }

    /// Evicts the oldest ended seats, which are the same on all nodes.
    fn evict_oldest(&mut self) {
        while self.entries.len() > ROLL_ENTRIES_MAX {
            let oldest =
                self.entries().filter(|seat| has_ended(seat)).min_by_key(|seat| (seat.ended, seat.tag));
            let Some(tag) = oldest.map(|seat| seat.tag) else { return };
            self.entries.remove(&tag);
        }
    }

    fn compute_digest(&self) -> Fingerprint {
        let mut bytes = Vec::new();
        for seat in self.entries() {
            let removed_by = seat.removed_by.map_or(u64::MAX, |tag| tag.0.into());
            let (tag, takeover_after) = (seat.tag.0.into(), seat.takeover_after.into());
            for value in [tag, seat.applied.0, takeover_after, seat.granted.0, seat.ended.0, removed_by] {
                bytes.extend(value.to_be_bytes());
            }
        }
        Fingerprint::from_bytes(&bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn node(tag: u32, inc: u64) -> NodeRef {
        NodeRef { tag: Tag(tag), inc: Incarnation(inc) }
    }

    fn seat() -> impl Strategy<Value = Seat> {
        let inc = || (0..4_u64).prop_map(Incarnation);
        let tag = || (0..4_u32).prop_map(Tag);
        (tag(), inc(), 0..2_u32, inc(), inc(), proptest::option::of(tag())).prop_map(
            |(tag, applied, takeover_after, granted, ended, removed_by)| Seat {
                tag,
                applied,
                takeover_after,
                granted,
                ended,
                removed_by,
            },
        )
    }

    proptest! {
        #[test]
        fn merges_in_any_order(seats in proptest::collection::vec(seat(), 0..12)) {
            let [mut forward, mut backward] = [(); 2].map(|()| SeatTable::default());
            seats.iter().for_each(|seat| forward.merge(seat));
            seats.iter().rev().chain(&seats).for_each(|seat| backward.merge(seat));
            prop_assert_eq!(forward.digest(), backward.digest());
        }
    }

    #[test]
    fn successor_inherits_seat_until_it_ends() {
        let mut table = SeatTable::default();
        table.apply(node(1, 10), 5);
        table.admit(Tag(1));
        table.apply(node(1, 20), 5);
        assert!(table.has_seat(Tag(1)));

        table.vacate(Tag(1), None);
        assert!(table.excludes(node(1, 20)) && !table.excludes(node(1, 21)));
        table.apply(node(1, 20), 5);
        assert_eq!(Vec::from_iter(table.applicants()), [Tag(1)]);
    }

    #[test]
    fn keeps_held_seats_and_latest_ended_ones() {
        let mut table = SeatTable::default();
        table.grant(node(0, 1));
        for tag in 1..100 {
            table.grant(node(tag, tag.into()));
            table.vacate(Tag(tag), None);
        }
        assert_eq!(table.entries().count(), ROLL_ENTRIES_MAX);
        assert!(table.has_seat(Tag(0)));
        assert_eq!(table.last_to_leave(), Some(Tag(99)));
    }

    /// Nodes of all versions compare this digest.
    #[test]
    fn digest_matches_golden_value() {
        let mut table = SeatTable::default();
        table.apply(node(1, 2), 5);
        table.grant(node(3, 4));
        table.vacate(Tag(3), Some(Tag(1)));
        assert_eq!(table.digest(), Fingerprint(912_854_200_580_333_320));
    }
}
