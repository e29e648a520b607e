//! Connection settings of a route's HTTP upstreams: extra headers, TLS, the HTTP version and a health check.

use super::account::AccountScope;
use super::caller_values;
use super::paths::resolve_path;
use super::raw::{ConfigErrors, ConfigTable, Located, Location, StringOrTable};
use super::template::{ExpandError, Segment, SyntaxError, Template, ValueSource};
use super::time::read_timeout;
use super::upstream::ChildCommand;
use hyper::header::{self, HeaderName, HeaderValue};
use ringway_http::headers::Headers;
use ringway_http::tls::client::{Authorities, ClientIdentity};
use ringway_http::tls::server::TlsFiles;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// Long enough for a client that polls every 4 s. Short, because a NAT or firewall may drop an idle connection
/// silently, and a call that is lost there can't be repeated.
const KEEP_ALIVE_DEFAULT: Duration = Duration::from_secs(5);
const KEEP_ALIVE_MAX_HOURS: u64 = 1;

/// The settings of a route's server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerSettings {
    /// Headers sent with every request, replacing the client's headers of the same name.
    pub headers: Vec<(HeaderName, HeaderTemplate)>,
    /// Prints a JSON object of further headers, which override `headers`.
    pub headers_command: Option<Arc<ChildCommand>>,
    pub account: Option<Arc<AccountScope>>,
    /// Whether the client's `Authorization` header is forwarded.
    pub passes_authorization: bool,
    /// Whether the route says `authorization = "pass"` itself. Only then does a merged route pass the header on.
    pub requires_authorization: bool,
    /// CA file, if the system's roots don't cover the servers.
    pub ca: Option<PathBuf>,
    /// Client certificate that this node presents to the servers.
    pub identity: Option<TlsFiles>,
    /// The name expected in the server's certificate, if not the URL's host.
    pub tls_name: Option<String>,
    /// The path of a GET that a healthy server answers with a status below 400.
    pub health_check: Option<String>,
    pub http_version: HttpVersion,
    /// Idle time after which a connection is not reused, however long the server keeps it open.
    pub idle_time_max: Duration,
    /// The share of new sessions and callers for each of the server's addresses. Only this differs within a route.
    pub weight: u16,
}

/// The HTTP version of requests to a route's servers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HttpVersion {
    /// HTTP/2 if the server offers it in the TLS handshake, otherwise HTTP/1.1.
    Auto,
    Http1,
    /// HTTP/2. Without TLS, the connection uses prior knowledge (h2c).
    Http2,
}

impl HttpVersion {
    fn parse(text: &str) -> Option<Self> {
        match text.trim().to_ascii_lowercase().trim_start_matches("http").trim_start_matches('/') {
            "auto" => Some(Self::Auto),
            "1.1" | "1" => Some(Self::Http1),
            "2" | "2.0" | "h2" => Some(Self::Http2),
            _ => None,
        }
    }
}

impl Default for ServerSettings {
    fn default() -> Self {
        Self {
            headers: Vec::new(),
            headers_command: None,
            account: None,
            passes_authorization: true,
            requires_authorization: false,
            ca: None,
            identity: None,
            tls_name: None,
            health_check: None,
            http_version: HttpVersion::Auto,
            idle_time_max: KEEP_ALIVE_DEFAULT,
            weight: crate::WEIGHT_DEFAULT,
        }
    }
}

impl ServerSettings {
    /// Returns the files that these settings read.
    pub fn files(&self) -> Vec<PathBuf> {
        let from_headers = self.headers.iter().flat_map(|(_, text)| text.files());
        let from_identity = self.identity.iter().flat_map(|files| [&files.cert, &files.key]);
        from_headers.chain(&self.ca).chain(from_identity).cloned().collect()
    }
}

/// A header value template, which may refer to files that change and to the request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HeaderTemplate(pub(super) Template);

/// A [`HeaderTemplate`] yields no valid value.
#[derive(Debug, thiserror::Error)]
pub enum HeaderError {
    #[error(transparent)]
    Expand(#[from] ExpandError),
    #[error("the value has control characters")]
    ControlCharacters,
}

impl HeaderTemplate {
    fn files(&self) -> impl Iterator<Item = &PathBuf> {
        self.0.sources().filter_map(|source| match source {
            ValueSource::File(path) => Some(path),
            ValueSource::Env(_)
            | ValueSource::Header(_)
            | ValueSource::CallerName
            | ValueSource::Account
            | ValueSource::Claim(_) => None,
        })
    }

