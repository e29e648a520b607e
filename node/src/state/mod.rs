//! Durable state of stdio servers (docs/state.md). Each part uses only those above it.
//!
//! | part | job |
//! |---|---|
//! | [`disk`] | the disk format |
//! | [`folder`] | turns files into chunks, and back |
//! | [`copy`], [`transfer`], [`holder`] | store versions for any owner, and fence former owners |
//! | [`client`], [`replication`], [`volume`] | save versions as the owner |
//! | [`states`] | makes this node the owner; [`proto::core::state`] decides from which version |
//! | [`checkout`] | lends a state to one server |
//! | [`maintenance`], [`operations`] | background work, and operators' commands |

mod checkout;
mod client;
mod copy;
mod disk;
mod error;
mod folder;
mod holder;
pub(crate) mod maintenance;
mod network;
pub(crate) mod operations;
mod replication;
mod states;
#[cfg(test)]
pub(crate) mod tests;
mod transfer;
mod volume;

pub(crate) use checkout::{Checkout, Pause, Save};
pub(crate) use disk::store::Store;
pub(crate) use error::{Result, StateError};
pub(crate) use network::{Link, Network, Peer};
pub(crate) use states::{Expect, States, caller_state, new_state, retry_pause};
pub(crate) use volume::Volume;
