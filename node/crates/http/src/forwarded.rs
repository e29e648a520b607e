//! `X-Forwarded-*` headers: the client's address, and the host and scheme that it called. They can be trusted here,
//! since [`Auth::cleanse`](ringway_auth::Auth::strip_proxy_headers) removes them unless they come from a trusted proxy.

use super::headers::{FORWARDED_HOST, FORWARDED_PROTO, Headers};
use hyper::Uri;
use hyper::header::{self, HeaderName, HeaderValue};
use std::fmt::Write;
use std::net::{IpAddr, SocketAddr};

const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
const REAL_IP: HeaderName = HeaderName::from_static("x-real-ip");
const PROXY_HEADERS: [HeaderName; 5] =
    [FORWARDED_FOR, header::FORWARDED, REAL_IP, FORWARDED_HOST, FORWARDED_PROTO];

/// Whether only a trusted proxy may set this header.
pub fn is_proxy_header(name: &HeaderName) -> bool {
    matches!(name.as_str().len(), 9 | 15 | 16 | 17) && PROXY_HEADERS.contains(name)
}

/// Returns the host that the client called, if a proxy reported it.
pub fn client_host(headers: &Headers) -> Option<&str> {
    first_value(headers, &FORWARDED_HOST)
}

/// Returns whether the client called a proxy over TLS. Some proxies report `wss` for a WebSocket.
pub fn is_https(headers: &Headers) -> bool {
    let scheme = first_value(headers, &FORWARDED_PROTO);
    scheme.is_some_and(|scheme| ["https", "wss"].iter().any(|one| scheme.eq_ignore_ascii_case(one)))
}

/// Returns the first entry of a list header, which comes from the proxy closest to the client.
fn first_value<'a>(headers: &'a Headers, name: &HeaderName) -> Option<&'a str> {
    let value = headers.get(name)?.to_str().ok()?.split(',').next()?.trim();
    (!value.is_empty()).then_some(value)
}

/// Sets the `X-Forwarded-*` headers and removes `Host`, which is set per upstream.
pub fn set_headers(headers: &mut Headers, uri: &Uri, is_tls: bool, peer: IpAddr) {
    let mut proxy_host = None;
    let mut proxy_scheme = None;
    let mut path = String::with_capacity(40);
    // Most clients connect without a proxy.
    if headers.names().any(is_proxy_header) {
        proxy_host = client_host(headers).and_then(|host| HeaderValue::from_str(host).ok());
        // A proxy may have terminated TLS.
        let scheme = first_value(headers, &FORWARDED_PROTO).filter(|_| !is_tls);
        proxy_scheme = scheme.and_then(|scheme| HeaderValue::from_str(scheme).ok());
        for proxies in headers.get_all(FORWARDED_FOR).map(ascii_suffix) {
            path.push_str(proxies);
            path.push_str(", ");
        }
        headers.retain(|name| ![FORWARDED_HOST, FORWARDED_PROTO, FORWARDED_FOR].contains(name));
    }
    let own = headers.remove(header::HOST);
    let authority = || uri.authority().and_then(|authority| authority.as_str().parse().ok()); // HTTP/2
    if let Some(host) = proxy_host.or(own).or_else(authority) {
        headers.append(FORWARDED_HOST, host);
    }
    let scheme = HeaderValue::from_static(if is_tls { "https" } else { "http" });
    headers.append(FORWARDED_PROTO, proxy_scheme.unwrap_or(scheme));
    write_address(peer, &mut path);
    headers.append(FORWARDED_FOR, HeaderValue::from_str(&path).expect("headers and an address are text"));
}

/// Formats an address. Avoids `fmt` for IPv4, which would cost a tenth of a call's total time.
fn write_address(address: IpAddr, text: &mut String) {
    match address.to_canonical() {
        IpAddr::V4(address) => {
            let mut number = itoa::Buffer::new();
            for (place, octet) in address.octets().into_iter().enumerate() {
                if place > 0 {
                    text.push('.');
                }
                text.push_str(number.format(octet));
            }
        }
        IpAddr::V6(address) => write!(text, "{address}").expect("writing to memory can't fail"),
    }
}

