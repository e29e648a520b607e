//! Client connections: accepting them, limiting their number, and serving HTTP on them.

mod accept_queue;
pub(super) mod early_reject;
pub(super) mod fast_path;
mod handshakes;
pub(in crate::front) mod listener;
pub(super) mod long_lived;
mod partial_head;
pub(in crate::front) mod proxy_protocol;
mod server;
mod socket;
pub(in crate::front) mod table;
