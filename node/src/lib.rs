//! Ringway: a cluster of equal gateway nodes for the Model Context Protocol. The entry point is [`run`].

// Proving that a request's nested futures are `Send` can exceed the default depth of 128.
#![recursion_limit = "256"]

mod admin;
mod app;
mod authenticator;
mod backends;
mod cluster;
mod cluster_queries;
mod commands;
mod config_drift;
mod dns;
mod drain_signal;
mod events;
mod failures;
mod front;
mod hop_encoding;
mod known_lists;
mod lifecycle;
mod membership;
mod newer_version;
mod offsite;
mod peer_requests;
mod routed_request;
mod router;
mod sessions;
mod state_names;
mod state_network;
mod stream_credential;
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
