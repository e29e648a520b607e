//! The node's execution environment: one runtime per core ([`cores`]), the monotonic [`clock`], the memory [`budget`],
//! DNS lookups, file watching, and the operating system layer ([`sys`]).

mod backoff;
mod boxed;
pub mod budget;
mod client_network;
pub mod clock;
pub mod cores;
mod counts;
pub mod file_watch;
mod locked;
mod poll_on_wake;
pub mod priority;
mod random;
pub mod resolver;
pub mod sys;
#[cfg(any(test, feature = "test-util"))]
pub mod test_util;
mod text;

pub use backoff::Backoff;
pub use boxed::{BoxFuture, OutOfLine, boxed, out_of_line, pin_in_place, spawn};
pub use client_network::client_network;
pub use counts::CountMap;
pub use locked::MutexExt;
pub use poll_on_wake::PollOnWake;
pub use random::random;
pub use text::{
    BYTE_ORDER_MARK, decode_text, escape_unprintable, escape_unprintable_json, is_unprintable, join_list,
    strip_bom,
};
