//! Validates `Origin` against DNS rebinding (MCP, transports: "Servers MUST validate the `Origin` header"), and adds
//! CORS headers for allowed origins.

use hyper::StatusCode;
use hyper::header::{self, HeaderName, HeaderValue};
use ringway_config::is_loopback_url;
use ringway_http::body::full;
use ringway_http::headers::{Headers, name};
use ringway_http::request::Request;
use ringway_http::response::Response;

/// Response headers that a page may read besides those that CORS always exposes.
const EXPOSED_HEADERS: HeaderValue = HeaderValue::from_static(
    "mcp-session-id, mcp-protocol-version, last-event-id, www-authenticate, retry-after, ringway-node, ringway-hops",
);
/// Sent by Chromium when a public page calls a private address (Private Network Access).
const REQUEST_PRIVATE_NETWORK: HeaderName = HeaderName::from_static("access-control-request-private-network");
const ALLOW_PRIVATE_NETWORK: HeaderName = HeaderName::from_static("access-control-allow-private-network");
/// Two hours, the longest that Chromium caches a preflight.
const PREFLIGHT_MAX_AGE: HeaderValue = HeaderValue::from_static("7200");

/// Returns whether the request has no `Origin`, or a loopback or configured one. Over TLS a page of the same host is
/// allowed too. Without TLS, `Host` proves nothing: in a rebinding attack it names the attacker, like the origin.
pub fn is_allowed(request: &Request, allowed: &[String], is_tls: bool) -> bool {
    let mut origins = request.headers.get_all(name::ORIGIN);
    origins.all(|origin| {
        origin.to_str().is_ok_and(|origin| {
            is_loopback_url(origin)
                || allowed.iter().any(|listed| listed == origin)
                || (is_tls
                    && origin
                        .strip_prefix("https://")
                        .is_some_and(|origin_host| is_sent_to(request, origin_host)))
        })
    })
}

/// Returns whether the request was sent to `origin_host`.
fn is_sent_to(request: &Request, origin_host: &str) -> bool {
    let host = request.headers.get(name::HOST).and_then(|host| host.to_str().ok());
    let host = request.uri.authority().map(|authority| authority.as_str()).or(host); // HTTP/2 has no Host
    host.is_some_and(|host| host.eq_ignore_ascii_case(origin_host))
}

/// Returns the response to a CORS preflight, or `None` for other requests.
pub(in crate::front) fn preflight(headers: &Headers, methods: &'static str) -> Option<Response> {
    headers.get(name::ORIGIN)?;
    headers.get(header::ACCESS_CONTROL_REQUEST_METHOD)?;
    let mut response = Response::new(full(""));
    *response.status_mut() = StatusCode::NO_CONTENT;
    let cors = response.headers_mut();
    cors.insert(header::ACCESS_CONTROL_ALLOW_METHODS, HeaderValue::from_static(methods));

    // MCP servers choose header names (`Mcp-Param-*`), so every requested header is allowed.
    if let Some(requested) = headers.get(header::ACCESS_CONTROL_REQUEST_HEADERS) {
        cors.insert(header::ACCESS_CONTROL_ALLOW_HEADERS, requested);
    }
    cors.insert(header::ACCESS_CONTROL_MAX_AGE, PREFLIGHT_MAX_AGE);

    // An allowed page of a public site may also call a node in a private network.
    if headers.contains_key(REQUEST_PRIVATE_NETWORK) {
        cors.insert(ALLOW_PRIVATE_NETWORK, HeaderValue::from_static("true"));
    }
    Some(response)
}

/// Adds CORS headers that let `origin` read the response, replacing the upstream's own.
pub(in crate::front) fn add_cors_headers(response: &mut Response, origin: HeaderValue) {
    let cors = response.headers_mut();
    cors.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
    cors.remove(header::ACCESS_CONTROL_ALLOW_CREDENTIALS);
    cors.insert(header::ACCESS_CONTROL_EXPOSE_HEADERS, EXPOSED_HEADERS);
    cors.append(header::VARY, HeaderValue::from_static("origin"));
}

#[cfg(test)]
mod tests {
    use super::*;
    use hyper::{Method, Uri};

    #[test]
    fn allows_only_loopback_and_configured_origins() {
        let allowed = ["https://app.example".to_owned()];
        for (origin, expected) in [
            ("http://localhost", true),
            ("http://localhost:6274", true),
            ("http://LOCALHOST:6274", true),
            ("http://127.0.0.1:3000", true),
            ("http://[::1]:3000", true),
            ("https://app.example", true),
            ("https://app.example.evil", false),
            ("http://localhost.evil.example", false),
            ("http://evil.example", false),
            ("null", false),
            ("", false),
        ] {
            assert_eq!(is_allowed(&request(origin, "x"), &allowed, false), expected, "{origin}");
        }
        assert!(is_allowed(&Request { headers: Headers::new(), ..request("", "") }, &allowed, false));
    }

    #[test]
    fn allows_same_host_origin_over_tls() {
        for (origin, host, expected) in [
            ("https://mcp.example", "mcp.example", true),
            ("https://mcp.example:8443", "MCP.example:8443", true),
            ("http://mcp.example", "mcp.example", false),
            ("https://mcp.example:8443", "mcp.example", false),
            ("https://evil.example", "mcp.example", false),
        ] {
            let request = request(origin, host);
            assert_eq!(is_allowed(&request, &[], true), expected, "{origin} at {host}");
            assert!(!is_allowed(&request, &[], false), "without TLS a name proves nothing");
        }
        let mut http_2 = request("https://mcp.example", "");
        http_2.uri = Uri::from_static("https://mcp.example/mcp");
        assert!(is_allowed(&http_2, &[], true));
    }

    #[test]
    fn preflight_allows_private_network_access() {
        let mut headers = Headers::from_iter([
            (header::ORIGIN, HeaderValue::from_static("http://localhost")),
            (header::ACCESS_CONTROL_REQUEST_METHOD, HeaderValue::from_static("POST")),
        ]);
        let cors = |headers: &Headers| {
            preflight(headers, "GET").expect("a preflight").headers().get_owned(ALLOW_PRIVATE_NETWORK)
        };
        assert_eq!(cors(&headers), None);
        headers.insert(REQUEST_PRIVATE_NETWORK, HeaderValue::from_static("true"));
        assert_eq!(cors(&headers).expect("an answer"), "true");
    }

    fn request(origin: &str, host: &str) -> Request {
        let headers = [(header::ORIGIN, origin), (header::HOST, host)];
        let headers = headers.map(|(name, value)| (name, HeaderValue::from_str(value).expect("plain text")));
        Request::for_test(Method::POST, "/mcp", headers.into_iter().collect())
    }
}
