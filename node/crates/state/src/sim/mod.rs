//! Runs the real store in a deterministic simulation (docs/internals/testing.md).
//!
//! All nodes of a world share one single-threaded runtime with a paused clock. Their [disks](disk), [network] and wall
//! clocks are simulated, and a seed decides everything. [`membership`] stands in for gossip and leases, which have a
//! simulator of their own. [`clients`] read and write while [`faults`] overlap, and the [`ledger`] checks each read.

mod callers;
mod clients;
mod disk;
mod faults;
mod history;
mod late_holder;
mod ledger;
mod machines;
mod membership;
mod network;
mod owner_loss;
mod rare_worlds;
mod renewal;
mod run;
mod silence;
mod stalls;
mod tests;
mod world;

/// The directory of a simulated store. It does not exist in the real file system.
pub(crate) const STORE_DIR: &str = "/nonexistent/store";
