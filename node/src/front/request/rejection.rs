//! Reasons for rejecting a request before it is routed.

use super::ambiguity::Ambiguity;
use crate::front::connection::table::LimitReached;
use hyper::header::HeaderValue;
use proto::wire::{GoneReason, Reason};
use ringway_http::response::Response;
use ringway_mcp::{Calls, RpcParseError};
use std::time::Duration;

pub(in crate::front) enum Rejection {
    NoRoute,
    /// An HTTP/1.1 request without exactly one `Host`.
    BadHostCount,
    /// The request has already passed through this cluster.
    Loop,
    /// The path could escape the upstream URL's prefix.
    DotSegment,
    ForeignOrigin,
    /// The `Host` is not allowed: possibly DNS rebinding.
    ForeignHost,
    /// The method is not among these allowed ones.
    Method(&'static str),
    /// A CORS preflight, with its response.
    Preflight(Response),
    TooLarge {
        len_max: usize,
    },
    TooManyChunks {
        chunks_max: usize,
    },
    /// The client aborted in the middle of the body.
    IncompleteBody,
    /// The body did not arrive within this timeout.
    SlowBody(Duration),
    LongTarget,
    LongHead,
    NotRpc(RpcParseError),
    Ambiguous(Ambiguity, Calls),
    /// The body does not currently fit into `max_buffered_bytes`.
    BuffersFull(Calls),
    NoSession(Calls),
    /// An HTTP+SSE client's POST lacks `sessionId`.
    NoSessionId(Calls),
    Gone(GoneReason, Calls),
    /// Authentication failed, with the reason and the challenge.
    Denied(&'static str, Box<HeaderValue>),
    /// The caller lacks a claim that the route requires.
    Forbidden(&'static str),
    /// The caller's token lacks a scope that this challenge names.
    InsufficientScope(Box<HeaderValue>),
    /// A tool rule denies or rate-limits the call, with the response to send.
    Tool(Response),
    /// The connection was evicted, and no slot is free.
    ConnectionLimit(LimitReached),
    /// The request can't be served now, and was not forwarded.
    Undelivered(Reason, Calls),
}

impl Rejection {
    pub(super) fn denied(why: &'static str) -> Self {
        Self::Denied(why, Box::new(HeaderValue::from_static("Bearer")))
    }
}
