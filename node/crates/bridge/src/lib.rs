//! Presents every kind of MCP server as Streamable HTTP.
//!
//! A [`Pipe`] exchanges single messages with a server that lacks Streamable HTTP, and [`Bridges`] adds that transport.
//! The server is a stdio process, an [`http_sse`] server, the merger of a merged route, or a [`translator`], which
//! provides a session in front of a server that has none.

mod bridge;
mod connection;
pub mod http_sse;
mod merged;
mod pipe;
mod timers;
pub mod translator;

pub use bridge::stream::{CallStream, EventId};
pub use bridge::{Bridges, CallResult, CallerServers, ResultSink, StartOptions, reject_sessionless};
pub use merged::MERGED_START_TIMEOUT;
pub use pipe::{OpenPipeError, Pipe, PipeState};
pub use translator::is_translated;
