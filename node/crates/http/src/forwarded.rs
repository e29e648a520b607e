//! `X-Forwarded-*` headers: the client's address, and the host and scheme that it called. They can be trusted here,
//! since the node's `Authenticator` removes them unless they come from a trusted proxy.

use super::headers::{FORWARDED_HOST, FORWARDED_PROTO, FieldValue, Headers, KnownName, NameSet, name};
use arrayvec::ArrayString;
use hyper::Uri;
use smallvec::SmallVec;
use std::fmt::Write;
use std::net::{IpAddr, SocketAddr};

const FORWARDED_FOR: KnownName = KnownName::new("x-forwarded-for");
/// Not among [`PROXY_HEADERS`], because a plain HTTP service decides for itself whether to trust it.
pub const FORWARDED_PREFIX: KnownName = KnownName::new("x-forwarded-prefix");
/// The headers that only a trusted proxy may set.
pub const PROXY_HEADERS: NameSet =
    NameSet::new(&["x-forwarded-for", "forwarded", "x-real-ip", "x-forwarded-host", "x-forwarded-proto"]);

/// The length of the longest IPv6 address.
const ADDRESS_LEN_MAX: usize = 45;

/// Returns the host that the client called, if a proxy reported it.
pub fn client_host(headers: &Headers) -> Option<&str> {
    first_value(headers, FORWARDED_HOST)
}

/// Returns the path that a proxy has stripped, without a trailing slash. Empty unless it is safe in a URL.
pub fn stripped_prefix(headers: &Headers) -> &str {
    let prefix = first_value(headers, FORWARDED_PREFIX).unwrap_or_default().trim_end_matches('/');
    let is_plain = prefix.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"/-._~%@:+=".contains(&byte));
    if is_plain && prefix.starts_with('/') && !prefix.starts_with("//") { prefix } else { "" }
}

/// Returns whether the client called a proxy over TLS. Some proxies report `wss` for a WebSocket.
pub fn is_https(headers: &Headers) -> bool {
    let scheme = first_value(headers, FORWARDED_PROTO);
    scheme.is_some_and(|scheme| ["https", "wss"].iter().any(|secure| scheme.eq_ignore_ascii_case(secure)))
}

/// Returns the first entry of a list header, which comes from the proxy closest to the client.
fn first_value(headers: &Headers, name: KnownName) -> Option<&str> {
    let value = headers.get(name)?.to_str().ok()?.split(',').next()?.trim();
    (!value.is_empty()).then_some(value)
}

/// Sets the `X-Forwarded-*` headers. The target's authority becomes `Host` (RFC 9112, 3.2.2; RFC 9113, 8.3.1).
pub fn set_headers(headers: &mut Headers, uri: &Uri, is_https: bool, peer: IpAddr) {
    let mut proxy_host = None;
    let mut proxy_scheme = None;
    let mut chain = String::new();
    // Most clients connect without a proxy.
    if headers.contains_any(&PROXY_HEADERS) {
        proxy_host = client_host(headers).map(str::to_owned);
        // A proxy may have terminated TLS.
        proxy_scheme = first_value(headers, FORWARDED_PROTO).filter(|_| !is_https).map(str::to_owned);
        chain = headers.get_all(FORWARDED_FOR).flat_map(|line| [ascii_suffix(line), ", "]).collect();
        for name in [FORWARDED_HOST, FORWARDED_PROTO, FORWARDED_FOR] {
            headers.remove(name);
        }
    }

    // Every part below is from a header value, an authority or an address, and so is valid.
    if let Some(authority) = uri.authority() {
        let without_user = authority.as_str().rsplit('@').next().unwrap_or_default();
        headers.insert(name::HOST, FieldValue::from_valid(without_user.as_bytes()));
    }
    let own_host = || headers.get(name::HOST).map(FieldValue::as_bytes);
    let host = proxy_host.as_ref().map(String::as_bytes).or_else(own_host);
    let host = host.map(SmallVec::<u8, 64>::from);
    if let Some(host) = host {
        headers.append(FORWARDED_HOST, FieldValue::from_valid(&host));
    }

    let scheme = proxy_scheme.as_deref().unwrap_or(if is_https { "https" } else { "http" });
    headers.append(FORWARDED_PROTO, FieldValue::from_valid(scheme.as_bytes()));
    let address = format_address(peer);
    let chain = if chain.is_empty() { address.as_str() } else { &(chain + &address) };
    headers.append(FORWARDED_FOR, FieldValue::from_valid(chain.as_bytes()));
}

