//! The reasons why a request can't be served, as sent between nodes.

use serde::{Deserialize, Serialize};
use std::fmt;

/// Why there is no response from an upstream. The entry node turns it into the client's error.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, derive_more::Display)]
pub enum Refusal {
    /// The session is known not to exist; the client gets a 404.
    Gone(GoneReason),
    /// The request got no response, and may have run if `may_have_run`.
    #[display("{reason}")]
    Undelivered { reason: Reason, may_have_run: bool },
}

impl Refusal {
    /// Creates a refusal for a request that has not run.
    pub const fn not_run(reason: Reason) -> Self {
        Self::Undelivered { reason, may_have_run: false }
    }

    /// Creates a refusal for a request that may have run.
    pub fn maybe_run(reason: Reason) -> Self {
        Self::Undelivered { reason, may_have_run: true }
    }

    /// Returns whether the request was sent to its owner and the outcome is unknown.
    pub fn is_outcome_unknown(self) -> bool {
        matches!(self, Self::Undelivered { reason: Reason::OwnerBroke, may_have_run: true })
    }

    /// Returns whether the request has certainly not run, so that it can be retried.
    pub fn is_retryable(self) -> bool {
        matches!(self, Self::Undelivered { may_have_run: false, .. })
    }
}

/// Why a session does not exist. For logs, metrics and `ringway locate`; clients always get the same 404.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub enum GoneReason {
    /// The id is not from this cluster, or was altered.
    Forged,
    /// The id belongs to another route.
    OtherRoute,
    /// The owner does not know the session: it ended so long ago that its tombstone is gone.
    Unknown,
    /// The client ended the session.
    Deleted,
    /// The session was idle for longer than the route allows.
    Expired,
    /// The upstream has lost the session.
    LostUpstream,
    /// The owner has ended, and the route does not continue sessions elsewhere.
    LostOwner,
    /// An operator ended the session.
    Operator,
    /// The session belongs to another caller.
    Foreign,
}

/// Why a request was not served.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Reason {
    /// The session's owner has ended.
    OwnerLost,
    /// The owner is in the cluster, but can't be reached.
    OwnerUnreachable,
    /// The owner, or the connection to it, broke while the request was in progress.
    OwnerBroke,
    /// The upstream accepts no connection.
    UpstreamUnreachable,
    /// The upstream's connection broke before its response was complete.
    UpstreamBroke,
    /// The upstream responded with a status that clients treat as fatal.
    UpstreamStatus(u16),
    UpstreamInvalid,
    /// A limit of the route or the node is reached.
    Overloaded,
    /// The session has just moved to another node; sent between nodes only.
    Moved,
    /// The request ran, but its response was lost.
    AnswerLost,
    /// The request refers to state at an upstream that no node has any more.
    NoUpstream,
    /// A limit on new sessions is reached.
    Limited(Limit),
    /// The token issuer's keys are not known yet, so callers can't be authenticated.
    KeysUnknown,
    /// A stdio server did not start. Refines `UpstreamBroke` if `is_broken`, and `UpstreamUnreachable` otherwise.
    NotStarted {
        cause: StartFailure,
        is_broken: bool,
    },
    /// The route's `headers_command` failed.
    NoHeaders(CommandFailure),
    /// The server is to get the caller's name or a claim, which is unknown or unusable.
    CallerUnknown,
    /// The route's `call_timeout` has passed at the entry node; never sent between nodes.
    CallTimeout,
    /// The session's saved state can't be opened or changed.
    StateUnavailable(StateFailure),
    /// A stdio server was stopped for its memory.
    OutOfMemory,
    /// The same for the size of its temporary and home folders.
    OutOfDisk,
    /// The node that ran the stdio server, which is not the session's owner, was lost.
    ServerLost,
    /// A stdio server was stopped for its threads and processes.
    OutOfPids,
    /// A right that the request needed was taken away. Only in JSON-RPC errors; never sent between nodes.
    AccessWithdrawn,
    /// The server's session id has more bytes than this.
    LongSessionId(u32),
    /// On a plain HTTP route, the server closed a reused connection instead of responding, as it does when its idle
    /// timeout crosses a request.
    IdleClosed,
}

/// Why a saved state is unavailable.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize, thiserror::Error,
)]
pub enum StateFailure {
    #[error("absent nodes may have a newer copy; see `ringway state`")]
    AbsentNodes,
    #[error("no reachable copy is intact")]
    Damaged,
    #[error("no second node can store it")]
    NoSecondCopy,
    #[error("its node's disk is full, hangs or fails")]
    Disk,
    #[error("the node's log has the cause")]
    Other,
    #[error("the backup may have it, and can't be read; see `ringway backup`")]
    Backup,
}

/// Why a `headers_command` gave no headers. Clients see this, so it holds nothing of the command or its output.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub enum CommandFailure {
    Process(StartFailure),
    TimedOut,
    OutputTooLong,
    InvalidOutput,
}

impl fmt::Display for CommandFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the route's headers_command ")?;
        match self {
            Self::Process(cause) => cause.fmt(f),
            Self::TimedOut => f.write_str("did not finish within start_timeout"),
            Self::OutputTooLong => f.write_str("printed too much"),
            Self::InvalidOutput => f.write_str("did not print a JSON object of header names and strings"),
        }
    }
}

/// Why a stdio server did not start. Clients see this, so it holds nothing of the command or its output.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub enum StartFailure {
    NotFound,
    NotPermitted,
    /// The process could not be created for another reason.
    NotSpawned,
    /// The server exited with this status before its first response.
    Exited(i32),
    /// The server was killed by this signal before its first response.
    Killed(i32),
    /// The server did not respond within this time.
    Silent {
        seconds: u32,
    },
}