    pub fn is_per_request(&self) -> bool {
        self.0.sources().any(ValueSource::is_per_request)
    }

    /// Returns whether the value depends on more of a request than its caller's account.
    pub fn reads_request(&self) -> bool {
        self.0.sources().any(|source| source.is_per_request() && *source != ValueSource::Account)
    }

    /// Expands a template that does not refer to the request.
    pub fn read(&self) -> Result<HeaderValue, HeaderError> {
        to_header_value(&self.0.expand(None)?)
    }

    /// Inserts the current variables and files, so that [`Self::value_for`] reads none.
    pub fn load(&self) -> Result<Self, HeaderError> {
        let template = self.0.expand_fixed()?;
        to_header_value(&template.fill("-"))?;
        Ok(Self(template))
    }

    /// Like [`Self::load`], but a reference that can't be read keeps its value from `previous`, an earlier result.
    pub fn reload(
        &self,
        previous: &Self,
        mut on_error: impl FnMut(HeaderError),
    ) -> Result<Self, HeaderError> {
        let mut segments = Vec::new();
        for (segment, kept) in self.0.0.iter().zip(&previous.0.0) {
            match Template(vec![segment.clone()]).expand_fixed() {
                Ok(expanded) => segments.extend(expanded.0),
                Err(error) => {
                    on_error(error.into());
                    segments.push(kept.clone());
                }
            }
        }
        Self(Template(segments)).load()
    }

    /// Returns `None` if the request lacks a value that has no default.
    #[inline]
    pub fn value_for(&self, request: &Headers, account_token: Option<&str>) -> Option<HeaderValue> {
        let mut others = self.0.sources().filter(|source| **source != ValueSource::Account).peekable();
        if others.peek().is_none() {
            let mut text = String::with_capacity(account_token?.len() + "Bearer ".len());
            for part in &self.0.0 {
                text += if let Segment::Text(text) = part { text } else { account_token? };
            }
            return to_header_value(&text).ok();
        }
        let mut values = caller_values::read(caller_values::keys(others), request);
        values.extend(account_token.map(|token| (ValueSource::Account.key(), token.to_owned())));
        to_header_value(&self.0.expand_for(None, &values).ok()??).ok()
    }

