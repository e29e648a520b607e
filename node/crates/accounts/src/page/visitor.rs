//! Who is using a page. A link carries no identity, so whoever opens one connects their own account.

use super::Page;
use crate::account::now_ms;
use crate::timers::VISIT_TIME_S;
use proto::id::{Principal, RouteId};
use proto::wire::CallerName;
use ringway_auth::caller::VerifiedCaller;
use ringway_auth::login::browser::{cookie_name, cookies, with_cookie};
use ringway_auth::login::{LoginSeal, Sealable};
use ringway_http::headers::Headers;
use ringway_http::response::Response;
use serde::{Deserialize, Serialize};

#[derive(Serialize, Deserialize)]
pub struct Visitor {
    pub caller: Principal,
    /// The API key of the sign-in, whose removal ends the visit.
    pub key: Option<String>,
    pub(super) name: CallerName,
    /// The servers whose `require` the caller meets.
    pub(super) servers: Vec<RouteId>,
    until_s: u64,
}

impl Sealable for Visitor {
    const PURPOSE: &[u8; 16] = b"accounts: visit ";
}

impl Page<'_> {
    /// # Errors
    /// With the message for a caller whom the route's `require` excludes.
    pub fn admit(
        &self,
        VerifiedCaller { principal, identity }: &VerifiedCaller,
        key: Option<String>,
    ) -> Result<Visitor, &'static str> {
        if let Some(unmet) = identity.find_unmet(self.route) {
            return Err(unmet.why);
        }
        let open = self.servers().filter(|server| identity.find_unmet(server).is_none());
        Ok(Visitor {
            caller: *principal,
            key,
            name: CallerName { name: identity.name.to_string(), alias: identity.alias().cloned() },
            servers: open.map(|server| server.id).collect(),
            until_s: now_ms() / 1_000 + VISIT_TIME_S,
        })
    }

    pub fn visitor(&self, headers: &Headers) -> Option<Visitor> {
        self.read_cookie::<Visitor>("visit", self.route.id, headers)
            .filter(|visitor| now_ms() / 1_000 < visitor.until_s)
    }

    /// Signs a browser in or out, and sends it to the page.
    pub fn remember(&self, visitor: Option<&Visitor>) -> Response {
        self.set_cookie(self.redirect_to_self(), "visit", self.route.id, visitor)
    }

    pub(super) fn read_cookie<T: Sealable>(
        &self,
        kind: &str,
        route: RouteId,
        headers: &Headers,
    ) -> Option<T> {
        let prefix = self.cookie_prefix(kind, route);
        cookies(headers).find_map(|cookie| self.seal(route).open(cookie.strip_prefix(&prefix)?))
    }

    pub(super) fn set_cookie<T: Sealable>(
        &self,
        response: Response,
        kind: &str,
        route: RouteId,
        value: Option<&T>,
    ) -> Response {
        let (sealed, lifetime_s) =
            value.map(|value| (self.seal(route).seal(value), VISIT_TIME_S)).unwrap_or_default();
        with_cookie(response, &(self.cookie_prefix(kind, route) + &sealed), lifetime_s)
    }

    fn cookie_prefix(&self, kind: &str, route: RouteId) -> String {
        cookie_name(&self.base, &format!("{kind}-{:x}=", route.0))
    }

    pub(super) fn seal(&self, route: RouteId) -> LoginSeal<'_> {
        LoginSeal { keys: &self.accounts.store.keys, route }
    }
}
