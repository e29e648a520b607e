//! Checks that a request's headers match its body (2026-07-28, Streamable HTTP, "Server Validation") on behalf of stdio
//! upstreams, which see no headers. HTTP upstreams check this themselves. Also writes those headers.

use super::header::{encode_value, try_decode_header};
use super::{METHOD, NAME};
use crate::json::{Json, Raw};
use crate::limits::LIST_LEN_MAX;
use crate::object::{BoundedVec, Object, parse_at, parse_object, value_at};
use hyper::header::HeaderName;
use ringway_http::headers::Headers;
use serde::Deserialize;
use serde_json::Value;
use serde_json::value::RawValue;
use std::borrow::Cow;
use std::collections::BTreeMap;

const PARAM_HEADER_PREFIX: &str = "mcp-param-";
/// Limit on cached header-mirrored parameters per server, at about 100 bytes each.
const PARAMS_MAX: usize = 1_000;
const ANNOTATION: &str = "x-mcp-header";
/// Larger schemas are not searched for annotations, since the parsed tree can be a hundred times larger.
const SCHEMA_LEN_MAX: usize = 256 * 1024;

#[derive(Deserialize)]
struct MirroredRequest<'a> {
    #[serde(borrow)]
    method: Option<Cow<'a, str>>,
    #[serde(borrow)]
    params: Option<Object<RequestParams<'a>>>,
}

/// The parameters that headers may mirror. `RawValue` accepts any type for fields that need no check.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct RequestParams<'a> {
    #[serde(rename = "_meta")]
    meta: Option<Object<VersionMeta>>,
    #[serde(borrow)]
    name: Option<&'a RawValue>,
    #[serde(borrow)]
    uri: Option<&'a RawValue>,
    #[serde(borrow)]
    task_id: Option<&'a RawValue>,
    #[serde(borrow)]
    arguments: Option<Raw<'a>>,
}

impl RequestParams<'_> {
    /// Returns the value that `Mcp-Name` mirrors.
    fn mirrored_name(&self, method: &str) -> serde_json::Result<Option<String>> {
        let name = match method {
            "tools/call" | "prompts/get" => self.name,
            "resources/read" => self.uri,
            "tasks/get" | "tasks/update" | "tasks/cancel" => self.task_id,
            _ => None,
        };
        name.filter(|raw| raw.get().starts_with('"')).map(|raw| serde_json::from_str(raw.get())).transpose()
    }
}

#[derive(Default, Deserialize)]
struct VersionMeta {
    #[serde(rename = "io.modelcontextprotocol/protocolVersion")]
    version: Option<String>,
}

/// Returns an error message if the headers don't match the body. A body without a revision passes, for the server to
/// reject. An ambiguous body (duplicate key, invalid string) is an error, since the server might parse it differently.
pub fn header_mismatch<'a>(
    headers: &Headers,
    body: impl Into<Json<'a>>,
    params: &MirroredParams,
) -> Option<String> {
    let mismatch = compare_headers(headers, body.into(), params);
    mismatch.unwrap_or_else(|error| Some(format!("the body can't be compared with the headers: {error}")))
}

fn compare_headers(
    headers: &Headers,
    body: Json<'_>,
    params: &MirroredParams,
) -> serde_json::Result<Option<String>> {
    let MirroredRequest { method, params: request_params } = parse_object(body)?;
    let Some((method, Object(request_params))) = method.as_deref().zip(request_params) else {
        return Ok(None);
    };
    let Some(version) = request_params.meta.as_ref().and_then(|Object(meta)| meta.version.as_deref()) else {
        return Ok(None);
    };
    let name = request_params.mirrored_name(method)?;
    let mirrored = name.as_ref().filter(|_| method == "tools/call").and_then(|name| params.0.get(name));
    let arguments = request_params.arguments.map_or("", Raw::get);
    let plain =
        |header: &HeaderName, value: &str| value_mismatch(headers, header, value, |text| text == value);
    Ok(plain(&ringway_http::headers::PROTOCOL_VERSION.into(), version)
        .or_else(|| plain(&METHOD, method))
        .or_else(|| plain(&NAME, name.as_deref()?))
        .or_else(|| {
            mirrored?.iter().find_map(|(header, path)| param_mismatch(headers, header, path, arguments))
        }))
}

