//! The settings from which a proxy's config is generated.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use super::certificates::Certificates;
use crate::cores::CoreSet;

/// Size of a proxy's upstream keep-alive pool: enough for the largest load, so that it closes no connection.
pub(crate) const POOL_SIZE: usize = 64;

/// The side on which a proxy uses TLS.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TlsSide {
    Neither,
    /// Mutual TLS from the preceding proxy.
    Proxy,
    /// Mutual TLS to the upstream.
    Upstream,
}

/// The HTTP version used on a hop.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum HttpVersion {
    One,
    Two,
}

/// TLS for clients, a check of their tokens, and an access log.
#[derive(Debug)]
pub(super) struct Login {
    pub(super) public_key: PathBuf,
    pub(super) is_cached: bool,
}

/// The settings of one third-party proxy process.
#[derive(Debug)]
pub(super) struct ProxyConfig<'a> {
    pub(super) listen: SocketAddr,
    pub(super) upstream: SocketAddr,
    pub(super) side: TlsSide,
    pub(super) http: HttpVersion,
    /// The proxy runs one thread or worker per allowed core.
    pub(super) allowed: CoreSet,
    pub(super) certificates: &'a Certificates,
    pub(super) dir: &'a Path,
    pub(super) response_len: usize,
    /// Only HAProxy supports this.
    pub(super) login: Option<Login>,
}

impl ProxyConfig<'_> {
    /// Returns a buffer size of at least `min` that fits a response with its head.
    pub(super) fn buffer_len(&self, min: usize) -> usize {
        (self.response_len + 4_096).next_power_of_two().max(min)
    }
}
