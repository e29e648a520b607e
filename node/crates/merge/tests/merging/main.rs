//! Tests a merger against fake members, on a paused clock. Most cases are faults that other gateways have had.

#![allow(clippy::unwrap_used)] // test setup may panic

mod callers;
mod calls;
mod challenges;
mod client;
mod differential;
mod known_lists;
mod lists;
mod memory;
mod modern_client;
mod origins;
mod outages;
mod sessionless;
mod sessions;
mod world;
