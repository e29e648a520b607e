//! What can be observed of sessions and calls, and the violations that can be found in it.

use std::time::Duration;

/// Since the run began.
pub(in super::super) type At = Duration;

/// A session, numbered in the order of opening.
pub(in super::super) type SessionNo = usize;

/// What a call asked for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in super::super) enum Asked {
    /// The next number of the session's counter: must not run twice.
    Count,
    /// The name of the upstream session.
    WhoAmI,
    /// `tools/list` or `ping`: may be repeated.
    Read,
}

/// The outcome of a call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in super::super) enum Outcome {
    Counted(u64),
    Named(String),
    Read,
    /// A valid error -31001 (docs/clients.md#error--31001).
    Honest {
        reason: String,
        may_have_run: bool,
    },
    /// 404: "Session not found".
    NotFound,
    /// A balancer's 502, passed on.
    BadGateway,
    /// The connection broke before the response was complete.
    Broken,
    TimedOut,
    /// Any response that docs/clients.md#errors does not allow.
    Strange(String),
}

impl Outcome {
    pub(in super::super) fn is_good(&self) -> bool {
        matches!(self, Outcome::Counted(_) | Outcome::Named(_) | Outcome::Read)
    }

    /// Whether the upstream may have run the call although there is no answer.
    pub(super) fn is_unknown(&self) -> bool {
        match self {
            Outcome::Honest { may_have_run, .. } => *may_have_run,
            Outcome::BadGateway | Outcome::Broken | Outcome::TimedOut | Outcome::Strange(_) => true,
            Outcome::Counted(_) | Outcome::Named(_) | Outcome::Read | Outcome::NotFound => false,
        }
    }

    /// The name under which a failure is counted and reported.
    pub(in super::super) fn kind(&self) -> String {
        match self {
            Outcome::Counted(_) | Outcome::Named(_) | Outcome::Read => "ok".to_owned(),
            Outcome::Honest { reason, may_have_run: true } => format!("-31001 {reason}, may have run"),
            Outcome::Honest { reason, may_have_run: false } => format!("-31001 {reason}, has not run"),
            Outcome::NotFound => "404 session not found".to_owned(),
            Outcome::BadGateway => "HTTP 502".to_owned(),
            Outcome::Broken => "connection broke".to_owned(),
            Outcome::TimedOut => "no answer in time".to_owned(),
            Outcome::Strange(what) => what.clone(),
        }
    }
}

/// A call and its end.
#[derive(Debug, Clone)]
pub(in super::super) struct Call {
    pub(in super::super) session: SessionNo,
    pub(in super::super) asked: Asked,
    /// The node that the client spoke to.
    pub(in super::super) entry: String,
    pub(in super::super) sent: At,
    pub(in super::super) done: At,
    pub(in super::super) outcome: Outcome,
    /// As named in the response.
    pub(in super::super) owner: Option<String>,
    pub(in super::super) epoch: Option<u64>,
}

/// Who owns a session.
#[derive(Debug, Clone)]
pub(in super::super) struct Ownership {
    pub(in super::super) session: SessionNo,
    pub(in super::super) owner: String,
    pub(in super::super) epoch: Option<u64>,
    pub(in super::super) sent: At,
    pub(in super::super) done: At,
    /// Whether this node has just served the session. Otherwise this is some node's knowledge, which may be
    /// outdated.
    pub(in super::super) has_served: bool,
}

/// What the observer has to find out next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in super::super) enum Next {
    Nothing,
    /// Who owns the session, and under which epoch.
    LookUp,
}

/// A violation that no fault excuses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(in super::super) enum Wrong {
    /// The same number was returned twice.
    Repeated,
    /// A number was lower than an earlier one.
    Backwards,
    /// More numbers are missing than there are calls with unknown outcome.
    Skipped,
    /// Another upstream session answered.
    OtherSession,
    /// Two nodes owned it in the same epoch, or one in an epoch that had been superseded.
    TwoOwners,
}

impl Wrong {
    pub(in super::super) const ALL: [Wrong; 5] =
        [Wrong::Repeated, Wrong::Backwards, Wrong::Skipped, Wrong::OtherSession, Wrong::TwoOwners];

    pub(in super::super) fn name(self) -> &'static str {
        match self {
            Wrong::Repeated => "number given twice",
            Wrong::Backwards => "number went backwards",
            Wrong::Skipped => "numbers left out",
            Wrong::OtherSession => "another session answered",
            Wrong::TwoOwners => "two owners",
        }
    }
}

/// A violation, as it is reported.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in super::super) struct Finding {
    pub(in super::super) wrong: Wrong,
    pub(in super::super) session: SessionNo,
    pub(in super::super) at: At,
    pub(in super::super) what: String,
}
