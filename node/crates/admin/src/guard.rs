//! Access control for the admin endpoint. Without a token, anyone who reaches the address has access.
//!
//! Cross-site browser requests are rejected: mutating requests are checked by `Origin`, and without a token DNS
//! rebinding is detected by `Host`.

use anyhow::Context;
use hyper::Method;
use hyper::header;
use hyper::http::uri::{Authority, Uri};
use ring::hmac;
use ring::rand::SystemRandom;
use ringway_config::{Config, generated_token, parse_admin_token};
use ringway_gateway::events::{Event, Events};
use ringway_http::headers::FieldValue;
use ringway_http::headers::Headers;
use ringway_os::file_watch::watch_file;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock, PoisonError, RwLock};

const SETTING: &str = "admin_token_file";

/// The bearer token that operators must send.
#[derive(Debug)]
pub struct BearerToken {
    /// `None` while the file is invalid or unreadable, which admits nobody.
    current: RwLock<Option<TokenDigest>>,
    /// Set if this node has created the token.
    generated_file: Option<PathBuf>,
}

/// HMAC of the token, for constant-time comparison.
#[derive(Debug)]
struct TokenDigest {
    key: hmac::Key,
    tag: hmac::Tag,
}

impl TokenDigest {
    fn new(token: &str) -> Self {
        let key = hmac::Key::generate(hmac::HMAC_SHA256, &SystemRandom::new());
        let key = key.expect("the system's random source works after start-up");
        let tag = hmac::sign(&key, token.as_bytes());
        Self { key, tag }
    }
}

impl BearerToken {
    pub fn with_fixed_token(token: &str) -> Arc<Self> {
        Arc::new(Self { current: RwLock::new(Some(TokenDigest::new(token))), generated_file: None })
    }

    /// See [`generated_token`].
    fn generate(file: &Path, port: u16) -> anyhow::Result<Arc<Self>> {
        let file = std::path::absolute(file)?;
        let token = generated_token::read_or_create(&file, port).with_context(|| {
            format!("can't create the admin token {} (change state_dir, or set {SETTING})", file.display())
        })?;
        tracing::info!(file = %file.display(), "the admin address requires this token, which local commands find");
        Ok(Arc::new(Self {
            current: RwLock::new(Some(TokenDigest::new(&token))),
            generated_file: Some(file),
        }))
    }

    /// Reads the token. The returned future reloads it whenever the file changes.
    ///
    /// # Errors
    /// If the file contains no token.
    pub fn watch(
        file: &Path,
        events: Arc<Events>,
    ) -> anyhow::Result<(Arc<Self>, impl Future<Output = anyhow::Result<()>> + use<>)> {
        let first =
            parse_token(std::fs::read(file)).with_context(|| format!("{SETTING} {}", file.display()))?;
        let token = Self::with_fixed_token(&first);
        let (current, file) = (token.clone(), file.to_owned());
        let watching = async move {
            watch_file(SETTING, &file, |content| current.reload(content, &events)).await;
            Ok(())
        };
        Ok((token, watching))
    }

    /// Ends the previous token even if the new one is unusable. An empty file, as a failed `command > file` leaves it,
    /// changes nothing.
    fn reload(&self, content: io::Result<Vec<u8>>, events: &Events) -> anyhow::Result<()> {
        let is_empty = content.as_ref().is_ok_and(|bytes| bytes.trim_ascii().is_empty());
        anyhow::ensure!(!is_empty, "keeping the previous token: the file is empty");

        let token = parse_token(content);
        if !token.as_ref().is_ok_and(|token| self.matches(token.as_bytes())) {
            *self.current.write().unwrap_or_else(PoisonError::into_inner) =
                token.as_deref().ok().map(TokenDigest::new);
            token.context("refusing all admin tokens")?;
            events.emit(Event::Reloaded { what: SETTING });
        }
        Ok(())
    }

