//! Serves clients without sessions (2026-07-28) at their entry node.
//!
//! Nothing is recorded, so any node can serve the next request. A node only caches a [`view`] for each caller, which has
//! the same members, lists and names as a merged session.
//!
//! | module | role |
//! |---|---|
//! | [`server`] | validates a request, and finds its view |
//! | [`request`], [`discover`], [`events`], [`listen`] | serve the methods |
//! | [`member_discovery`], [`session_mode`] | learn whether a member works without a session, and what it offers |
//! | [`envelope`], [`exchange`] | complete a request to a member, and read its response |
//! | [`request_state`] | routes the client's input to the member that requested it |
//! | [`response`] | builds the HTTP response |

mod discover;
pub(crate) mod envelope;
mod events;
pub(crate) mod exchange;
pub(crate) mod late_lists;
mod listen;
mod member_discovery;
mod request;
mod request_state;
mod response;
pub(crate) mod server;
pub(crate) mod session_mode;
pub(crate) mod view;
