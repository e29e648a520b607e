//! Why a request can't be served, as nodes tell each other. The entry node decides what the client sees.

use super::{Kind, Message};
use serde::{Deserialize, Serialize};
use std::fmt;

/// Why there is no response from an upstream. The entry node turns it into the client's error.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Refusal {
    /// The session certainly does not exist: a 404, whatever the reason.
    Gone(GoneWhy),
    /// The request was not answered; it may have run or not.
    Undelivered { reason: Reason, may_have_run: bool },
}

impl Refusal {
    /// The request was not answered, and has not run.
    pub const fn not_run(reason: Reason) -> Self {
        Self::Undelivered { reason, may_have_run: false }
    }

    /// The request was not answered, but may have run.
    pub fn perhaps_run(reason: Reason) -> Self {
        Self::Undelivered { reason, may_have_run: true }
    }

    /// Whether all that is known is that the request was sent.
    pub fn is_loss(self) -> bool {
        matches!(self, Self::Undelivered { reason: Reason::OwnerBroke, may_have_run: true })
    }

    /// Whether the request has certainly not run, so that it can be repeated.
    pub fn may_be_tried_again(self) -> bool {
        matches!(self, Self::Undelivered { may_have_run: false, .. })
    }
}

/// For the log, the metrics and `ringway locate`; clients always get the same 404.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub enum GoneWhy {
    /// The id is not from this cluster, or was altered.
    Forged,
    /// The id belongs to another route.
    OtherRoute,
    /// The owner does not know it: it ended longer ago than tombstones are kept.
    Unknown,
    /// The client ended it.
    Deleted,
    /// Idle for longer than the route allows.
    Expired,
    /// The upstream has lost it.
    LostUpstream,
    /// Its owner has ended, and the route does not continue sessions elsewhere.
    LostOwner,
    /// An operator ended it.
    Operator,
    /// It belongs to another caller.
    Foreign,
}

/// Why a request was not served.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Reason {
    /// The session's owner has ended.
    OwnerLost,
    /// The owner is a member, but can't be reached.
    OwnerUnreachable,
    /// The owner, or the connection to it, broke while the request was in progress.
    OwnerBroke,
    /// The upstream accepts no connection.
    UpstreamUnreachable,
    /// The upstream's connection broke before its response was complete.
    UpstreamBroke,
    /// The upstream answered with a status that makes clients fail for good.
    UpstreamStatus(u16),
    /// The upstream's response is invalid.
    UpstreamInvalid,
    /// A limit of the route or the node is reached.
    Overloaded,
    /// The session has just moved to another node; sent between nodes only.
    Moved,
    /// It ran, but its response was lost.
    AnswerLost,
    /// It belongs to state at an upstream that no node has any more.
    NoUpstream,
    /// That limit of new sessions is reached.
    Limited(Limit),
    /// The token issuer's keys are not known yet, so callers can't be authenticated.
    KeysUnknown,
}

/// The limits of new sessions, each with the name of its setting.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Limit {
    /// The node's limit for all routes together.
    NodeSessions,
    RouteSessions,
    /// The route's limit for one client.
    ClientSessions,
    /// Too many at once: this one would wait too long for its turn.
    NewSessions {
        retry_after_ms: u32,
    },
}

impl Limit {
    /// The setting's name in the configuration.
    pub fn setting(self) -> &'static str {
        match self {
            Self::NodeSessions | Self::RouteSessions => "max_sessions",
            Self::ClientSessions => "max_sessions_per_client",
            Self::NewSessions { .. } => "new_sessions_per_second",
        }
    }

    /// What the limit applies to.
    pub fn scope(self) -> &'static str {
        match self {
            Self::NodeSessions | Self::NewSessions { .. } => "node",
            Self::RouteSessions | Self::ClientSessions => "route",
        }
    }
}

macro_rules! words {
    ($type:ty { $($variant:pat => $word:literal),+ $(,)? }) => {
        impl $type {
            /// One word for logs, metrics and clients.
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

words!(GoneWhy {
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
    Self::UpstreamUnreachable => "upstream_unreachable",
    Self::UpstreamBroke => "upstream_broke",
    Self::UpstreamStatus(_) => "upstream_status",
    Self::UpstreamInvalid => "upstream_invalid",
    Self::Overloaded => "overloaded",
    Self::Moved => "moved",
    Self::AnswerLost => "answer_lost",
    Self::NoUpstream => "no_upstream",
    Self::Limited(_) => "overloaded",
    Self::KeysUnknown => "keys_unknown",
});

impl Message for Refusal {
    const KIND: Kind = Kind::Refused;
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::codec::tests::assert_golden;

    #[test]
    fn refusals_are_golden() {
        assert_golden(&Refusal::Gone(GoneWhy::Expired), "0107000000020004", &mut Vec::new());
        assert_golden(&Refusal::Gone(GoneWhy::Foreign), "0107000000020008", &mut Vec::new());
        let undelivered = Refusal::Undelivered { reason: Reason::UpstreamStatus(503), may_have_run: true };
        assert_golden(&undelivered, "0107000000060105fbf70101", &mut Vec::new());
        let limited = Refusal::not_run(Reason::Limited(Limit::NewSessions { retry_after_ms: 1_000 }));
        assert_golden(&limited, "010700000007010b03fbe80300", &mut Vec::new());
    }
}
