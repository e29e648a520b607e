//! Reads the keys of one server's entry.

use super::error::SkipReason;
use serde_json::{Map, Value};

/// A server's entry. Keys are removed as they are converted.
pub(super) struct Entry(pub(super) Map<String, Value>);

impl Entry {
    /// Removes the first of the `synonyms` that is present.
    fn take(&mut self, synonyms: &[&str]) -> Option<(String, Value)> {
        synonyms.iter().find_map(|key| self.0.remove_entry(*key))
    }

    pub(super) fn string(&mut self, synonyms: &[&str]) -> Result<Option<String>, SkipReason> {
        self.take(synonyms).map(|(key, value)| scalar(&key, value)).transpose()
    }

    /// Takes an array of strings, or a single string.
    pub(super) fn list(&mut self, synonyms: &[&str]) -> Result<Option<Vec<String>>, SkipReason> {
        let Some((key, value)) = self.take(synonyms) else { return Ok(None) };
        let items = match value {
            Value::Array(items) => items,
            Value::String(_) => vec![value],
            Value::Null | Value::Bool(_) | Value::Number(_) | Value::Object(_) => {
                return Err(SkipReason::NotList(key));
            }
        };
        items.into_iter().map(|item| scalar(&key, item)).collect::<Result<_, _>>().map(Some)
    }

    pub(super) fn pairs(&mut self, synonyms: &[&str]) -> Result<Vec<(String, String)>, SkipReason> {
        let Some((key, value)) = self.take(synonyms) else { return Ok(Vec::new()) };
        let Value::Object(pairs) = value else { return Err(SkipReason::NotObject(key)) };
        let pairs = pairs.into_iter().filter(|(_, value)| !value.is_null());
        pairs.map(|(name, value)| Ok((name, scalar(&key, value)?))).collect()
    }
}

fn scalar(key: &str, value: Value) -> Result<String, SkipReason> {
    match value {
        Value::String(text) => Ok(text),
        Value::Bool(_) | Value::Number(_) => Ok(value.to_string()),
        Value::Null | Value::Array(_) | Value::Object(_) => Err(SkipReason::NotString(key.to_owned())),
    }
}
