//! Small pieces that many parts of the node use.

mod backoff;
pub(crate) mod budget;
mod client_network;
pub(crate) mod cores;
mod counts;
mod locked;
pub(crate) mod names;
mod random;
mod seldom;
mod text;

pub(crate) use backoff::Backoff;
pub(crate) use client_network::client_network;
pub(crate) use counts::Counts;
pub(crate) use locked::MutexExt;
pub(crate) use random::random;
pub(crate) use seldom::Seldom;
pub(crate) use text::{BYTE_ORDER_MARK, acts, text, visible, visible_json, without_mark};
