//! HTTP types and helpers shared by the sides towards clients, upstreams and other nodes.

pub(crate) mod body;
pub(crate) mod cookies;
pub(crate) mod file_body;
pub(crate) mod forwarded;
pub(crate) mod headers;
pub(crate) mod join;
pub(crate) mod read_more;
pub(crate) mod request;
pub(crate) mod response;
pub(crate) mod upgrade;
pub(crate) mod via;
