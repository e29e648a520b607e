//! Sends HTTP requests to a route's replicas.
//!
//! [`http`] is the client. A [`replica`] is one server with its connections, load and health; [`replicas`] lists those
//! of a route, and [`discovery`] resolves them.

pub mod account;
mod discovery;
mod health_check;
mod http;
mod lifeline;
mod probe;
mod reachability;
mod remote;
mod replica;
mod replicas;
pub mod request;
mod retirement;
mod timers;
mod unlisted;
mod visitors;

pub use http::headers_command::{CommandRunner, HeadersCommand};
pub use http::{HttpClient, framing};
pub use probe::ProbeResult;
pub use reachability::{LastError, is_local_resource_error};
pub use remote::{RemoteNode, RemoteRequest};
pub use replica::{Replica, UNREACHABLE_ADDRESS};
pub use replicas::{KnownReplica, Replicas};
pub use retirement::RetiredUpstream;
pub use visitors::{OpenResponseGuard, Visitors};
