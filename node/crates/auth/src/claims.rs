//! Parses token claims in the formats of common issuers. [`super::jwt`] checks signature and expiry.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Number, Value};
use std::collections::{BTreeMap, BTreeSet};

pub(super) const EMAIL: &str = "email";

/// A token's claims. Parsing fails if a named claim is repeated or has the wrong type.
#[derive(Deserialize, Serialize)]
pub struct Claims {
    pub(super) iss: String,
    pub(super) sub: String,
    pub(super) exp: Number,
    pub(super) nbf: Option<Number>,
    /// The token's scopes, separated by spaces (RFC 9068, 2.2.3).
    #[serde(default)]
    scope: Value,
    /// Scopes as issued by Entra (space-separated) and Okta (a list).
    #[serde(default)]
    scp: Value,
    #[serde(flatten)]
    others: Map<String, Value>,
}

impl Claims {
    /// False if the issuer marks the token as an ID, refresh or logout token: Keycloak by `typ`, Cognito by `token_use`,
    /// others by `events` (RFC 8417).
    pub fn may_be_access_token(&self) -> bool {
        let is_other = |kind: &str| {
            ["id", "refresh", "offline", "logout"].iter().any(|other| kind.eq_ignore_ascii_case(other))
        };
        let mut kinds = ["typ", "token_use"].into_iter().filter_map(|name| self.string_claim(name));
        !self.others.contains_key("events") && !kinds.any(is_other)
    }

    /// Whether the token is for one of these audiences.
    pub fn has_audience(&self, audiences: &[String]) -> bool {
        self.audiences().any(|named| audiences.iter().any(|own| own == named))
    }

    /// Cognito's access tokens have `client_id` in place of `aud`.
    pub(super) fn audiences(&self) -> impl Iterator<Item = &str> {
        let cognito =
            || self.others.get("client_id").filter(|_| self.string_claim("token_use") == Some("access"));
        self.others.get("aud").or_else(cognito).into_iter().flat_map(string_values)
    }

    pub(super) fn issued_at_s(&self) -> Option<u64> {
        self.others.get("iat")?.as_u64()
    }

    /// Whether the issuer has verified the `email` claim; `None` if the token does not say.
    pub(super) fn is_email_verified(&self) -> Option<bool> {
        self.others.get("email_verified").map(|claim| claim_matches(claim, "true"))
    }

    pub fn scopes(&self) -> Vec<Box<str>> {
        let lists = [&self.scope, &self.scp].into_iter().flat_map(string_values);
        lists.flat_map(str::split_ascii_whitespace).map(Box::from).collect()
    }

    /// Whether the scopes are in `scp`, where Entra omits the API's URI.
    pub(super) fn has_scp_claim(&self) -> bool {
        !self.scp.is_null()
    }

    /// The values of the named claims; null for a claim that the caller does not have. A claim is left out if the
    /// token only points to its value (OpenID Connect Core, 5.6.2), as Entra's tokens do for users with many groups.
    pub fn select(&self, names: &BTreeSet<String>) -> BTreeMap<Box<str>, Value> {
        if names.is_empty() {
            return BTreeMap::new();
        }
        let all = serde_json::to_value(self).expect("claims were parsed from JSON");
        let is_elsewhere = |name: &str| {
            let mut paths = name.match_indices('.').map(|(dot, _)| &name[..dot]).chain([name]);
            paths.any(|path| !all["_claim_names"][path].is_null())
                || (name == "groups" && (all["hasgroups"] == true || all["hasgroups"] == "true"))
        };
        let value = |name| find_claim(&all, name).cloned().or((!is_elsewhere(name)).then_some(Value::Null));
        names.iter().filter_map(|name| Some((name.as_str().into(), value(name)?))).collect()
    }

    fn string_claim(&self, name: &str) -> Option<&str> {
        self.others.get(name)?.as_str()
    }
}

/// Looks up `name` as a key, and then as a dotted path whose keys may contain dots; longer keys win. The recursion is
/// bounded by the dots in `name`, which comes from the configuration.
fn find_claim<'a>(object: &'a Value, name: &str) -> Option<&'a Value> {
    let nested = |(dot, _)| find_claim(object.get(&name[..dot])?, &name[dot + 1..]);
    object.get(name).filter(|value| !value.is_null()).or_else(|| name.rmatch_indices('.').find_map(nested))
}

/// Returns whether a claim equals `value`, or is a list that contains it.
pub(super) fn claim_matches(claim: &Value, value: &str) -> bool {
    match claim {
        Value::String(text) => text == value,
        Value::Array(list) => list.iter().any(|item| claim_matches(item, value)),
        Value::Bool(_) | Value::Number(_) => {
            let text = claim.to_string();
            text == value
        }
        Value::Null | Value::Object(_) => false,
    }
}

/// Iterates over a claim that is a string or a list of strings.
fn string_values(claim: &Value) -> impl Iterator<Item = &str> {
    claim.as_array().map_or(std::slice::from_ref(claim), Vec::as_slice).iter().filter_map(Value::as_str)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn selects_literal_nested_and_registered_claims() {
        let claims = Claims::deserialize(json!({
            "iss": "i", "sub": "ann", "exp": 7, "scope": "a b",
            "_claim_names": {"groups": "src1"}, "a.b": "literal", "a": {"b": "nested"},
            "realm_access": {"roles": ["admin"]},
            "resource_access": {"my.client": {"roles": 1}, "my": {"client": {"other": 2}}},
            "https://corp.test/app": {"tier": 3},
        }));
        let expected = json!({
            "iss": "i", "sub": "ann", "exp": 7, "scope": "a b", "a.b": "literal", "realm_access.roles": ["admin"],
            "resource_access.my.client.roles": 1, "resource_access.my.client.other": 2, "https://corp.test/app.tier": 3,
            "nbf": null, "scp": null, "roles": null, "sub.x": null, "a.": null, ".": null, "": null,
        });
        let listed = expected.as_object().expect("an object").keys().cloned();
        let names = listed.chain(["groups", "groups.ids"].map(str::to_owned)).collect();
        assert_eq!(json!(claims.expect("valid").select(&names)), expected);
    }
}
