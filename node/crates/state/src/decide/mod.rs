//! The store's decisions, as pure functions of what a node has stored and heard.

pub(crate) mod aging;
pub(crate) mod continuation;
mod expected;
pub(crate) mod expiry;
pub mod placement;
pub(crate) mod rejection;
pub mod rules;
pub(crate) mod standing;
pub mod survey;
pub mod thinning;
pub(crate) mod unverified;
