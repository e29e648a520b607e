//! Parses the URL of an upstream.

use super::template::{ExpandError, Template, ValueSource};
use hyper::Uri;
use hyper::header::HeaderValue;
use hyper::http::uri::InvalidUri;
use std::borrow::Cow;
use std::fmt;
use std::path::Path;
use std::sync::Arc;

/// Maximum length of an upstream URL, which must fit in a session id.
const LEN_MAX: usize = 512;

/// A parsed `http://`, `https://` or `unix:` URL.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
#[display("{redacted}")]
pub struct UpstreamUrl {
    text: Arc<str>,
    /// The URL with possible secrets removed.
    redacted: Arc<str>,
    server: ServerAddress,
    /// The `Host` header that the upstream expects.
    host: HeaderValue,
    path: String,
    /// Query parameters, sent before the client's own.
    query: Option<String>,
    /// The variables and files that the configured URL refers to.
    pub(super) sources: Box<[ValueSource]>,
}

/// The address at which a server listens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ServerAddress {
    Tcp {
        /// The server's `host:port`.
        address: Arc<str>,
        is_tls: bool,
    },
    Unix(Arc<Path>),
}

/// The URL of an upstream or a collector is invalid.
#[derive(Debug)]
pub struct UrlError {
    setting: &'static str,
    redacted_url: String,
    problem: UrlProblem,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum UrlProblem {
    #[error(transparent)]
    Reference(ExpandError),
    #[error("is longer than {LEN_MAX} bytes")]
    TooLong,
    #[error("has a fragment (#), which is never sent to servers")]
    Fragment,
    #[error("is not a URL: {0}")]
    Malformed(InvalidUri),
    #[error("does not begin with http://, https:// or unix:")]
    UnknownScheme,
    #[error("does not begin with http:// or https://")]
    NotHttp,
    #[error("holds a user name or password, which would end up in logs; use {alternative}")]
    Credentials { alternative: &'static str },
    #[error("has no host")]
    NoHost,
    #[error("has an invalid host")]
    InvalidHost,
    #[error("has a port that is not a number from 1 to 65535")]
    InvalidPort,
    #[error("has an invalid path")]
    InvalidPath,
    #[error("does not name a socket by its full path, such as unix:/run/mcp.sock:/mcp")]
    RelativeSocket,
}

impl UrlError {
    pub(super) fn new(redacted_url: &str, problem: UrlProblem) -> Self {
        Self { setting: "upstream", redacted_url: redacted_url.to_owned(), problem }
    }

    /// Makes the error name a collector's settings instead of an upstream's.
    pub(super) fn for_collector(mut self) -> Self {
        self.setting = "otlp";
        if let UrlProblem::Credentials { alternative } = &mut self.problem {
            *alternative = "OTEL_EXPORTER_OTLP_HEADERS";
        }
        self
    }
}

impl fmt::Display for UrlError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { setting, redacted_url, problem } = self;
        let colon = if matches!(problem, UrlProblem::Reference(_)) { ":" } else { "" };
        write!(f, "{setting} {redacted_url:?}{colon} {problem}")
    }
}

impl std::error::Error for UrlError {}

impl ServerAddress {
    /// Returns whether only this host reaches the address.
    pub fn is_local(&self) -> bool {
        match self {
            Self::Unix(_) => true,
            Self::Tcp { address, .. } => match address.parse::<std::net::SocketAddr>() {
                Ok(address) => address.ip().to_canonical().is_loopback() || address.ip().is_unspecified(),
                Err(_) => address.to_ascii_lowercase().starts_with("localhost:"),
            },
        }
    }
}

impl UpstreamUrl {
    /// Expands references and parses the URL. Errors and `Display` show it unexpanded.
    pub(super) fn expand(raw: &str, base: &Path) -> Result<Self, UrlError> {
        let template = Template::parse(raw, base);
        let shown = redacted(raw);
        let text =
            template.expand(None).map_err(|error| UrlError::new(&shown, UrlProblem::Reference(error)))?;
        let url = Self::parse_as(&text, &shown).map_err(|problem| UrlError::new(&shown, problem))?;
        Ok(Self { sources: template.sources().cloned().collect(), ..url })
    }

    pub fn parse(text: &str) -> Result<Self, UrlError> {
        let shown = redacted(text);
        Self::parse_as(text, &shown).map_err(|problem| UrlError::new(&shown, problem))
    }

    /// Parses a URL that another node has expanded. `Display` omits it, since any part may have come from a secret.
    pub fn parse_foreign(text: &str) -> Option<Self> {
        Self::parse_as(text, "a server").ok()
    }

    /// Parses a URL that another node has expanded, and displays as `shown`.
    pub fn parse_shown(text: &str, shown: &str) -> Option<Self> {
        Self::parse_as(text, shown).ok()
    }

