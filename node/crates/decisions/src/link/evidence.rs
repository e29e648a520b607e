//! The causes for which a session counts as lost.

/// Why an upstream session is given up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Evidence {
    /// The server does not know the session.
    Disowned,
    /// No address has served the session for [`OUTAGE_TIMEOUT`](super::OUTAGE_TIMEOUT), while new sessions open.
    Unreachable,
    /// The address was removed from DNS and stopped responding, and no other address knows the session.
    LeftDns,
    /// No upstream of this node's configuration knows the session.
    NotConfigured,
    /// An operator retired the replica, and no other address knows the session.
    Retired,
    /// The server's process or connection has ended.
    Exited,
    /// Ringway stopped the idle server, as configured for the route.
    Slept,
}

impl Evidence {
    /// Returns the name used in logs and metrics.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Disowned => "disowned",
            Self::Unreachable => "unreachable",
            Self::LeftDns => "left_dns",
            Self::NotConfigured => "not_configured",
            Self::Retired => "retired",
            Self::Exited => "exited",
            Self::Slept => "slept",
        }
    }
}
