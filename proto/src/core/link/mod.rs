//! Decides what happens to a session when its upstream fails (docs/failover.md#when-an-mcp-server-goes).
//!
//! A *way* is an address at which a session's server may be reached. Several ways can lead to one server, and a way
//! can lead to a balancer that answers in the server's place. A failing way therefore proves nothing about a session.
//!
//! - [`Link`] is the state that a session keeps between requests.
//! - [`Call`] follows one request, and decides whether it may be sent again.
//! - [`Repair`] looks for the session, and replaces or ends it only with [`Evidence`]. A session runs one at a time.
//! - [`Address`] is what all sessions of a node know about one way.
//!
//! The node and the simulator feed these with [`Observation`]s and carry out the actions that they return.

mod address;
mod call;
mod observation;
mod repair;
mod rules;
mod state;
#[cfg(test)]
mod tests;

pub use address::Address;
pub use call::{Call, Next, Then};
pub use observation::{Observation, PATIENCE};
pub use repair::{Action, Evidence, Outcome, Policy, Repair};
pub use rules::{Rule, Rules};
pub use state::Link;