    fn parse_as(text: &str, redacted: &str) -> Result<Self, UrlProblem> {
        if text.len() > LEN_MAX {
            return Err(UrlProblem::TooLong);
        }
        if text.contains('#') {
            return Err(UrlProblem::Fragment);
        }
        if let Some(rest) = text.strip_prefix("unix:") {
            return Self::parse_unix(text, redacted, rest);
        }

        let uri: Uri = text.parse().map_err(UrlProblem::Malformed)?;
        let is_tls = match uri.scheme_str() {
            Some("http") => false,
            Some("https") => true,
            _ => return Err(UrlProblem::UnknownScheme),
        };
        let authority = uri.authority().ok_or(UrlProblem::NoHost)?;
        if authority.as_str().contains('@') {
            return Err(UrlProblem::Credentials { alternative: "headers = { Authorization = \"...\" }" });
        }
        if authority.host().is_empty() {
            return Err(UrlProblem::NoHost);
        }

        // The URI parser ignores an invalid port and would fall back to the default port, so check the port here.
        let after_host = authority.as_str().get(authority.host().len()..).unwrap_or_default();
        let port: u16 = match after_host.strip_prefix(':') {
            None if after_host.is_empty() => {
                if is_tls {
                    443
                } else {
                    80
                }
            }
            digits => digits
                .and_then(|digits| digits.parse().ok())
                .filter(|port| *port > 0)
                .ok_or(UrlProblem::InvalidPort)?,
        };
        let host = HeaderValue::from_str(authority.as_str()).map_err(|_| UrlProblem::InvalidHost)?;
        let address = format!("{}:{port}", authority.host());
        let after_scheme = text.split_once("://").map_or("", |(_, rest)| rest);
        let has_path = after_scheme.split('?').next().is_some_and(|rest| rest.contains('/'));
        let path = if has_path { uri.path() } else { "" };
        Ok(Self {
            text: text.into(),
            redacted: redacted.into(),
            sources: Box::default(),
            server: ServerAddress::Tcp { address: address.into(), is_tls },
            host,
            path: path.to_owned(),
            query: uri.query().filter(|query| !query.is_empty()).map(str::to_owned),
        })
    }

    /// Parses `unix:/FILE` or `unix:/FILE:/PATH?QUERY`.
    fn parse_unix(text: &str, redacted: &str, rest: &str) -> Result<Self, UrlProblem> {
        let (file, target) =
            rest.split_once(":/").map_or((rest, None), |(file, target)| (file, Some(target)));
        if !file.starts_with('/') || file.len() < 2 {
            return Err(UrlProblem::RelativeSocket);
        }
        let uri: Uri =
            format!("/{}", target.unwrap_or_default()).parse().map_err(|_| UrlProblem::InvalidPath)?;
        Ok(Self {
            text: text.into(),
            redacted: redacted.into(),
            sources: Box::default(),
            server: ServerAddress::Unix(Path::new(file).into()),
            host: HeaderValue::from_static("localhost"),
            path: if target.is_some() { uri.path().to_owned() } else { String::new() },
            query: uri.query().filter(|query| !query.is_empty()).map(str::to_owned),
        })
    }

    /// Returns the expanded URL, which may hold a key. `Display` omits that.
    pub(crate) fn text(&self) -> &Arc<str> {
        &self.text
    }

    pub fn server(&self) -> &ServerAddress {
        &self.server
    }

    pub fn host(&self) -> &HeaderValue {
        &self.host
    }

    /// Returns whether the path is the usual one of an HTTP+SSE server.
    pub fn ends_in_sse(&self) -> bool {
        self.path.trim_end_matches('/').ends_with("/sse")
    }

    pub fn is_tls(&self) -> bool {
        matches!(self.server, ServerAddress::Tcp { is_tls: true, .. })
    }

    /// Maps a client's request `target` on `route` to the target at this upstream. A URL with a path replaces the
    /// route's path; one without keeps it. Paths are joined by exactly one slash, and queries by an ampersand.
    pub fn target<'a>(&'a self, route: &str, target: &'a str) -> Cow<'a, str> {
        let Some(own) = &self.query else {
            return if target == route && !self.path.is_empty() {
                self.path.as_str().into() // the common case
            } else {
                self.join(route, target).into()
            };
        };
        let joined = self.join(route, target);
        match joined.split_once('?') {
            None | Some((_, "")) => format!("{}?{own}", joined.trim_end_matches('?')).into(),
            Some((path, clients)) => format!("{path}?{own}&{clients}").into(),
        }
    }

