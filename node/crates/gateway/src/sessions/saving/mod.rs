//! Ties sessions to their [durable state](ringway_state). [`saver`] stores a session's record with the state and cleans
//! up when the session ends; [`legacy`] exchanges state with 0.2.0 nodes.

mod legacy;
mod saver;

pub(super) use saver::StateSaver;
