//! Tables of claims: a rule's `claim`, and `require`.

use crate::auth_settings::RequiredClaims;
use crate::raw::{ConfigErrors, ConfigTable, Located};
use serde_json::{Map, Value};
use std::collections::BTreeMap;

/// A table of claims is invalid. Holds the claim's name.
#[derive(Debug, thiserror::Error)]
pub(super) enum ClaimError {
    #[error("claim {0}: expected one value; write a rule for each alternative")]
    NotOneValue(String),
    #[error("claim {0}: expected a value, or a list of alternatives")]
    NoValues(String),
    #[error(
        "claim {0}: values are compared exactly, and * is no wildcard; list the values, or require a group"
    )]
    Wildcard(String),
    #[error("claim {0} is set twice")]
    Duplicate(String),
}

/// Parses a table in which each claim has one value.
pub(super) fn single_values(table: Map<String, Value>) -> Result<BTreeMap<String, String>, ClaimError> {
    let parse = |(name, value)| match to_text(&value) {
        Some(text) => Ok((name, text)),
        None => Err(ClaimError::NotOneValue(name)),
    };
    flatten(table)?.into_iter().map(parse).collect()
}

/// Reads `require`.
pub(super) fn read_required(
    table: &mut ConfigTable<'_>,
    errors: &mut ConfigErrors,
) -> Option<Located<RequiredClaims>> {
    let Located { value, location } = table.toml_to_json("require", errors)?;
    if value.is_empty() {
        errors.add(location, "require names no claim: write require = { groups = \"staff\" }, for example");
    }
    let parsed = flatten(value).and_then(|claims| claims.into_iter().map(alternatives).collect());
    let value = parsed.map_err(|error| errors.add(location, format!("require: {error}"))).ok()?;
    Some(Located { value, location })
}

fn alternatives((name, value): (String, Value)) -> Result<(String, Vec<String>), ClaimError> {
    let listed = value.as_array().map_or(std::slice::from_ref(&value), Vec::as_slice);
    match listed.iter().map(to_text).collect::<Option<Vec<_>>>() {
        Some(texts) if texts.iter().any(|text| text.starts_with('*')) => Err(ClaimError::Wildcard(name)),
        Some(texts) if !texts.is_empty() => Ok((name, texts)),
        Some(_) | None => Err(ClaimError::NoValues(name)),
    }
}

fn to_text(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text.clone()),
        Value::Bool(_) | Value::Number(_) => Some(value.to_string()),
        Value::Null | Value::Array(_) | Value::Object(_) => None,
    }
}

/// TOML reads the unquoted key `realm_access.roles` as nested tables. This restores the dotted name.
fn flatten(table: Map<String, Value>) -> Result<BTreeMap<String, Value>, ClaimError> {
    let mut pending = Vec::from_iter(table);
    let mut claims = BTreeMap::new();
    while let Some((name, value)) = pending.pop() {
        if let Some(nested) = value.as_object().filter(|nested| !nested.is_empty()) {
            pending.extend(nested.iter().map(|(key, value)| (format!("{name}.{key}"), value.clone())));
        } else if claims.insert(name.clone(), value).is_some() {
            return Err(ClaimError::Duplicate(name));
        }
    }
    Ok(claims)
}