    fn matches_request(&self, headers: &Headers) -> bool {
        let authorization = headers.get(header::AUTHORIZATION).map(FieldValue::as_bytes);
        let Some((scheme, token)) =
            authorization.and_then(|authorization| authorization.split_at_checked("Bearer ".len()))
        else {
            return false;
        };
        scheme.eq_ignore_ascii_case(b"Bearer ") && self.matches(token)
    }

    fn matches(&self, token: &[u8]) -> bool {
        let current = self.current.read().unwrap_or_else(PoisonError::into_inner);
        current
            .as_ref()
            .is_some_and(|current| hmac::verify(&current.key, token, current.tag.as_ref()).is_ok())
    }
}

fn parse_token(content: io::Result<Vec<u8>>) -> anyhow::Result<String> {
    Ok(parse_admin_token(&content?)?)
}

/// Reason for rejecting an admin request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AccessDenied {
    /// Status 401.
    NoToken,
    /// Status 403.
    Forbidden(&'static str),
}

/// Access policy of the admin endpoint.
#[derive(Debug)]
pub struct AdminGuard {
    token: OnceLock<Arc<BearerToken>>,
    address: SocketAddr,
}

impl AdminGuard {
    pub fn new(token: Option<Arc<BearerToken>>, address: SocketAddr) -> Self {
        Self { token: token.map(OnceLock::from).unwrap_or_default(), address }
    }

    /// Creates the token that a sandbox needs, and tells the sandbox whether there is one. A token stays for good, since
    /// running servers rely on it.
    pub fn protect_from_servers(&self, config: &Config) -> anyhow::Result<()> {
        if let (None, Some(file)) = (self.token.get(), config.generated_token_file()) {
            let _ = self.token.set(BearerToken::generate(&file, self.address.port())?);
        }
        config.private.set_admin_port(self.address.port(), self.token.get().is_some());
        Ok(())
    }

    pub(super) fn generated_file(&self) -> Option<&Path> {
        self.token.get()?.generated_file.as_deref()
    }

    pub(super) fn check(&self, method: &Method, uri: &Uri, headers: &Headers) -> Result<(), AccessDenied> {
        let host = request_host(uri, headers);
        // Browsers always send `Host`, so an unparsable value counts too.
        let has_host = host.is_some() || headers.contains_key(header::HOST);
        let is_literal_host = host.as_ref().is_some_and(is_ip_or_localhost);
        match self.token.get() {
            Some(token) if !token.matches_request(headers) => return Err(AccessDenied::NoToken),
            // Cross-site pages don't have the token.
            Some(_) => {}
            None if self.address.ip().is_loopback() && has_host && !is_literal_host => {
                return Err(AccessDenied::Forbidden(
                    "use this node's IP address or localhost in the URL, not another name",
                ));
            }
            None => {}
        }

        let is_mutating = *method != Method::GET;
        match headers.get(header::ORIGIN) {
            Some(origin) if is_mutating && !(is_literal_host && is_same_origin(origin, host.as_ref())) => {
                Err(AccessDenied::Forbidden("cross-site requests are not allowed"))
            }
            Some(_) | None => Ok(()),
        }
    }
}

/// Returns the request's host: from the URI in HTTP/2, from the `Host` header in HTTP/1.1.
fn request_host(uri: &Uri, headers: &Headers) -> Option<Authority> {
    let named = || headers.get(header::HOST)?.to_str().ok()?.parse().ok();
    uri.authority().cloned().or_else(named)
}

/// Returns whether the host is an IP address or localhost, which DNS can't rebind.
fn is_ip_or_localhost(host: &Authority) -> bool {
    let name = host.host();
    let number = name.trim_start_matches('[').trim_end_matches(']');
    number.parse::<IpAddr>().is_ok() || name.eq_ignore_ascii_case("localhost")
}

