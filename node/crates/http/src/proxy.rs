//! The forward proxy for connections to upstreams, issuers and collectors.
//!
//! A `CONNECT` tunnel is preferred, also for `http://` servers. Upgrades and HTTP/2 then work unchanged, and a proxy's
//! error page can't be mistaken for a server's response. If the proxy [forbids](is_tunnel_forbidden) the tunnel to an
//! `http://` server, the proxy is asked to forward each request.

use hyper::Uri;
use hyper::header::{CACHE_CONTROL, HeaderName, HeaderValue, PROXY_AUTHORIZATION};
use hyper_util::client::proxy::matcher::Matcher;
use std::net::IpAddr;
use std::sync::{Arc, OnceLock};
use std::{fmt, io};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// Limit on the head of a proxy's response.
const HEAD_LEN_MAX: usize = 16 * 1024;

const IGNORED_VARIABLE_HINT: &str = "HTTPS_PROXY and HTTP_PROXY apply only with outgoing_proxy = \"env\"";

static ACTIVE: OnceLock<Proxies> = OnceLock::new();
/// The proxies in the environment of a node that connects directly. Used only for error messages.
static IGNORED: OnceLock<Proxies> = OnceLock::new();

/// The proxies for `http://` and `https://` servers, and the hosts that bypass them.
#[derive(Clone, Debug)]
pub struct Proxies {
    http: Option<Proxy>,
    https: Option<Proxy>,
    no_proxy: String,
    /// One matcher for each entry of `no_proxy`, and the port to which the entry is limited.
    bypasses: Arc<[(Matcher, Option<u16>)]>,
}

/// One proxy. `Debug` and `Display` omit its credentials.
#[derive(Clone, Debug, derive_more::Display)]
#[display("proxy {address}")]
pub struct Proxy {
    /// `host:port`
    address: String,
    authorization: Option<HeaderValue>,
}

/// A proxy's URL is invalid. The text follows the name of the setting.
#[derive(Debug, thiserror::Error)]
pub enum ProxyUrlError {
    #[error("must begin with http://, also for https:// servers")]
    NotHttp,
    #[error(
        "is not a URL such as http://user:password@proxy.example:3128 \
         (percent-encode special characters in the password)"
    )]
    Malformed,
}

/// An environment variable holds an invalid proxy URL.
#[derive(Debug, thiserror::Error)]
#[error("{name} {cause}")]
pub struct ProxyVariableError {
    name: &'static str,
    cause: ProxyUrlError,
}

impl Proxies {
    /// Uses one proxy for all servers. `no_proxy` defaults to the variable `NO_PROXY`.
    pub fn from_url(url: &str, no_proxy: Option<String>) -> Result<Self, ProxyUrlError> {
        let proxy = Proxy::parse(url)?;
        Ok(Self::new(Some(proxy.clone()), Some(proxy), no_proxy))
    }

    /// Reads `HTTP_PROXY`, `HTTPS_PROXY` and `ALL_PROXY`. `no_proxy` defaults to the variable `NO_PROXY`.
    pub fn from_env(no_proxy: Option<String>) -> Result<Self, ProxyVariableError> {
        let read = |name| {
            let found =
                [name, "ALL_PROXY"].into_iter().find_map(|name| Some((name, read_env_variable(name)?)));
            found
                .map(|(name, url)| Proxy::parse(&url).map_err(|cause| ProxyVariableError { name, cause }))
                .transpose()
        };
        Ok(Self::new(read("HTTP_PROXY")?, read("HTTPS_PROXY")?, no_proxy))
    }

    fn new(http: Option<Proxy>, https: Option<Proxy>, no_proxy: Option<String>) -> Self {
        let no_proxy = no_proxy.or_else(|| read_env_variable("NO_PROXY")).unwrap_or_default();
        let bypasses =
            no_proxy.split([',', ' ']).filter(|entry| !entry.is_empty()).filter_map(parse_bypass).collect();
        Self { http, https, no_proxy, bypasses }
    }

    /// Returns the hosts that bypass the proxies, as configured.
    pub fn no_proxy(&self) -> &str {
        &self.no_proxy
    }

    fn select(&self, address: &str, is_tls: bool) -> Option<&Proxy> {
        let uri: Uri = format!("http://{address}").parse().ok()?;
        let host = uri.host()?.trim_matches(['[', ']']).trim_end_matches('.').to_ascii_lowercase();
        let is_local = match host.parse::<IpAddr>() {
            Ok(ip) => ip.to_canonical().is_loopback() || ip.is_unspecified(),
            Err(_) => host == "localhost" || host.ends_with(".localhost"),
        };
        // A proxy can't look up SRV records.
        if is_local || host.starts_with('_') {
            return None;
        }
        for (matcher, port) in self.bypasses.iter() {
            if port.is_none_or(|port| uri.port_u16() == Some(port)) {
                matcher.intercept(&uri)?;
            }
        }
        if is_tls { self.https.as_ref() } else { self.http.as_ref() }
    }
}

