//! Types for observations of sessions and calls, and for the violations found in them.

use std::time::Duration;

/// The time since the run started.
pub(in super::super) type RunTime = Duration;

/// The index of a session, in order of opening.
pub(in super::super) type SessionNo = usize;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in super::super) enum CallKind {
    /// Increments the session's counter; must not run twice.
    Count,
    /// Returns the name of the upstream session.
    WhoAmI,
    /// `tools/list` or `ping`: may be repeated.
    Read,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(in super::super) enum Outcome {
    Counted(u64),
    Named(String),
    Read,
    /// The tool error that tells the client that its server was replaced.
    Refused,
    /// A valid error -31001 (docs/clients.md#error--31001).
    NotServed {
        reason: String,
        may_have_run: bool,
    },
    /// 404: "Session not found".
    NotFound,
    /// A 502 forwarded from a balancer.
    BadGateway,
    /// The connection broke before the response was complete.
    Broken,
    TimedOut,
    /// Any response that docs/clients.md#errors does not allow.
    Unexpected(String),
}

impl Outcome {
    pub(in super::super) fn is_success(&self) -> bool {
        matches!(self, Outcome::Counted(_) | Outcome::Named(_) | Outcome::Read)
    }

    /// Returns whether this is a failure that docs/clients.md#errors allows for a call through a failing node.
    pub(super) fn is_documented_failure(&self) -> bool {
        matches!(self, Outcome::NotServed { .. } | Outcome::Broken | Outcome::TimedOut)
    }

    /// Returns whether the call failed but may have run at the upstream.
    pub(super) fn is_unknown(&self) -> bool {
        match self {
            Outcome::NotServed { may_have_run, .. } => *may_have_run,
            Outcome::BadGateway | Outcome::Broken | Outcome::TimedOut | Outcome::Unexpected(_) => true,
            Outcome::Counted(_)
            | Outcome::Named(_)
            | Outcome::Read
            | Outcome::Refused
            | Outcome::NotFound => false,
        }
    }

    /// The name under which a failure is counted and reported.
    pub(in super::super) fn kind(&self) -> String {
        match self {
            Outcome::Counted(_) | Outcome::Named(_) | Outcome::Read => "ok".to_owned(),
            Outcome::NotServed { reason, may_have_run: true } => format!("-31001 {reason}, may have run"),
            Outcome::NotServed { reason, may_have_run: false } => format!("-31001 {reason}, has not run"),
            Outcome::Refused => "refused".to_owned(),
            Outcome::NotFound => "404 session not found".to_owned(),
            Outcome::BadGateway => "HTTP 502".to_owned(),
            Outcome::Broken => "connection broke".to_owned(),
            Outcome::TimedOut => "no answer in time".to_owned(),
            Outcome::Unexpected(what) => what.clone(),
        }
    }
}

/// A completed call and its outcome.
#[derive(Debug, Clone)]
pub(in super::super) struct Call {
    pub(in super::super) session: SessionNo,
    pub(in super::super) kind: CallKind,
    /// The node that the client sent the call to.
    pub(in super::super) entry: String,
    pub(in super::super) sent: RunTime,
    pub(in super::super) done: RunTime,
    pub(in super::super) outcome: Outcome,
    /// The owner named in the response.
    pub(in super::super) owner: Option<String>,
    pub(in super::super) epoch: Option<u64>,
}

/// An observation of a session's owner and epoch.
#[derive(Debug, Clone)]
pub(in super::super) struct Ownership {
    pub(in super::super) session: SessionNo,
    pub(in super::super) owner: String,
    pub(in super::super) epoch: Option<u64>,
    pub(in super::super) sent: RunTime,
    pub(in super::super) done: RunTime,
    /// Whether this owner has just served the session. Otherwise the observation is from a lookup, and may be stale.
    pub(in super::super) has_served: bool,
}

/// The follow-up that the ledger needs after a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in super::super) enum FollowUp {
    Nothing,
    /// Look up the session's owner and epoch.
    LookUp,
}

/// The kind of a violation that no fault excuses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(in super::super) enum ViolationKind {
    /// The same number was returned twice.
    Repeated,
    /// A number was lower than an earlier one.
    Backwards,
    /// More numbers are missing than there are calls with unknown outcome.
    Skipped,
    /// Another upstream session responded.
    OtherSession,
    /// The session had two owners in one epoch, or was served in a superseded epoch.
    TwoOwners,
    /// A glitch destroyed the session's in-memory state.
    StateLost,
    /// The counter started over, and no call was refused before.
    SilentReset,
    /// A call was refused, although the session's server has survived.
    NeedlessRefusal,
    /// The session was not served in time after the loss of a zone or of one link.
    Unserved,
}

impl ViolationKind {
    pub(in super::super) const ALL: [ViolationKind; 9] = [
        ViolationKind::Repeated,
        ViolationKind::Backwards,
        ViolationKind::Skipped,
        ViolationKind::OtherSession,
        ViolationKind::TwoOwners,
        ViolationKind::StateLost,
        ViolationKind::SilentReset,
        ViolationKind::NeedlessRefusal,
        ViolationKind::Unserved,
    ];

    pub(in super::super) fn name(self) -> &'static str {
        match self {
            ViolationKind::Repeated => "number given twice",
            ViolationKind::Backwards => "number went backwards",
            ViolationKind::Skipped => "numbers left out",
            ViolationKind::OtherSession => "another session answered",
            ViolationKind::TwoOwners => "two owners",
            ViolationKind::StateLost => "state lost",
            ViolationKind::SilentReset => "silent reset",
            ViolationKind::NeedlessRefusal => "needless refusal",
            ViolationKind::Unserved => "not served in time",
        }
    }
}

/// A violation with its session, time and description.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in super::super) struct Finding {
    pub(in super::super) kind: ViolationKind,
    pub(in super::super) session: SessionNo,
    pub(in super::super) at: RunTime,
    pub(in super::super) what: String,
}
