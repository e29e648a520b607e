//! Ringway's own cookie, which names a web client's replica.
//!
//! Each route has a cookie of its own, and adopts another route's if that names one of its servers. The value is a sealed
//! [`ReplicaCookie`]. On a route with a named cookie, a dot and a digest of the application's id follow, which show whether
//! the client has got another id elsewhere since.
//!
//! That cookie goes only to the host that has set it. If a cookie of the application has a wider [`Scope`], the client also
//! gets a copy with that scope, which then counts. The first cookie stays, because a browser may refuse the wider scope.
//! A copy has its own name, and its value ends with another dot and the scope.

mod scope;

use hyper::header::{CACHE_CONTROL, HeaderValue};
use proto::id::{ReplicaCookie, ReplicaPlace, RouteId, SealKeys};
use ringway_decisions::ring::Position;
use ringway_http::headers::{Headers, name};
use ringway_http::{cookies, forwarded};
use scope::Scope;
use smallvec::SmallVec;
use std::cmp::Reverse;

const NAME_PREFIX: &str = "ringway-replica-";
/// Caches that know a header with one of these endings ignore `Cache-Control`.
const CACHE_OVERRIDES: [&str; 4] = ["-cache-control", "surrogate-control", "edge-control", "x-accel-expires"];

/// The part of an application's id that Ringway's cookie repeats.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct KeyDigest(u32);

impl From<Position> for KeyDigest {
    fn from(position: Position) -> Self {
        Self(position.0 as u32)
    }
}

/// A cookie that this cluster has issued.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Presented {
    /// The number in the cookie's name.
    number: u32,
    /// The index of the secret that has sealed the cookie.
    pub(super) secret: usize,
    pub(super) content: ReplicaCookie,
    pub(super) key: Option<KeyDigest>,
    /// `None` for the cookie of the host.
    scope: Option<Scope>,
}

/// This cluster's cookies in one request.
#[derive(Debug)]
pub(super) struct ReplicaCookies {
    /// The number in the name of the route's own cookie for the host.
    own_number: u32,
    host_scope: Scope,
    /// The widest scope first.
    all: SmallVec<Presented, 2>,
}

impl ReplicaCookies {
    pub(super) fn read(request: &Headers, route: RouteId, keys: &SealKeys) -> Self {
        // A response without TLS can't replace a `Secure` cookie, so each scheme has its own name.
        let is_https = forwarded::is_https(request);
        let own_number = keys.cookie_name_salt() ^ route.0 ^ u32::from(is_https);
        let mut all = SmallVec::from_iter(cookies::sent(request).filter_map(|cookie| {
            let number = name_number(cookie.name)?;
            let mut parts = cookie.value.splitn(3, |byte| *byte == b'.');
            let (content, secret) = keys.open_replica_cookie(parts.next()?)?;
            let key = parts.next().and_then(parse_hex).map(KeyDigest);
            Some(Presented { number, secret, content, key, scope: parts.next().and_then(Scope::decode) })
        }));
        all.sort_by_key(|presented| Reverse(presented.scope.as_ref().map(Scope::width)));
        Self { own_number, host_scope: Scope::of_host(is_https), all }
    }

    /// Returns the route's own cookie, or else another route's that names a server of this route.
    pub(super) fn choose(&self, has_server: impl Fn(ReplicaPlace) -> bool) -> Option<Presented> {
        self.own().next().or_else(|| self.all.iter().find(|other| has_server(other.content.place))).cloned()
    }

    /// Removes these cookies from a request to the application. Those of another cluster stay.
    pub(super) fn remove_from(&self, request: &mut Headers) {
        if self.all.is_empty() {
            return;
        }
        cookies::retain_sent(request, |cookie| {
            let number = name_number(cookie.name);
            !self.all.iter().any(|presented| Some(presented.number) == number)
        });
    }

