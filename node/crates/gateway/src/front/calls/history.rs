//! Enters a call that has ended into the [history for operators](CallHistory).

use crate::failures::FailureReason;
use ringway_config::Route;
use ringway_log::RequestContext;
use ringway_log::request_context::Parties;
use ringway_mcp::CallKind;
use ringway_metrics::CallOutcome;
use ringway_metrics::call_history::{CallHistory, CallKey, EndedCall, Operation};
use ringway_os::clock;
use std::net::IpAddr;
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
    let call = EndedCall {
        at_ms: clock::coarse_unix_ms(),
        took,
        outcome: outcome.map_or_else(FailureReason::word, CallOutcome::as_str),
        has_failed: outcome.is_err(),
    };
    history.record(&key_of(route, &context.parties(), context.client, operation), call);
}

#[inline]
pub(super) fn operation_of(kind: CallKind, name: &str) -> Operation<&str> {
    if kind == CallKind::Tool { Operation::Tool(name) } else { Operation::Method(kind.method()) }
}

#[inline]
pub(super) fn key_of<'a>(
    route: &'a Route,
    Parties { caller, via, peer, upstream }: &'a Parties,
    client: Option<IpAddr>,
    operation: Operation<&'a str>,
) -> CallKey<&'a str> {
    // The visitors of a public site are too many to tell apart.
    let is_known_by_address = caller.is_none() && !matches!(operation, Operation::Http { .. });
    CallKey {
        route: route.path.as_str(),
        via: via.as_ref().map(|merged| merged.path.as_str()),
        caller: *caller,
        client: if is_known_by_address { client } else { None },
        operation,
        replica: upstream.as_deref(),
        peer: *peer,
    }
}