/// Formats an address. Avoids the slow `fmt` for IPv4.
fn format_address(address: IpAddr) -> ArrayString<ADDRESS_LEN_MAX> {
    let mut text = ArrayString::new();
    match address.to_canonical() {
        IpAddr::V4(address) => {
            for (index, octet) in address.octets().into_iter().enumerate() {
                if index > 0 {
                    text.push('.');
                }
                for unit in [100, 10, 1] {
                    if octet >= unit || unit == 1 {
                        text.push(char::from(b'0' + octet / unit % 10));
                    }
                }
            }
        }
        IpAddr::V6(address) => write!(text, "{address}").expect("every address fits"),
    }
    text
}

/// Returns the client's address after [`set_headers`]: the last entry that is not a trusted proxy. Earlier entries may
/// be forged.
pub fn client_address(headers: &Headers, peer: IpAddr, is_proxy: impl Fn(IpAddr) -> bool) -> IpAddr {
    if !headers.contains_any(&PROXY_HEADERS) {
        return peer;
    }
    let lines: Vec<_> = headers.get_all(FORWARDED_FOR).map(ascii_suffix).collect();
    let mut client_address = peer;
    for value in lines.iter().rev().flat_map(|line| line.rsplit(',')) {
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
fn ascii_suffix(line: &FieldValue) -> &str {
    let line = line.as_bytes();
    let end = match line.iter().rposition(|byte| !byte.is_ascii()) {
        Some(index) => {
            line[index..].splitn(2, |byte| *byte == b',').nth(1).unwrap_or(b"unknown").trim_ascii()
        }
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

    fn headers(pairs: &[(KnownName, &str)]) -> Headers {
        let pairs = pairs.iter().map(|(name, value)| (*name, value.parse().expect("plain text")));
        pairs.collect()
    }

    fn forwarded_values(pairs: &[(KnownName, &str)], is_https: bool) -> [String; 3] {
        let mut headers = headers(pairs);
        set_headers(&mut headers, &Uri::from_static("/x"), is_https, [10, 0, 0, 1].into());
        [FORWARDED_HOST, FORWARDED_PROTO, FORWARDED_FOR]
            .map(|name| headers.get(name).expect("it is set").to_str().expect("text").to_owned())
    }

    #[test]
    fn sets_forwarded_host_scheme_and_address() {
        let direct = [(name::HOST, "gw")];
        assert_eq!(forwarded_values(&direct, false), ["gw", "http", "10.0.0.1"]);
        assert_eq!(forwarded_values(&direct, true), ["gw", "https", "10.0.0.1"]);
        let proxied = [
            (name::HOST, "10.0.0.2"),
            (FORWARDED_HOST, "gw.example, inner"),
            (FORWARDED_PROTO, "https, http"),
            (FORWARDED_FOR, "1.2.3.4"),
            (FORWARDED_FOR, "10.0.0.9"),
        ];
        assert_eq!(forwarded_values(&proxied, false), ["gw.example", "https", "1.2.3.4, 10.0.0.9, 10.0.0.1"]);
    }

    #[test]
    fn formatted_address_matches_display() {
        for address in [
            "0.0.0.0",
            "127.0.0.1",
            "10.20.255.9",
            "2001:db8::1",
            "::1",
            "ffff:ffff:ffff:ffff:ffff:ffff:ffff:ffff",
        ] {
            let parsed = address.parse().expect("an address");
            assert_eq!(format_address(parsed).as_str(), address);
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
            let address = client_address(&headers, [10, 0, 0, 1].into(), is_proxy);
            assert_eq!(address.to_string(), expected, "{value}");
        }
    }
}
