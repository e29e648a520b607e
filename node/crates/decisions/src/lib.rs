//! Makes the cluster's decisions without IO.
//!
//! Nothing here awaits, logs, or reads a clock or a random source: time, entropy and ordering are arguments, so every
//! decision can be replayed.

#![warn(missing_debug_implementations)]

pub mod lease;
pub mod link;
pub mod placement;
#[cfg(test)]
mod protocol_tests;
pub mod records;
pub mod recovery;
pub mod ring;
pub mod routing;
pub mod seeds;
pub mod succession;
pub mod survival;
pub mod view;
pub mod witness;
pub mod zones;
