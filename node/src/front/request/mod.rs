//! From a client's HTTP request to a routed one.

mod ambiguity;
mod authorize;
pub(super) mod body;
pub(crate) mod host;
pub(super) mod origin;
pub(super) mod read;
pub(super) mod rejection;
pub(super) mod upgrade;

pub(super) use authorize::called;
