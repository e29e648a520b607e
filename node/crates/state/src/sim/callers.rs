//! The callers' states, by index.

use crate::caller_state_id;
use crate::test_util::ROUTE;
use proto::id::Principal;
use proto::wire::{StateContent, StateId, StateLabel};

pub(super) const STATES: usize = 5;

pub(super) fn label(state: usize) -> StateLabel {
    let caller = Some(Principal([state as u8 + 1; 16]));
    StateLabel { route: ROUTE.to_owned(), caller, content: StateContent::Text, ..StateLabel::default() }
}

pub(super) fn state_id(state: usize) -> StateId {
    caller_state_id(ROUTE, label(state).caller.expect("a caller"))
}
