//! Fuzz target for header parsers. Each line of the input is a header value, and every parser gets all of them.

use hyper::header::{self, HeaderName, HeaderValue};
use hyper::{Method, Uri, Version};
use ringway_gateway::front::AllowedHosts;
use ringway_gateway::front::request::{origin, upgrade};
use ringway_http::cookies::{self, Cookies};
use ringway_http::forwarded;
use ringway_http::headers::AsFieldValue;
use ringway_http::headers::Headers;
use ringway_http::request::Request;
use ringway_http::via::Via;
use ringway_metrics::MetricsFormat;
use ringway_traces::trace_id;
use ringway_upstream::request::strip_hop_by_hop;
use std::net::{IpAddr, Ipv4Addr};

pub(super) const TOKENS: &[&str] = &[
    "\n",
    ",",
    ";",
    "=",
    "\"",
    " ",
    ".",
    "@",
    "[",
    "]",
    "0",
    "10.0.0.1, ",
    "[::1]:8080",
    "localhost",
    "http://",
    "sid=1; ",
    "; Path=/",
    "; Max-Age=9",
    "; Expires=Fri, 31 Dec 9999 23:59:59 GMT",
    "; Domain=a.test",
    "; Secure",
    "x-listed,",
    ";q=0.5",
];

/// hyper's limit on the number of headers in an HTTP/1 message.
const LINES_MAX: usize = 100;
const PEER: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

pub fn headers(input: &[u8]) {
    let lines = input.split(|byte| *byte == b'\n').take(LINES_MAX);
    let values: Vec<_> = lines.filter_map(|line| HeaderValue::from_bytes(line).ok()).collect();
    let Some(first) = values.first() else { return };
    let text = String::from_utf8_lossy(input).to_ascii_lowercase();
    check_cookies(&values);
    check_proxy_headers(&values, &text);
    check_hop_by_hop(&values, &text);
    if let Ok(first) = first.to_str() {
        check_host_and_origin(first);
    }

    if let Some(trace) = trace_id(&headers_named("traceparent", &values)) {
        assert!(values.len() == 1 && first.as_bytes()[3..35] == *trace.as_bytes() && trace != "0".repeat(32));
    }
    let format = MetricsFormat::negotiate(&headers_named("accept", &values));
    assert!(format == MetricsFormat::Plain || text.contains("application/openmetrics-text"));
}

fn headers_named(name: &'static str, values: &[HeaderValue]) -> Headers {
    values.iter().map(|value| (HeaderName::from_static(name), value.clone())).collect()
}

fn check_cookies(values: &[HeaderValue]) {
    let mut jar = Cookies::default();
    jar.update(&headers_named("set-cookie", values), 0);
    let lines = jar.to_lines();
    assert!(lines.len() <= 50 && lines.concat().len() <= 20 * 1024, "a record stays small");
    assert_eq!(Cookies::from_lines(&lines).to_lines(), lines);

    let none = Headers::new();
    let mut request = none.clone_to_extend();
    jar.add_to_request(&mut request);
    assert_eq!(request.get("cookie").is_none(), jar.is_empty(), "the cookies make a valid header");
    if let Some(others) = jar.without_overridden(values[0].as_field_value()) {
        assert_eq!(jar.without_overridden(others.as_field_value()), Some(others));
    }
    assert!(
        cookies::sent_value(&headers_named("cookie", values), "sid")
            .is_none_or(|value| !value.contains(&b';'))
    );

    let mut request = headers_named("cookie", values);
    let others = |request: &Headers| {
        let others = cookies::sent(request).filter(|cookie| cookie.name != b"sid");
        others.map(|cookie| cookie.text.to_vec()).collect::<Vec<_>>()
    };
    let before = others(&request);
    cookies::retain_sent(&mut request, |cookie| cookie.name != b"sid");
    assert_eq!((cookies::sent_value(&request, "sid"), others(&request)), (None, before));
    assert_ne!(cookies::issued_value(&headers_named("set-cookie", values), "sid").as_deref(), Some(""));
}

fn check_proxy_headers(values: &[HeaderValue], text: &str) {
    let mut headers = headers_named("x-forwarded-for", values);
    let outermost = forwarded::client_address(&headers, PEER, |_| true);
    assert!(outermost == PEER || outermost.is_ipv6() || text.contains(&outermost.to_string()));

    // A proxy appends the client's address to whatever the client has sent.
    let appended = HeaderValue::from_bytes(&[values[0].as_bytes(), b", 192.0.2.1"].concat());
    headers.append(HeaderName::from_static("x-forwarded-for"), appended.expect("a value"));
    let client =
        |headers: &Headers| forwarded::client_address(headers, PEER, |address| address == PEER).to_string();
    assert_eq!(client(&headers), "192.0.2.1", "a client can't hide its address");
    forwarded::set_headers(&mut headers, &Uri::default(), false, PEER);
    assert_eq!(client(&headers), "192.0.2.1", "the server learns the same address");

    let headers = headers_named("x-forwarded-host", values);
    assert!(forwarded::client_host(&headers).is_none_or(|host| !host.is_empty() && !host.contains(',')));
    let is_https = forwarded::is_https(&headers_named("x-forwarded-proto", values));
    assert!(!is_https || text.contains("https") || text.contains("wss"));

    let (via, mut headers) = (Via::new("0a"), headers_named("via", values));
    assert!(!via.is_loop(&headers) || text.contains("ringway-0a"));
    via.add(&mut headers, Version::HTTP_11);
    assert!(via.is_loop(&headers), "a loop is detected");

    let mut headers = headers_named("cdn-loop", values);
    assert!(!via.is_loop(&headers) || text.contains("ringway-0a"));
    via.add_cdn_loop(&mut headers);
    assert!(via.is_loop(&headers), "a loop is detected without Via");
}

fn check_hop_by_hop(values: &[HeaderValue], text: &str) {
    let mut headers = headers_named("connection", values);
    headers.append(header::UPGRADE, values[values.len() - 1].clone());
    if let Some(protocol) = upgrade::requested_protocol(Version::HTTP_11, &headers) {
        assert!(text.contains("upgrade") && !protocol.as_bytes().trim_ascii().eq_ignore_ascii_case(b"h2c"));
    }
    headers.append(HeaderName::from_static("x-listed"), HeaderValue::from_static("1"));
    strip_hop_by_hop(&mut headers);
    assert!(
        headers.names().all(|name| name == "x-listed") && (headers.len() == 1 || text.contains("x-listed"))
    );
}

/// Checks that no subdomain prefix lets a foreign site pass the Host or Origin check.
fn check_host_and_origin(text: &str) {
    let request = |name, value: String| {
        Request::for_test(Method::GET, "/", headers_named(name, &[value.parse().expect("a value")]))
    };
    let hosts = AllowedHosts::new((PEER, 8080).into(), vec!["a.test".to_owned()]);
    let by_host = hosts.allows_request(&request("host", format!("{text}.other.test:8080")), PEER, false);
    let by_origin = origin::is_allowed(&request("origin", format!("http://{text}.other.test")), &[], false);
    // Browsers allow none of these in a domain.
    assert!(!(by_host || by_origin) || text.contains(['/', '?', '#', ':', '[']), "{text}");
}
