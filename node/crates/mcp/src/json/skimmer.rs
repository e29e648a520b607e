//! A serde deserializer for valid JSON, which jumps over the values that its visitor ignores or keeps as
//! [`Raw`](super::Raw) text.
//!
//! The skimmer only steps through objects. `serde_json` parses their keys and all other values that a visitor reads.

use super::raw;
use crate::nesting::Nesting;
use serde::Deserializer;
use serde::de::{DeserializeSeed, Error as _, MapAccess, Visitor};
use serde_json::de::StrRead;
use serde_json::{Error, Result};

/// Deeper objects are left to `serde_json`, which limits the recursion.
const DEPTH_MAX: usize = 4;

/// For invalid JSON, a skimmer may return any error or any part of the text.
pub(super) struct Skimmer<'de> {
    rest: &'de str,
    depth: usize,
}

impl<'de> Skimmer<'de> {
    pub(super) fn new(text: &'de str) -> Self {
        Self { rest: text.trim_ascii_start(), depth: 0 }
    }

    /// Consumes `token` and the white space after it, if it comes next.
    fn skip(&mut self, token: &str) -> bool {
        self.rest.strip_prefix(token).map(|rest| self.rest = rest.trim_ascii_start()).is_some()
    }

    /// Consumes the next value and the white space after it, and returns the value's text.
    fn take_value(&mut self) -> Result<&'de str> {
        let len = if self.rest.starts_with(['"', '[', '{']) {
            Nesting::default().find_end(self.rest.as_bytes())
        } else {
            self.rest.find([',', '}', ' ', '\t', '\n', '\r']).or(Some(self.rest.len()))
        };
        let (value, rest) = self.rest.split_at(len.ok_or_else(|| Error::custom("unterminated value"))?);
        self.rest = rest.trim_ascii_start();
        Ok(value)
    }

    fn delegate(&mut self) -> Result<serde_json::Deserializer<StrRead<'de>>> {
        self.take_value().map(serde_json::Deserializer::from_str)
    }

    fn is_at_object(&self) -> bool {
        self.depth < DEPTH_MAX && self.rest.starts_with('{')
    }

    fn visit_object<V: Visitor<'de>>(&mut self, visitor: V) -> Result<V::Value> {
        self.skip("{");
        self.depth += 1;
        let object = visitor.visit_map(&mut *self)?;
        self.depth -= 1;
        self.skip("}").then_some(object).ok_or_else(|| Error::custom("unread entries"))
    }
}

impl<'de> MapAccess<'de> for Skimmer<'de> {
    type Error = Error;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>> {
        self.skip(",");
        self.rest.starts_with('"').then(|| seed.deserialize(&mut self.delegate()?)).transpose()
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value> {
        self.skip(":");
        seed.deserialize(self)
    }
}

/// Defines methods that pass the next value to `serde_json`.
macro_rules! delegate {
    ($($method:ident($($argument:ident: $type:ty),*))*) => {$(
        fn $method<V: Visitor<'de>>(self, $($argument: $type,)* visitor: V) -> Result<V::Value> {
            self.delegate()?.$method($($argument,)* visitor)
        }
    )*};
}

impl<'de> Deserializer<'de> for &mut Skimmer<'de> {
    type Error = Error;

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        self.take_value()?;
        visitor.visit_unit()
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, name: &'static str, visitor: V) -> Result<V::Value> {
        if name == raw::NAME {
            visitor.visit_borrowed_str(self.take_value()?)
        } else {
            self.delegate()?.deserialize_newtype_struct(name, visitor)
        }
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        if self.skip("null") { visitor.visit_none() } else { visitor.visit_some(self) }
    }

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        if self.is_at_object() {
            self.visit_object(visitor)
        } else {
            self.delegate()?.deserialize_any(visitor)
        }
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        if self.is_at_object() {
            self.visit_object(visitor)
        } else {
            self.delegate()?.deserialize_map(visitor)
        }
    }

    delegate! {
        deserialize_bool() deserialize_char() deserialize_str() deserialize_string() deserialize_identifier()
        deserialize_i8() deserialize_i16() deserialize_i32() deserialize_i64() deserialize_i128() deserialize_f32()
        deserialize_u8() deserialize_u16() deserialize_u32() deserialize_u64() deserialize_u128() deserialize_f64()
        deserialize_bytes() deserialize_byte_buf() deserialize_unit() deserialize_unit_struct(name: &'static str)
        deserialize_seq() deserialize_tuple(len: usize) deserialize_tuple_struct(name: &'static str, len: usize)
        deserialize_struct(name: &'static str, fields: &'static [&'static str])
        deserialize_enum(name: &'static str, variants: &'static [&'static str])
    }
}
