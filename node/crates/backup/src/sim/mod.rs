//! Runs real uploaders on a paused clock, over a faulty [`bucket`]. The [`checker`] asserts the crate's invariants.

mod bucket;
mod checker;
mod golden;
mod pasts;
mod seeds;
mod tests;
mod world;
