//! The header list.

use super::entry::{self, Entry, Tag};
use super::field::{self, AsFieldValue, FieldName, FieldValue};
use hyper::HeaderMap;
use hyper::header::{HeaderName, HeaderValue};
use std::borrow::Borrow;
use std::fmt;

/// Room for the headers that a node adds to a message.
const SPARE_LEN: usize = 192;

/// The headers of a message, in order. Lookups ignore case.
///
/// All headers share one buffer, so a list takes one allocation and keeps no read buffer alive. Most lookups are for
/// absent names, and test one bit. Other lookups search linearly; the parsers bound the number of headers.
#[derive(Clone, Default)]
pub struct Headers {
    entries: Vec<u8>,
    /// Includes the tags of all present names.
    tags: u64,
}

/// A constant set of lowercase header names.
#[derive(Clone, Copy, Debug)]
pub struct NameSet {
    names: &'static [&'static str],
    tags: u64,
}

impl NameSet {
    pub const fn new(names: &'static [&'static str]) -> Self {
        let mut tags = 0;
        let mut rest = names;
        while let [name, others @ ..] = rest {
            tags |= Tag::of(name.as_bytes()).bit();
            rest = others;
        }
        Self { names, tags }
    }

    pub fn contains(&self, name: &FieldName) -> bool {
        let name = name.as_bytes();
        self.tags & Tag::of(name).bit() != 0 && self.names.iter().any(|own| own.as_bytes() == name)
    }
}

impl Headers {
    pub fn new() -> Self {
        Self::default()
    }

    fn with_capacity(len: usize) -> Self {
        Self { entries: Vec::with_capacity(len + SPARE_LEN), tags: 0 }
    }

    /// Copies the headers that httparse has validated, from a head of `head_len` bytes. Returns `None` if a name is
    /// too long.
    pub fn from_parsed(parsed: &[httparse::Header<'_>], head_len: usize) -> Option<Self> {
        let mut headers = Self::with_capacity(head_len + parsed.len() * entry::OVERHEAD);
        for header in parsed {
            u16::try_from(header.name.len()).ok()?;
            headers.push(header.name.as_bytes(), FieldValue::from_valid(header.value), false);
        }
        Some(headers)
    }

    /// Copies unvalidated headers, and skips the invalid ones.
    pub fn from_unchecked(pairs: &[(&str, &[u8])]) -> Self {
        let lens = pairs.iter().map(|(name, value)| entry::OVERHEAD + name.len() + value.len());
        let mut headers = Self::with_capacity(lens.sum());
        for (name, value) in pairs.iter().filter(|(name, _)| field::is_valid_name(name.as_bytes())) {
            if let Some(value) = FieldValue::new(value) {
                headers.push(name.as_bytes(), value, false);
            }
        }
        headers
    }

    /// Returns a copy with room for a few more headers.
    pub fn clone_to_extend(&self) -> Self {
        let mut copy = Self { tags: self.tags, ..Self::with_capacity(self.entries.len()) };
        copy.entries.extend_from_slice(&self.entries);
        copy
    }

    /// Frees spare capacity, for a list that is kept long.
    pub fn shrink_to_fit(&mut self) {
        self.entries = self.entries.clone(); // the allocator would shrink in place, and free nothing
    }

    #[inline]
    fn entries(&self) -> impl Iterator<Item = Entry<'_>> {
        let mut rest = self.entries.as_slice();
        std::iter::from_fn(move || Entry::read(&mut rest))
    }

    pub fn len(&self) -> usize {
        self.entries().count()
    }

    /// Returns whether the names and values together exceed `len_max` bytes.
    pub fn is_longer_than(&self, len_max: usize) -> bool {
        self.entries.len() > len_max && self.entries.len() - self.len() * entry::OVERHEAD > len_max
    }

    /// Returns the tag of `name`, unless the name is certainly absent.
    #[inline]
    fn tag_if_present(&self, name: &[u8]) -> Option<Tag> {
        Some(Tag::of(name)).filter(|tag| self.tags & tag.bit() != 0)
    }

    /// Returns the first value for `name`.
    #[inline]
    pub fn get(&self, name: impl AsRef<str>) -> Option<&FieldValue> {
        let name = name.as_ref().as_bytes();
        let tag = self.tag_if_present(name)?;
        self.entries().find(|entry| entry.is_named(tag, name)).map(Entry::value)
    }

    /// Returns a copy of the first value for `name`.
    pub fn get_owned(&self, name: impl AsRef<str>) -> Option<HeaderValue> {
        self.get(name).map(FieldValue::to_value)
    }

    #[inline]
    pub fn get_all(&self, name: impl AsRef<str>) -> impl Iterator<Item = &FieldValue> {
        let tag = self.tag_if_present(name.as_ref().as_bytes());
        let mut rest = self.entries.as_slice();
        std::iter::from_fn(move || {
            let tag = tag?;
            let mut entries = std::iter::from_fn(|| Entry::read(&mut rest));
            entries.find(|entry| entry.is_named(tag, name.as_ref().as_bytes())).map(Entry::value)
        })
    }

    #[inline]
    pub fn contains_key(&self, name: impl AsRef<str>) -> bool {
        self.get(name).is_some()
    }

    #[inline]
    pub fn contains_any(&self, names: &NameSet) -> bool {
        self.tags & names.tags != 0 && self.names().any(|name| names.contains(name))
    }

    /// Replaces all values for `name`.
    #[inline]
    pub fn insert(&mut self, name: impl Borrow<HeaderName>, value: impl AsFieldValue) {
        self.remove(name.borrow());
        self.append(name, value);
    }

    pub fn insert_if_absent(&mut self, name: HeaderName, value: impl AsFieldValue) {
        if !self.contains_key(&name) {
            self.append(name, value);
        }
    }

