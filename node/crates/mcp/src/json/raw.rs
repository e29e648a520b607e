//! The text of a value that may be long.

use serde::de::{Error as _, IgnoredAny, MapAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::value::RawValue;
use std::fmt;

/// The name by which [`Raw`] asks a [skimmer](super::skimmer) for a value's text.
pub(super) const NAME: &str = "ringway_mcp::Raw";
/// The name by which [`RawValue`] asks `serde_json` for a value's text, which it then validates a second time.
const SERDE_JSON_NAME: &str = "$serde_json::private::RawValue";

/// Valid JSON text. Like `&RawValue`, but it is validated only once.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Raw<'a>(&'a str);

impl<'a> Raw<'a> {
    pub(crate) fn get(self) -> &'a str {
        self.0
    }
}

impl<'de: 'a, 'a> Deserialize<'de> for Raw<'a> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_newtype_struct(NAME, RawVisitor).map(Self)
    }
}

struct RawVisitor;

impl<'de> Visitor<'de> for RawVisitor {
    type Value = &'de str;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any JSON value")
    }

    /// Receives the text from a skimmer.
    fn visit_borrowed_str<E>(self, text: &'de str) -> Result<&'de str, E> {
        Ok(text)
    }

    fn visit_newtype_struct<D: Deserializer<'de>>(self, deserializer: D) -> Result<&'de str, D::Error> {
        deserializer.deserialize_newtype_struct(SERDE_JSON_NAME, SerdeJsonVisitor)
    }
}

struct SerdeJsonVisitor;

impl<'de> Visitor<'de> for SerdeJsonVisitor {
    type Value = &'de str;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        RawVisitor.expecting(f)
    }

    /// Receives the text as the only value of a map.
    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<&'de str, A::Error> {
        let (IgnoredAny, text) = map.next_entry()?.ok_or_else(|| A::Error::custom("no raw value"))?;
        Ok(text)
    }

    /// The name is private, so a later `serde_json` may not know it.
    fn visit_newtype_struct<D: Deserializer<'de>>(self, deserializer: D) -> Result<&'de str, D::Error> {
        <&RawValue>::deserialize(deserializer).map(RawValue::get)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn agrees_with_raw_value() {
        let valid = [r#" {"a": [1, "}"]} "#, r#""\ud800""#, "-1.5e999", "null"];
        let invalid = ["", "[1,]", "01", r#""\x""#, "\"\t\"", "{} {}", "NaN"];
        for text in valid.into_iter().chain(invalid) {
            let raw = serde_json::from_str::<Raw<'_>>(text).map(Raw::get).ok();
            assert_eq!(raw, serde_json::from_str::<&RawValue>(text).map(RawValue::get).ok(), "{text}");
            assert_eq!(raw.is_some(), valid.contains(&text), "{text}");
        }
    }
}
