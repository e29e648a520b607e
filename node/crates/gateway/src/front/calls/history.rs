//! Enters a call that has ended into the [history for operators](CallHistory).

use crate::failures::FailureReason;
use ringway_config::Route;
use ringway_log::RequestContext;
use ringway_log::request_context::Parties;
use ringway_metrics::CallOutcome;
use ringway_metrics::call_history::{CallHistory, CallKey, EndedCall, Operation};
use ringway_os::clock;
use std::time::Duration;

#[inline]
pub(in crate::front) fn record(
    history: &CallHistory,
    route: &Route,
    context: &RequestContext,
    operation: Operation<&str>,
    outcome: Result<CallOutcome, FailureReason>,
    took: Duration,
) {
    let Parties { caller, via, peer, upstream } = context.parties();
    // The visitors of a public site are too many to tell apart.
    let is_known_by_address = caller.is_none() && !matches!(operation, Operation::Http { .. });
    let key = CallKey {
        route: route.path.as_str(),
        via: via.as_ref().map(|merged| merged.path.as_str()),
        caller,
        client: if is_known_by_address { context.client } else { None },
        operation,
        replica: upstream.as_deref(),
        peer,
    };
    let call = EndedCall {
        at_ms: clock::coarse_unix_ms(),
        took,
        outcome: outcome.map_or_else(FailureReason::word, CallOutcome::as_str),
        has_failed: outcome.is_err(),
    };
    history.record(&key, call);
}
