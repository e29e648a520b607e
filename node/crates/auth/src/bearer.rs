//! Extracts the bearer token of a request (RFC 6750).

use super::caller::Denied;
use ringway_http::headers::Headers;
use ringway_http::headers::name::AUTHORIZATION;

/// Identity providers' tokens are 1 to 4 KB. This is 16 KiB and the third that a seal adds; all headers
/// together may take 64 KiB.
pub(crate) const TOKEN_LEN_MAX: usize = 22 * 1024;

/// Returns whether the request has a bearer token, valid or not.
pub fn has_token(headers: &Headers) -> bool {
    let scheme =
        headers.get(AUTHORIZATION).and_then(|value| value.as_bytes().split(|byte| *byte == b' ').next());
    scheme.is_some_and(|scheme| scheme.eq_ignore_ascii_case(b"bearer"))
}

/// Returns the request's token, which must be in a single `Authorization` header.
pub fn extract_token(headers: &Headers) -> Result<&str, Denied> {
    let mut values = headers.get_all(AUTHORIZATION);
    let (first, second) = (values.next(), values.next());
    let Some(first) = first else { return Err(Denied::BadCredentials("A bearer token is required")) };
    if second.is_some() {
        return Err(Denied::BadCredentials("More than one Authorization header"));
    }
    let text = first.to_str().map_err(|_| Denied::BadCredentials("This is not a bearer token"))?;
    let (scheme, token) = text.split_once(' ').ok_or(Denied::BadCredentials("This is not a bearer token"))?;
    if !scheme.eq_ignore_ascii_case("bearer") {
        return Err(Denied::BadCredentials("A bearer token is required"));
    }
    if token.len() > TOKEN_LEN_MAX {
        return Err(Denied::BadCredentials("The token is too long"));
    }
    Ok(token.trim())
}