fn is_same_origin(origin: &FieldValue, host: Option<&Authority>) -> bool {
    let origin = origin.to_str().ok().and_then(|origin| origin.split_once("://"));
    // Both schemes, since a proxy in front of this node may terminate TLS.
    let origin = origin.filter(|(scheme, _)| matches!(*scheme, "http" | "https"));
    origin.zip(host).is_some_and(|((_, origin), host)| origin.eq_ignore_ascii_case(host.as_str()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringway_metrics::Metrics;

    fn check(guard: &AdminGuard, method: Method, pairs: &[(&str, &str)]) -> Result<(), AccessDenied> {
        let mut headers = Headers::new();
        for (name, value) in pairs {
            let name: header::HeaderName = name.parse().expect("a header's name");
            headers.insert(name, value.parse::<header::HeaderValue>().expect("a header's value"));
        }
        guard.check(&method, &Uri::from_static("/v1/drain"), &headers)
    }

    #[test]
    fn mutating_requests_must_be_same_origin() {
        let open = AdminGuard::new(None, ([127, 0, 0, 1], 9400).into());
        for (host, origin, is_allowed) in [
            ("127.0.0.1:9400", "http://127.0.0.1:9400", true),
            ("[::1]:9400", "http://[::1]:9400", true),
            ("localhost:9400", "http://LOCALHOST:9400", true),
            ("127.0.0.1:9400", "http://127.0.0.1:9401", false),
            ("127.0.0.1:9400", "http://evil.example", false),
            ("127.0.0.1:9400", "null", false),
            ("evil.example:9400", "http://evil.example:9400", false),
        ] {
            let checked = check(&open, Method::POST, &[("host", host), ("origin", origin)]);
            assert_eq!(checked.is_ok(), is_allowed, "{host} {origin}");
        }
        assert_eq!(check(&open, Method::POST, &[("host", "127.0.0.1:9400")]), Ok(()));
    }

    #[test]
    fn dns_rebinding_is_refused() {
        let open = AdminGuard::new(None, ([127, 0, 0, 1], 9400).into());
        assert!(check(&open, Method::GET, &[("host", "evil.example:9400")]).is_err());
        assert!(check(&open, Method::GET, &[("host", "a\"b.evil.example:9400")]).is_err(), "unreadable");
        assert_eq!(check(&open, Method::GET, &[("host", "10.0.0.1:9400")]), Ok(()));
        assert_eq!(check(&open, Method::GET, &[]), Ok(()));
        let elsewhere = AdminGuard::new(None, ([0, 0, 0, 0], 9400).into());
        assert_eq!(check(&elsewhere, Method::GET, &[("host", "ringway-0.ringway:9400")]), Ok(()));
    }

    #[tokio::test]
    async fn request_needs_configured_token() {
        let dir = std::env::temp_dir().join(format!("ringway-token-{}", std::process::id()));
        std::fs::create_dir_all(&dir).expect("a folder for temporary files");
        let file = dir.join("token");
        std::fs::write(&file, "  0123456789abcdef\n").expect("it can be written");
        let (events, _passed) = Events::new("a".parse().expect("a plain name"), Arc::new(Metrics::new()));
        let (token, _watching) = BearerToken::watch(&file, Arc::new(events)).expect("a token");
        std::fs::remove_dir_all(&dir).expect("a removable folder");

        let guard = AdminGuard::new(Some(token), ([127, 0, 0, 1], 9400).into());
        let with = |authorization: &str| check(&guard, Method::GET, &[("authorization", authorization)]);
        assert_eq!(with("Bearer 0123456789abcdef"), Ok(()));
        assert_eq!(with("bearer 0123456789abcdef"), Ok(()));
        for wrong in
            ["0123456789abcdef", "Bearer 0123456789abcdeg", "Bearer ", "Bearer", "Basic 0123456789abcdef"]
        {
            assert_eq!(with(wrong), Err(AccessDenied::NoToken), "{wrong}");
        }
        assert_eq!(check(&guard, Method::GET, &[]), Err(AccessDenied::NoToken));
    }
}
