//! Lists the failure reasons that appear in `data.reason` of error -31001, in logs and in metrics.

use proto::wire::{CommandFailure, GoneReason, Limit, Reason, StartFailure, StateFailure};

const REASONS: [Reason; 25] = [
    Reason::OwnerLost,
    Reason::OwnerUnreachable,
    Reason::OwnerBroke,
    Reason::UpstreamUnreachable,
    Reason::UpstreamBroke,
    Reason::UpstreamStatus(503),
    Reason::UpstreamInvalid,
    Reason::Overloaded,
    Reason::Moved,
    Reason::AnswerLost,
    Reason::NoUpstream,
    Reason::Limited(Limit::RouteSessions),
    Reason::KeysUnknown,
    Reason::NotStarted { cause: StartFailure::NotFound, is_broken: false },
    Reason::NotStarted { cause: StartFailure::Exited(1), is_broken: true },
    Reason::NoHeaders(CommandFailure::TimedOut),
    Reason::CallerUnknown,
    Reason::CallTimeout,
    Reason::StateUnavailable(StateFailure::Disk),
    Reason::OutOfMemory,
    Reason::OutOfDisk,
    Reason::ServerLost,
    Reason::OutOfPids,
    Reason::AccessWithdrawn,
    Reason::LongSessionId(20_000),
];

const GONE: [GoneReason; 9] = [
    GoneReason::Forged,
    GoneReason::OtherRoute,
    GoneReason::Unknown,
    GoneReason::Deleted,
    GoneReason::Expired,
    GoneReason::LostUpstream,
    GoneReason::LostOwner,
    GoneReason::Operator,
    GoneReason::Foreign,
];

const LIMITS: [Limit; 6] = [
    Limit::NodeSessions,
    Limit::RouteSessions,
    Limit::ClientSessions,
    Limit::NewSessions { retry_after_ms: 0 },
    Limit::Memory,
    Limit::Pids,
];

pub(super) fn interface() -> Vec<String> {
    let reasons = REASONS.iter().map(|reason| format!("reason {reason}"));
    let gone = GONE.iter().map(|why| format!("session gone {why}"));
    let limits = LIMITS.iter().map(|limit| format!("limit {} of {}", limit.setting(), limit.scope()));
    reasons.chain(gone).chain(limits).collect()
}
