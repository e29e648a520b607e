//! Serves requests: [`front`] reads them, [`router`] chooses their node, [`sessions`] owns sessions, and [`backends`]
//! reaches the servers. [`peer_requests`] receives what other nodes forward.

// Proving that a request's nested futures are `Send` can exceed the default depth of 128.
#![recursion_limit = "256"]

pub mod authenticator;
pub mod backends;
pub mod cluster_queries;
pub mod drain_signal;
pub mod events;
pub mod failures;
pub mod features;
pub mod front;
mod hop_encoding;
pub mod known_lists;
pub mod peer_requests;
pub mod routed_request;
pub mod router;
pub mod sessions;
pub mod state_names;
pub mod stream_credential;
pub mod timers;