    /// Sets the route's cookies, unless the client has them already. `former` is the place that the request has followed.
    /// `session_cookie` names the application's cookie that identifies a session, if the route knows it.
    pub(super) fn update(
        &self,
        response: &mut Headers,
        former: Option<ReplicaPlace>,
        (content, key): (ReplicaCookie, Option<KeyDigest>),
        session_cookie: Option<&str>,
        keys: &SealKeys,
    ) {
        let is_current = |own: &Presented| own.content.place.is_same_server(content.place) && own.key == key;
        let mut due = self.needed_scopes(response, session_cookie);
        due.retain(|scope| !self.own().any(|own| own.scope == *scope && is_current(own)));
        if due.is_empty() {
            return;
        }

        let sealed = keys.seal_replica_cookie(content);
        let digest = key.map(|KeyDigest(digest)| format!("{digest:08x}")).unwrap_or_default();
        for scope in due.iter().map(Option::as_ref) {
            let value = format!("{sealed}.{digest}.{}", scope.map(Scope::encode).unwrap_or_default());
            self.set_cookie(response, self.number_for(scope), scope, value.trim_end_matches('.'));
        }

        // The application's other routes must not return to the former replica, and adopt the new cookie instead.
        let left = former.filter(|left| !left.is_same_server(content.place));
        for other in self.all.iter().filter(|other| !self.is_own(other)) {
            if left.is_some_and(|left| left.is_same_server(other.content.place)) {
                self.set_cookie(response, other.number, other.scope.as_ref(), "; Max-Age=0");
            }
        }
        make_private(response);
    }

    /// Returns the scopes in which the client needs a cookie: the host's, those that it has, and those of the response.
    fn needed_scopes(&self, response: &Headers, session_cookie: Option<&str>) -> SmallVec<Option<Scope>, 2> {
        let issued = cookies::issued(response)
            .filter(|cookie| session_cookie.is_none_or(|name| name == cookie.name()))
            .filter(|cookie| !is_own_cookie(cookie.name().as_bytes()))
            .map(|cookie| self.host_scope.widened_to(&cookie))
            .filter(|scope| *scope != self.host_scope);

        let mut scopes = SmallVec::from([None]);
        for scope in self.own().map(|own| own.scope.clone()).chain(issued.map(Some)) {
            if !scopes.contains(&scope) {
                scopes.push(scope);
            }
        }
        scopes
    }

    fn own(&self) -> impl Iterator<Item = &Presented> {
        self.all.iter().filter(|presented| self.is_own(presented))
    }

    fn is_own(&self, presented: &Presented) -> bool {
        presented.number == self.number_for(presented.scope.as_ref())
    }

    fn number_for(&self, scope: Option<&Scope>) -> u32 {
        self.own_number ^ scope.map_or(0, Scope::number)
    }

    fn set_cookie(&self, response: &mut Headers, number: u32, scope: Option<&Scope>, value: &str) {
        let line = format!("{NAME_PREFIX}{number:08x}={value}{}", scope.unwrap_or(&self.host_scope));
        response.append(name::SET_COOKIE, HeaderValue::try_from(line).expect("the line is printable ASCII"));
    }
}

/// Opens the value of a cookie, for an operator.
pub fn open_cookie_value(value: &str, keys: &SealKeys) -> Option<ReplicaPlace> {
    let sealed = value.split('.').next()?;
    Some(keys.open_replica_cookie(sealed.as_bytes())?.0.place)
}

/// Returns whether a `Set-Cookie` line is Ringway's, rather than the application's.
pub(crate) fn is_own_cookie(line: &[u8]) -> bool {
    line.starts_with(NAME_PREFIX.as_bytes())
}

fn name_number(name: &[u8]) -> Option<u32> {
    parse_hex(name.strip_prefix(NAME_PREFIX.as_bytes())?)
}

fn parse_hex(digits: &[u8]) -> Option<u32> {
    u32::from_str_radix(std::str::from_utf8(digits).ok()?, 16).ok()
}

/// Keeps a response out of shared caches, which would send all their clients to one replica.
fn make_private(response: &mut Headers) {
    let mut line = b"private".to_vec();
    let directives =
        response.get_all(CACHE_CONTROL).flat_map(|line| line.as_bytes().split(|byte| *byte == b','));
    for directive in directives.map(<[u8]>::trim_ascii).filter(|directive| !directive.is_empty()) {
        let name = directive.split(|byte| *byte == b'=').next().unwrap_or_default();
        let is_replaced = directive.eq_ignore_ascii_case(b"private")
            || name.eq_ignore_ascii_case(b"public")
            || name.eq_ignore_ascii_case(b"s-maxage");
        if !is_replaced {
            line.extend_from_slice(b", ");
            line.extend_from_slice(directive);
        }
    }
    response.insert(CACHE_CONTROL, HeaderValue::from_bytes(&line).expect("parts of a valid value"));
    response.retain(|name| !CACHE_OVERRIDES.iter().any(|ending| name.as_str().ends_with(ending)));
}

#[cfg(test)]
mod tests;
