//! Calls MCP servers as a client.
//!
//! An MCP client over Streamable HTTP, with a session or without one (2026-07-28). `ringway tools`, `call` and `chaos`
//! use it with [`HttpTransport`], and the training workload with a transport that imitates the SDKs.
//!
//! Requests have no timeout of their own.

mod client;
mod error;
mod events;
mod http;
mod tools;
mod transport;

pub use client::{Client, RevisionFamily};
pub use error::Error;
pub use events::EventStream;
pub use http::HttpTransport;
pub use ringway_mcp::format_message;
pub use tools::{Tool, is_refusal, result_text};
pub use transport::{Body, Header, RequestKind, Response, Transport};
