//! Wraps the operating system.
//!
//! [`sys`] holds everything that differs between systems.

pub mod clock;
mod condition;
mod fault;
pub mod file_watch;
pub mod names;
mod random;
mod replace;
pub mod sys;

pub use condition::{Condition, ConditionKind};
pub use fault::{Fault, FaultReports};
pub use random::random;
pub use replace::replace_file;
