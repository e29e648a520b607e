//! The cookies that an upstream has set for one session or task. Sticky load balancers route by them.
//!
//! Unlike a browser's jar, this one serves a single endpoint. `Secure`, `Domain` and `Path` often describe a public
//! address that Ringway does not use, and a session may outlive `Max-Age`. So attributes only matter when they delete a
//! cookie.

mod parse;

pub use parse::{IssuedCookie, SentCookie, issued, issued_value, retain_sent, sent, sent_value};

use super::headers::{FieldValue, Headers};
use cookie::Cookie;
use hyper::header::{COOKIE, HeaderValue, SET_COOKIE};
use parse::{is_deletion, parse_set_cookie};
use ringway_os::clock::Ms;

/// Limits on the number (RFC 6265, 6.1, requires at least 50) and total size of a session's cookies.
const COUNT_MAX: usize = 50;
const LEN_MAX: usize = 16 * 1024;
/// Larger cookies are rejected, as in browsers, so the newest cookie always fits.
const COOKIE_LEN_MAX: usize = 4 * 1024;
/// A cookie counts as rotating once this many consecutive responses have changed it.
const ROTATING_STREAK: u8 = 3;
/// How far the record may lag behind a rotating cookie, whose old values still route to the same server.
const ROTATING_RECORD_INTERVAL: Ms = 10_000;

#[derive(Clone, Debug, Default)]
pub struct Cookies {
    /// The oldest first.
    entries: Vec<Entry>,
    recorded_at: Ms,
}

#[derive(Clone, Debug)]
struct Entry {
    name: String,
    value: String,
    /// The number of consecutive responses that changed the value.
    streak: u8,
    /// Whether the current response has changed the value.
    is_changed: bool,
}

/// The effect of one response on the cookies.
#[derive(Debug, Default)]
pub struct CookieUpdate {
    /// The session's record has to be updated.
    pub needs_record: bool,
    /// Why a cookie was rejected or evicted.
    pub refused: Option<CookieError>,
}

/// Why a cookie is not kept. The text continues a log line about the upstream.
#[derive(Clone, Copy, Debug, thiserror::Error)]
pub enum CookieError {
    #[error("it set a cookie that is not NAME=VALUE in UTF-8")]
    Malformed,
    #[error("it set a cookie of more than 4 KiB")]
    TooLong,
    #[error("it set more than 50 cookies or 16 KiB, so the oldest was dropped")]
    JarFull,
}

impl Cookies {
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Applies the `Set-Cookie` headers of a response.
    pub fn update(&mut self, response: &Headers, now: Ms) -> CookieUpdate {
        let mut update = CookieUpdate::default();
        let mut cookies = Vec::new();
        for value in response.get_all(SET_COOKIE) {
            match parse_set_cookie(value) {
                Some(cookie) => cookies.push(cookie),
                None => update.refused = Some(CookieError::Malformed),
            }
        }

        // Deletions go first: a response may set a name for one path and delete it for another.
        let count = self.entries.len();
        for deleted in cookies.extract_if(.., |cookie| is_deletion(cookie)) {
            self.entries.retain(|entry| entry.name != deleted.name());
        }

        update.needs_record = self.entries.len() < count;
        for cookie in &cookies {
            update.refused = self.set(cookie).err().or(update.refused);
        }
        let is_due = now >= self.recorded_at + ROTATING_RECORD_INTERVAL;
        for entry in &mut self.entries {
            update.needs_record |= entry.end_response(is_due);
        }
        if update.needs_record {
            self.recorded_at = now;
        }
        update
    }

    /// Adds these cookies to a request, in place of the client's cookies with the same names.
    pub fn add_to_request(&self, request: &mut Headers) {
        if self.is_empty() {
            return;
        }
        let mut all = self.to_lines().join("; ").into_bytes();
        if let Some(others) = request.get(COOKIE).and_then(|own| self.without_overridden(own)) {
            all.extend_from_slice(b"; ");
            all.extend_from_slice(others.as_bytes());
        }
        if let Ok(all) = HeaderValue::from_bytes(&all) {
            request.insert(COOKIE, all);
        }
    }

    /// Returns the client's `Cookie` header without the cookies that this jar overrides.
    pub fn without_overridden(&self, own: &FieldValue) -> Option<HeaderValue> {
        let is_overridden = |name: &[u8]| self.entries.iter().any(|entry| entry.name.as_bytes() == name);
        parse::join(parse::split(own).filter(|cookie| !is_overridden(cookie.name)))
    }

    /// Returns each cookie as `name=value`, for a record or an id.
    pub fn to_lines(&self) -> Vec<String> {
        self.entries.iter().map(|entry| format!("{}={}", entry.name, entry.value)).collect()
    }

