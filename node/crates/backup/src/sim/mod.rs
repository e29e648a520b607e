//! Runs real uploaders on a paused clock, over a faulty [bucket](crate::test_util). The [`checker`] asserts the crate's invariants.

mod checker;
mod golden;
mod pasts;
mod seeds;
mod tests;
mod world;
