//! Fast parsing of header names.

use super::{FORWARDED_HOST, FORWARDED_PROTO, HOPS, LAST_EVENT_ID, NODE, PROTOCOL_VERSION, SESSION_ID};
use hyper::header::{self, HeaderName, InvalidHeaderName};

/// Parses a header name. Common names skip per-byte validation, and MCP's names need no allocation.
pub fn parse_name(bytes: &[u8]) -> Result<HeaderName, InvalidHeaderName> {
    match well_known(bytes) {
        Some(name) => Ok(name),
        None => HeaderName::from_bytes(bytes),
    }
}

fn well_known(bytes: &[u8]) -> Option<HeaderName> {
    Some(match bytes.len() {
        4 if eq_ignore_case(bytes, b"host") => header::HOST,
        4 if eq_ignore_case(bytes, b"date") => header::DATE,
        6 if eq_ignore_case(bytes, b"accept") => header::ACCEPT,
        6 if eq_ignore_case(bytes, b"server") => header::SERVER,
        10 if eq_ignore_case(bytes, b"user-agent") => header::USER_AGENT,
        10 if eq_ignore_case(bytes, b"connection") => header::CONNECTION,
        12 if eq_ignore_case(bytes, b"content-type") => header::CONTENT_TYPE,
        12 if eq_ignore_case(bytes, b"ringway-node") => NODE,
        12 if eq_ignore_case(bytes, b"ringway-hops") => HOPS,
        13 if eq_ignore_case(bytes, b"authorization") => header::AUTHORIZATION,
        13 if eq_ignore_case(bytes, b"cache-control") => header::CACHE_CONTROL,
        13 if eq_ignore_case(bytes, b"last-event-id") => LAST_EVENT_ID,
        14 if eq_ignore_case(bytes, b"content-length") => header::CONTENT_LENGTH,
        14 if eq_ignore_case(bytes, b"mcp-session-id") => SESSION_ID,
        15 if eq_ignore_case(bytes, b"accept-encoding") => header::ACCEPT_ENCODING,
        15 if eq_ignore_case(bytes, b"accept-language") => header::ACCEPT_LANGUAGE,
        16 if eq_ignore_case(bytes, b"x-forwarded-host") => FORWARDED_HOST,
        17 if eq_ignore_case(bytes, b"transfer-encoding") => header::TRANSFER_ENCODING,
        17 if eq_ignore_case(bytes, b"x-forwarded-proto") => FORWARDED_PROTO,
        20 if eq_ignore_case(bytes, b"mcp-protocol-version") => PROTOCOL_VERSION,
        _ => return None,
    })
}

/// Compares `bytes` with the lowercase `name`, ignoring case. The constant length lets the loop be unrolled.
fn eq_ignore_case<const LEN: usize>(bytes: &[u8], name: &[u8; LEN]) -> bool {
    let Ok(bytes) = <&[u8; LEN]>::try_from(bytes) else { return false };
    // The ASCII case bit for a letter, 0 for any other byte of a name.
    let case = |well_known: u8| (well_known >> 1) & 0x20;
    let other = |differs, (one, well_known): (&u8, &u8)| differs | ((one | case(*well_known)) ^ well_known);
    bytes.iter().zip(name).fold(0, other) == 0
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(in crate::headers) const NAMES: [&str; 20] = [
        "host",
        "date",
        "accept",
        "server",
        "user-agent",
        "connection",
        "content-type",
        "ringway-node",
        "ringway-hops",
        "authorization",
        "cache-control",
        "last-event-id",
        "content-length",
        "mcp-session-id",
        "accept-encoding",
        "accept-language",
        "x-forwarded-host",
        "transfer-encoding",
        "x-forwarded-proto",
        "mcp-protocol-version",
    ];

    #[test]
    fn recognizes_all_common_names() {
        for name in NAMES {
            assert_eq!(well_known(name.as_bytes()).expect("known").as_str(), name);
        }
    }

    #[test]
    fn lookup_ignores_only_case() {
        for name in NAMES {
            for at in 0..name.len() {
                for byte in 0..=u8::MAX {
                    let mut other = name.as_bytes().to_vec();
                    other[at] = byte;
                    let expected = other.eq_ignore_ascii_case(name.as_bytes());
                    assert_eq!(well_known(&other).is_some_and(|found| found == name), expected, "{other:?}");
                }
            }
        }
    }
}
