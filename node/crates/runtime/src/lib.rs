//! Runs asynchronous tasks on one thread per core.
//!
//! [`cores`] starts the threads. The other modules spawn, prioritize, synchronize and retry tasks.

pub mod awake;
mod backoff;
mod boxed;
pub mod cores;
mod digest;
mod locked;
mod pacer;
pub mod periodic;
mod poll_on_wake;
mod pooled_sleep;
pub mod priority;
mod rules;
mod spare_thread;
#[cfg(any(test, feature = "test-util"))]
pub mod test_util;

pub use backoff::Backoff;
pub use boxed::{BoxFuture, OutOfLine, boxed, out_of_line, pin_in_place, spawn};
pub use digest::Digest;
pub use locked::MutexExt;
pub use pacer::Pacer;
pub use poll_on_wake::PollOnWake;
pub use pooled_sleep::PooledSleep;
