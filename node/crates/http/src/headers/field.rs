//! Borrowed header names and values.

use super::known::{KnownName, NameId};
use hyper::header::{HeaderName, HeaderValue};
use ref_cast::{RefCastCustom, ref_cast_custom};
use std::fmt;

/// A valid, lowercase header name.
#[derive(PartialEq, Eq, RefCastCustom)]
#[repr(transparent)]
pub struct FieldName([u8]);

impl FieldName {
    #[ref_cast_custom]
    pub(super) fn from_valid(bytes: &[u8]) -> &Self;

    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    pub fn as_str(&self) -> &str {
        str::from_utf8(&self.0).expect("header names are ASCII")
    }
}

impl PartialEq<HeaderName> for FieldName {
    fn eq(&self, other: &HeaderName) -> bool {
        self.0 == *other.as_str().as_bytes()
    }
}

impl PartialEq<str> for FieldName {
    fn eq(&self, other: &str) -> bool {
        self.0.eq_ignore_ascii_case(other.as_bytes())
    }
}

impl fmt::Debug for FieldName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.as_str().fmt(f)
    }
}

/// A valid header value. The owned form is [`HeaderValue`].
#[derive(PartialEq, Eq, RefCastCustom, derive_more::Debug)]
#[repr(transparent)]
#[debug("\"{}\"", self.0.escape_ascii())]
pub struct FieldValue([u8]);

/// A header value has bytes that are not ASCII.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NotAscii;

impl FieldValue {
    #[ref_cast_custom]
    pub(crate) fn from_valid(bytes: &[u8]) -> &Self;

    /// Returns `None` if `bytes` has a control character other than a tab (RFC 9110, 5.5).
    pub fn new(bytes: &[u8]) -> Option<&Self> {
        let is_valid = |byte: &u8| !byte.is_ascii_control() | (*byte == b'\t');
        // Check 16 bytes at a time without an early exit, so that the compiler can vectorize the loop.
        let is_valid_block = |block: &[u8; 16]| block.iter().fold(true, |all, byte| all & is_valid(byte));
        let is_valid = match bytes.last_chunk() {
            Some(last) => bytes.as_chunks().0.iter().all(is_valid_block) && is_valid_block(last),
            None => bytes.iter().all(is_valid),
        };
        is_valid.then(|| Self::from_valid(bytes))
    }

    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn to_str(&self) -> Result<&str, NotAscii> {
        str::from_utf8(&self.0).ok().filter(|text| text.is_ascii()).ok_or(NotAscii)
    }

    pub fn to_value(&self) -> HeaderValue {
        HeaderValue::from_bytes(&self.0).expect("a valid header value")
    }
}

/// Lets a value be compared with text, bytes and a [`HeaderValue`].
macro_rules! compare_as_bytes {
    ($($other:ty),*) => {$(
        impl PartialEq<$other> for FieldValue {
            fn eq(&self, other: &$other) -> bool {
                self.0 == *AsRef::<[u8]>::as_ref(other)
            }
        }
    )*};
}

compare_as_bytes!(str, &str, String, HeaderValue);

/// An owned or borrowed header value.
pub trait AsFieldValue {
    fn as_field_value(&self) -> &FieldValue;

    /// Returns whether the value is a secret, which debug output hides and HTTP/2 does not compress.
    fn is_sensitive(&self) -> bool {
        false
    }
}

impl AsFieldValue for FieldValue {
    fn as_field_value(&self) -> &FieldValue {
        self
    }
}

impl AsFieldValue for HeaderValue {
    #[inline]
    fn as_field_value(&self) -> &FieldValue {
        FieldValue::from_valid(self.as_bytes())
    }

    #[inline]
    fn is_sensitive(&self) -> bool {
        Self::is_sensitive(self)
    }
}

impl<T: AsFieldValue + ?Sized> AsFieldValue for &T {
    fn as_field_value(&self) -> &FieldValue {
        T::as_field_value(self)
    }

    fn is_sensitive(&self) -> bool {
        T::is_sensitive(self)
    }
}

/// A header name to look up. Case is ignored.
pub trait AsFieldName {
    fn as_field_name(&self) -> &str;

    /// Returns the name's number, which is a constant for a [`KnownName`] or a string literal.
    fn id(&self) -> NameId;
}

impl AsFieldName for HeaderName {
    #[inline(always)]
    fn as_field_name(&self) -> &str {
        self.as_str()
    }

    fn id(&self) -> NameId {
        self.as_str().id()
    }
}

impl AsFieldName for KnownName {
    #[inline(always)]
    fn as_field_name(&self) -> &str {
        self.as_str()
    }

    #[inline(always)]
    fn id(&self) -> NameId {
        self.0
    }
}

impl AsFieldName for str {
    #[inline(always)]
    fn as_field_name(&self) -> &str {
        self
    }

    #[inline(always)]
    fn id(&self) -> NameId {
        NameId::of(self.as_bytes())
    }
}

impl<T: AsFieldName + ?Sized> AsFieldName for &T {
    #[inline(always)]
    fn as_field_name(&self) -> &str {
        T::as_field_name(self)
    }

    #[inline(always)]
    fn id(&self) -> NameId {
        T::id(self)
    }
}

/// A header name that may be written.
pub trait ValidName: AsFieldName {}

impl ValidName for HeaderName {}
impl ValidName for KnownName {}
impl<T: ValidName> ValidName for &T {}
