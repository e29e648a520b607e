//! Reasons for rejecting a request before it is routed.

use super::ambiguity::Ambiguity;
use crate::failures::{Failure, FailureReason, PASS_SESSION_ID};
use crate::front::connection::table::LimitReached;
use hyper::header::HeaderValue;
use proto::wire::{GoneReason, Reason};
use ringway_auth::caller::Denied;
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
    /// The path would not fit into a session id.
    LongPath,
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
    Forbidden {
        why: &'static str,
        claim: Box<str>,
    },
    Blocked,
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
    /// Explains the rejection to operators. `None` if it is no failure, or if its response has the explanation.
    pub(in crate::front) fn failure(&self) -> Option<Failure> {
        let invalid = |cause: &str| Failure::new(FailureReason::InvalidRequest, cause);
        Some(match self {
            Self::NoRoute => Failure::new(FailureReason::NoRoute, "The route has been removed"),
            Self::Loop => {
                Failure::new(FailureReason::Loop, "An upstream's URL points at a node of this cluster")
            }
            // The user's other requests succeed, and so must not hide these.
            Self::ForeignOrigin => Failure::new(FailureReason::Forbidden, "The Origin is not in allowed_origins")
                .with_feature("requests from web pages")
                .with_remedy("if the page belongs to this route, let the proxy pass Host on; otherwise add its origin to allowed_origins"),
            Self::ForeignHost => Failure::new(FailureReason::Forbidden, "The Host is not in allowed_hosts")
                .with_remedy("add the name that clients or their proxy use to allowed_hosts"),
            Self::Forbidden { why, claim } => {
                Failure::new(FailureReason::Forbidden, format!("{why} (require.{claim})"))
            }
            Self::Blocked => Failure::new(FailureReason::AccessWithdrawn, Denied::BLOCKED)
                .with_remedy("if the user should have access, run `ringway unblock NAME`"),
            Self::InsufficientScope(_) => {
                Failure::new(FailureReason::Forbidden, "The token lacks a scope that the route requires")
            }
            Self::Denied(why, _) => Failure::new(FailureReason::Unauthorized, why),
            Self::Gone(why, _) => Failure::from(*why),
            Self::TooLarge { len_max } => Failure::too_large(*len_max),
            Self::LongTarget | Self::LongPath | Self::LongHead => {
                invalid("The request's URL or headers are too long")
            }
            Self::SlowBody(_) => invalid("The request was not complete within body_timeout"),
            Self::NotRpc(_) => invalid("The request is not valid JSON-RPC"),
            Self::Ambiguous(..) => invalid("The request is ambiguous, and the route has tool rules"),
            Self::NoSession(_) | Self::NoSessionId(_) => invalid("The request has no session id").with_remedy(PASS_SESSION_ID),
            Self::BadHostCount | Self::DotSegment | Self::TooManyChunks { .. } | Self::IncompleteBody => {
                invalid("The HTTP request is malformed")
            }
            Self::Method(_)
            | Self::Preflight(_)
            | Self::Tool(_)
            | Self::ConnectionLimit(_)
            | Self::BuffersFull(_)
            | Self::Undelivered(..) => return None,
        })
    }

    pub(super) fn denied(why: &'static str) -> Self {
        Self::Denied(why, Box::new(HeaderValue::from_static("Bearer")))
    }
}
