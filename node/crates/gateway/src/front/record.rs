//! Information about a request that the last response stages need.

use super::calls::CallTracker;
use hyper::header::HeaderValue;
use hyper::{Method, Version};
use ringway_traces::Span;
use std::net::IpAddr;
use std::time::Instant;

pub(super) struct RequestRecord {
    pub(super) route_index: Option<usize>,
    pub(super) client_ip: Option<IpAddr>,
    pub(super) started: Instant,
    pub(super) method: Method,
    pub(super) version: Version,
    /// The request's `Origin`, if the response needs CORS headers.
    pub(super) origin: Option<HeaderValue>,
    pub(super) span: Option<Span>,
    /// The trace id, if any; `None` unless requests are logged.
    pub(super) trace: Option<Option<String>>,
    /// The method of a JSON-RPC request that awaits a response.
    pub(super) rpc_method: Option<ringway_mcp::Method>,
    /// Whether no user would notice a failure, as of a prefetch or of the request that begins a login.
    pub(super) is_background: bool,
    pub(super) calls: Option<CallTracker>,
}
