//! Decides what happens to a session when its upstream fails (docs/failover.md#when-an-mcp-server-goes).
//!
//! Several addresses can lead to one server, and an address can lead to a balancer that responds in the server's
//! place. A failing address therefore proves nothing about a session.
//!
//! - [`LinkState`] is the state that a session keeps between requests.
//! - [`CallRetry`] tracks one request, and decides whether it may be retried.
//! - [`Repair`] searches for the session, and replaces or ends it only with [`Evidence`]. A session runs one at a time.
//! - `Experiment` is the part of a repair that tests whether a [`Rejection`] means a lost session.
//! - [`Address`] is the state of one address, shared by all sessions of a node.
//!
//! The node and the simulator feed these with [`Observation`]s and execute the actions that they return.

mod address;
mod call;
mod evidence;
mod experiment;
mod observation;
mod rejection;
mod repair;
mod rules;
mod state;
#[cfg(test)]
mod tests;

pub use address::Address;
pub use call::{AfterAttempt, AfterRepair, CallRetry};
pub use evidence::Evidence;
pub use observation::{OUTAGE_TIMEOUT, Observation};
pub use rejection::Rejection;
pub use repair::{Repair, RepairAction, RepairOutcome, RepairPolicy};
pub use rules::{LinkRule, LinkRules};
pub use state::LinkState;
