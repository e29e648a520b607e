//! Access control for the admin endpoint, which always has a token.
//!
//! If the node has created that token, a few resources that show no user need none. Cross-site browser requests are
//! rejected: mutating requests are checked by `Origin`, and without a token DNS rebinding is detected by `Host`.

use anyhow::Context;
use hyper::Method;
use hyper::header;
use hyper::http::uri::{Authority, Uri};
use ring::hmac;
use ring::rand::SystemRandom;
use ringway_config::generated_token::{self, TokenFile};
use ringway_config::parse_admin_token;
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
    generated: Option<Generated>,
}

/// Where commands find a token that the node has created.
#[derive(derive_more::Debug)]
struct Generated {
    #[debug(skip)]
    token: String,
    path: PathBuf,
    /// `None` if `path` could not be written.
    file: Option<TokenFile>,
    /// Set once the file has been out of reach. Holds `None` if no copy could be written either.
    copy: OnceLock<Option<PathBuf>>,
}

impl Drop for Generated {
    fn drop(&mut self) {
        if let Some(Some(copy)) = self.copy.get() {
            let _ = std::fs::remove_file(copy); // a cleanup job may have been faster
        }
    }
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
        Arc::new(Self { current: RwLock::new(Some(TokenDigest::new(token))), generated: None })
    }

    /// See [`generated_token`]. A node needs no disk for routes to HTTP servers, and so starts without the file.
    pub fn generate(path: &Path, port: u16) -> io::Result<Arc<Self>> {
        let path = std::path::absolute(path)?;
        let (token, path, file) = match generated_token::provide(&path, port) {
            Ok((token, file)) => {
                tracing::info!(file = %file.path.display(), "the admin address requires this token, which local commands find");
                (token, file.path.clone(), Some(file))
            }
            Err(error) => {
                tracing::warn!(file = %path.display(), %error, "can't keep the admin token: change state_dir, or set {SETTING}");
                (generated_token::create(port)?, path, None)
            }
        };
        let current = RwLock::new(Some(TokenDigest::new(&token)));
        Ok(Arc::new(Self {
            current,
            generated: Some(Generated { token, path, file, copy: OnceLock::new() }),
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

/// Who may read a resource without the token that the node has created.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Audience {
    Anybody,
    OwnHost,
    Operators,
}

/// Access policy of the admin endpoint.
#[derive(Debug)]
pub struct AdminGuard {
    token: Arc<BearerToken>,
    address: SocketAddr,
}

impl AdminGuard {
    pub fn new(token: Arc<BearerToken>, address: SocketAddr) -> Self {
        Self { token, address }
    }

    /// Returns the file in which commands find a token that the node has created.
    pub(super) fn generated_file(&self, is_disk_down: bool) -> Option<&Path> {
        let Generated { token, path, file, copy } = self.token.generated.as_ref()?;
        if is_disk_down || file.is_none() {
            copy.get_or_init(|| generated_token::write_copy(token, path).ok());
        }
        Some(copy.get().and_then(Option::as_ref).unwrap_or(path))
    }

    pub(super) fn check(
        &self,
        audience: Audience,
        from: IpAddr,
        method: &Method,
        uri: &Uri,
        headers: &Headers,
    ) -> Result<(), AccessDenied> {
        let host = request_host(uri, headers);
        // Browsers always send `Host`, so an unparsable value counts too.
        let has_host = host.is_some() || headers.contains_key(header::HOST);
        let is_literal_host = host.as_ref().is_some_and(is_ip_or_localhost);
        // Cross-site pages don't have the token.
        if !self.token.matches_request(headers) {
            let from = from.to_canonical();
            let is_in_audience = match audience {
                Audience::Anybody => true,
                Audience::OwnHost => from.is_loopback() || from == self.address.ip(),
                Audience::Operators => false,
            };
            if !is_in_audience || self.token.generated.is_none() {
                return Err(AccessDenied::NoToken);
            }
            let may_be_rebound = audience == Audience::OwnHost || self.address.ip().is_loopback();
            if may_be_rebound && has_host && !is_literal_host {
                return Err(AccessDenied::Forbidden(
                    "use this node's IP address or localhost in the URL, not another name",
                ));
            }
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

    const TOKEN: (&str, &str) = ("authorization", "Bearer 0123456789abcdef");

    fn headers(pairs: &[(&str, &str)]) -> Headers {
        let mut headers = Headers::new();
        for (name, value) in pairs {
            let name: header::HeaderName = name.parse().expect("a header's name");
            headers.insert(name, value.parse::<header::HeaderValue>().expect("a header's value"));
        }
        headers
    }

    /// Asks from the node's host, for a resource that anybody may read if the node has created its token.
    fn check(guard: &AdminGuard, method: Method, pairs: &[(&str, &str)]) -> Result<(), AccessDenied> {
        guard.check(
            Audience::Anybody,
            [127, 0, 0, 1].into(),
            &method,
            &Uri::from_static("/"),
            &headers(pairs),
        )
    }

    fn with_generated_token(ip: [u8; 4]) -> AdminGuard {
        let current = RwLock::new(Some(TokenDigest::new("0123456789abcdef")));
        let generated =
            Generated { token: String::new(), path: PathBuf::new(), file: None, copy: OnceLock::new() };
        let token = BearerToken { current, generated: Some(generated) };
        AdminGuard::new(token.into(), (ip, 9400).into())
    }

    #[test]
    fn only_the_audience_needs_no_token() {
        let guard = with_generated_token([0; 4]);
        let is_allowed = |audience, from: [u8; 4], pairs: &[_]| {
            guard.check(audience, from.into(), &Method::GET, &Uri::from_static("/"), &headers(pairs)).is_ok()
        };
        for (audience, expected) in [
            (Audience::Anybody, [true, true]),
            (Audience::OwnHost, [true, false]),
            (Audience::Operators, [false, false]),
        ] {
            assert_eq!([[127, 0, 0, 1], [10, 0, 0, 9]].map(|from| is_allowed(audience, from, &[])), expected);
            assert!(is_allowed(audience, [10, 0, 0, 9], &[TOKEN]));
        }
    }

    #[test]
    fn mutating_requests_must_be_same_origin() {
        let open = with_generated_token([127, 0, 0, 1]);
        for (host, origin, is_allowed) in [
            ("127.0.0.1:9400", "http://127.0.0.1:9400", true),
            ("[::1]:9400", "http://[::1]:9400", true),
            ("localhost:9400", "http://LOCALHOST:9400", true),
            ("127.0.0.1:9400", "http://127.0.0.1:9401", false),
            ("127.0.0.1:9400", "http://evil.example", false),
            ("127.0.0.1:9400", "null", false),
            ("evil.example:9400", "http://evil.example:9400", false),
        ] {
            let checked = check(&open, Method::POST, &[TOKEN, ("host", host), ("origin", origin)]);
            assert_eq!(checked.is_ok(), is_allowed, "{host} {origin}");
        }
        assert_eq!(check(&open, Method::POST, &[("host", "127.0.0.1:9400")]), Ok(()));
    }

    #[test]
    fn dns_rebinding_is_refused() {
        let open = with_generated_token([127, 0, 0, 1]);
        assert!(check(&open, Method::GET, &[("host", "evil.example:9400")]).is_err());
        assert!(check(&open, Method::GET, &[("host", "a\"b.evil.example:9400")]).is_err(), "unreadable");
        assert_eq!(check(&open, Method::GET, &[("host", "10.0.0.1:9400")]), Ok(()));
        assert_eq!(check(&open, Method::GET, &[]), Ok(()));
        let elsewhere = with_generated_token([0; 4]);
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

        let guard = AdminGuard::new(token, ([127, 0, 0, 1], 9400).into());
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
