//! Serves requests: [`front`] reads them, [`router`] chooses their node, [`sessions`] owns sessions, and [`backends`]
//! reaches the servers. [`web`] keeps web clients at their replicas, and [`peer_requests`] receives what other nodes forward.
//!
//! An `async fn` is compiled in the crate that polls it. The entry points of the request path therefore return boxed futures,
//! so that the path is compiled once, and with this crate's optimization level.

// Proving that a request's nested futures are `Send` can exceed the default depth of 128.
#![recursion_limit = "256"]

pub mod backends;
mod body_errors;
pub mod callers;
pub mod checks;
pub mod cluster_queries;
pub mod events;
pub mod failures;
pub mod front;
pub mod kept_calls;
pub mod member_lists;
pub mod offers;
pub mod peer_requests;
pub mod routed_request;
pub mod router;
pub mod sessions;
pub mod timers;
pub mod web;

use backends::Backends;
use failures::Failures;
use ringway_accounts::Accounts;
use ringway_cluster::queries::Nodes;
use ringway_host::Host;
use ringway_metrics::Metrics;
use ringway_peer::Peers;
use ringway_state::States;
use std::sync::Arc;

/// The arguments that the constructors of the sessions and the router have in common. Neither keeps this value.
#[derive(Clone)]
pub struct GatewayParts {
    pub nodes: Nodes,
    /// For forwarded requests and session records.
    pub peers: Arc<Peers>,
    pub metrics: Arc<Metrics>,
    pub backends: Arc<Backends>,
    pub host: Arc<Host>,
    pub states: Arc<States>,
    pub accounts: Arc<Accounts>,
    pub failures: Arc<Failures>,
}
