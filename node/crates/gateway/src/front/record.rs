//! Information about a request that the last response stages need.

use super::calls::CallTracker;
use crate::failures::{Attempt, Failure, Failures};
use hyper::header::HeaderValue;
use hyper::http::uri::PathAndQuery;
use hyper::{Method, Version};
use ringway_mcp as mcp;
use ringway_traces::Span;
use std::net::IpAddr;
use std::time::Instant;

pub(super) struct RequestRecord<'a> {
    pub(super) failures: &'a Failures,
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
    pub(super) rpc_method: Option<mcp::Method>,
    /// Set on a plain HTTP route.
    pub(super) plain_target: Option<PathAndQuery>,
    /// Whether no user would notice a failure, as of a prefetch or of the request that begins a login.
    pub(super) is_background: bool,
    /// Whether a refused client without a known caller looks like a user.
    pub(super) is_refused_user: bool,
    /// Whether a client has yet to get the response's head.
    pub(super) is_awaited: bool,
    pub(super) calls: Option<CallTracker>,
}

impl RequestRecord<'_> {
    /// Returns whether a client still waits for its session or its tools.
    pub(super) fn blocks_client(&self) -> bool {
        self.is_awaited && matches!(self.rpc_method, Some(mcp::Method::Initialize | mcp::Method::ListTools))
    }
}

/// Records a client that gives up. A call's tracker does so by itself.
impl Drop for RequestRecord<'_> {
    fn drop(&mut self) {
        if self.blocks_client() {
            let method = self.rpc_method.map(mcp::Method::name);
            let attempt = Attempt { method, tool: None, took: self.started.elapsed() };
            self.failures.record(&Failure::client_left(), attempt);
        }
    }
}
