//! Decides which redirect URIs may receive the code of a login.
//!
//! URIs are compared component by component, so a wildcard in the host never matches a part of the path. Anything that a
//! browser would rewrite before following it is refused instead of normalized.

use std::net::Ipv6Addr;
use wildmatch::WildMatch;

/// Native apps listen on any port of the user's machine (RFC 8252, 7.3).
const LOOPBACK: [&str; 3] = ["localhost", "127.0.0.1", "[::1]"];
/// The URI is encrypted into the OAuth `state` parameter, which has to fit into the issuer's URL.
const URI_LEN_MAX: usize = 2_048;

pub fn is_loopback(uri: &str) -> bool {
    is_allowed(&[], uri)
}

/// Whether `uri` equals a URI that a client has registered. Only a loopback port may differ.
pub(super) fn is_same(registered: &str, uri: &str) -> bool {
    let without_port = |uri| Components::split(uri).map(|uri| (uri.host, uri.path, uri.query));
    registered == uri
        || (is_loopback(registered) && is_loopback(uri) && without_port(registered) == without_port(uri))
}

/// Whether `uri` is on the user's machine or matches one of the route's `redirects`.
pub fn is_allowed(patterns: &[String], uri: &str) -> bool {
    if patterns.iter().any(|pattern| pattern == uri && !pattern.contains('*')) {
        return true;
    }
    let Some(uri) = Components::parse(uri) else { return false };
    let is_loopback = uri.scheme == "http" && LOOPBACK.contains(&uri.host.as_str());
    is_loopback || patterns.iter().any(|pattern| uri.matches(pattern))
}

/// Whether `uri` has a path below `place`, which is a host with an optional port and path. Any scheme matches.
pub(super) fn is_below(place: &str, uri: &str) -> bool {
    Components::parse(uri).is_some_and(|uri| uri.path.len() > 1 && uri.matches(&format!("*://{place}/*")))
}

/// The components of a URI or a pattern. Absent components are empty; scheme and host are in lower case.
struct Components<'a> {
    scheme: String,
    host: String,
    port: &'a str,
    path: &'a str,
    query: &'a str,
}

impl<'a> Components<'a> {
    /// Splits a URI, unless others might read it differently.
    fn parse(uri: &'a str) -> Option<Self> {
        let is_plain = uri.bytes().all(|byte| byte.is_ascii_graphic() && !b"\\#".contains(&byte));
        if !is_plain || uri.len() > URI_LEN_MAX {
            return None;
        }
        Self::split(uri).filter(Self::is_unambiguous)
    }

    fn split(text: &'a str) -> Option<Self> {
        let (text, query) = text.split_once('?').unwrap_or((text, ""));
        let (scheme, rest, has_authority) = match text.split_once(':') {
            Some((scheme, rest)) if rest.starts_with("//") => (scheme, &rest[2..], true),
            _ if text.starts_with('*') => ("*", text, true), // a pattern without a scheme
            Some((scheme, rest)) => (scheme, rest, rest == "*"),
            None => return None,
        };
        let (authority, path) =
            rest.split_at(if has_authority { rest.find('/').unwrap_or(rest.len()) } else { 0 });
        let with_port = authority.rsplit_once(':').filter(|(_, port)| !port.contains(']'));
        let (host, port) = with_port.unwrap_or((authority, ""));
        Some(Self { scheme: scheme.to_ascii_lowercase(), host: host.to_ascii_lowercase(), port, path, query })
    }

    /// Returns whether browsers and servers parse the URI in the same way. A URI with user info fails the host or port
    /// check.
    fn is_unambiguous(&self) -> bool {
        let is_word =
            |text: &str, marks: &str| text.chars().all(|c| c.is_ascii_alphanumeric() || marks.contains(c));
        let is_scheme =
            self.scheme.starts_with(|c: char| c.is_ascii_alphabetic()) && is_word(&self.scheme, "+-.");
        let is_host = match self.host.strip_prefix('[').and_then(|host| host.strip_suffix(']')) {
            Some(address) => address.parse::<Ipv6Addr>().is_ok(),
            // Browsers would take the host of `https:///a` from the path.
            None if self.host.is_empty() => self.default_port().is_empty(),
            None => is_word(&self.host, "-._"),
        };
        let is_port = self.port.is_empty() || (is_word(self.port, "") && self.port.parse::<u16>().is_ok());

        // Some servers decode a path, or drop `;parameters`, before they resolve its dot segments.
        let path = self.path.to_ascii_lowercase().replace("%25", "%");
        let path = path.replace("%2e", ".").replace("%2f", "/").replace("%5c", "/");
        is_scheme
            && is_host
            && is_port
            && !path.split(['/', ';']).any(|segment| matches!(segment, "." | ".."))
    }

