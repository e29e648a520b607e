//! The servers behind this node's routes. Nothing here knows which sessions the node owns.
//!
//! [`Backends`] chooses a replica ([`choice`]), opens upstream sessions ([`opening`]) and sends requests
//! ([`requests`]). [`Proxy`] serves requests without a session.

pub(crate) mod choice;
mod listing;
mod logins;
pub(crate) mod opening;
mod proxy;
mod requests;
pub(crate) mod results;
pub(crate) mod retirement;
mod routes;
mod subscriptions;
pub(crate) mod upstream_session;
mod wrapped_ids;

pub(crate) use proxy::Proxy;
pub(crate) use requests::Ending;
pub(crate) use routes::Backends;
