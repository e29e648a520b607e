//! On routes with tool rules, rejects requests that a server could parse as a different call than the rules do.

use hyper::header::HeaderName;
use ringway_http::headers::{Headers, name};
use ringway_mcp::{self as mcp, CallKind, RequestIntent, modern};
use std::fmt;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::front) enum Ambiguity {
    Encoding,
    Method,
    Name,
    Header,
    Misplaced,
}

impl Ambiguity {
    /// Returns the JSON-RPC error code.
    pub(in crate::front) fn code(self) -> i64 {
        if self == Self::Header { mcp::HEADER_MISMATCH } else { mcp::INVALID_REQUEST }
    }
}

impl fmt::Display for Ambiguity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Encoding => "the body must be uncompressed UTF-8",
            Self::Method => "\"method\", \"params\" and \"tools/call\" must be spelled exactly like that",
            Self::Name => "params must name the tool once, as a string under the key \"name\"",
            Self::Header => "Mcp-Method or Mcp-Name does not match the body",
            Self::Misplaced => "MCP messages must be sent by POST to the route's path",
        })
    }
}

/// Checks that a request is unambiguous. `is_message` is false if it carries no MCP message: GET, DELETE, and the steps
/// of a server's own login.
pub(super) fn reject_ambiguous(
    headers: &Headers,
    body: &[u8],
    intent: &RequestIntent,
    is_message: bool,
) -> Result<(), Ambiguity> {
    if !body.is_empty() && !is_plain_text(headers) {
        return Err(Ambiguity::Encoding);
    }
    if !is_message && !mcp::is_login_body(body) {
        return Err(Ambiguity::Misplaced);
    }
    if intent.has_ambiguous_method {
        return Err(Ambiguity::Method);
    }

    let mut tools = intent.calls.iter().filter(|called| called.kind == CallKind::Tool).peekable();
    let values = |name: HeaderName| headers.get_all(name).map(modern::decode_header);
    let is_unchecked = values(modern::METHOD).any(|method| match &*method {
        b"tools/call" => tools.peek().is_none(),
        b"tools/list" => !intent.lists_tools,
        _ => false,
    });
    if is_message && is_unchecked {
        return Err(Ambiguity::Header);
    }

    for tool in tools {
        if tool.is_ambiguous {
            return Err(Ambiguity::Name);
        }
        if values(modern::NAME).any(|name| name != tool.name.as_bytes()) {
            return Err(Ambiguity::Header);
        }
    }
    Ok(())
}

/// Returns whether encoding and charset are plain. Otherwise a server could decode different keys or names, as Express
/// does for `charset=utf-7`.
fn is_plain_text(headers: &Headers) -> bool {
    // Java's HTTP clients declare ISO-8859-1 by default.
    const PLAIN: [&str; 5] = ["identity", "utf-8", "utf8", "us-ascii", "iso-8859-1"];
    let is_plain =
        |name: &str| PLAIN.iter().any(|plain| name.trim_matches([' ', '"']).eq_ignore_ascii_case(plain));
    let has_plain_charset = |media_type: &str| {
        let mut parameters = media_type.split(';').filter_map(|parameter| parameter.split_once('='));
        parameters.all(|(key, value)| !key.trim().eq_ignore_ascii_case("charset") || is_plain(value))
    };
    headers.get_all("content-encoding").all(|value| value.to_str().is_ok_and(is_plain))
        && headers.get_all(name::CONTENT_TYPE).all(|value| value.to_str().is_ok_and(has_plain_charset))
}

#[cfg(test)]
mod tests {
    use super::*;
    use hyper::header::HeaderValue;

    const CALL: &str = r#"{"jsonrpc":"2.0","id":1,"method":"tools/call","params":{"name":"a"}}"#;
    const PING: &str = r#"{"jsonrpc":"2.0","id":1,"method":"ping"}"#;

    #[test]
    fn headers_must_agree_with_body() {
        for (body, name, value, expected) in [
            (CALL, "mcp-name", "a", Ok(())),
            (CALL, "mcp-name", "=?base64?YQ==?=", Ok(())),
            (CALL, "mcp-name", "b", Err(Ambiguity::Header)),
            (CALL, "mcp-method", "tools/call", Ok(())),
            (PING, "mcp-method", "tools/call", Err(Ambiguity::Header)),
            (PING, "mcp-method", "tools/list", Err(Ambiguity::Header)),
            (CALL, "content-type", "application/json; charset=\"UTF-8\"", Ok(())),
            (CALL, "content-type", "application/json; Charset=utf-7", Err(Ambiguity::Encoding)),
            (CALL, "content-encoding", "br", Err(Ambiguity::Encoding)),
        ] {
            let headers =
                Headers::from_iter([(HeaderName::from_static(name), HeaderValue::from_static(value))]);
            let (_, intent) = mcp::read_calls(body.as_bytes(), false).expect("JSON-RPC");
            let rejection = reject_ambiguous(&headers, body.as_bytes(), &intent, true);
            assert_eq!(rejection, expected, "{name}: {value}");
        }
    }
}
