//! Decides what happens to a session when its upstream fails (docs/failover.md#when-an-mcp-server-goes).
//!
//! A *way* is an address at which a session's server may be reached. Several ways can lead to one server, and a way
//! can lead to a balancer that answers in the server's place. A failing way therefore proves nothing about a session.
//!
//! - [`Link`] is the state that a session keeps between requests.
//! - [`Call`] follows one request, and decides whether it may be sent again.
//! - [`Repair`] looks for the session, and replaces or ends it only with [`Evidence`]. A session runs one at a time.
//! - [`Address`] is what all sessions of a node know about one way.
//!
//! The node and the simulator feed these with [`Observation`]s and carry out the actions that they return.

mod address;
mod call;
mod repair;
mod rules;
#[cfg(test)]
mod tests;

pub use address::Address;
pub use call::{Call, Next, Then};
pub use repair::{Action, Evidence, Outcome, Policy, Repair};
pub use rules::{Rule, Rules};

use crate::wire::Ms;

/// How long every way to a server must fail before its sessions count as lost. Most servers restart within 3 s.
pub const PATIENCE: Ms = 5_000;

/// The state of a session's link to one upstream session.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Link {
    /// Requests are sent.
    #[default]
    Serving,
    /// A gateway answered in the server's place. A call may have run despite such an error, so it can't be sent again.
    /// Further requests wait until a probe gets through.
    Failing,
    /// Ringway ended the idle server. The next request starts another.
    Asleep,
}

impl Link {
    /// Why a request must not be sent yet.
    pub fn obstacle(self) -> Option<Observation> {
        match self {
            Self::Serving => None,
            Self::Failing => Some(Observation::GatewayError),
            Self::Asleep => Some(Observation::Asleep),
        }
    }

    /// Records how a repair ended.
    pub fn repaired(&mut self, outcome: Outcome) {
        if *self == Self::Failing && matches!(outcome, Outcome::Intact | Outcome::Restored) {
            *self = Self::Serving;
        }
    }
}

/// The result of a request or a probe, or the reason why none was sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Observation {
    /// The server answered in the session, or opened a new session.
    Answered,
    /// The connection was refused. Nothing was sent.
    Refused,
    /// Connecting timed out, or a probe did. No request of a client was sent.
    Silent,
    /// The same, and the address has failed for [`PATIENCE`] already.
    Down,
    /// Status 502, 503 or 504. The request may have run.
    GatewayError,
    /// Status 401 or 403.
    Unauthorized,
    /// The server said that it does not know the session.
    SessionUnknown,
    /// Status 404 or 410 without a reason. A balancer that lacks the route answers the same.
    NotFound,
    /// An answer that says nothing about the session, such as status 429 or 500.
    Inconclusive,
    /// The server answered `initialize`, but can't continue the session as the client knows it.
    Incompatible,
    /// The address left DNS and then stopped answering. It may belong to somebody else now.
    LeftDns,
    /// This node's configuration does not have the session's URL.
    SettingsChanged,
    /// An operator took the replica out of service.
    Retired,
    /// The child process or connection that was the session has ended.
    Exited,
    /// Ringway ended the idle server.
    Asleep,
}

impl Observation {
    /// Whether a request with this result has certainly not been sent.
    fn is_unsent(self) -> bool {
        matches!(self, Self::Refused | Self::Silent | Self::Down | Self::LeftDns | Self::Exited)
    }

    /// Whether the request was rejected, perhaps because of its session.
    fn is_rejection(self) -> bool {
        matches!(self, Self::SessionUnknown | Self::NotFound)
    }

    /// Whether this way may lead to the session a moment later.
    fn is_temporary(self) -> bool {
        matches!(
            self,
            Self::Refused | Self::Silent | Self::GatewayError | Self::NotFound | Self::Inconclusive
        )
    }

    /// Combines the probes of [`Action::TryOthers`] into the result that leaves the most hope.
    pub fn best(probes: impl IntoIterator<Item = Self>) -> Self {
        let best = probes.into_iter().max_by_key(|seen| (*seen == Self::Answered, seen.is_temporary()));
        best.unwrap_or(Self::SessionUnknown)
    }
}
