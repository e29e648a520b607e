//! TLS with others than Ringway's own nodes: [`server`] for clients, [`client`] towards token issuers.

pub(crate) mod client;
mod pinned;
pub(crate) mod server;
