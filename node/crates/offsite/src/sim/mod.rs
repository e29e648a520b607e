//! Runs real states and their real backup on a paused clock, over a faulty network to the store. The [`checker`] asserts
//! the crate's invariants. Disks are real and object names random, so a seed may not replay exactly.

mod checker;
mod faults;
mod site;
mod tests;
