//! Ringway: a cluster of equal gateway nodes for the Model Context Protocol. The entry point is [`run`].

// Proving that a request's nested futures are `Send` can exceed the default depth of 128.
#![recursion_limit = "256"]

mod app;
mod commands;
mod timers;

#[cfg(feature = "test-util")]
#[path = "../testing/fuzzing/mod.rs"]
pub mod fuzzing;

use std::process::ExitCode;

/// Runs the command line of this process.
pub fn run() -> ExitCode {
    let code = ringway_cli::main(&commands::SERVERS);
    ringway_log::flush_log();
    code
}
