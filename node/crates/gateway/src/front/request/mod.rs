//! Turns a client's HTTP request into a routed request.

mod ambiguity;
mod authorize;
pub(super) mod body;
mod guards;
pub(crate) mod host;
pub(super) mod member;
pub mod origin;
pub mod read;
pub(super) mod rejection;
pub mod upgrade;
mod websocket;

pub(super) use authorize::{AuthFailure, request_origin};
pub(super) mod users;