    /// Parses the cookies of a record or an id. Ignores the attributes in ids of 0.2.0.
    pub fn from_lines<L: AsRef<str>>(lines: impl IntoIterator<Item = L>) -> Self {
        let mut cookies = Self::default();
        for line in lines {
            if let Ok(cookie) = Cookie::parse(line.as_ref()) {
                let _ = cookies.set(&cookie); // the writer had the same limits
            }
        }
        for entry in &mut cookies.entries {
            entry.is_changed = false;
        }
        cookies
    }

    fn set(&mut self, cookie: &Cookie<'_>) -> Result<(), CookieError> {
        let (name, value) = cookie.name_value();
        if name.len() + value.len() > COOKIE_LEN_MAX {
            return Err(CookieError::TooLong);
        }
        match self.entries.iter_mut().find(|entry| entry.name == name) {
            Some(known) if known.value == value => {}
            Some(known) => (known.value, known.is_changed) = (value.into(), true),
            None => self.entries.push(Entry {
                name: name.into(),
                value: value.into(),
                streak: 0,
                is_changed: true,
            }),
        }

        let len = |entry: &Entry| entry.name.len() + entry.value.len();
        let mut result = Ok(());
        while self.entries.len() > COUNT_MAX || self.entries.iter().map(len).sum::<usize>() > LEN_MAX {
            self.entries.remove(0);
            result = Err(CookieError::JarFull);
        }
        result
    }
}

impl Entry {
    /// Updates the streak after a response. Returns whether the value must be recorded now.
    fn end_response(&mut self, is_due: bool) -> bool {
        if std::mem::take(&mut self.is_changed) {
            self.streak = self.streak.saturating_add(1);
            self.streak < ROTATING_STREAK || is_due
        } else {
            std::mem::take(&mut self.streak) >= ROTATING_STREAK // the rotation has ended
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PAST: &str = "Expires=Wed, 21 Oct 2015 07:28:00 GMT";

    fn response(values: &[&str]) -> Headers {
        let value = |text: &&str| HeaderValue::from_bytes(text.as_bytes()).expect("a value");
        values.iter().map(|text| (SET_COOKIE, value(text))).collect()
    }

    #[test]
    fn cookies_are_sent_regardless_of_attributes() {
        let mut cookies = Cookies::default();
        cookies.update(&response(&["a=\"1=2\"; Secure", "b=ä; Domain=public.test", "c=3; Path=/public"]), 0);
        let own = Headers::from_iter([(COOKIE, HeaderValue::from_static("theme=dark; a=0;; odd"))]);
        let mut request = own.clone_to_extend();
        cookies.add_to_request(&mut request);
        assert_eq!(request[COOKIE], "a=\"1=2\"; b=ä; c=3; theme=dark; odd");
    }

    #[test]
    fn ignores_expiry_of_cookies_in_old_records() {
        let cookies = Cookies::from_lines([&format!("a=1; Secure; Path=/x; {PAST}"), "", "b"]);
        assert_eq!(cookies.to_lines(), ["a=1"]);
    }

    #[test]
    fn upstream_can_delete_cookies() {
        let mut cookies = Cookies::from_lines(["a=1", "b=2", "c=3"]);
        assert!(cookies.update(&response(&[&format!("a=; {PAST}"), "b=; Max-Age=-1"]), 0).needs_record);
        cookies.update(&response(&[&format!("c=4; Max-Age=60; {PAST}"), "c=; Path=/old; Max-Age=0"]), 0);
        assert_eq!(cookies.to_lines(), ["c=4"]);
    }

    #[test]
    fn record_updates_are_throttled_for_rotating_cookies() {
        let mut cookies = Cookies::from_lines(["a=0", "b=0"]);
        let later = ROTATING_RECORD_INTERVAL;
        for (set, now, expected) in [
            (&["a=0; Max-Age=60"][..], 0, false),
            (&["a=1"], 0, true),
            (&["a=2"], 0, true),
            (&["a=3"], 0, false),
            (&["a=4", "b=1"], 0, true),
            (&["a=5"], later - 1, false),
            (&["a=6"], later, true),
            (&["a=7"], later, false),
            (&[], later, true),
            (&[], later, false),
        ] {
            assert_eq!(cookies.update(&response(set), now).needs_record, expected, "{set:?}");
        }
    }

    #[test]
    fn limits_are_enforced_and_reported() {
        let mut cookies = Cookies::default();
        let mut is_refused = |set: &str| cookies.update(&response(&[set]), 0).refused.is_some();
        let long = "x".repeat(COOKIE_LEN_MAX - 10);
        assert!(is_refused("no value") && is_refused(&format!("a={long}{long}")));
        for number in 0..=COUNT_MAX {
            assert_eq!(is_refused(&format!("c{number}=1")), number == COUNT_MAX);
        }
        assert!((0..9).all(|number| is_refused(&format!("long{number}={long}"))));
        assert_eq!((cookies.entries.len(), cookies.entries[3].name.as_str()), (4, "long8"));
    }
}
