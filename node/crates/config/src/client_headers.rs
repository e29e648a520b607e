//! Decides which of a client's headers an MCP server gets. Any header that is not listed may hold a credential.

use super::{AffinityKey, Auth, Route};
use hyper::header::{AUTHORIZATION, COOKIE, HeaderValue};
use ringway_http::forwarded::{FORWARDED_PREFIX, PROXY_HEADERS};
use ringway_http::headers::{CALLER_VALUES, FieldName, Headers};

/// How every one of Ringway's API keys begins.
pub const API_KEY_PREFIX: &str = "rwkey1.";

const COMMON: [&str; 5] = ["accept-language", "traceparent", "tracestate", "user-agent", "via"];
/// The headers of HTTP and MCP that a merged route writes anew for each member.
const OF_TRANSPORT: [&str; 9] = [
    "accept",
    "accept-encoding",
    "content-encoding",
    "content-length",
    "content-type",
    "expect",
    "host",
    "last-event-id",
    "origin",
];

/// Returns whether every server gets this header, also as the member of a merged route.
pub fn is_common_header(name: &FieldName) -> bool {
    COMMON.contains(&name.as_str())
        || PROXY_HEADERS.contains(name)
        || name.as_str() == FORWARDED_PREFIX.as_str()
}

/// Returns whether a header's value holds one of Ringway's API keys, which no server may get.
#[inline]
pub fn has_api_key(value: &[u8]) -> bool {
    value.split(|byte| *byte == b' ').take(3).any(|word| word.starts_with(API_KEY_PREFIX.as_bytes()))
}

impl Route {
    /// Removes the headers that this route's HTTP servers don't get, once the request has its caller's values.
    /// `Authorization` stays until the last step, because nodes read it too.
    #[inline]
    pub fn withhold_headers(&self, headers: &mut Headers) {
        if let Some(auth) = &self.auth
            && self.speaks_mcp()
            && self.upstreams.first().is_some_and(|upstream| upstream.server().is_some())
        {
            self.retain_listed(auth, headers);
        }
    }

    fn retain_listed(&self, auth: &Auth, headers: &mut Headers) {
        let affinity_cookie = match &self.key {
            Some(AffinityKey::Cookie(name)) => find_cookie(headers, name),
            _ => None,
        };
        headers.retain(|field| {
            let name = field.as_str();
            ["mcp-", "ringway-"].iter().any(|start| name.starts_with(start))
                || OF_TRANSPORT.contains(&name)
                || [AUTHORIZATION.as_str(), CALLER_VALUES.as_str()].contains(&name)
                || is_common_header(field)
                || matches!(auth, Auth::Header(caller) if field == caller)
                || matches!(&self.key, Some(AffinityKey::Header(key)) if field == key)
        });
        if let Some(cookie) = affinity_cookie {
            headers.insert(COOKIE, cookie);
        }
    }
}

fn find_cookie(headers: &Headers, name: &str) -> Option<HeaderValue> {
    let lines = headers.iter().filter(|(field, _)| field.as_str() == COOKIE);
    let mut pairs =
        lines.flat_map(|(_, line)| line.as_bytes().split(|byte| *byte == b';')).map(<[u8]>::trim_ascii);
    let pair =
        pairs.find(|pair| pair.strip_prefix(name.as_bytes()).is_some_and(|rest| rest.starts_with(b"=")))?;
    HeaderValue::from_bytes(pair).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Flags, load};
    use hyper::header::HeaderName;

    #[test]
    fn server_of_a_route_with_auth_gets_only_listed_headers() {
        let sent = [
            ("cookie", "login=1; cart=2"),
            ("mcp-name", "a"),
            ("x-auth-request-access-token", "t"),
            ("x-user", "ann"),
        ];
        for (settings, expected) in [
            ("", "login=1; cart=2|a|t|ann"),
            ("auth.header = 'X-User'", "a|ann"),
            ("auth.header = 'X-User'\nprotocol = 'mcp'\naffinity.cookie = 'cart'", "a|ann|cart=2"),
            ("auth.header = 'X-User'\nprotocol = 'http'", "login=1; cart=2|a|t|ann"),
        ] {
            let text = format!("[[route]]\npath = '/a'\nupstream = 'http://server/a'\n{settings}");
            let config = load(Some(("node.toml".as_ref(), &text)), Flags::default()).expect(settings);
            let mut headers = Headers::new();
            for (name, value) in sent {
                headers.insert(HeaderName::from_static(name), HeaderValue::from_static(value));
            }
            config.routes[0].withhold_headers(&mut headers);
            let values =
                Vec::from_iter(headers.iter().map(|(_, value)| String::from_utf8_lossy(value.as_bytes())));
            assert_eq!(values.join("|"), expected, "{settings}");
        }
    }

    #[test]
    fn key_is_found_with_or_without_a_scheme() {
        assert!(
            ["rwkey1.a", "Bearer rwkey1.a", "bearer  rwkey1.a"]
                .iter()
                .all(|value| has_api_key(value.as_bytes()))
        );
        assert!(!has_api_key(b"Bearer other"));
    }
}
