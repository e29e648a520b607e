//! The result of authentication: the caller's identity, or the reason for denial.

use crate::claims::{EMAIL, claim_matches};
use hyper::header::HeaderValue;
use proto::id::Principal;
use proto::wire::CallerAlias;
use ring::digest;
use ringway_config::{CallerAttributes, Route};
use serde_json::Value;
use std::collections::BTreeMap;
use std::sync::Arc;

#[derive(Clone, Debug, PartialEq)]
pub struct VerifiedCaller {
    pub principal: Principal,
    pub identity: Arc<CallerIdentity>,
}

/// A caller's attributes, for the audit trail and tool rules.
#[derive(Debug, Default, PartialEq)]
pub struct CallerIdentity {
    pub issuer: Option<Arc<str>>,
    /// The token's subject, the API key's name, or the name given by the trusted proxy.
    pub name: Box<str>,
    pub(crate) alias: Alias,
    /// The last second of Unix time in which the caller's token is accepted.
    pub valid_until_s: Option<u64>,
    /// The `Authorization` value with the issuer's access token, if the caller has sent that token sealed. Marked as
    /// sensitive.
    pub unsealed_authorization: Option<HeaderValue>,
    /// Whether the `email` claim may be an address that the caller does not own.
    pub(crate) has_unverified_email: bool,
    pub(crate) scopes: Vec<Box<str>>,
    /// The URIs of the route's API, if the issuer may have omitted them from `scopes`.
    pub(crate) apis: Arc<[String]>,
    /// The token's claims that rules refer to, keyed by the rules' names for them. A claim is null if the caller lacks
    /// it, and absent if its value is unknown.
    pub(crate) claims: BTreeMap<Box<str>, Value>,
}

/// A caller's readable name: the value of the route's `caller_claim`.
#[derive(Debug, Default, PartialEq)]
pub(crate) enum Alias {
    #[default]
    NotConfigured,
    Known(CallerAlias),
    /// The token lacks the claim, so the caller may have any alias.
    Unknown,
}

impl CallerIdentity {
    pub fn alias(&self) -> Option<&CallerAlias> {
        if let Alias::Known(alias) = &self.alias { Some(alias) } else { None }
    }

    /// Returns the first claim that the route or its `auth` requires, and that the caller does not satisfy.
    pub fn find_unmet<'a>(&self, route: &'a Route) -> Option<UnmetClaim<'a>> {
        let of_tokens = route.jwt().filter(|_| self.issuer.is_some()).map(|jwt| &jwt.required_claims);
        of_tokens.into_iter().flatten().chain(&route.required_claims).find_map(|(claim, accepted)| {
            let why = match self.claims.get(claim.as_str()) {
                _ if self.issuer.is_none() => "The route requires claims, which only a token has",
                _ if claim == EMAIL && self.has_unverified_email => "The token has no verified email address",
                Some(value) if accepted.iter().any(|accepted| claim_matches(value, accepted)) => return None,
                Some(Value::String(own))
                    if claim == EMAIL && accepted.iter().any(|other| other.eq_ignore_ascii_case(own)) =>
                {
                    return None;
                }
                Some(Value::Null) => "The token lacks a claim that the route requires",
                Some(_) => "The route is not open to this user",
                None => "The token omits a required claim, as for users with too many groups",
            };
            Some(UnmetClaim { claim, why })
        })
    }

    pub(super) fn named(name: &str) -> Arc<Self> {
        Arc::new(Self { name: name.into(), ..Self::default() })
    }

    /// Returns whether the caller's token has all of `scopes`. Entra's `write` also counts as `api://tools/write`.
    pub(super) fn has_scopes(&self, scopes: &[String]) -> bool {
        let has_scope = |scope: &str| self.scopes.iter().any(|granted| **granted == *scope);
        let has_short = |(api, name): (&str, &str)| self.apis.iter().any(|own| own == api) && has_scope(name);
        scopes.iter().all(|scope| has_scope(scope) || scope.rsplit_once('/').is_some_and(has_short))
    }
}

impl CallerAttributes for CallerIdentity {
    fn name(&self) -> &str {
        &self.name
    }

    fn claim(&self, name: &str) -> Option<&Value> {
        if self.issuer.is_some() { self.claims.get(name) } else { Some(&Value::Null) }
    }
}

/// A required claim that a caller does not satisfy.
#[derive(Debug)]
pub struct UnmetClaim<'a> {
    pub claim: &'a str,
    /// The message for the caller.
    pub why: &'static str,
}

/// Reason why authentication failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Denied {
    /// The credentials are missing or invalid; the message is sent to the caller.
    BadCredentials(&'static str),
    /// The token is valid but lacks a scope that the route requires.
    InsufficientScope,
    /// The token can't be verified because the issuer's keys are unavailable.
    KeysUnavailable,
    /// The credentials are valid, but an operator has blocked their caller.
    Blocked(Principal),
}

impl Denied {
    pub const BLOCKED: &str = "An operator has blocked this user";

    /// Returns a sentence for the caller.
    pub const fn reason(&self) -> &'static str {
        match self {
            Self::BadCredentials(why) => why,
            Self::InsufficientScope => "The token lacks a scope that the route requires",
            Self::KeysUnavailable => "The issuer's keys are unavailable",
            Self::Blocked(_) => Self::BLOCKED,
        }
    }
}

/// Hashes an authentication method and the parts of an identity. Each is length-prefixed, so that different identities
/// never hash the same input.
pub(super) fn hash_identity(method: &str, parts: [&[u8]; 2]) -> Principal {
    let mut digest = digest::Context::new(&digest::SHA256);
    for part in [b"ringway principal".as_slice(), method.as_bytes(), parts[0], parts[1]] {
        digest.update(&(part.len() as u64).to_be_bytes());
        digest.update(part);
    }
    Principal(*digest.finish().as_ref().first_chunk().expect("a SHA-256 digest has 32 bytes"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn principal_matches_golden_value() {
        let one = hash_identity("jwt", [b"https://id.example", b"alice"]);
        assert_eq!(one.to_string(), GOLDEN, "changing this takes every caller's sessions away");
        assert_ne!(one, hash_identity("header", [b"https://id.example", b"alice"]));
    }
    const GOLDEN: &str = "1362388a59db0c9c3e8e2a8a1bf1d8d6";

    proptest! {
        #[test]
        fn distinct_identities_have_distinct_principals(a in ".{0,8}", b in ".{0,8}", c in ".{0,8}", d in ".{0,8}") {
            let principal = |one: &str, other: &str| hash_identity("jwt", [one.as_bytes(), other.as_bytes()]);
            prop_assert_eq!(principal(&a, &b) == principal(&c, &d), (a, b) == (c, d));
        }
    }
}
