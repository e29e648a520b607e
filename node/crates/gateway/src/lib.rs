//! Serves requests: [`front`] reads them, [`router`] chooses their node, [`sessions`] owns sessions, and [`backends`]
//! reaches the servers. [`web`] keeps web clients at their replicas, and [`peer_requests`] receives what other nodes forward.
//!
//! An `async fn` is compiled in the crate that polls it. The entry points of the request path therefore return boxed futures,
//! so that the path is compiled once, and with this crate's optimization level.

// Proving that a request's nested futures are `Send` can exceed the default depth of 128.
#![recursion_limit = "256"]

pub mod account_changes;
pub mod authenticator;
pub mod backends;
pub mod caller_directory;
pub mod cluster_queries;
pub mod drain_signal;
pub mod events;
pub mod failures;
pub mod features;
pub mod front;
mod hop_encoding;
pub mod known_lists;
pub mod late_lists;
pub mod late_refusals;
mod parts;
pub mod peer_requests;
pub mod routed_request;
pub mod router;
pub mod sessions;
pub mod stream_credential;
pub mod timers;
pub mod web;

pub use parts::GatewayParts;