    fn join(&self, route: &str, target: &str) -> String {
        if self.path.is_empty() {
            return target.to_owned();
        }
        let bare = route.strip_suffix('/').unwrap_or(route);
        let Some(rest) = target.strip_prefix(route).or_else(|| target.strip_prefix(bare)) else {
            return target.to_owned(); // a well-known path, outside the route's
        };
        match rest.chars().next() {
            None | Some('?') => [&self.path, rest].concat(),
            Some(_) => {
                let folder = self.path.strip_suffix('/');
                let below = rest.strip_prefix('/');
                format!("{}/{}", folder.unwrap_or(&self.path), below.unwrap_or(rest))
            }
        }
    }

    /// Returns the path and query of a `Location` header that points at this server.
    pub fn location_target<'a>(&self, location: &'a str) -> Option<&'a str> {
        if location.starts_with('/') {
            return (!location.starts_with("//")).then_some(location);
        }
        let (scheme, rest) = location.split_once("://")?;
        // A server behind a TLS-terminating proxy doesn't know that it is called by https.
        if !scheme.eq_ignore_ascii_case("http") && !scheme.eq_ignore_ascii_case("https") {
            return None;
        }
        let (authority, target) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
        let is_own = authority.as_bytes().eq_ignore_ascii_case(self.host.as_bytes());
        is_own.then_some(if target.starts_with('/') { target } else { "/" })
    }

    /// Maps a `target` at this server back to the path that clients use on `route`.
    pub fn to_client_path(&self, route: &str, target: &str) -> Option<String> {
        if self.path.is_empty() {
            return Some(target.to_owned());
        }
        let rest = target.strip_prefix(self.path.trim_end_matches('/'))?;
        let is_below = rest.is_empty() || rest.starts_with(['/', '?']);
        is_below.then(|| format!("{}{rest}", route.trim_end_matches('/')))
    }
}