    pub(super) fn request_values(&self, request: &Headers) -> BTreeMap<String, String> {
        caller_values::read(caller_values::keys(self.0.sources()), request)
    }
}

#[inline]
fn to_header_value(text: &str) -> Result<HeaderValue, HeaderError> {
    let mut value =
        HeaderValue::from_bytes(text.trim().as_bytes()).map_err(|_| HeaderError::ControlCharacters)?;
    value.set_sensitive(true);
    Ok(value)
}

/// Reads a route's connection settings, with paths starting at `base_dir`. Also returns the location of
/// the first of these settings.
pub(super) fn read(
    table: &mut ConfigTable<'_>,
    base_dir: Option<&Path>,
    errors: &mut ConfigErrors,
) -> (ServerSettings, Option<Location>) {
    let headers = table.take_string_table("headers", errors);
    let authorization = table.take_string("authorization", errors);
    let tls = table.take_string_or_table("upstream_tls", "upstream_tls", errors);
    let check = table.take_string("health_check", errors);
    let version = table.take_string("http_version", errors);
    let keep_alive = read_timeout(table, "upstream_keep_alive_timeout", KEEP_ALIVE_MAX_HOURS, errors);
    let locations = [
        headers.as_ref().map(|setting| setting.location),
        authorization.as_ref().map(|setting| setting.location),
        tls.as_ref().map(|setting| setting.location),
        check.as_ref().map(|setting| setting.location),
        version.as_ref().map(|setting| setting.location),
        keep_alive.as_ref().map(|setting| setting.location),
    ];
    let headers = headers.map(|setting| read_headers(setting.value, base_dir, errors)).unwrap_or_default();
    let mut settings = ServerSettings { headers, ..ServerSettings::default() };
    if let Some(setting) = authorization {
        match setting.value.as_str() {
            "pass" => settings.requires_authorization = true,
            "drop" => settings.passes_authorization = false,
            other => errors
                .add(setting.location, format!("authorization {other:?} is neither \"pass\" nor \"drop\"")),
        }
    }

    match tls {
        Some(Located { value: StringOrTable::Table(table), location }) => {
            read_tls(table, location, base_dir, &mut settings, errors)
        }
        Some(Located { value: StringOrTable::Word(_), location }) => errors.add(
            location,
            "upstream_tls: expected { ca = \"...\" }, { cert = \"...\", key = \"...\" } or both",
        ),
        None => {}
    }
    if let Some(setting) = check {
        if !setting.value.starts_with('/') || setting.value.parse::<hyper::http::uri::PathAndQuery>().is_err()
        {
            errors.add(
                setting.location,
                format!("health_check {:?} is not a path such as \"/health\"", setting.value),
            );
        }
        settings.health_check = Some(setting.value);
    }
    if let Some(Located { value, location }) = version {
        match HttpVersion::parse(&value) {
            Some(version) => settings.http_version = version,
            None => errors.add(location, format!("http_version {value:?} is not \"auto\", \"1.1\" or \"2\"")),
        }
    }
    if let Some(keep_alive) = keep_alive {
        settings.idle_time_max = keep_alive.value;
    }
    (settings, locations.into_iter().flatten().next().flatten())
}

fn read_headers(
    raw: BTreeMap<String, Located<String>>,
    base_dir: Option<&Path>,
    errors: &mut ConfigErrors,
) -> Vec<(HeaderName, HeaderTemplate)> {
    let mut headers = Vec::new();
    for (name, Located { value, location }) in raw {
        match parse_header(&name, &value, base_dir) {
            Ok(header) => headers.push(header),
            Err(error) => errors.add(location, format!("headers: {error}")),
        }
    }
    headers
}

/// An entry of `headers` is invalid. Holds the header's name.
#[derive(Debug, thiserror::Error)]
enum EntryError<'a> {
    #[error("{0:?} is not a header's name")]
    InvalidName(&'a str),
    #[error("Ringway itself sets {0}")]
    Reserved(&'a str),
    #[error("{0} {1}")]
    Syntax(&'a str, SyntaxError),
    #[error("{0}: {1}")]
    Value(&'a str, HeaderError),
}

fn parse_header<'a>(
    name: &'a str,
    value: &str,
    base_dir: Option<&Path>,
) -> Result<(HeaderName, HeaderTemplate), EntryError<'a>> {
    let header = name.parse().map_err(|_| EntryError::InvalidName(name))?;
    if is_reserved_header(&header) {
        return Err(EntryError::Reserved(name));
    }

    let template = Template::parse_strictly(value, &resolve_path(base_dir, ""));
    let template = HeaderTemplate(template.map_err(|error| EntryError::Syntax(name, error))?);
    template.load().map_err(|error| EntryError::Value(name, error))?;
    Ok((header, template))
}

/// Returns whether Ringway manages this connection, body or session header itself.
pub fn is_reserved_header(name: &HeaderName) -> bool {
    let own =
        [header::CONNECTION, header::CONTENT_LENGTH, header::TRANSFER_ENCODING, header::UPGRADE, header::TE];
    own.contains(name) || matches!(name.as_str(), "mcp-session-id" | "mcp-protocol-version" | "keep-alive")
}

fn read_tls(
    mut table: ConfigTable<'_>,
    location: Option<Location>,
    base_dir: Option<&Path>,
    settings: &mut ServerSettings,
    errors: &mut ConfigErrors,
) {
    let (ca, name) = (table.take_string("ca", errors), table.take_string("name", errors));
    let (cert, key) = (table.take_string("cert", errors), table.take_string("key", errors));
    table.finish(errors);
    if let Some(setting) = ca {
        let path = resolve_path(base_dir, &setting.value);
        if let Err(error) = Authorities::read(&path) {
            errors.add(setting.location, format!("upstream_tls ca {}: {error}", path.display()));
        }
        settings.ca = Some(path);
    }

    settings.tls_name = name.map(|setting| setting.value);
    match (cert, key) {
        (Some(cert), Some(key)) => {
            let files = TlsFiles {
                cert: resolve_path(base_dir, &cert.value),
                key: resolve_path(base_dir, &key.value),
            };
            if let Err(error) = ClientIdentity::read(&files) {
                errors.add(cert.location, format!("upstream_tls {error}"));
            }
            settings.identity = Some(files);
        }
        (None, None) => {}
        (Some(_), None) | (None, Some(_)) => {
            errors
                .add(location, "upstream_tls needs both a certificate (cert) and its key (key), or neither");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Variables;

    fn settings(text: &str) -> Result<ServerSettings, ConfigErrors> {
        let mut errors = ConfigErrors::default();
        let variables = Variables::default();
        let mut table = ConfigTable::parse(text, crate::keys::ROUTE, &variables, &mut errors);
        let (settings, _) = read(&mut table, None, &mut errors);
        table.finish(&mut errors);
        if errors.0.is_empty() { Ok(settings) } else { Err(errors) }
    }

    #[test]
    fn header_value_expands_variables_and_files() {
        let file = std::env::temp_dir().join(format!("ringway-header-{}", std::process::id()));
        std::fs::write(&file, "\u{feff}secret\r\n").expect("it can be written");
        let home = std::env::var("HOME").expect("tests have a home");
        let text = format!(
            "headers = {{ Authorization = \"Bearer ${{file:{}}}\", X-Home = \"${{env:HOME}}/$1\" }}",
            file.display()
        );
        let settings = settings(&text).expect("it is right");
        let read: Vec<_> = settings
            .headers
            .iter()
            .map(|(name, text)| (name.as_str(), text.read().expect("a value")))
            .collect();
        let value = |text: &str| HeaderValue::from_str(text).expect("plain text");
        let expected = [("authorization", value("Bearer secret")), ("x-home", value(&format!("{home}/$1")))];
        assert_eq!(read, expected);
        assert_eq!(settings.files(), std::slice::from_ref(&file));
        assert!(!format!("{settings:?}").contains("secret"));
        for blank in ["", " \r\n\t", "\u{feff}", "\u{feff}\r\n"] {
            std::fs::write(&file, blank).expect("it can be written");
            assert!(self::settings(&text).expect_err(blank).to_string().contains("the file is empty"));
        }
        std::fs::remove_file(file).expect("it is ours");
    }

    #[test]
    fn reads_http_versions() {
        use HttpVersion::{Auto, Http1, Http2};
        for (text, version) in
            [("auto", Auto), ("1.1", Http1), ("HTTP/1.1", Http1), ("2", Http2), ("h2", Http2)]
        {
            assert_eq!(settings(&format!("http_version = {text:?}")).expect(text).http_version, version);
        }
    }

    #[test]
    fn reads_upstream_keep_alive_timeout() {
        let settings = settings("upstream_keep_alive_timeout = \"1m\"").expect("valid");
        assert_eq!(settings.idle_time_max, Duration::from_secs(60));
    }

    #[test]
    fn errors_do_not_leak_header_values() {
        for (text, expected) in [
            ("headers = { Authorization = \"s3cret ${env:RINGWAY_NOT_SET}\" }", "RINGWAY_NOT_SET is not set"),
            ("headers = { Authorization = \"s3cret ${TOKEN}\" }", "${env:NAME}"),
            ("headers = { Authorization = \"s3cret ${env:TOKEN\" }", "without its }"),
            ("headers = { Authorization = \"s3cret\\n\" , X-A = \"a\\nb\" }", "control characters"),
            ("headers = { X-Key = \"${file:/absent/s}\" }", "/absent/s"),
            ("headers = { \"a b\" = \"s3cret\" }", "not a header's name"),
            ("headers = { Content-Length = \"7\" }", "itself sets"),
            ("authorization = \"no\"", "neither \"pass\" nor \"drop\""),
            ("http_version = \"3\"", "\"1.1\" or \"2\""),
            ("upstream_keep_alive_timeout = \"0s\"", "between \"100ms\" and \"1h\""),
            ("health_check = \"health\"", "not a path"),
            ("upstream_tls = \"ca.pem\"", "expected {"),
            ("upstream_tls = { cert = \"a.pem\" }", "needs both"),
            ("upstream_tls = { ca = \"/absent/ca.pem\" }", "/absent/ca.pem"),
        ] {
            let error = settings(text).expect_err(text).to_string();
            assert!(error.contains(expected) && !error.contains("s3cret"), "{error}");
        }
    }
}
