//! Ringway: a cluster of equal gateway nodes for the Model Context Protocol. The program is [`run`].

mod admin;
mod app;
mod auth;
mod backends;
#[doc(hidden)]
pub mod benching;
mod cli;
mod clock;
mod cluster;
mod cluster_queries;
mod config;
mod dns;
mod events;
mod file_watch;
mod front;
#[doc(hidden)]
pub mod fuzzing;
mod gossip;
mod http;
mod lifecycle;
#[cfg(feature = "made-up-next")]
mod made_up_next;
mod mcp;
mod membership;
mod newer_version;
mod peer;
mod peer_requests;
mod routed_request;
mod router;
mod sessions;
mod shared;
mod state;
mod state_network;
mod sys;
mod telemetry;
mod tls;
mod upstream;

use std::process::ExitCode;

/// The program, with the arguments of this process.
pub fn run() -> ExitCode {
    let code = crate::cli::main();
    crate::telemetry::flush_log();
    code
}