/// Strips the query, which may hold a key, and the user name and password from a URL.
pub fn redacted(url: &str) -> String {
    let (before, query) = url.split_once('?').map_or((url, ""), |(before, _)| (before, "?..."));
    let (scheme, rest) = before.split_once("://").unwrap_or(("", before));
    let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
    match authority.rsplit_once('@') {
        Some((_, host)) if !scheme.is_empty() => format!("{scheme}://...@{host}{path}{query}"),
        _ => format!("{before}{query}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn address(url: &UpstreamUrl) -> &str {
        match url.server() {
            ServerAddress::Tcp { address, .. } => address,
            ServerAddress::Unix(path) => path.to_str().expect("plain text"),
        }
    }

    #[test]
    fn scheme_selects_transport() {
        let tls = UpstreamUrl::parse("https://mcp.example/mcp").expect("a URL");
        assert_eq!(*tls.server(), ServerAddress::Tcp { address: "mcp.example:443".into(), is_tls: true });
        for (text, path, target) in [
            ("unix:/run/a.sock", "/run/a.sock", "/tools?x=1"),
            ("unix:/run/a.sock:/mcp", "/run/a.sock", "/mcp?x=1"),
            ("unix:/run/a.sock:/mcp?k=v", "/run/a.sock", "/mcp?k=v&x=1"),
        ] {
            let url = UpstreamUrl::parse(text).expect(text);
            assert_eq!((address(&url), &*url.target("/tools", "/tools?x=1")), (path, target), "{text}");
        }
    }

    #[test]
    fn query_precedes_client_query_and_is_redacted() {
        for (url, target, expected) in [
            ("http://a/mcp?k=v", "/tools", "/mcp?k=v"),
            ("http://a/mcp?k=v", "/tools?x=1", "/mcp?k=v&x=1"),
            ("http://a/mcp?k=v", "/tools?", "/mcp?k=v"),
            ("http://a?k=v", "/tools", "/tools?k=v"),
            ("http://a/mcp?", "/tools", "/mcp"),
        ] {
            let parsed = UpstreamUrl::parse(url).expect(url);
            assert_eq!(parsed.target("/tools", target), expected, "{url} {target}");
            assert!(!parsed.to_string().contains("k=v"), "{parsed}");
        }
    }

    #[test]
    fn redacts_query_and_credentials() {
        for (url, expected) in [
            ("http://a:9400/x@y", "http://a:9400/x@y"),
            ("http://u:secret@a:9400/x?key=secret", "http://...@a:9400/x?..."),
            ("https://token@a", "https://...@a"),
            ("a:9400", "a:9400"),
        ] {
            assert_eq!(redacted(url), expected);
        }
        let error = UpstreamUrl::parse("http://u:secret@a/").expect_err("a password").to_string();
        assert!(!error.contains("secret"), "{error}");
    }

    #[test]
    fn location_header_maps_to_client_path() {
        let url = UpstreamUrl::parse("https://mcp.example/api/mcp").expect("a URL");
        for (location, own, outside) in [
            ("https://mcp.example/api/mcp/", Some("/api/mcp/"), Some("/tools/")),
            ("http://MCP.example/api/mcp/?a=b", Some("/api/mcp/?a=b"), Some("/tools/?a=b")),
            ("/api/mcp", Some("/api/mcp"), Some("/tools")),
            ("/api/mcp2", Some("/api/mcp2"), None),
            ("https://mcp.example", Some("/"), None),
            ("https://mcp.example:8443/api/mcp", None, None),
            ("https://elsewhere.example/api/mcp", None, None),
            ("//elsewhere.example/api/mcp", None, None),
            ("ftp://mcp.example/api/mcp", None, None),
        ] {
            let found = url.location_target(location);
            assert_eq!(found, own, "{location}");
            let path = found.and_then(|own| url.to_client_path("/tools", own));
            assert_eq!(path.as_deref(), outside, "{location}");
        }
    }

    #[test]
    fn parses_address_host_and_path() {
        let url = UpstreamUrl::parse("http://localhost:3001/api/mcp").expect("a URL");
        assert_eq!((address(&url), url.host().as_bytes()), ("localhost:3001", b"localhost:3001".as_slice()));
        assert_eq!(url.target("/mcp", "/mcp?x=1"), "/api/mcp?x=1");
        let bare = UpstreamUrl::parse("http://localhost").expect("a URL");
        assert_eq!(address(&bare), "localhost:80");
        assert_eq!(bare.target("/jobs", "/jobs/17?x=1"), "/jobs/17?x=1");
        let root = UpstreamUrl::parse("http://localhost/").expect("a URL");
        assert_eq!(root.target("/jobs", "/jobs"), "/");
        // A host with the same name as the path.
        let same = UpstreamUrl::parse("http://mcp/mcp").expect("a URL");
        assert_eq!((address(&same), &*same.target("/tools", "/tools")), ("mcp:80", "/mcp"));
    }

    #[test]
    fn paths_are_joined_by_one_slash() {
        for (url, route, target, expected) in [
            ("http://a/", "/jobs", "/jobs/17?x=/", "/17?x=/"),
            ("http://a/api", "/", "/17", "/api/17"),
            ("http://a/api/", "/jobs/", "/jobs/17", "/api/17"),
            ("http://a/api/", "/jobs", "/jobs?x", "/api/?x"),
            ("http://a/api", "/", "/", "/api"),
            ("http://a/api/", "/jobs/", "/jobs?x", "/api/?x"),
            ("http://a/api", "/jobs", "/.well-known/x/jobs", "/.well-known/x/jobs"),
        ] {
            let parsed = UpstreamUrl::parse(url).expect(url);
            assert_eq!(parsed.target(route, target), expected, "{url} {route} {target}");
        }
    }

    proptest! {
        #[test]
        fn generated_urls_parse_and_map_targets(
            host in "[a-z][a-z0-9.-]{0,12}|\\[::1\\]", port in proptest::option::of(1u16..),
            path in "(/[a-z0-9.%2]{0,3}){0,4}", below in "(/[a-z]{1,3}){0,3}", query in "(\\?[a-z=&/]{0,5})?",
        ) {
            let authority = port.map_or(host.clone(), |port| format!("{host}:{port}"));
            let url = UpstreamUrl::parse(&format!("http://{authority}{path}")).expect("a URL");
            prop_assert_eq!(address(&url), format!("{host}:{}", port.unwrap_or(80)));
            prop_assert_eq!(url.host().as_bytes(), authority.as_bytes());
            let target = format!("/route{below}{query}");
            let expected = match path.as_str() {
                "" => target.clone(),
                path if below.is_empty() => format!("{path}{query}"),
                path => format!("{}{below}{query}", path.strip_suffix('/').unwrap_or(path)),
            };
            prop_assert_eq!(url.target("/route", &target), expected);
        }

        #[test]
        fn parsing_never_panics(text in "(https?://|unix:)?[ -~ä]{0,40}") {
            if let Ok(url) = UpstreamUrl::parse(&text) {
                prop_assert_eq!(&**url.text(), &text);
            }
        }
    }

    #[test]
    fn invalid_url_is_rejected_with_reason() {
        for (text, expected) in [
            ("/mcp", "http://"),
            ("localhost:3001/mcp", "not a URL"),
            ("ftp://localhost/mcp", "https://"),
            ("unix:mcp.sock", "full path"),
            ("unix:/", "full path"),
            ("http://a:b@localhost/", "password"),
            ("http://", "not a URL"),
            ("http://:80/", "no host"),
            ("http://localhost:99999/", "port"),
            ("http://localhost:/", "port"),
            ("http://localhost:0/", "port"),
            ("http://localhost/#x", "fragment"),
        ] {
            let error = UpstreamUrl::parse(text).expect_err(text).to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
