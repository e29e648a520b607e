//! The values that a route's `headers` and `env` take from a request: its headers, its caller's name and claims.
//!
//! Only the entry node knows the caller. Inside a node, a request holds the values in [`CALLER_VALUES`] as a JSON
//! object. Between nodes, the values are a field of the forwarded request's head, unless an account's holder is the only one.

use super::account::AccountHolder;
use super::template::ValueSource;
use crate::auth_settings::Auth;
use hyper::header::HeaderValue;
use proto::wire::CallerValueMap;
use ringway_http::headers::{CALLER_VALUES, Headers};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

/// The attributes of an authenticated caller that a route can refer to.
pub trait CallerAttributes {
    fn name(&self) -> &str;

    /// Returns a tracked claim: null if the caller lacks it or has no token, and `None` if its value is unknown.
    fn claim(&self, name: &str) -> Option<&Value>;
}

/// The references whose values a route's requests carry.
#[derive(Clone, Debug, Default)]
pub struct CallerValues(pub(super) BTreeSet<ValueSource>);

/// A route refers to a value that its `auth` can't supply.
#[derive(Debug, thiserror::Error)]
pub(super) enum MissingAuth {
    #[error("${{claim:NAME}} needs an auth with tokens on this route")]
    ForClaim,
    #[error("${{caller:name}} needs auth on this route")]
    ForCallerName,
}

impl CallerValues {
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Most routes with an account have no other value, and their calls do without a JSON parser or writer.
    #[inline]
    pub fn is_only_account(&self) -> bool {
        self.0.len() == 1 && matches!(self.0.first(), Some(ValueSource::Account))
    }

    pub fn claims(&self) -> impl Iterator<Item = &String> {
        self.0
            .iter()
            .filter_map(|source| if let ValueSource::Claim(name) = source { Some(name) } else { None })
    }

    /// Adds the values to a client's request.
    #[inline]
    pub fn attach(
        &self,
        headers: &mut Headers,
        identity: Option<&dyn CallerAttributes>,
        holder: Option<AccountHolder>,
    ) {
        if let Some(holder) = holder.filter(|_| self.is_only_account()) {
            return holder.write_alone(headers);
        }
        let value = |source: &ValueSource| match source {
            ValueSource::Header(name) => Some(header_text(headers, name)),
            ValueSource::CallerName => identity_text(&Value::from(identity?.name())),
            ValueSource::Claim(name) => identity_text(identity?.claim(name)?),
            ValueSource::Account => Some(Some(holder?.to_string())),
            ValueSource::Env(_) | ValueSource::File(_) => None,
        };
        let values = self.0.iter().filter_map(|source| Some((source.key(), value(source)?))).collect();
        encode_caller_values(&values, headers);
    }

    /// Removes the values that a merged route has attached for its other members.
    pub fn retain_own_values(&self, headers: &mut Headers) {
        let mut values = decode_caller_values(headers);
        let len = values.len();
        values.retain(|key, _| self.0.iter().any(|source| source.key() == *key));
        if values.len() < len || values.is_empty() {
            encode_caller_values(&values, headers);
        }
    }

    /// Returns a reference to the caller whose value the request leaves unknown.
    #[inline]
    pub fn find_unknown(&self, headers: &Headers) -> Option<String> {
        if self.is_only_account() && AccountHolder::find(headers).is_some() {
            return None;
        }
        let values = decode_caller_values(headers);
        self.0
            .iter()
            .filter(|source| source.is_identity())
            .map(ValueSource::key)
            .find(|key| !values.contains_key(key))
    }

    /// Checks that `auth` can supply the values.
    pub(super) fn check_auth(&self, auth: Option<&Auth>) -> Result<(), MissingAuth> {
        if self.claims().next().is_some() && !matches!(auth, Some(Auth::Jwt(_) | Auth::ApiKeys(_, Some(_)))) {
            return Err(MissingAuth::ForClaim);
        }
        if self.0.contains(&ValueSource::CallerName) && auth.is_none() {
            return Err(MissingAuth::ForCallerName);
        }
        Ok(())
    }
}

/// Returns the keys of the `sources` whose values come from a request.
pub(super) fn keys<'a>(sources: impl Iterator<Item = &'a ValueSource>) -> impl Iterator<Item = String> {
    sources.filter(|source| source.is_per_request()).map(ValueSource::key)
}

/// Returns the values that a request has for `keys`.
pub(super) fn read(keys: impl Iterator<Item = String>, headers: &Headers) -> BTreeMap<String, String> {
    let attached = decode_caller_values(headers);
    let value = |key: String| {
        let text = attached.get(&key).cloned().unwrap_or_else(|| header_text(headers, &key))?;
        Some((key, text))
    };
    // Only the key of a header can be a header's name: the others have a colon.
    keys.filter_map(value).collect()
}

fn header_text(headers: &Headers, name: &str) -> Option<String> {
    let values = headers.iter().filter(|(other, value)| {
        other.as_str() == name && !value.is_empty() && !crate::has_api_key(value.as_bytes())
    });
    let values: Vec<_> = values.map(|(_, value)| String::from_utf8_lossy(value.as_bytes())).collect();
    (!values.is_empty()).then(|| values.join(", "))
}

/// Returns `None` for a text that a server could read as another caller's, or as several values.
fn identity_text(value: &Value) -> Option<Option<String>> {
    let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    let is_exact =
        text.trim() == text && !text.contains(|c: char| c.is_control() || c == char::REPLACEMENT_CHARACTER);
    is_exact.then(|| Some(text).filter(|text| !text.is_empty() && !value.is_null()))
}

/// Returns the values that are attached to a request.
pub fn decode_caller_values(headers: &Headers) -> CallerValueMap {
    headers
        .get(CALLER_VALUES)
        .and_then(|json| serde_json::from_slice(json.as_bytes()).ok())
        .unwrap_or_default()
}

/// Replaces the values that are attached to a request.
pub fn encode_caller_values(values: &CallerValueMap, headers: &mut Headers) {
    headers.remove(CALLER_VALUES);
    if !values.is_empty()
        && let Ok(json) = HeaderValue::try_from(serde_json::to_vec(values).unwrap_or_default())
    {
        headers.insert(CALLER_VALUES, json);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unsatisfiable_caller_references_are_rejected() {
        for (settings, error) in [
            ("command = 'a'\nenv = { A = '${caller:name}' }", "needs auth"),
            ("upstream = 'http://a'\nheaders = { A = '${claim:a}' }\nauth = { header = 'B' }", "with tokens"),
            (
                "upstream = 'http://a'\nheaders_command = 'a'\nenv = { A = '${header:A}' }",
                "all callers share",
            ),
        ] {
            let text = format!("[[route]]\npath = '/a'\n{settings}");
            let errors =
                crate::load(Some(("node.toml".as_ref(), &text)), Default::default()).expect_err(error);
            assert!(errors.to_string().contains(error), "{errors}");
        }
    }

    #[test]
    fn member_gets_only_the_caller_values_it_references() {
        let mut headers = Headers::from_unchecked(&[(b"a", b"1"), (b"b", b"2"), (b"a", b"3")]);
        let [a, b] = ["a", "b"].map(|name| ValueSource::Header(name.to_owned()));
        CallerValues([a.clone(), b].into()).attach(&mut headers, None, None);
        let member = CallerValues([a, ValueSource::CallerName].into());
        member.retain_own_values(&mut headers);
        assert_eq!(headers[CALLER_VALUES], r#"{"a":"1, 3"}"#);
        assert_eq!(member.find_unknown(&headers).as_deref(), Some("caller:name"));
    }
}
