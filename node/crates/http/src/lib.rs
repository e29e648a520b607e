//! HTTP building blocks for clients, upstreams and peers: a compact header list ([`headers`]), bodies, cookies,
//! upgrades, [`tls`], a small [`client`] and the outgoing [`proxy`].

pub mod body;
pub mod client;
pub mod cookies;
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
pub mod upgrade;
pub mod via;
