//! Client connections: accepting them, limiting their number, and serving HTTP on them.

mod accept_queue;
mod date;
pub(super) mod early_reject;
pub(super) mod fast_path;
mod handshakes;
mod http_2;
pub(in crate::front) mod listener;
pub(super) mod long_lived;
mod partial_head;
pub(super) mod plain_clients;
mod plain_exchange;
pub(in crate::front) mod proxy_protocol;
mod server;
mod socket;
pub(in crate::front) mod table;

/// Response extension: close the HTTP/1 connection instead of sending this response.
#[derive(Clone, Copy, Debug)]
pub(super) struct CloseUnanswered;
