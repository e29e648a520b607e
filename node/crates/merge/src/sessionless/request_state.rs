//! Adds a member's path to the `requestState` of its request for input, so that the client's answer reaches only that
//! member.

use crate::member_ids;
use ringway_mcp::{Message, edit, value_at};

const KEY: &str = "requestState";
/// Placeholder for a missing `requestState`. It can't be confused with a real state, which is a string.
const NO_STATE: &str = "0";

pub(super) fn wrap(mut response: Message, member: &str) -> Message {
    if edit::as_text_if_contains(&response, "input_required").is_none()
        || edit::string_at(&response, &["result", "resultType"]).as_deref() != Some("input_required")
    {
        return response;
    }

    if edit::string_at(&response, &["result", KEY]).is_none() {
        response = response.edit("result", |result| result.with(KEY, NO_STATE));
    }
    member_ids::wrap(response, &["result", KEY], member)
}

/// Reverses [`wrap`]. Returns the member's path and the restored request.
pub(super) fn unwrap(request: &Message) -> Option<(String, Message)> {
    edit::as_text_if_contains(request, KEY)?;
    let (member, mut request) = member_ids::unwrap(request.clone(), &["params", KEY])?;
    if value_at(&request, &["params", KEY]) == Some(NO_STATE) {
        request = request.edit("params", |params| params.without(|key| key == KEY));
    }
    Some((member, request))
}
