//! Parses JSON with serde, and skips long values with vector instructions where that can't change the result.
//!
//! `serde_json` validates all that it skips, one token or escape at a time. A message passes several readers, each of
//! which needs only a few fields. So a long message is validated once, and then read with a [`Skimmer`].

mod long_strings;
mod raw;
mod skimmer;

pub(crate) use raw::Raw;

use serde::Deserialize;
use serde::de::{DeserializeSeed, IgnoredAny};
use skimmer::Skimmer;
use std::marker::PhantomData;
use std::str::Utf8Error;

/// Shorter texts have too little to skip, and are parsed by `serde_json` alone.
const SKIMMED_LEN_MIN: usize = 1_024;

/// The input of a parser. Any bytes convert to it, and are validated when they are parsed.
#[derive(Clone, Copy, Debug)]
pub struct Json<'a> {
    bytes: &'a [u8],
    is_known_valid: bool,
}

impl<'a, T: AsRef<[u8]> + ?Sized> From<&'a T> for Json<'a> {
    fn from(bytes: &'a T) -> Self {
        Self { bytes: bytes.as_ref(), is_known_valid: false }
    }
}

impl<'a> From<Raw<'a>> for Json<'a> {
    fn from(raw: Raw<'a>) -> Self {
        Self { bytes: raw.get().as_bytes(), is_known_valid: true }
    }
}

impl<'a> Json<'a> {
    /// Wraps JSON that was validated before, such as a client's request or a message from a [`Channel`]. Empty input is
    /// allowed too, and fails to parse.
    ///
    /// Parsers may overlook errors in the values that they skip. Debug builds check the claim.
    ///
    /// [`Channel`]: crate::channel::Channel
    #[track_caller]
    pub fn valid(bytes: &'a [u8]) -> Self {
        debug_assert!(bytes.is_empty() || is_json(bytes), "this input has not been validated");
        Self { bytes, is_known_valid: true }
    }

    pub(crate) fn bytes(self) -> &'a [u8] {
        self.bytes
    }

    /// Fails unless all of the input is UTF-8. serde does not check the parts that it skips.
    pub(crate) fn parse<T: Deserialize<'a>>(self) -> Result<T, JsonError> {
        self.parse_with(PhantomData)
    }

    /// Like [`Self::parse`]. A failure is parsed again for `serde_json`'s error, so `seed` may run twice.
    #[inline]
    pub(crate) fn parse_with<S: DeserializeSeed<'a> + Clone>(self, seed: S) -> Result<S::Value, JsonError> {
        let text = to_text(self.bytes).map_err(JsonError::NotUtf8)?;
        if text.len() >= SKIMMED_LEN_MIN
            && (self.is_known_valid || is_valid_with_long_strings(text))
            && let Ok(parsed) = seed.clone().deserialize(&mut Skimmer::new(text))
        {
            return Ok(parsed);
        }

        let mut deserializer = serde_json::Deserializer::from_str(text);
        let parsed = seed.deserialize(&mut deserializer).map_err(JsonError::Serde)?;
        deserializer.end().map_err(JsonError::Serde)?;
        Ok(parsed)
    }
}

#[derive(Debug)]
pub(crate) enum JsonError {
    NotUtf8(Utf8Error),
    Serde(serde_json::Error),
}

/// Returns whether `bytes` are one JSON value in UTF-8.
pub fn is_json(bytes: &[u8]) -> bool {
    to_text(bytes).is_ok_and(|text| {
        is_valid_with_long_strings(text) || serde_json::from_str::<IgnoredAny>(text).is_ok()
    })
}

/// Like [`str::from_utf8`], but ten times as fast for text that is not ASCII.
#[inline]
pub fn to_text(bytes: &[u8]) -> Result<&str, Utf8Error> {
    simdutf8::basic::from_utf8(bytes).or_else(|_| str::from_utf8(bytes))
}

/// Returns `true` if `text` is valid JSON that consists mostly of long strings.
fn is_valid_with_long_strings(text: &str) -> bool {
    long_strings::shorten(text.as_bytes())
        .is_some_and(|short| serde_json::from_slice::<IgnoredAny>(&short).is_ok())
}

#[cfg(test)]
mod tests;
