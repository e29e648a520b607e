//! Turns a client's HTTP request into a routed request.

mod ambiguity;
mod authorize;
pub(super) mod body;
mod guards;
pub(crate) mod host;
pub(super) mod member;
pub(crate) mod origin;
pub(crate) mod read;
pub(super) mod rejection;
pub(crate) mod upgrade;

pub(super) use authorize::request_origin;