fn param_mismatch(
    headers: &Headers,
    header: &HeaderName,
    path: &[String],
    arguments: &str,
) -> Option<String> {
    let json = value_at(arguments.as_bytes(), path);
    if json.is_some_and(|json| json.starts_with(['[', '{'])) {
        return None;
    }

    let Ok(argument) = json.map(serde_json::from_str).transpose() else {
        return Some(format!("the body can't be compared with {header}"));
    };
    match &argument {
        None | Some(Value::Null) if headers.contains_key(header) => {
            Some(format!("{header} is set, but the body has no such argument"))
        }
        None | Some(Value::Null | Value::Array(_) | Value::Object(_)) => None,
        Some(Value::String(text)) => value_mismatch(headers, header, text, |header_text| header_text == text),
        Some(Value::Bool(value)) => value_mismatch(headers, header, value, |text| text == value.to_string()),
        // Numbers are compared by value: 42.0 equals 42.
        Some(Value::Number(number)) => value_mismatch(headers, header, number, |text| {
            text == number.to_string() || text.parse().is_ok_and(|parsed| Some(parsed) == number.as_f64())
        }),
    }
}

fn value_mismatch(
    headers: &Headers,
    header: &HeaderName,
    value: impl std::fmt::Display,
    is_same: impl Fn(&str) -> bool,
) -> Option<String> {
    let Some(header_value) = headers.get(header) else {
        return Some(format!("{header} is missing; the body has {value:.100}"));
    };
    let text =
        try_decode_header(header_value).and_then(|decoded| String::from_utf8(decoded.into_owned()).ok());

    match text {
        None => Some(format!("{header} is not encoded correctly")),
        Some(text) if is_same(&text) => None,
        Some(_) => {
            let sent = String::from_utf8_lossy(header_value.as_bytes());
            Some(format!("{header} is {sent:.100}, but the body has {value:.100}"))
        }
    }
}

/// The tool parameters that are mirrored in `Mcp-Param-*` headers, by tool name.
#[derive(Debug, Default)]
pub struct MirroredParams(BTreeMap<String, Vec<(HeaderName, Vec<String>)>>);

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ToolSchema<'a> {
    name: String,
    #[serde(borrow)]
    input_schema: Option<&'a RawValue>,
}

impl MirroredParams {
    /// Replaces the mirrored headers of a request with the values from its body.
    pub fn write_headers<'a>(&self, body: impl Into<Json<'a>>, headers: &mut Headers) {
        headers.retain(|name| !name.as_str().starts_with(PARAM_HEADER_PREFIX));
        headers.remove(NAME);
        let Ok(MirroredRequest { method: Some(method), params: Some(Object(request_params)) }) =
            parse_object(body)
        else {
            return;
        };

        headers.insert(METHOD, encode_value(&method));
        if let Some(Object(VersionMeta { version: Some(version) })) = &request_params.meta {
            headers.insert(crate::PROTOCOL_VERSION, encode_value(version));
        }

        let Ok(Some(name)) = request_params.mirrored_name(&method) else { return };
        headers.insert(NAME, encode_value(&name));
        let arguments = request_params.arguments.map_or("", Raw::get);
        for (header, path) in self.0.get(&name).filter(|_| method == "tools/call").into_iter().flatten() {
            let json = value_at(arguments.as_bytes(), path);
            if let Some(json) = json.filter(|json| *json != "null" && !json.starts_with(['[', '{'])) {
                let text = serde_json::from_str::<String>(json);
                headers.insert(header.clone(), encode_value(text.as_deref().unwrap_or(json)));
            }
        }
    }

    /// Updates the cache from a `tools/list` response.
    pub fn update(&mut self, response: &[u8]) {
        let tools = parse_at(response, &["result", "tools"]);
        let Some(BoundedVec::<_, LIST_LEN_MAX>(Some(tools))) = tools else { return };
        let mut param_count: usize = self.0.values().map(Vec::len).sum();
        for Object(ToolSchema { name, input_schema }) in tools {
            let schema = input_schema.map_or("", RawValue::get);
            let mut found = Vec::new();
            if schema.len() <= SCHEMA_LEN_MAX && schema.contains(ANNOTATION) {
                let schema = serde_json::from_str(schema).unwrap_or_default();
                find_annotations(&schema, &mut Vec::new(), &mut found);
            }
            param_count -= self.0.remove(&name).map_or(0, |params| params.len());
            if !found.is_empty() && param_count + found.len() <= PARAMS_MAX {
                param_count += found.len();
                self.0.insert(name, found);
            }
        }
    }
}

