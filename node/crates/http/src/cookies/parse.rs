//! The only parser of `Cookie` and `Set-Cookie` headers.

use crate::headers::{FieldValue, Headers, name};
use cookie::time::OffsetDateTime;
use cookie::{Cookie, SameSite};
use hyper::header::HeaderValue;
use std::borrow::Cow;

/// One cookie of a request. Browsers send any bytes, and even cookies without a name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SentCookie<'a> {
    /// `NAME=VALUE`, as the client wrote it.
    pub text: &'a [u8],
    pub name: &'a [u8],
    pub value: &'a [u8],
}

/// Returns the cookies of a request, in order.
pub fn sent(request: &Headers) -> impl Iterator<Item = SentCookie<'_>> {
    request.get_all(name::COOKIE).flat_map(split)
}

/// Returns the value of a request's first cookie with this name, which has the most specific path (RFC 6265, 5.4).
pub fn sent_value<'a>(request: &'a Headers, name: &str) -> Option<&'a [u8]> {
    sent(request).find(|cookie| cookie.name == name.as_bytes()).map(|cookie| cookie.value)
}

/// Removes the cookies of a request for which `keep` returns `false`.
pub fn retain_sent(request: &mut Headers, keep: impl Fn(&SentCookie<'_>) -> bool) {
    match join(sent(request).filter(keep)) {
        Some(line) => request.insert(name::COOKIE, line),
        None => _ = request.remove(name::COOKIE),
    }
}

/// A cookie that a response sets.
#[derive(Debug)]
pub struct IssuedCookie<'a>(Cookie<'a>);

impl IssuedCookie<'_> {
    pub fn name(&self) -> &str {
        self.0.name()
    }

    /// Returns the domain without a leading dot.
    pub fn domain(&self) -> Option<&str> {
        self.0.domain()
    }

    pub fn is_partitioned(&self) -> bool {
        self.0.partitioned() == Some(true)
    }

    /// Returns whether browsers send the cookie from other sites' pages. They accept that only with `Secure`.
    pub fn is_cross_site(&self) -> bool {
        self.0.same_site() == Some(SameSite::None) && self.0.secure() == Some(true)
    }
}

/// Returns the cookies that a response sets. A deletion sets none: it may be meant for another path.
pub fn issued(response: &Headers) -> impl Iterator<Item = IssuedCookie<'_>> {
    let cookies = response.get_all(name::SET_COOKIE).filter_map(parse_set_cookie);
    cookies.filter(|cookie| !is_deletion(cookie) && !cookie.value().is_empty()).map(IssuedCookie)
}

/// Returns the value that a response [gives](issued) a cookie.
pub fn issued_value(response: &Headers, name: &str) -> Option<String> {
    issued(response).filter(|cookie| cookie.name() == name).last().map(|cookie| cookie.0.value().to_owned())
}

pub(super) fn split(line: &FieldValue) -> impl Iterator<Item = SentCookie<'_>> {
    let texts = line.as_bytes().split(|byte| *byte == b';').map(<[u8]>::trim_ascii);
    texts.filter(|text| !text.is_empty()).map(|text| match text.iter().position(|byte| *byte == b'=') {
        Some(at) => {
            SentCookie { text, name: text[..at].trim_ascii_end(), value: text[at + 1..].trim_ascii_start() }
        }
        None => SentCookie { text, name: &[], value: text },
    })
}

/// Returns the `Cookie` header for these cookies, unless there are none.
pub(super) fn join<'a>(cookies: impl Iterator<Item = SentCookie<'a>>) -> Option<HeaderValue> {
    let mut line = Vec::new();
    for cookie in cookies {
        if !line.is_empty() {
            line.extend_from_slice(b"; ");
        }
        line.extend_from_slice(cookie.text);
    }
    if line.is_empty() {
        return None;
    }
    HeaderValue::from_bytes(&line).ok()
}

pub(super) fn parse_set_cookie(line: &FieldValue) -> Option<Cookie<'_>> {
    Cookie::parse(Cow::Borrowed(std::str::from_utf8(line.as_bytes()).ok()?)).ok()
}

/// Returns whether the cookie has expired. `Max-Age` takes precedence over `Expires` (RFC 6265, 5.3).
pub(super) fn is_deletion(cookie: &Cookie<'_>) -> bool {
    match cookie.max_age() {
        Some(age) => !age.is_positive(),
        None => cookie.expires_datetime().is_some_and(|expires| expires <= OffsetDateTime::now_utc()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::headers::KnownName;

    fn lines(name: KnownName, lines: &[&str]) -> Headers {
        lines.iter().map(|line| (name, HeaderValue::from_bytes(line.as_bytes()).expect("a value"))).collect()
    }

    #[test]
    fn finds_a_sent_cookie_by_its_whole_name() {
        let request = lines(name::COOKIE, &["xsid=1;bare; name=Zoë", " sid=\"a=b\" ; sid=later"]);
        assert_eq!(sent_value(&request, "sid"), Some(&b"\"a=b\""[..]));
        assert_eq!(["si", "bare"].map(|name| sent_value(&request, name)), [None; 2]);
    }

    #[test]
    fn removing_a_cookie_keeps_the_text_of_the_others() {
        let mut request = lines(name::COOKIE, &["a=Zoë; ours=1; bare; b = \"2\""]);
        retain_sent(&mut request, |cookie| cookie.name != b"ours");
        assert_eq!(request, lines(name::COOKIE, &["a=Zoë; bare; b = \"2\""]));
        retain_sent(&mut request, |_| false);
        assert_eq!(request, Headers::new());
    }

    #[test]
    fn deletion_issues_nothing() {
        let deletions = ["sid=deleted; Max-Age=0", "sid=x; Expires=Thu, 01 Jan 1970 00:00:01 GMT", "sid="];
        for deletion in deletions {
            let issued = |all: &[&str]| issued_value(&lines(name::SET_COOKIE, all), "sid");
            assert_eq!(issued(&[deletion, "xsid=1"]), None, "{deletion}");
            assert_eq!(issued(&["sid=\"7\"; Path=/", deletion]).as_deref(), Some("\"7\""), "{deletion}");
        }
    }
}
