//! Reads the fields of a request's `params` that name and describe a call, in the same pass as its envelope.

use super::json::Raw;
use super::object::{is_lookalike, unquote};
use serde::de::{self, Deserialize, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};
use std::fmt;

/// The parameters of interest. The method may follow them in the message, so they cover every kind of call.
#[derive(Default)]
pub(super) struct CallParams<'a> {
    pub(super) name: Target<'a>,
    pub(super) uri: Target<'a>,
    pub(super) task_id: Target<'a>,
    pub(super) arguments: Option<Raw<'a>>,
    pub(super) notifications: Option<Raw<'a>>,
}

/// A parameter that names the target of a call.
#[derive(Clone, Copy, Default)]
pub(super) struct Target<'a> {
    /// The JSON value. For duplicate keys the last one, as in most parsers.
    pub(super) json: Option<&'a str>,
    /// Whether a server might parse a different value.
    pub(super) is_ambiguous: bool,
}

impl<'a> Target<'a> {
    /// Records a field if some parser would treat its key as `own_key`.
    fn record(&mut self, own_key: &str, key: &[u8], value: Raw<'a>) {
        let is_exact = key == own_key.as_bytes();
        if is_exact || is_lookalike(key, own_key) {
            self.is_ambiguous |= !is_exact || self.json.is_some_and(|json| json != value.get());
            if is_exact || self.json.is_none() {
                self.json = Some(value.get());
            }
        }
    }
}

impl<'a> CallParams<'a> {
    fn record(&mut self, key: &[u8], value: Raw<'a>) {
        match key {
            b"arguments" => self.arguments = Some(value),
            b"notifications" => self.notifications = Some(value),
            _ => {
                self.name.record("name", key, value);
                self.uri.record("uri", key, value);
                self.task_id.record("taskId", key, value);
            }
        }
    }
}

impl<'de> Deserialize<'de> for CallParams<'de> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(Self::default())
    }
}

/// Parameters that are not an object have no fields. Only the server decides whether they are valid.
impl<'de> Visitor<'de> for CallParams<'de> {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("parameters")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Self, A::Error> {
        // A raw key may hold half of a surrogate pair, which JavaScript and Python accept.
        while let Some((key, value)) = map.next_entry::<Raw<'_>, Raw<'_>>()? {
            match key.get() {
                // The keys of nearly every call need no unescaping.
                r#""name""# => self.name.record("name", b"name", value),
                r#""arguments""# => self.arguments = Some(value),
                key => self.record(&unquote(key.as_bytes()).unwrap_or_default(), value),
            }
        }
        Ok(self)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, seq: A) -> Result<Self, A::Error> {
        IgnoredAny.visit_seq(seq).map(|_| self)
    }

    fn visit_str<E: de::Error>(self, _: &str) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_bool<E: de::Error>(self, _: bool) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_i64<E: de::Error>(self, _: i64) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_u64<E: de::Error>(self, _: u64) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_f64<E: de::Error>(self, _: f64) -> Result<Self, E> {
        Ok(self)
    }
}