/// Returns the client's address after [`set_headers`]: the last entry that is not a trusted proxy. Earlier entries may
/// be forged.
pub fn client_address(headers: &Headers, peer: IpAddr, is_proxy: impl Fn(IpAddr) -> bool) -> IpAddr {
    let lines = headers.get_all(FORWARDED_FOR).map(ascii_suffix);
    let mut client_address = peer;
    for value in lines.rev().flat_map(|line| line.rsplit(',')) {
        let Some(address) = parse_address(value.trim()) else { break };
        client_address = address;
        if !is_proxy(address) {
            break;
        }
    }
    client_address
}

/// Returns the entries after the last non-ASCII one. A proxy appends to the client's line, so skipping the whole line
/// would let the client hide its address.
fn ascii_suffix(line: &HeaderValue) -> &str {
    let line = line.as_bytes();
    let end = match line.iter().rposition(|byte| !byte.is_ascii()) {
        Some(at) => line[at..].splitn(2, |byte| *byte == b',').nth(1).unwrap_or(b"unknown").trim_ascii(),
        None => line,
    };
    std::str::from_utf8(end).unwrap_or_default()
}

/// Parses an IP address with an optional port, which some proxies add.
fn parse_address(value: &str) -> Option<IpAddr> {
    let bare = value.trim_start_matches('[').trim_end_matches(']');
    bare.parse().ok().or_else(|| value.parse::<SocketAddr>().ok().map(|address| address.ip()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(listed: &[(HeaderName, &str)]) -> Headers {
        let listed = listed.iter().map(|(name, value)| (name.clone(), value.parse().expect("plain text")));
        listed.collect()
    }

    fn forwarded_values(listed: &[(HeaderName, &str)], is_tls: bool) -> [String; 3] {
        let mut headers = headers(listed);
        set_headers(&mut headers, &Uri::from_static("/x"), is_tls, [10, 0, 0, 1].into());
        [FORWARDED_HOST, FORWARDED_PROTO, FORWARDED_FOR]
            .map(|name| headers.get(name).expect("it is set").to_str().expect("text").to_owned())
    }

    #[test]
    fn sets_forwarded_host_scheme_and_address() {
        let direct = [(header::HOST, "gw")];
        assert_eq!(forwarded_values(&direct, false), ["gw", "http", "10.0.0.1"]);
        assert_eq!(forwarded_values(&direct, true), ["gw", "https", "10.0.0.1"]);
        let proxied = [
            (header::HOST, "10.0.0.2"),
            (FORWARDED_HOST, "gw.example, inner"),
            (FORWARDED_PROTO, "https, http"),
            (FORWARDED_FOR, "1.2.3.4"),
            (FORWARDED_FOR, "10.0.0.9"),
        ];
        assert_eq!(forwarded_values(&proxied, false), ["gw.example", "https", "1.2.3.4, 10.0.0.9, 10.0.0.1"]);
    }

    #[test]
    fn write_address_matches_display() {
        for address in ["0.0.0.0", "127.0.0.1", "10.20.255.9", "2001:db8::1", "::1"] {
            let mut text = String::new();
            let parsed = address.parse().expect("an address");
            write_address(parsed, &mut text);
            assert_eq!(text, address);
        }
    }

    #[test]
    fn client_is_last_address_that_is_not_a_proxy() {
        let is_proxy = |address: IpAddr| address.to_string().starts_with("10.");
        for (value, expected) in [
            ("10.0.0.1", "10.0.0.1"),
            ("1.2.3.4, 10.0.0.1", "1.2.3.4"),
            ("6.6.6.6, 1.2.3.4, 10.0.0.2, 10.0.0.1", "1.2.3.4"),
            ("1.2.3.4:5678, 10.0.0.1", "1.2.3.4"),
            ("[2001:db8::1]:5678, 10.0.0.1", "2001:db8::1"),
            ("[2001:db8::1], 10.0.0.1", "2001:db8::1"),
            ("6.6.6.6, unknown, 10.0.0.2, 10.0.0.1", "10.0.0.2"),
        ] {
            let headers = headers(&[(FORWARDED_FOR, value)]);
            assert_eq!(
                client_address(&headers, [10, 0, 0, 1].into(), is_proxy).to_string(),
                expected,
                "{value}"
            );
        }
    }

    #[test]
    fn recognizes_all_proxy_headers() {
        assert!(PROXY_HEADERS.iter().all(is_proxy_header));
        assert!(!is_proxy_header(&header::HOST) && !is_proxy_header(&header::ACCEPT_ENCODING));
    }
}
