//! The `_meta` fields that every request must have (2026-07-28, "`_meta`").

use crate::json::Json;
use crate::object::{Object, parse_object};
use serde::Deserialize;
use serde::de::IgnoredAny;

/// The message of the error "invalid params" for a request without these fields.
pub const MISSING_META: &str = "params._meta lacks the protocol version or the client's capabilities";

#[derive(Deserialize)]
struct MetaRequest {
    params: Option<Object<MetaParams>>,
}

#[derive(Deserialize)]
struct MetaParams {
    #[serde(rename = "_meta")]
    meta: Option<Object<RequiredMeta>>,
}

#[derive(Deserialize)]
struct RequiredMeta {
    #[serde(rename = "io.modelcontextprotocol/protocolVersion")]
    version: Option<String>,
    #[serde(rename = "io.modelcontextprotocol/clientCapabilities")]
    capabilities: Option<IgnoredAny>,
}

/// Returns whether a request has the `_meta` fields that servers require.
pub fn has_required_meta<'a>(body: impl Into<Json<'a>>) -> bool {
    let call = parse_object::<MetaRequest>(body).ok();
    let meta = call.and_then(|call| call.params?.0.meta);
    meta.is_some_and(|Object(meta)| meta.version.is_some() && meta.capabilities.is_some())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requires_version_and_capabilities() {
        let version = r#""io.modelcontextprotocol/protocolVersion":"2026-07-28""#;
        let capabilities = r#""io.modelcontextprotocol/clientCapabilities":{}"#;
        let body = |meta: &str| format!(r#"{{"method":"server/discover","params":{{"_meta":{{{meta}}}}}}}"#);
        assert!(has_required_meta(body(&format!("{version},{capabilities}")).as_bytes()));
        for incomplete in
            [body(version), body(capabilities), body(""), r#"{"method":"x"}"#.into(), String::new()]
        {
            assert!(!has_required_meta(incomplete.as_bytes()), "{incomplete}");
        }
    }
}