    fn matches(&self, pattern: &str) -> bool {
        let Some(mut allowed) = Components::split(pattern) else { return false };
        // A final `*` also covers the components that would follow it.
        if pattern.ends_with('*') {
            let later = [&mut allowed.query, &mut allowed.path, &mut allowed.port];
            for part in later.into_iter().take_while(|part| part.is_empty()) {
                *part = "*";
            }
        }

        let fits = |pattern: &str, text: &str, default: &str| {
            let [pattern, text] = [pattern, text].map(|part| if part.is_empty() { default } else { part });
            WildMatch::new(pattern).matches(text)
        };
        // `10.0.0.*` must not match `10.0.0.other.example`.
        let adds_domain = allowed.host != "*"
            && allowed.host.ends_with('*')
            && allowed.host.matches('.').count() != self.host.matches('.').count();
        fits(&allowed.scheme, &self.scheme, "")
            && fits(&allowed.host, &self.host, "")
            && !adds_domain
            && fits(allowed.port, self.port, self.default_port())
            && fits(allowed.path, self.path, "/")
            && fits(allowed.query, self.query, "")
    }

    fn default_port(&self) -> &'static str {
        match self.scheme.as_str() {
            "http" => "80",
            "https" => "443",
            _ => "",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks two space-separated lists of URIs against `pattern`.
    fn check(pattern: &str, allowed: &str, refused: &str) {
        for (uris, expected) in [(allowed, true), (refused, false)] {
            for uri in uris.split(' ') {
                assert_eq!(is_allowed(&[pattern.to_owned()], uri), expected, "{uri} with {pattern}");
            }
        }
    }

    #[test]
    fn loopback_redirect_is_always_allowed() {
        check(
            "https://app.test/",
            "http://localhost:33418 http://127.0.0.1:1/cb?x=a@b http://[::1]:8/x http://[::1]/ HTTP://LocalHost/",
            "http://localhost.other.test/ http://localhost@other.test/ http://localhost:80@other.test/ \
             http://other.test\\@localhost/ http://localhost:1.other.test/ http://localhost:99999/ http://localhost/#x \
             https://other.test/?http://localhost/ javascript:alert(1) //localhost/ ",
        );
    }

    #[test]
    fn host_wildcard_matches_no_other_url_component() {
        check(
            "https://*.corp.test/cb",
            "https://a.corp.test/cb https://a.b.CORP.test:443/cb",
            "https://corp.test/cb http://a.corp.test/cb https://a.corp.test:8443/cb https://a.corp.test/cb?x \
             https://a.corp.test/CB https://a.corp.test/cb#x https://*.corp.test/cb https:///a.corp.test/cb",
        );
        for mark in ["/", "?", "#", "\\", "@", ":", ":1@", ";", "%2f", "\t", "\u{ff0f}"] {
            check(
                "https://*.corp.test/*",
                "https://a.corp.test",
                &format!("https://other.test{mark}a.corp.test/cb"),
            );
        }

        check("https://app.test*", "https://app.test:1/cb?x", "https://app.test.other.test/cb");
        check(
            "http://10.0.0.*:*/cb",
            "http://10.0.0.7:81/cb",
            "http://10.0.0.other.test/cb http://10.0.0.7:1/x/cb",
        );
    }

    #[test]
    fn path_wildcard_stays_below_its_prefix() {
        for escape in
            ["../x", "..", "%2E%2e/x", ".%2e/x", "..%2fx", "..%5Cx", "..;/x", "%252e%252e/x", ".\t./x"]
        {
            check(
                "https://app.test/cb/*",
                "https://app.test/cb/a.b/c?x=/../",
                &format!("https://app.test/cb/{escape}"),
            );
        }
        check(
            "https://app.test/*/cb",
            "https://app.test/a/cb",
            "https://app.test/a?/cb https://app.test/a#/cb",
        );
        check("https://app.test/cb?id=*", "https://app.test/cb?id=7", "https://app.test/cb/id=7");
    }

    #[test]
    fn accepts_app_schemes_and_short_patterns() {
        check("editor://*", "editor://maker.plugin/cb?window=1", "other://maker.plugin/cb");
        check("com.example.app:/cb/*", "com.example.app:/cb/1", "com.example.app://cb/1");
        check("editor:*", "editor:/cb editor://login/cb", "https://editor/");
        check("*.corp.test/cb", "https://a.corp.test/cb", "https://other.test/.corp.test/cb");
        check("*", "https://app.test:1/cb?x editor:/cb", "https://a@app.test/ https:app.test");
        check("https://app.test/#/cb", "https://app.test/#/cb", "https://app.test/#/other");
    }
}