/// Collects the annotations reachable through `properties` alone, as the specification requires.
fn find_annotations(schema: &Value, path: &mut Vec<String>, found: &mut Vec<(HeaderName, Vec<String>)>) {
    let Some(properties) = schema.get("properties").and_then(Value::as_object) else { return };
    for (key, property) in properties {
        path.push(key.clone());
        let header = property.get(ANNOTATION).and_then(Value::as_str);
        let header =
            header.and_then(|name| format!("{PARAM_HEADER_PREFIX}{name}").parse::<HeaderName>().ok());
        found.extend(header.map(|header| (header, path.clone())));
        find_annotations(property, path, found);
        path.pop();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hyper::header::HeaderValue;

    fn headers(listed: &[(&'static str, &'static str)]) -> Headers {
        let header = |(name, value): &(&'static str, &'static str)| {
            (HeaderName::from_static(name), HeaderValue::from_static(value))
        };
        listed.iter().map(header).collect()
    }

    fn params() -> MirroredParams {
        let mut params = MirroredParams::default();
        params.update(
            br#"{"jsonrpc":"2.0","id":1,"result":{"tools":[{"name":"sql","inputSchema":{"properties":{
                "region":{"type":"string","x-mcp-header":"Region"},
                "at":{"properties":{"count":{"type":"integer","x-mcp-header":"Count"}}},
                "all":{"items":{"properties":{"no":{"x-mcp-header":"No"}}}}}}},{"name":"plain","inputSchema":{}}]}}"#,
        );
        params
    }

    const VERSION: (&str, &str) = ("mcp-protocol-version", "2026-07-28");
    const META: &str = r#""_meta":{"io.modelcontextprotocol/protocolVersion":"2026-07-28"}"#;

    #[test]
    fn error_names_mismatching_header() {
        let (call, list) = (("mcp-method", "tools/call"), ("mcp-method", "tools/list"));
        let sql = ("mcp-name", "sql");
        let body =
            |method: &str, params: &str| format!(r#"{{"method":"{method}","params":{{{META}{params}}}}}"#);
        let called =
            |arguments: &str| body("tools/call", &format!(r#","name":"sql","arguments":{arguments}"#));

        for (listed, body, expected) in [
            (vec![VERSION, list], body("tools/list", ""), None),
            (vec![list], body("tools/list", ""), Some("mcp-protocol-version")),
            (
                vec![("mcp-protocol-version", "2025-11-25"), list],
                body("tools/list", ""),
                Some("mcp-protocol-version"),
            ),
            (vec![VERSION], body("tools/list", ""), Some("mcp-method")),
            (vec![VERSION, ("mcp-method", "TOOLS/LIST")], body("tools/list", ""), Some("mcp-method")),
            (vec![VERSION], r#"{"method":"tools/list","params":{}}"#.to_owned(), None),
            (vec![VERSION, call], called("{}"), Some("mcp-name")),
            (vec![VERSION, call, ("mcp-name", "other")], called("{}"), Some("mcp-name")),
            (vec![VERSION, call, ("mcp-name", "=?base64?c3Fs?=")], called("{}"), None),
            (vec![VERSION, call, ("mcp-name", "=?base64?***?=")], called("{}"), Some("mcp-name")),
            (vec![VERSION, call, sql], called(r#"{"region":"eu"}"#), Some("mcp-param-region")),
            (vec![VERSION, call, sql, ("mcp-param-region", "eu")], called(r#"{"region":"eu"}"#), None),
            (
                vec![VERSION, call, sql, ("mcp-param-region", "us")],
                called(r#"{"region":"eu"}"#),
                Some("mcp-param-region"),
            ),
            (vec![VERSION, call, sql], called(r#"{"region":null}"#), None),
            (vec![VERSION, call, sql, ("mcp-param-count", "42.0")], called(r#"{"at":{"count":42}}"#), None),
            (
                vec![VERSION, call, sql, ("mcp-param-count", "41")],
                called(r#"{"at":{"count":42}}"#),
                Some("mcp-param-count"),
            ),
            (vec![VERSION, call, sql, ("mcp-param-other", "x")], called("{}"), None),
            (
                vec![VERSION, ("mcp-method", "tasks/get"), ("mcp-name", "other")],
                body("tasks/get", r#","taskId":"t""#),
                Some("mcp-name"),
            ),
        ] {
            let found = header_mismatch(&headers(&listed), body.as_bytes(), &params());
            assert_eq!(found.is_some(), expected.is_some(), "{listed:?} {body}: {found:?}");
            assert!(found.unwrap_or_default().contains(expected.unwrap_or_default()), "{listed:?}");
        }
    }

    #[test]
    fn rejects_ambiguous_body() {
        let listed = headers(&[VERSION, ("mcp-method", "tools/call"), ("mcp-name", "sql")]);
        let body = |params: &str| format!(r#"{{"method":"tools/call","params":{{{META},{params}}}}}"#);
        let deep = format!("{}{}", "[".repeat(200), "]".repeat(200));
        for params_json in [
            r#""name":"sql","name":"other""#.to_owned(),
            r#""name":"\ud800""#.to_owned(),
            r#""name":"sql","arguments":{"region":"\ud800"}"#.to_owned(),
        ] {
            let found = header_mismatch(&listed, body(&params_json).as_bytes(), &params());
            assert!(found.expect(&params_json).contains("can't be compared"), "{params_json}");
        }

        let beside_deep = body(&format!(r#""name":"sql","arguments":{{"region":"eu","x":{deep}}}"#));
        let mismatch = header_mismatch(&listed, beside_deep.as_bytes(), &params());
        assert!(mismatch.is_some_and(|why| why.contains("is missing")));
        let response = br#"{"jsonrpc":"2.0","id":1,"result":{}}"#;
        assert_eq!(header_mismatch(&listed, response, &params()), None);

        let other = br#"{"method":"notifications/x","params":{"name":7}}"#;
        assert_eq!(header_mismatch(&listed, other, &params()), None);
        let plain = headers(&[VERSION, ("mcp-method", "tools/call"), ("mcp-name", "plain")]);
        let deep = body(&format!(r#""name":"plain","arguments":{deep}"#));
        assert_eq!(header_mismatch(&plain, deep.as_bytes(), &params()), None, "no argument is mirrored");
    }

    #[test]
    fn relisted_params_count_once_toward_limit() {
        let property = |n: usize| format!(r#""p{n}":{{"x-mcp-header":"P{n}"}}"#);
        let properties = (0..PARAMS_MAX).map(property).collect::<Vec<_>>().join(",");
        let listed = format!(
            r#"{{"result":{{"tools":[{{"name":"sql","inputSchema":{{"properties":{{{properties}}}}}}}]}}}}"#
        );
        let mut params = MirroredParams::default();
        for _ in 0..3 {
            params.update(listed.as_bytes());
            assert_eq!(params.0["sql"].len(), PARAMS_MAX);
        }
    }

    #[test]
    fn drops_params_that_are_no_longer_annotated() {
        let mut params = params();
        assert_eq!(params.0["sql"].len(), 2, "{params:?}");
        params.update(br#"{"result":{"tools":[{"name":"sql","inputSchema":{"properties":{}}}]}}"#);
        assert!(params.0.is_empty());
    }
}
