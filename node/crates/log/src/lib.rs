//! Writes a node's logs.
//!
//! [`logging`] formats the diagnostic log, and [`audit`] the audit trail. [`request_context`] holds the current
//! request's fields for both.

mod audit;
mod history;
mod log_writer;
mod logging;
mod repeats;
pub mod request_context;
mod targets;
mod timers;

pub use audit::{AuditLine, AuditTrail};
pub use history::{
    FAILURE, FailureKind, LoggedFailure, SESSION, count_unlogged_failure, failure_history, session_history,
};
pub use logging::{change_logging, dropped_lines, flush_log, print_stderr, start_logging};
pub use repeats::repeating_warnings;
pub use request_context::RequestContext;
