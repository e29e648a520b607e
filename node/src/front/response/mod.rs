//! From the cluster's answer to what the client gets: errors, streams that survive their owner, keep-alives.

mod bare_json;
pub(crate) mod call_ids;
pub(super) mod errors;
pub(crate) mod events;
pub(crate) mod keep_alive;
mod plain;
pub(super) mod reattach;
pub(super) mod rescue;
pub(super) mod resume;
