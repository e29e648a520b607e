//! Keeps a merged list from being shortened silently. A full node fails the request. Any other gap is named in the
//! result, since one member's outage must not withhold the other members' items.

use crate::list_items::ListKind;
use crate::lists::{MountList, await_start};
use crate::member::{Member, SessionState};
use crate::reply::ErrorResponse;
use futures_util::future::join_all;
use ringway_http::headers::Headers;
use ringway_mcp::{Message, Method, edit};
use serde_json::json;
use serde_json::value::RawValue;
use std::sync::Arc;
use tokio::time::timeout;

/// The key in a result's `_meta` with the paths of the members whose items may be missing.
const INCOMPLETE_META: &str = "ringway/incompleteMembers";

/// Waits for another attempt at the lists that a full node has refused, and fails if one is still refused.
pub(crate) async fn retry_overloaded(
    lists: &mut [MountList<'_>],
    kind: ListKind,
    id: &RawValue,
    headers: &Arc<Headers>,
) -> Result<(), ErrorResponse> {
    let unknown = lists.iter_mut().filter(|(_, items)| items.is_none());
    let attempts = unknown.map(|(mount, items)| async move {
        let member = &mount.member;
        if member.overload(kind.method()).is_some() {
            member.retry();
            let _ = timeout(member.context.client.list_timeout(), await_start(member, kind, headers)).await;
        }
        *items = member.items(kind);
        if items.is_some() { Ok(()) } else { fail_if_overloaded(member, kind.method(), id) }
    });
    join_all(attempts).await.into_iter().collect()
}

pub(crate) fn fail_if_overloaded(
    member: &Member,
    method: Method,
    id: &RawValue,
) -> Result<(), ErrorResponse> {
    member
        .overload(method)
        .map_or(Ok(()), |failure| Err(failure.into_not_run().to_response(id, &member.path)))
}

/// Returns whether a member that is open to the caller may have more items than its list shows.
pub(crate) fn is_incomplete((mount, items): &MountList<'_>) -> bool {
    let member = &mount.member;
    // Each list asks such a member again, without waiting for the answer.
    let needs_session = member.capabilities() == Some(0)
        && matches!(*member.state.borrow(), SessionState::Failed(_) | SessionState::Opening);
    !member.is_excluded && (needs_session || items.as_ref().is_none_or(|items| !items.is_whole()))
}

pub(crate) fn name_incomplete(response: Message, members: &[&str]) -> Message {
    if members.is_empty() {
        return response;
    }
    edit::add_fields(response, &["result"], &format!(r#""_meta":{}"#, json!({ INCOMPLETE_META: members })))
}
