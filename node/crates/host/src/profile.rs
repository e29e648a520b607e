//! The settings that a caller's server receives once, at its start.

use ringway_mcp::{self as mcp, Message, RawObject};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::collections::BTreeMap;

const REQUESTED_REVISION: [&str; 2] = ["params", "protocolVersion"];

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Profile {
    /// `None` for a sessionless client.
    revision: Option<String>,
    capabilities: Value,
    /// Environment variables from the caller's headers.
    pub(super) env: BTreeMap<String, String>,
}

impl Profile {
    pub(super) fn sessionless(env: BTreeMap<String, String>) -> Self {
        Self { env, ..Self::default() }
    }

    pub(super) fn read_initialize(&mut self, request: &Message) {
        self.revision = Some(request.get(&REQUESTED_REVISION).unwrap_or_default());
        self.capabilities = request.get(&["params", "capabilities"]).unwrap_or_default();
    }

    pub(super) fn declares(&self, capability: &str) -> bool {
        !self.capabilities[capability].is_null()
    }

    pub(super) fn has_session(&self) -> bool {
        self.revision.is_some()
    }

    /// Returns a profile that also suits `client`, or the client's own if the two can't share a server.
    pub(super) fn merged_with(&self, client: &Self) -> Self {
        if self.env != client.env {
            return client.clone();
        }
        let mut merged =
            Self { revision: self.revision.clone().max(client.revision.clone()), ..self.clone() };
        merge_json(&mut merged.capabilities, &client.capabilities);
        merged
    }

    /// Returns the parameters of a client's `initialize`, with this profile's revision and capabilities.
    pub(super) fn initialize_params<'a>(&self, request: &'a Message) -> RawObject<'a> {
        let params = RawObject::index(request, "params").unwrap_or_default();
        let fields = [("protocolVersion", json!(self.revision)), ("capabilities", self.capabilities.clone())];
        let known = fields.into_iter().filter(|(_, value)| !value.is_null());
        known.fold(params, |params, (key, value)| params.with(key, value))
    }
}

/// Lowers the revision in an `initialize` response to the one that the client requested.
pub(super) fn downgrade_response(initialize: &Message, response: Message) -> Message {
    let revision: String = initialize.get(&REQUESTED_REVISION).unwrap_or_default();
    if mcp::Revision::from_name(&revision).is_none()
        || mcp::negotiated_revision(&response).is_none_or(|negotiated| negotiated <= revision)
    {
        return response;
    }
    response.edit("result", |result| result.with("protocolVersion", json!(revision)))
}

fn merge_json(target: &mut Value, source: &Value) {
    match (target, source) {
        (Value::Object(target), Value::Object(source)) => {
            for (name, value) in source {
                merge_json(target.entry(name).or_insert(Value::Null), value);
            }
        }
        (target @ Value::Null, source) => target.clone_from(source),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merges_profiles_of_all_clients() {
        let [(request, old), (_, new)] =
            [("2025-06-18", "roots"), ("2025-11-25", "sampling")].map(|(revision, name)| {
                let params = json!({ "protocolVersion": revision, "capabilities": { name: {} } });
                let (request, mut profile) = (Message::request(1, "initialize", params), Profile::default());
                profile.read_initialize(&request);
                (request, profile)
            });
        let merged = old.merged_with(&new);
        assert!([old, new, Profile::default()].iter().all(|client| merged.merged_with(client) == merged));
        let expected =
            json!({ "capabilities": { "roots": {}, "sampling": {} }, "protocolVersion": "2025-11-25" });
        assert_eq!(merged.initialize_params(&request).to_string().parse().ok(), Some(expected));

        for (negotiated, seen) in [("2025-11-25", "2025-06-18"), ("2024-11-05", "2024-11-05")] {
            let response = Message::result(request.id(), json!({ "protocolVersion": negotiated }));
            assert_eq!(
                mcp::negotiated_revision(&downgrade_response(&request, response)).as_deref(),
                Some(seen)
            );
        }
    }
}