    /// Adds a header, keeping existing values for `name`.
    #[inline]
    pub fn append(&mut self, name: impl Borrow<HeaderName>, value: impl AsFieldValue) {
        self.push(name.borrow().as_str().as_bytes(), value.as_field_value(), value.is_sensitive());
    }

    fn push(&mut self, name: &[u8], value: &FieldValue, is_sensitive: bool) {
        self.tags |= Entry::write(&mut self.entries, name, value, is_sensitive).bit();
    }

    /// Removes all values for `name`, and returns whether there were any.
    #[inline]
    pub fn remove(&mut self, name: impl AsRef<str>) -> bool {
        let name = name.as_ref().as_bytes();
        self.tag_if_present(name).is_some_and(|tag| self.remove_where(|entry| entry.is_named(tag, name)))
    }

    /// Removes all values for `name`, and returns the first.
    pub fn take(&mut self, name: impl AsRef<str>) -> Option<HeaderValue> {
        let first = self.get_owned(&name)?;
        self.remove(name);
        Some(first)
    }

    pub fn retain(&mut self, mut keep: impl FnMut(&FieldName) -> bool) {
        self.remove_where(|entry| !keep(entry.name()));
    }

    /// Removes the matching entries, moving every byte at most once. Returns whether there were any.
    fn remove_where(&mut self, mut matches: impl FnMut(Entry<'_>) -> bool) -> bool {
        let len = self.entries.len();
        let mut kept_len = 0;
        let mut run = 0..0; // the kept entries that are not moved yet
        while let Some(entry) = Entry::read(&mut &self.entries[run.end..]) {
            let end = run.end + entry.len();
            if matches(entry) {
                kept_len += self.move_back(std::mem::replace(&mut run, end..end), kept_len);
            }
            run.end = end;
        }
        kept_len += self.move_back(run, kept_len);
        self.entries.truncate(kept_len);
        kept_len < len
    }

    /// Moves `run` to the offset `to`, and returns its length.
    fn move_back(&mut self, run: std::ops::Range<usize>, to: usize) -> usize {
        if run.start != to {
            self.entries.copy_within(run.clone(), to);
        }
        run.len()
    }

    #[inline]
    pub fn iter(&self) -> impl Iterator<Item = (&FieldName, &FieldValue)> {
        self.entries().map(|entry| (entry.name(), entry.value()))
    }

    pub fn names(&self) -> impl Iterator<Item = &FieldName> {
        self.entries().map(Entry::name)
    }

    /// Joins all values for `name` into one line.
    pub(crate) fn join(&mut self, name: &HeaderName, separator: &[u8]) {
        if self.get_all(name).nth(1).is_some() {
            let lines: Vec<_> = self.get_all(name).map(FieldValue::as_bytes).collect();
            self.insert(name, HeaderValue::from_bytes(&lines.join(separator)).expect("valid values"));
        }
    }

    /// Returns an upper bound of the bytes that [`write`](Self::write) appends.
    pub fn written_len_max(&self) -> usize {
        self.entries.len() + 2
    }

    /// Appends the header lines and the empty line that ends an HTTP/1.1 head.
    pub fn write(&self, head: &mut Vec<u8>) {
        for entry in self.entries() {
            let start = head.len();
            head.extend_from_slice(entry.line);
            // MCP headers keep the specification's case, since some clients compare case-sensitively.
            let name: &[u8] = match entry.name().as_bytes() {
                b"mcp-session-id" => b"Mcp-Session-Id",
                b"mcp-protocol-version" => b"MCP-Protocol-Version",
                _ => continue,
            };
            head[start..][..name.len()].copy_from_slice(name);
        }
        head.extend_from_slice(b"\r\n");
    }

    /// Returns copies of all headers.
    pub fn to_pairs(&self) -> impl Iterator<Item = (HeaderName, HeaderValue)> {
        self.entries().map(|entry| {
            let mut value = entry.value().to_value();
            value.set_sensitive(entry.is_sensitive());
            (HeaderName::from_bytes(entry.name().as_bytes()).expect("a valid header name"), value)
        })
    }
}

impl fmt::Debug for Headers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.to_pairs()).finish()
    }
}

impl From<HeaderMap> for Headers {
    fn from(map: HeaderMap) -> Self {
        let lens = map.iter().map(|(name, value)| entry::OVERHEAD + name.as_str().len() + value.len());
        let mut headers = Self::with_capacity(lens.sum());
        map.iter().for_each(|(name, value)| headers.append(name, value));
        headers
    }
}

impl From<&Headers> for HeaderMap {
    fn from(headers: &Headers) -> Self {
        let mut map = Self::try_with_capacity(headers.len()).unwrap_or_default();
        for (name, value) in headers.to_pairs() {
            // The map holds 24,576 names, more than fit into a 64 KiB head.
            if map.try_append(name, value).is_err() {
                break;
            }
        }
        map
    }
}

impl FromIterator<(HeaderName, HeaderValue)> for Headers {
    fn from_iter<I: IntoIterator<Item = (HeaderName, HeaderValue)>>(pairs: I) -> Self {
        let mut headers = Self::new();
        pairs.into_iter().for_each(|(name, value)| headers.append(name, value));
        headers
    }
}

#[cfg(any(test, feature = "test-util"))]
impl PartialEq for Headers {
    /// Ignores the order, except among values of one name.
    fn eq(&self, other: &Self) -> bool {
        HeaderMap::from(self) == HeaderMap::from(other)
    }
}

#[cfg(any(test, feature = "test-util"))]
impl<N: AsRef<str>> std::ops::Index<N> for Headers {
    type Output = FieldValue;

    fn index(&self, name: N) -> &FieldValue {
        self.get(name).expect("a header of that name")
    }
}
