//! Edits one level of a JSON object. Values stay text, so numbers keep their precision and no tree is built.

use crate::json::{Json, Raw};
use serde::de::DeserializeOwned;
use serde_json::Value;
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt::{self, Display};

#[derive(Clone, Debug, Default)]
pub struct RawObject<'a>(BTreeMap<String, Cow<'a, str>>);

impl<'a> RawObject<'a> {
    /// Returns `None` unless `json` is an object.
    pub fn parse(json: &'a str) -> Option<Self> {
        let fields: BTreeMap<String, Raw<'_>> = Json::from(json).parse().ok()?;
        Some(Self(fields.into_iter().map(|(key, value)| (key, value.get().into())).collect()))
    }

    /// Creates an object with one field.
    pub fn of(key: &str, json: impl Display) -> Self {
        Self::default().with(key, json)
    }

    /// Returns the object at `key` of a message.
    pub fn index(message: &'a [u8], key: &str) -> Option<Self> {
        Self::parse(crate::value_at(message, &[key])?)
    }

    /// Returns a field's JSON, unless the field is missing or `null`.
    pub fn raw(&self, key: &str) -> Option<&str> {
        self.0.get(key).map(|json| &**json).filter(|json| *json != "null")
    }

    pub fn get<T: DeserializeOwned>(&self, key: &str) -> Option<T> {
        serde_json::from_str(self.raw(key)?).ok()
    }

    /// Returns a field that is an object, or else an empty object.
    pub fn object(&self, key: &str) -> RawObject<'_> {
        self.raw(key).and_then(RawObject::parse).unwrap_or_default()
    }

    pub fn keys(&self) -> impl Iterator<Item = &str> {
        self.0.keys().map(String::as_str)
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Sets a field to a value that displays as JSON.
    pub fn with(mut self, key: &str, json: impl Display) -> Self {
        self.0.insert(key.to_owned(), json.to_string().into());
        self
    }

    pub fn without(mut self, is_removed: impl Fn(&str) -> bool) -> Self {
        self.0.retain(|key, _| !is_removed(key));
        self
    }
}

impl Display for RawObject<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("{")?;
        for (index, (key, json)) in self.0.iter().enumerate() {
            write!(f, "{}{}:{json}", if index == 0 { "" } else { "," }, Value::from(key.as_str()))?;
        }
        f.write_str("}")
    }
}
