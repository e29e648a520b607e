//! Gives a session another upstream session when its caller's account has changed. The session is only detached here;
//! its next request, or its reopened stream, makes the ordinary recovery open the new one and announce the lists.

use super::deps::SessionDeps;
use super::responses::{buffered_body, is_call};
use super::table::live::LiveSession;
use crate::routed_request::RoutedRequest;
use proto::id::SessionId;
use ringway_accounts::Epoch;
use ringway_config::{AccountHolder, AccountScope};
use std::sync::Arc;

/// Runs before a request counts as work of its session.
pub(super) async fn follow(
    deps: &SessionDeps,
    scope: &Arc<AccountScope>,
    request: &RoutedRequest,
    id: &SessionId,
) {
    let Ok(epoch) = deps.backends.accounts().epoch(scope, id.birth.principal).await else { return };
    // A server that has refused a token may accept it now. Only a call tries that: each attempt announces new lists, which
    // the client then requests.
    let tries_again = epoch != Epoch::UNCONNECTED && request.is_unsafe_to_repeat();
    // A new call must not act as the former account. Running calls keep their server until they end, but a task or a
    // question needs the whole session.
    let may_switch = |live: &LiveSession| is_free(live) || (uses_account(request) && !live.has_open_work());
    let Some(former) =
        deps.table.drop_upstream(id.nonce, |live| is_outdated(live, epoch, tries_again) && may_switch(live))
    else {
        return;
    };
    deps.backends.spawn_deletes(former.delete_request().filter(|_| !former.has_work()));
}

fn uses_account(request: &RoutedRequest) -> bool {
    is_call(request)
        && ringway_mcp::peek(buffered_body(request), true)
            .is_ok_and(|message| message.method != ringway_mcp::Method::Ping)
}

/// Covers the sessions that only listen.
pub(super) async fn follow_all(deps: &SessionDeps) {
    if !deps.backends.served_routes().iter().any(|route| route.has_accounts()) {
        return;
    }
    let epoch = |live: &LiveSession| {
        deps.backends
            .accounts()
            .known_epoch(live.route().account()?, AccountHolder::find(&live.client_headers())?.caller)
    };
    let former = deps
        .table
        .drop_upstreams(|live| {
            epoch(live).is_some_and(|epoch| is_outdated(live, epoch, false) && is_free(live))
        })
        .await;
    deps.backends.spawn_deletes(former.iter().filter_map(|live| live.delete_request()));
}

fn is_free(live: &LiveSession) -> bool {
    !live.has_work() || live.has_stand_in()
}

/// A session without a mark is older than the route's `account`.
fn is_outdated(live: &LiveSession, epoch: Epoch, leaves_stand_in: bool) -> bool {
    live.upstream.as_ref().is_some_and(|upstream| {
        upstream.mark().is_none_or(|mark| mark.epoch != epoch || (leaves_stand_in && mark.is_stand_in()))
    })
}