impl fmt::Display for Proxies {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [http, https] =
            [&self.http, &self.https].map(|proxy| proxy.as_ref().map_or("none", |proxy| &proxy.address));
        write!(f, "{http} for http, {https} for https")
    }
}

impl Proxy {
    /// Parses a proxy's URL. Errors don't quote it, because it may contain a password.
    fn parse(url: &str) -> Result<Self, ProxyUrlError> {
        let (scheme, authority) = url.split_once("://").unwrap_or(("http", url));
        if !scheme.eq_ignore_ascii_case("http") {
            return Err(ProxyUrlError::NotHttp);
        }
        let authority = authority.trim_end_matches('/');
        if authority.contains(['/', '?', '#']) || authority.matches('@').count() > 1 {
            return Err(ProxyUrlError::Malformed);
        }

        let matcher = Matcher::builder().all(format!("http://{authority}")).build_lossy();
        let parsed = matcher.intercept(&Uri::from_static("http://server")).ok_or(ProxyUrlError::Malformed)?;
        let host = parsed.uri().host().filter(|host| !host.is_empty()).ok_or(ProxyUrlError::Malformed)?;
        let has_port = parsed.uri().authority().is_some_and(|authority| authority.as_str() != host);
        let port = if has_port {
            parsed.uri().port_u16().filter(|port| *port > 0).ok_or(ProxyUrlError::Malformed)?
        } else {
            80
        };
        Ok(Self { address: format!("{host}:{port}"), authorization: parsed.basic_auth().cloned() })
    }

    /// Opens a tunnel to `address` (`host:port`), which the proxy resolves.
    pub async fn connect(&self, address: &str) -> io::Result<TcpStream> {
        let tunnel = self.open_tunnel(address).await;
        tunnel.map_err(|error| self.explain(&error))
    }

    /// Opens a connection for requests with an absolute URL.
    pub async fn connect_to_forward(&self) -> io::Result<TcpStream> {
        ringway_os::names::connect(&self.address).await.map_err(|error| self.explain(&error))
    }

    /// Returns the headers to add to a forwarded request. A cache must not give one caller's response to another.
    pub fn forwarding_headers(&self) -> impl Iterator<Item = (HeaderName, HeaderValue)> {
        let credentials = self.authorization.clone().map(|value| (PROXY_AUTHORIZATION, value));
        credentials.into_iter().chain([(CACHE_CONTROL, HeaderValue::from_static("no-cache, no-store"))])
    }

    fn explain(&self, error: &io::Error) -> io::Error {
        let kind = if is_tunnel_forbidden(error) { error.kind() } else { io::ErrorKind::Other };
        io::Error::new(kind, format!("{self}: {error}"))
    }

    async fn open_tunnel(&self, address: &str) -> io::Result<TcpStream> {
        let mut stream = ringway_os::names::connect(&self.address).await?;
        let mut request = format!("CONNECT {address} HTTP/1.1\r\nHost: {address}\r\n");
        if let Some(Ok(credentials)) = self.authorization.as_ref().map(HeaderValue::to_str) {
            request.push_str(&format!("Proxy-Authorization: {credentials}\r\n"));
        }
        request.push_str(concat!("User-Agent: ringway/", env!("CARGO_PKG_VERSION"), "\r\n\r\n"));
        stream.write_all(request.as_bytes()).await?;

        // One byte at a time, because the server's first bytes may follow the head immediately.
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") && !head.ends_with(b"\n\n") {
            if head.len() == HEAD_LEN_MAX {
                return Err(io::Error::other("its response is too long"));
            }
            head.push(stream.read_u8().await?);
        }

        let head = String::from_utf8_lossy(&head);
        let status = head.strip_prefix("HTTP/1.").and_then(|rest| rest.get(2..5)?.parse::<u16>().ok());
        let status = status.ok_or_else(|| io::Error::other("its response is not HTTP"))?;
        let kind = match status {
            200..300 => return Ok(stream),
            403 | 405 | 501 => io::ErrorKind::Unsupported,
            _ => io::ErrorKind::Other,
        };
        Err(io::Error::new(kind, format!("status {status} for CONNECT {address}{}", remedy(status))))
    }
}

/// Returns whether [`Proxy::connect`] failed because of the proxy's rules.
pub fn is_tunnel_forbidden(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::Unsupported
}

