//! The requests with which a browser sends a cookie.

use ringway_http::cookies::IssuedCookie;
use std::fmt;
use xxhash_rust::xxh3::xxh3_64;

/// The limit of DNS.
const DOMAIN_LEN_MAX: usize = 253;

/// A cookie's attributes that decide where it is sent. The path of Ringway's cookies is always `/`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Scope {
    /// Without one, only the host that has set the cookie gets it.
    domain: Option<Box<str>>,
    sites: Sites,
}

/// The sites whose pages send a cookie with their requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Sites {
    Same,
    /// Frames and logins at other sites, unless the browser blocks third-party cookies.
    All,
    /// The top-level site under which the cookie was set, even if the browser blocks third-party cookies.
    Partitioned,
}

impl Scope {
    /// Returns the scope of the cookie that every client gets. Browsers accept [`Sites::All`] only over HTTPS.
    pub(super) fn of_host(is_https: bool) -> Self {
        Self { domain: None, sites: if is_https { Sites::All } else { Sites::Same } }
    }

    /// Returns the scope that covers both this one and an application's cookie.
    pub(super) fn widened_to(&self, cookie: &IssuedCookie<'_>) -> Self {
        let sites = if cookie.is_partitioned() {
            Sites::Partitioned
        } else if cookie.is_cross_site() {
            Sites::All
        } else {
            Sites::Same
        };
        Self { domain: cookie.domain().and_then(read_domain), sites: sites.max(self.sites) }
    }

    /// Orders scopes by the hosts that share them. The cookie of a wider scope knows of more of a client's requests.
    pub(super) fn width(&self) -> impl Ord + use<> {
        (self.domain.as_ref().map(|domain| DOMAIN_LEN_MAX - domain.len()), self.sites)
    }

    /// Returns a number that gives the cookie of this scope its own name.
    pub(super) fn number(&self) -> u32 {
        xxh3_64(self.encode().as_bytes()) as u32
    }

    /// Returns the text for a cookie's value, since browsers don't send attributes back.
    pub(super) fn encode(&self) -> String {
        let sites = match self.sites {
            Sites::Same => 's',
            Sites::All => 'a',
            Sites::Partitioned => 'p',
        };
        format!("{sites}{}", self.domain.as_deref().unwrap_or_default())
    }

    pub(super) fn decode(text: &[u8]) -> Option<Self> {
        let (sites, domain) = text.split_first()?;
        let sites = match sites {
            b's' => Sites::Same,
            b'a' => Sites::All,
            b'p' => Sites::Partitioned,
            _ => return None,
        };
        Some(Self { domain: read_domain(str::from_utf8(domain).ok()?), sites })
    }
}

/// Returns `None` unless the text is a domain, which is safe to repeat in a header.
fn read_domain(text: &str) -> Option<Box<str>> {
    let text = text.trim_end_matches('.');
    let is_name = text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte));
    (is_name && (1..=DOMAIN_LEN_MAX).contains(&text.len())).then(|| text.to_ascii_lowercase().into())
}

/// Writes the attributes of a `Set-Cookie` line.
impl fmt::Display for Scope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("; Path=/; HttpOnly")?;
        if let Some(domain) = &self.domain {
            write!(f, "; Domain={domain}")?;
        }
        f.write_str(match self.sites {
            Sites::Same => "",
            Sites::All => "; Secure; SameSite=None",
            Sites::Partitioned => "; Secure; SameSite=None; Partitioned",
        })
    }
}
