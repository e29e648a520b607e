//! Provides the building blocks of HTTP connections.
//!
//! These include a compact header list ([`headers`]), bodies with their memory [`budget`], cookies, upgrades, [`tls`],
//! a small [`client`] and the outgoing [`proxy`].

pub mod body;
pub mod budget;
pub mod client;
pub mod client_link;
mod client_network;
pub mod cookies;
mod counts;
pub mod file_body;
pub mod forwarded;
pub mod headers;
pub mod join;
pub mod payload;
pub mod proxy;
pub mod read_more;
pub mod request;
pub mod response;
pub mod tls;
pub mod trailers;
pub mod upgrade;
pub mod via;

pub use client_network::client_network;
pub use counts::CountMap;