/// Returns the text to append to an error about a proxy's status.
pub fn remedy(status: u16) -> &'static str {
    match status {
        401 | 407 => "; check the user name and password in the proxy's URL",
        403 | 405 => "; allow that at the proxy, or add the host to no_proxy",
        _ => "",
    }
}

/// Parses an entry of `no_proxy`. The matcher knows neither ports nor `*.example.com`, and applies `*` only to names.
/// Returns `None` if the port is invalid, so that the entry bypasses nothing.
fn parse_bypass(entry: &str) -> Option<(Matcher, Option<u16>)> {
    let with_port = entry.rsplit_once(':').filter(|(host, _)| !host.contains(':') || host.ends_with(']'));
    let (host, port) = match with_port {
        Some((host, port)) => (host, Some(port.parse().ok()?)),
        None => (entry, None),
    };
    let hosts = if host == "*" { "*,0.0.0.0/0,::/0" } else { host.trim_matches(['*', '[', ']']) };
    Some((Matcher::builder().all("proxy").no(hosts).build_lossy(), port))
}

/// Sets the proxies of this process. Call it once, before the first connection.
pub fn install(proxies: Option<Proxies>) {
    if let Some(proxies) = proxies {
        ACTIVE.get_or_init(|| proxies);
    } else if let Ok(proxies) = Proxies::from_env(None) {
        IGNORED.get_or_init(|| proxies);
    }
}

/// Returns the proxy for the server at `address` (`host:port`), or `None` to connect directly.
pub fn select(address: &str, is_tls: bool) -> Option<&'static Proxy> {
    ACTIVE.get()?.select(address, is_tls)
}

/// Returns a remedy for a failed direct connection, if the environment names a proxy for `address`.
pub fn unused_proxy_hint(address: &str, is_tls: bool) -> Option<&'static str> {
    IGNORED.get()?.select(address, is_tls).map(|_| IGNORED_VARIABLE_HINT)
}

/// Reads a variable in lower or upper case. As in curl, lower case wins.
fn read_env_variable(name: &str) -> Option<String> {
    let values = [name.to_ascii_lowercase(), name.to_owned()].into_iter().flat_map(std::env::var);
    values.map(|value| value.trim().to_owned()).find(|value| !value.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn local_and_excluded_hosts_bypass_the_proxy() {
        let is_proxied = |no_proxy: &str, address: &str| {
            let proxies = Proxies::from_url("proxy:3128", Some(no_proxy.into())).expect("a proxy");
            proxies.select(address, true).is_some()
        };
        let no_proxy = "corp.test, *.svc,10.0.0.0/8";
        for address in ["example.test:443", "notcorp.test:443", "192.0.2.1:80", "[2001:db8::1]:80"] {
            assert!(is_proxied(no_proxy, address) && !is_proxied("*", address), "{address}");
        }

        for address in ["corp.test:443", "A.Corp.test:443", "a.svc:80", "10.1.2.3:80"] {
            assert!(!is_proxied(no_proxy, address) && is_proxied("", address), "{address}");
        }
        for (no_proxy, host) in
            [("a.test:81", "a.test"), ("10.0.0.1:81", "10.0.0.1"), ("[2001:db8::1]:81", "[2001:db8::1]")]
        {
            assert!(
                !is_proxied(no_proxy, &format!("{host}:81")) && is_proxied(no_proxy, &format!("{host}:82")),
                "{host}"
            );
        }

        for invalid in ["a.test:x", "a.test:99999", "a.test:", "*:x"] {
            assert!(is_proxied(invalid, "a.test:80"), "{invalid}");
        }
        assert!(!is_proxied("2001:db8::1", "[2001:db8::1]:80"));
        for address in ["localhost:80", "a.localhost:80", "127.0.0.2:80", "[::1]:80", "_mcp._tcp.a.test:80"] {
            assert!(!is_proxied("", address), "{address}");
        }
    }

    #[test]
    fn credentials_are_decoded_and_never_shown() {
        let proxies =
            Proxies::from_url("http://me:p%40ss@proxy:3128/", Some(String::new())).expect("a proxy");
        let proxy = proxies.select("a.test:80", false).expect("it applies");
        assert_eq!(proxy.authorization.as_ref().expect("credentials"), "Basic bWU6cEBzcw==");
        let shown = format!("{proxy} {proxies} {proxies:?}");
        assert!(shown.starts_with("proxy proxy:3128") && !shown.contains("40ss") && !shown.contains("bWU6"));
    }

    #[test]
    fn invalid_urls_are_rejected() {
        for url in ["https://p", "socks5://p", "http://", "p:99999", "p:x", "me:1/2@p", "me:a@b@p", "a b"] {
            assert!(Proxy::parse(url).is_err(), "{url}");
        }
    }
}
