//! Gives a session another upstream session when its caller's account has changed. The session is only detached here;
//! its next request, or its reopened stream, makes the ordinary recovery open the new one and announce the lists.

use super::deps::SessionDeps;
use super::table::live::LiveSession;
use crate::backends::SessionToDelete;
use crate::routed_request::RoutedRequest;
use proto::id::SessionId;
use ringway_accounts::Enrollment;
use ringway_config::{AccountHolder, AccountScope};
use std::sync::Arc;

/// Runs before a request counts as work of its session.
pub(super) async fn follow(
    deps: &SessionDeps,
    scope: &Arc<AccountScope>,
    request: &RoutedRequest,
    id: &SessionId,
) {
    let Ok(enrollment) = deps.accounts.enrollment(scope, id.birth.principal).await else { return };
    // A server that has refused a token may accept it now. Only a call tries that: each attempt announces new lists, which
    // the client then requests.
    let tries_again = enrollment != Enrollment::UNCONNECTED && request.is_unsafe_to_repeat();
    let Some(former) = deps.table.drop_upstream(id.nonce, |live| is_outdated(live, enrollment, tries_again))
    else {
        return;
    };
    deps.backends.spawn_deletes(delete_if_unused(&former));
}

/// Covers the sessions that send no request.
pub(super) async fn follow_all(deps: &SessionDeps) {
    if !deps.backends.served_routes().iter().any(|route| route.has_accounts()) {
        return;
    }
    let enrollment = |live: &LiveSession| {
        deps.accounts
            .known_enrollment(live.route().account()?, AccountHolder::find(&live.client_headers())?.caller)
    };
    let former = deps
        .table
        .drop_upstreams(|live| {
            enrollment(live).is_some_and(|enrollment| is_outdated(live, enrollment, false))
        })
        .await;
    deps.backends.spawn_deletes(former.iter().filter_map(delete_if_unused));
}

/// A session with running calls is not deleted, so that those calls end with their grant, and learn the cause.
fn delete_if_unused(former: &Arc<LiveSession>) -> Option<SessionToDelete> {
    if former.has_work() { None } else { former.delete_request() }
}

/// A session without a mark is older than the route's `account`.
fn is_outdated(live: &LiveSession, enrollment: Enrollment, leaves_stand_in: bool) -> bool {
    live.upstream.as_ref().is_some_and(|upstream| {
        upstream
            .mark()
            .is_none_or(|mark| mark.enrollment != enrollment || (leaves_stand_in && mark.is_stand_in()))
    })
}
