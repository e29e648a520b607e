//! Rejects a connection before any request: the node is at its limit, or the client is too slow or speaks another
//! protocol. Also drains the client's input, because closing with unread data would reset the connection and lose the response.

use super::proxy_protocol;
use super::table::LimitReached;
use crate::failures::{Attempt, Failure, FailureReason, Failures};
use crate::timers::REJECT_TIMEOUT;
use hyper::StatusCode;
use hyper::header::{self, HeaderValue};
use ringway_http::body::full;
use ringway_http::response::Response;
use ringway_os::sys::open_files;
use std::net::IpAddr;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

pub(super) const CHECK_SCHEME: &str =
    "compare the scheme and port that clients or their balancer use with the node's listen and tls";

#[derive(Clone, Copy, Debug)]
pub(in crate::front) enum EarlyReject {
    Full(LimitReached),
    /// Only an MCP client counts as a user.
    NotTls {
        from: IpAddr,
        is_mcp_client: bool,
    },
    /// This address has begun a TLS handshake, but the node has no certificate.
    UnexpectedTls(IpAddr),
    /// This address sends the PROXY protocol, but may not.
    ProxyHeader(IpAddr),
    SlowHead,
}

impl EarlyReject {
    /// Reads the start of a plaintext request, whose first byte has arrived.
    pub(in crate::front) async fn not_tls(mut stream: impl AsyncRead + Unpin, from: IpAddr) -> Self {
        let mut head = Vec::with_capacity(8 * 1_024);
        let _ = stream.read_buf(&mut head).await;
        if proxy_protocol::has_signature(&head) {
            return Self::ProxyHeader(from);
        }
        Self::NotTls { from, is_mcp_client: String::from_utf8_lossy(&head).contains("text/event-stream") }
    }

    /// Records the rejection, and writes it directly to a connection that no HTTP server is driving.
    pub(in crate::front) async fn send(
        self,
        mut stream: impl AsyncRead + AsyncWrite + Unpin,
        failures: &Failures,
    ) {
        self.record(failures);
        let sending = async {
            let (status, text) = self.status_and_text();
            let code = status.as_str();
            let reason = status.canonical_reason().unwrap_or_default();
            let retry = if self.is_transient() { "retry-after: 1\r\n" } else { "" };
            let len = text.len();
            let head = format!(
                "HTTP/1.1 {code} {reason}\r\n{retry}content-type: text/plain\r\ncontent-length: {len}\r\n\
                 connection: close\r\n\r\n"
            );
            stream.write_all(&[head.as_bytes(), text.as_bytes()].concat()).await?;
            stream.shutdown().await
        };
        if matches!(tokio::time::timeout(REJECT_TIMEOUT, sending).await, Ok(Ok(()))) {
            discard_input(stream).await;
        }
    }

    /// Returns the rejection as an HTTP response. The caller must also [record](Self::record) it.
    pub(in crate::front) fn to_response(self) -> Response {
        let (status, text) = self.status_and_text();
        let mut response = Response::new(full(text));
        *response.status_mut() = status;
        let headers = response.headers_mut();
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain"));
        headers.insert(header::CONNECTION, HeaderValue::from_static("close"));
        if self.is_transient() {
            headers.insert(header::RETRY_AFTER, HeaderValue::from_static("1"));
        }
        response
    }

    pub(in crate::front) fn record(self, failures: &Failures) {
        let failure = |reason| Failure::new(reason, self.status_and_text().1.trim_end());
        match self {
            Self::Full(limit) => {
                let mut failure = failure(FailureReason::Overloaded);
                if let (LimitReached::Node, Some(files)) = (limit, open_files::max_limit()) {
                    failure.cause += &format!(
                        "; without that setting, the limit is less than half of the process's {files} open files: \
                         raise `ulimit -Hn` or systemd's LimitNOFILE, and restart the node"
                    );
                }
                failures.record(&failure, Attempt::default());
            }
            Self::NotTls { from, is_mcp_client: true } => {
                let mut failure = failure(FailureReason::NoRoute);
                failure.attribute_to_user();
                failures.record_connection(&failure, from);
            }
            Self::NotTls { from, is_mcp_client: false } | Self::UnexpectedTls(from) => {
                failures.record_connection(
                    &failure(FailureReason::InvalidRequest).with_remedy(CHECK_SCHEME),
                    from,
                );
            }
            Self::ProxyHeader(from) => failures.record_connection(&Failure::proxy_refused(from), from),
            Self::SlowHead => {}
        }
    }

    /// Returns whether the client should retry soon.
    fn is_transient(self) -> bool {
        matches!(self, Self::Full(_))
    }

    fn status_and_text(self) -> (StatusCode, &'static str) {
        match self {
            Self::Full(LimitReached::Node) => {
                (StatusCode::SERVICE_UNAVAILABLE, "connection limit reached (max_connections)\n")
            }
            Self::Full(LimitReached::Client) => (
                StatusCode::TOO_MANY_REQUESTS,
                "connection limit for this client reached (max_connections_per_client)\n",
            ),
            Self::NotTls { .. } => (StatusCode::BAD_REQUEST, "this port speaks TLS: use https://\n"),
            Self::UnexpectedTls(_) => {
                (StatusCode::BAD_REQUEST, "this port does not speak TLS: use http://\n")
            }
            Self::ProxyHeader(_) => (
                StatusCode::BAD_REQUEST,
                "the PROXY protocol is not accepted from this address (proxy_protocol, trusted_proxies)\n",
            ),
            Self::SlowHead => (
                StatusCode::REQUEST_TIMEOUT,
                "the request headers were not complete in time (header_timeout)\n",
            ),
        }
    }
}

/// Discards the client's input after this node has closed its write half, until the client closes too or [`REJECT_TIMEOUT`]
/// passes.
pub(in crate::front) async fn discard_input(mut stream: impl AsyncRead + Unpin) {
    let draining = async {
        let mut buffer = [0; 4_096];
        while stream.read(&mut buffer).await.is_ok_and(|len| len > 0) {}
    };
    let _ = tokio::time::timeout(REJECT_TIMEOUT, draining).await;
}
