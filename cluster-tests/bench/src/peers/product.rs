//! The benchmarked products and their names in reports.

use crate::report::RINGWAY;

/// A product, or chain of products, that requests are sent through.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Product {
    /// No proxy: the load goes straight to the backend
    Direct,
    Nginx,
    Haproxy,
    /// HAProxy that remembers verified tokens in a stick table
    HaproxyCaching,
    /// One Ringway node that owns the sessions
    Ringway,
    /// Two nginx linked by mutual TLS
    NginxHop,
    /// Two HAProxy linked by mutual TLS and HTTP/1.1
    HaproxyHop,
    /// Two HAProxy linked by mutual TLS and HTTP/2
    HaproxyHopH2,
    /// A Ringway entry node that forwards to the sessions' owner
    RingwayHop,
}

impl Product {
    /// Returns the name used in reports.
    pub(in super::super) fn name(self) -> &'static str {
        match self {
            Product::Direct => "direct",
            Product::Nginx => "nginx",
            Product::Haproxy => "HAProxy",
            Product::HaproxyCaching => "HAProxy, token cache",
            Product::Ringway => RINGWAY,
            Product::NginxHop => "nginx x2, mTLS",
            Product::HaproxyHop => "HAProxy x2, mTLS h1",
            Product::HaproxyHopH2 => "HAProxy x2, mTLS h2",
            Product::RingwayHop => "Ringway x2, QUIC",
        }
    }

    /// Returns whether one Ringway node forwards to another.
    pub(in super::super) fn is_forwarded(self) -> bool {
        self == Product::RingwayHop
    }
}