/// Formats the predicate of a sentence about the server.
impl fmt::Display for StartFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotFound => f.write_str("has a program that was not found or could not be installed"),
            Self::NotPermitted => f.write_str("has a program that the node may not execute"),
            Self::NotSpawned => f.write_str("could not be launched"),
            Self::Exited(status) => write!(f, "exited with status {status}"),
            Self::Killed(signal) => write!(f, "was killed by signal {signal}"),
            Self::Silent { seconds } => write!(f, "did not answer its first request within {seconds} s"),
        }
    }
}

/// The limits on new sessions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Limit {
    /// The node's limit for all routes together.
    NodeSessions,
    RouteSessions,
    /// The route's limit for one client.
    ClientSessions,
    /// The rate limit: the session would have to wait too long for its turn.
    NewSessions {
        retry_after_ms: u32,
    },
    /// The node has no memory for another stdio server or session.
    Memory,
    /// The node can't start the threads and processes of another stdio server.
    Pids,
}

impl Limit {
    /// Returns whether the node lacks a measured resource, as opposed to a place within a configured number.
    pub fn is_shortage(self) -> bool {
        matches!(self, Self::Memory | Self::Pids)
    }

    /// The setting's name in the configuration, or else in the system.
    pub fn setting(self) -> &'static str {
        match self {
            Self::NodeSessions | Self::RouteSessions => "max_sessions",
            Self::ClientSessions => "max_sessions_per_client",
            Self::NewSessions { .. } => "new_sessions_per_second",
            Self::Memory => "max_memory",
            Self::Pids => "pids",
        }
    }

    /// Returns when a client should try again, if waiting is likely to help.
    pub fn retry_after_ms(self) -> Option<u32> {
        match self {
            Self::NewSessions { retry_after_ms } => Some(retry_after_ms),
            Self::Memory | Self::Pids => Some(5_000),
            Self::NodeSessions | Self::RouteSessions | Self::ClientSessions => None,
        }
    }

    /// Returns whether the limit applies to the "node" or the "route".
    pub fn scope(self) -> &'static str {
        match self {
            Self::NodeSessions | Self::NewSessions { .. } | Self::Memory | Self::Pids => "node",
            Self::RouteSessions | Self::ClientSessions => "route",
        }
    }
}

macro_rules! words {
    ($type:ty { $($variant:pat => $word:literal),+ $(,)? }) => {
        impl $type {
            /// Returns the name used in logs, metrics and client errors.
            pub fn word(self) -> &'static str {
                match self { $($variant => $word),+ }
            }
        }

        impl fmt::Display for $type {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(self.word())
            }
        }
    };
}

words!(GoneReason {
    Self::Forged => "forged",
    Self::OtherRoute => "other_route",
    Self::Unknown => "unknown",
    Self::Deleted => "deleted",
    Self::Expired => "expired",
    Self::LostUpstream => "lost_upstream",
    Self::LostOwner => "lost_owner",
    Self::Operator => "ended_by_operator",
    Self::Foreign => "foreign",
});

words!(Reason {
    Self::OwnerLost => "owner_lost",
    Self::OwnerUnreachable => "owner_unreachable",
    Self::OwnerBroke => "owner_broke",
    Self::UpstreamUnreachable | Self::NotStarted { is_broken: false, .. } | Self::NoHeaders(_) => "upstream_unreachable",
    Self::UpstreamBroke | Self::IdleClosed | Self::NotStarted { is_broken: true, .. } => "upstream_broke",
    Self::UpstreamStatus(_) => "upstream_status",
    Self::UpstreamInvalid | Self::LongSessionId(_) => "upstream_invalid",
    Self::Overloaded => "overloaded",
    Self::Moved => "moved",
    Self::AnswerLost => "answer_lost",
    Self::NoUpstream => "no_upstream",
    Self::Limited(_) => "overloaded",
    Self::CallerUnknown => "caller_unknown",
    Self::StateUnavailable(_) => "state_unavailable",
    Self::CallTimeout => "call_timeout",
    Self::KeysUnknown => "keys_unknown",
    Self::OutOfMemory => "out_of_memory",
    Self::OutOfDisk => "out_of_disk",
    Self::ServerLost => "server_lost",
    Self::OutOfPids => "out_of_pids",
    Self::AccessWithdrawn => "access_withdrawn",
});

wire_messages!(Refusal);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::codec;
    use crate::wire::codec::tests::assert_golden;

    /// Version 0.8.0 sends a coarser reason, and the whole refusal in a field.
    #[test]
    fn reads_reason_from_the_whole_refusal() {
        let frame = [1, 7, 0, 0, 0, 8, 1, 4, 1, 1, 3, 1, 24, 1];
        assert_eq!(codec::read(&frame), Ok(Refusal::maybe_run(Reason::IdleClosed)));
    }

    #[test]
    fn refusals_match_golden_bytes() {
        assert_golden(&Refusal::Gone(GoneReason::Expired), "0107000000020004");
        assert_golden(&Refusal::Gone(GoneReason::Foreign), "0107000000020008");
        let undelivered = Refusal::Undelivered { reason: Reason::UpstreamStatus(503), may_have_run: true };
        assert_golden(&undelivered, "0107000000060105fbf70101");
        let limited = Refusal::not_run(Reason::Limited(Limit::NewSessions { retry_after_ms: 1_000 }));
        assert_golden(&limited, "010700000007010b03fbe80300");
    }
}
