//! Turns the cluster's response into the client's: errors, keep-alives, and streams that outlive their owner.
//! [`stages`] lists the steps in order.

mod bare_json;
pub mod call_ids;
pub(super) mod deadline;
pub(super) mod errors;
pub mod events;
mod failure_watch;
pub(crate) mod keep_alive;
pub(super) mod kept;
pub mod late_refusals;
pub(super) mod notifications;
mod plain_outcome;
pub(super) mod reattach;
pub(super) mod rescue;
pub(super) mod resume;
pub(super) mod slow;
pub(super) mod stages;
mod subscription;
