//! The possible results of contacting an upstream address.

use super::Rejection;
use proto::wire::Ms;

/// How long every address of a server must fail before its sessions count as lost. Most servers restart within 3 s.
pub const OUTAGE_TIMEOUT: Ms = 5_000;

/// The result of a request or a probe, or the reason why none was sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Observation {
    /// The server responded within the session, or opened a new session.
    Answered,
    /// The connection was refused. Nothing was sent.
    Refused,
    /// The connection attempt or a probe timed out. No client request was sent.
    Silent,
    /// Connecting failed, and the address has been failing for at least [`OUTAGE_TIMEOUT`].
    Down,
    /// Status 502, 503 or 504, or a connection that broke before its response. The request may have run.
    GatewayError,
    /// Status 504 for a probe. The server may be busy with an earlier call.
    GatewayTimeout,
    /// Status 401 or 403 for `initialize`.
    Unauthorized,
    /// An experiment has shown that the server does not know the session. No single response shows that.
    SessionUnknown,
    /// Status 404 or 410, with which MCP reports an unknown session, and a balancer a missing route.
    NotFound,
    /// Any other client error. It may concern the request, its caller or its session.
    Rejected(Rejection),
    /// An error that may concern the request, its session or the whole server, such as status 500. The request may
    /// have run.
    Failed,
    /// A result that reveals nothing about the session, such as this node's own overload.
    Inconclusive,
    /// The server responded to `initialize`, but can't continue the session as the client knows it.
    Incompatible,
    /// The address was removed from DNS and then stopped responding. It may belong to another service now.
    LeftDns,
    /// This node's configuration does not have the session's URL.
    SettingsChanged,
    /// An operator took the replica out of service.
    Retired,
    /// The session's child process or connection has ended.
    Exited,
    /// Ringway stopped the server because it was idle.
    Asleep,
}

impl Observation {
    /// Classifies a response in a session that is not a success.
    pub fn of_failure(response: Rejection) -> Self {
        match response.status {
            404 | 410 => Self::NotFound,
            400..500 => Self::Rejected(response),
            502..=504 => Self::GatewayError,
            _ => Self::Failed,
        }
    }

    /// Whether a request with this result has certainly not been sent.
    pub(super) fn is_unsent(self) -> bool {
        matches!(self, Self::Refused | Self::Silent | Self::Down | Self::LeftDns | Self::Exited)
    }

    /// Whether the request was rejected, perhaps because of its session.
    pub fn is_rejection(self) -> bool {
        matches!(self, Self::SessionUnknown | Self::NotFound | Self::Rejected(_))
    }

    /// Whether a server may give a working session this result [on purpose](Rejection::is_deliberate).
    pub fn is_deliberate(self) -> bool {
        matches!(self, Self::Rejected(rejection) if rejection.is_deliberate())
    }

    /// Whether this address may lead to the session a moment later, even while new sessions open.
    pub(super) fn is_temporary(self) -> bool {
        if let Self::Rejected(rejection) = self {
            return rejection.is_limit();
        }
        matches!(
            self,
            Self::Refused
                | Self::Silent
                | Self::GatewayError
                | Self::GatewayTimeout
                | Self::Failed
                | Self::Inconclusive
        )
    }

    /// Returns the most promising of the probe results of [`TryOthers`](super::RepairAction::TryOthers).
    pub fn most_promising(probes: impl IntoIterator<Item = Self>) -> Self {
        let best =
            probes.into_iter().max_by_key(|observed| (*observed == Self::Answered, observed.is_temporary()));
        best.unwrap_or(Self::SessionUnknown)
    }
}
