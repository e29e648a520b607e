//! Adds a member's path to the `requestState` of its request for input, so that the client's answer reaches only that
//! member.

use crate::json;
use bytes::Bytes;
use ringway_mcp::value_at;
use serde_json::value::RawValue;
use std::collections::BTreeMap;

const KEY: &str = "requestState";
/// Placeholder for a missing `requestState`. It can't be confused with a real state, which is a string.
const NO_STATE: &str = "0";

pub(super) fn wrap(mut response: Bytes, member: &str) -> Bytes {
    if json::as_text_if_contains(&response, "input_required").is_none()
        || json::string_at(&response, &["result", "resultType"]).as_deref() != Some("input_required")
    {
        return response;
    }

    if json::string_at(&response, &["result", KEY]).is_none() {
        response = set_state(response, "result", serde_json::from_str(NO_STATE).ok());
    }
    json::wrap(response, &["result", KEY], member)
}

/// Reverses [`wrap`]. Returns the member's path and the restored request.
pub(super) fn unwrap(request: &Bytes) -> Option<(String, Bytes)> {
    json::as_text_if_contains(request, KEY)?;
    let (member, mut request) = json::unwrap(request.clone(), &["params", KEY])?;
    if value_at(&request, &["params", KEY]) == Some(NO_STATE) {
        request = set_state(request, "params", None);
    }
    Some((member, request))
}

/// Sets or removes the state in the object at `parent`.
fn set_state(message: Bytes, parent: &str, state: Option<&RawValue>) -> Bytes {
    json::replace(message, &[parent], |object| {
        let Ok(mut fields) = serde_json::from_str::<BTreeMap<String, &RawValue>>(object) else {
            return object.to_owned();
        };
        fields.remove(KEY);
        fields.extend(state.map(|state| (KEY.to_owned(), state)));
        serde_json::to_string(&fields).expect("the keys are strings")
    })
}
