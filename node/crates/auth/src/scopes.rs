//! The scopes that clients of a route request from the issuer.
//!
//! Entra spells a scope in two ways: a login asks for `api://tools/write`, and the token's `scp` says `write`. In a login,
//! the short name would mean a scope of Microsoft Graph.

use super::caller::CallerIdentity;
use std::sync::Arc;

/// Scopes of OpenID Connect, which belong to no API.
const OPENID: [&str; 4] = ["openid", "profile", "email", "offline_access"];
const ENTRA_SCHEME: &str = "api://";

/// The scope settings of a route.
#[derive(Clone, Debug)]
pub struct Scopes {
    /// Scopes that clients are told to request.
    pub advertised: Vec<String>,
    /// Scopes that every token must have.
    pub(super) required: Vec<String>,
    /// The URIs of the route's API, which prefix fully qualified scope names.
    pub(super) apis: Arc<[String]>,
}

impl Scopes {
    pub fn new(advertised: &[String], required: &[String], audiences: &[String]) -> Self {
        let scope_apis =
            advertised.iter().chain(required).filter_map(|scope| Some(split(scope)?.0.to_owned()));
        let audience_apis = audiences.iter().map(|audience| {
            if audience.contains("://") {
                audience.trim_end_matches('/').to_owned()
            } else {
                format!("{ENTRA_SCHEME}{audience}")
            }
        });
        let apis = scope_apis.chain(audience_apis).collect();
        Self { advertised: advertised.to_vec(), required: required.to_vec(), apis }
    }

    /// Returns the scopes to request for a token that has `needed` as well as the scopes of the caller's current token.
    pub fn step_up_scopes(&self, caller: Option<&CallerIdentity>, needed: &[String]) -> Vec<String> {
        let granted = caller.map_or(&[][..], |caller| &caller.scopes);
        let api = self.api_prefix(granted, needed);
        let mut scopes = self.advertised.clone();
        if !needed.is_empty() {
            scopes.retain(|scope| !scope.ends_with("/.default")); // Entra refuses it beside named scopes
        }
        for scope in granted.iter().map(|scope| &**scope).chain(needed.iter().map(String::as_str)) {
            let scope = self.qualify(api, scope);
            if !scopes.contains(&scope) {
                scopes.push(scope);
            }
        }
        scopes
    }

    /// Filters a `scope` parameter down to this route's scopes. `rule_scopes` are those that its tool rules name.
    pub(super) fn restrict(&self, requested: &str, rule_scopes: &[String]) -> Vec<String> {
        let is_named = |scope: &str| {
            self.advertised.iter().chain(&self.required).chain(rule_scopes).any(|other| other == scope)
        };
        // Unlike `api://`, an `https://` prefix may be shared by many APIs, as it is at Google.
        let belongs_to_api = |(api, name): (&str, &str)| {
            let is_word = name.chars().all(|c| c.is_ascii_alphanumeric() || "._-:".contains(c));
            self.apis.iter().any(|own| own == api)
                && (is_named(name) || (api.starts_with(ENTRA_SCHEME) && is_word))
        };
        let is_own =
            |scope: &&str| is_openid(scope) || is_named(scope) || split(scope).is_some_and(belongs_to_api);
        let (own, foreign): (Vec<_>, Vec<_>) = requested.split_whitespace().partition(is_own);
        if let Some(first) = foreign.first() {
            let first = format!("{first:.100}");
            tracing::info!(first, "dropped login scopes that are not configured for the route");
        }
        let api = self.api_prefix(&[], &[]);
        own.into_iter().map(|scope| self.qualify(api, scope)).collect()
    }

    /// Returns whether the scopes have Entra's form, in which they also select the API.
    pub(super) fn select_api(&self) -> bool {
        self.api_prefix(&[], &[]).is_some()
    }

    /// Returns the prefix that short names need in a login, if the issuer is known to shorten names.
    fn api_prefix<'a>(&'a self, granted: &[Box<str>], needed: &'a [String]) -> Option<&'a str> {
        let is_granted = |scope: &str| granted.iter().any(|other| **other == *scope);
        self.advertised.iter().chain(needed).filter(|scope| !is_granted(scope)).find_map(|scope| {
            let (api, name) = split(scope)?;
            (api.starts_with(ENTRA_SCHEME) || name == ".default" || is_granted(name)).then_some(api)
        })
    }

    fn qualify(&self, api: Option<&str>, scope: &str) -> String {
        let is_final =
            scope.contains('/') || is_openid(scope) || self.advertised.iter().any(|other| other == scope);
        api.filter(|_| !is_final).map_or_else(|| scope.to_owned(), |api| format!("{api}/{scope}"))
    }
}

pub(super) fn is_openid(scope: &str) -> bool {
    OPENID.contains(&scope)
}

/// Splits a qualified scope into the API's URI and the short name.
fn split(scope: &str) -> Option<(&str, &str)> {
    scope.rsplit_once('/').filter(|(api, _)| api.contains("://"))
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(crate) fn words(text: &str) -> Vec<String> {
        text.split_whitespace().map(str::to_owned).collect()
    }

    #[test]
    fn step_up_requests_qualified_scopes() {
        for (advertised, granted, needed, expected) in [
            ("read", "read extra", "write", "read extra write"),
            ("api://t/call", "call email", "write", "api://t/call email api://t/write"),
            ("api://t/call", "call", "api://t/write", "api://t/call api://t/write"),
            ("api://t/.default", "call", "write", "api://t/call api://t/write"),
            ("", "call", "api://t/write", "api://t/call api://t/write"),
            ("https://t.test/call", "call", "write", "https://t.test/call https://t.test/write"),
            ("https://t.test/call", "https://t.test/call", "write", "https://t.test/call write"),
        ] {
            let scopes = granted.split(' ').map(Box::from).collect();
            let caller = CallerIdentity { scopes, ..CallerIdentity::default() };
            let scopes = Scopes::new(&words(advertised), &[], &words("api://default"));
            assert_eq!(scopes.step_up_scopes(Some(&caller), &words(needed)), words(expected));
        }
    }

    #[test]
    fn scopes_of_other_apis_are_dropped() {
        for (advertised, requested, expected) in [
            ("read", "openid read admin write", "openid read write"),
            ("api://t/call", "api://t/more write", "api://t/more api://t/write"),
            ("api://t/call", "Mail.Read api://other/.default api://t/x/call api://t/a,Mail.Read", ""),
            ("https://t.test/call", "https://t.test/drive\thttps://t.test/write", "https://t.test/write"),
        ] {
            let scopes = Scopes::new(&words(advertised), &[], &[]);
            assert_eq!(scopes.restrict(requested, &words("write")), words(expected));
        }
    }
}
