//! Ties sessions to their [durable state](ringway_state). [`saver`] stores a session's record with the state and cleans
//! up when the session ends.

mod saver;

pub(super) use saver::StateSaver;
