//! The settings that a shared server receives once, at its start.

use bytes::Bytes;
use ringway_mcp as mcp;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeMap;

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

    pub(super) fn read_initialize(&mut self, request: &[u8]) {
        self.revision = Some(requested_revision(request));
        self.capabilities = mcp::value_at(request, &["params", "capabilities"])
            .and_then(|json| json.parse().ok())
            .unwrap_or_default();
    }

    /// Returns a profile that also suits `client`, or the client's own if the two can't share a server.
    pub(super) fn merged_with(&self, client: &Self) -> Self {
        if self.env != client.env || self.revision.is_some() != client.revision.is_some() {
            return client.clone();
        }
        let mut merged =
            Self { revision: self.revision.clone().max(client.revision.clone()), ..self.clone() };
        merge_json(&mut merged.capabilities, &client.capabilities);
        merged
    }

    /// Puts this profile's revision and capabilities into a client's `initialize`.
    pub(super) fn rewrite_initialize(&self, request: Bytes) -> Bytes {
        let revision = self.revision.clone().unwrap_or_else(|| requested_revision(&request));
        let request = replace_at(request, &["params", "protocolVersion"], &revision.into());
        replace_at(request, &["params", "capabilities"], &self.capabilities)
    }
}

pub(super) fn requested_revision(initialize: &[u8]) -> String {
    mcp::value_at(initialize, &["params", "protocolVersion"])
        .and_then(|json| serde_json::from_str(json).ok())
        .unwrap_or_default()
}

/// Lowers the revision in an `initialize` response to the one that the client requested.
pub(super) fn downgrade_response(revision: &str, response: Bytes) -> Bytes {
    if mcp::Revision::from_name(revision).is_none()
        || mcp::negotiated_revision(&response).is_none_or(|negotiated| *negotiated <= *revision)
    {
        return response;
    }
    replace_at(response, &["result", "protocolVersion"], &revision.into())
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

fn replace_at(json: Bytes, path: &[&str], value: &Value) -> Bytes {
    let Some(old) = mcp::value_at(&json, path) else { return json };
    let start = old.as_ptr().addr() - json.as_ptr().addr();
    [&json[..start], value.to_string().as_bytes(), &json[start + old.len()..]].concat().into()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn initialize(revision: &str, capabilities: &str) -> (Bytes, Profile) {
        let request =
            format!(r#"{{"params":{{"protocolVersion":"{revision}","capabilities":{capabilities}}}}}"#);
        let mut profile = Profile::default();
        profile.read_initialize(request.as_bytes());
        (request.into(), profile)
    }

    #[test]
    fn merges_profiles_of_clients_with_sessions() {
        let (request, old) = initialize("2025-06-18", r#"{"roots":{}}"#);
        let (_, new) = initialize("2025-11-25", r#"{"sampling":{}}"#);
        let merged = old.merged_with(&new);
        assert!(merged.merged_with(&old) == merged && merged.merged_with(&new) == merged);
        let expected = initialize("2025-11-25", r#"{"roots":{},"sampling":{}}"#).0;
        assert_eq!(merged.rewrite_initialize(request), expected);
        assert!(merged.merged_with(&Profile::default()) == Profile::default());

        let answer = |revision| Bytes::from(format!(r#"{{"result":{{"protocolVersion":"{revision}"}}}}"#));
        assert_eq!(downgrade_response("2025-06-18", answer("2025-11-25")), answer("2025-06-18"));
        assert_eq!(downgrade_response("2025-06-18", answer("2024-11-05")), answer("2024-11-05"));
    }
}
