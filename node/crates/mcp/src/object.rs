//! Reads parts of a JSON document without building a tree, which can take a hundred times the document's size.

use memchr::memmem::Finder;
use serde::de::value::MapAccessDeserializer;
use serde::de::{IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::value::RawValue;
use std::borrow::Cow;
use std::fmt;
use std::marker::PhantomData;
use std::ops::{Deref, Range};
use std::sync::LazyLock;

/// A `T` that must be a JSON object. serde's derived types also accept positional arrays, which would make
/// `["2.0",1,"initialize"]` a valid message.
#[derive(Debug, Default)]
pub(super) struct Object<T>(pub(super) T);

/// A JSON string that is borrowed unless it has escapes. serde always copies an `Option<Cow<str>>`.
#[derive(Clone, Debug, Deserialize)]
#[serde(transparent)]
pub(super) struct BorrowedText<'a>(#[serde(borrow)] pub(super) Cow<'a, str>);

impl Deref for BorrowedText<'_> {
    type Target = str;

    fn deref(&self) -> &str {
        &self.0
    }
}

/// Parses a JSON object. Rejects invalid UTF-8 even in parts that serde would skip.
pub(super) fn parse_object<'a, T: Deserialize<'a>>(json: &'a [u8]) -> serde_json::Result<T> {
    let text = std::str::from_utf8(json).map_err(serde::de::Error::custom)?;
    serde_json::from_str(text).map(|Object(parsed)| parsed)
}

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Object<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(ObjectVisitor(PhantomData))
    }
}

struct ObjectVisitor<T>(PhantomData<T>);

impl<'de, T: Deserialize<'de>> Visitor<'de> for ObjectVisitor<T> {
    type Value = Object<T>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Object<T>, A::Error> {
        T::deserialize(MapAccessDeserializer::new(map)).map(Object)
    }
}

/// The bytes of a string. Unlike `str`, this accepts half of a surrogate pair, as JavaScript and Python do.
#[derive(Deserialize)]
#[serde(transparent)]
struct RawText<'a>(#[serde(borrow)] Cow<'a, [u8]>);

/// Returns the unescaped content of a JSON string, or `None` for any other value.
#[inline]
pub(super) fn unquote(json: &[u8]) -> Option<Cow<'_, [u8]>> {
    let content = json.strip_prefix(b"\"")?.strip_suffix(b"\"")?;
    if !content.contains(&b'\\') {
        return Some(Cow::Borrowed(content));
    }
    serde_json::from_slice(json).ok().map(|RawText(text)| text)
}

/// Returns whether some parser would treat `text` as `word`: Go's ignores case (Unicode simple folding), and C parsers
/// stop at NUL.
pub(super) fn is_lookalike(text: &[u8], word: &str) -> bool {
    let mut rest = text;
    for letter in word.bytes() {
        rest = match (rest, letter) {
            ([first, rest @ ..], _) if first.eq_ignore_ascii_case(&letter) => rest,
            // U+017F (long s) folds to `s`, and U+212A (Kelvin sign) to `k`.
            ([0xc5, 0xbf, rest @ ..], b's') | ([0xe2, 0x84, 0xaa, rest @ ..], b'k') => rest,
            _ => return false,
        };
    }
    matches!(rest, [] | [0, ..])
}

/// Returns `false` if no key in `json`, at any depth, starts with one of `starts`: a quote followed by letters. Much
/// faster than parsing.
pub(super) fn may_have_key(json: &[u8], starts: &[Finder<'_>]) -> bool {
    static ESCAPE: LazyLock<Finder<'static>> = LazyLock::new(|| Finder::new(r"\u00"));
    let escapes_letter = |offset| matches!(json.get(offset + 4), Some(b'4'..=b'7'));
    starts.iter().any(|start| start.find(json).is_some()) || ESCAPE.find_iter(json).any(escapes_letter)
}

/// Calls `on_entry` with the key and value of every entry of an object, including repeated keys.
pub(super) fn for_each_entry<'a>(
    json: &'a str,
    on_entry: impl FnMut(&[u8], &'a RawValue),
) -> serde_json::Result<()> {
    let mut deserializer = serde_json::Deserializer::from_str(json);
    deserializer.deserialize_map(EntryVisitor(on_entry))?;
    deserializer.end()
}

struct EntryVisitor<F>(F);

impl<'de, F: FnMut(&[u8], &'de RawValue)> Visitor<'de> for EntryVisitor<F> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<(), A::Error> {
        while let Some((RawText(key), value)) = map.next_entry()? {
            self.0(&key, value);
        }
        Ok(())
    }
}

/// Returns the raw JSON at a path of keys. For duplicate keys the last wins.
pub fn value_at<'a>(json: &'a [u8], path: &[impl AsRef<str>]) -> Option<&'a str> {
    path.iter().try_fold(std::str::from_utf8(json).ok()?, |json, wanted| {
        let mut found = None;
        let parsed = for_each_entry(json, |key, value| {
            if key == wanted.as_ref().as_bytes() {
                found = Some(value.get());
            }
        });
        parsed.ok().and(found)
    })
}

/// Returns every value that some parser might read at a path of keys, given duplicate and lookalike keys.
pub fn possible_values_at<'a>(json: &'a [u8], path: &[&str]) -> Vec<&'a str> {
    let mut values = Vec::from_iter(std::str::from_utf8(json).ok());
    for wanted in path {
        let wanted = wanted.to_ascii_lowercase();
        for object in std::mem::take(&mut values) {
            let _ = for_each_entry(object, |key, value| {
                if is_lookalike(key, &wanted) {
                    values.push(value.get());
                }
            });
        }
    }
    values
}

/// Returns the byte range of `value` in the `text` that it borrows from.
pub(super) fn range_of(value: &RawValue, text: &[u8]) -> Range<usize> {
    let start = value.get().as_ptr().addr() - text.as_ptr().addr();
    start..start + value.get().len()
}

/// The elements of an array, or `None` if it has more than `MAX`.
pub(super) struct BoundedVec<T, const MAX: usize>(pub(super) Option<Vec<T>>);

impl<'de, T: Deserialize<'de>, const MAX: usize> Deserialize<'de> for BoundedVec<T, MAX> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_seq(Self(None))
    }
}

impl<'de, T: Deserialize<'de>, const MAX: usize> Visitor<'de> for BoundedVec<T, MAX> {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an array")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<Self, A::Error> {
        let mut elements = Vec::new();
        while let Some(element) = seq.next_element()? {
            if elements.len() == MAX {
                return IgnoredAny.visit_seq(seq).map(|_| Self(None));
            }
            elements.push(element);
        }
        Ok(Self(Some(elements)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, Deserialize)]
    struct Named<'a> {
        #[serde(borrow)]
        name: Option<BorrowedText<'a>>,
        #[serde(borrow)]
        rest: Option<&'a RawValue>,
    }

    #[test]
    fn search_finds_escaped_keys() {
        for (json, expected) in [
            (r#"{"a":{"taskIds":[]}}"#, true),
            (r#"{"task\u0049d":1}"#, true),
            (r#"{"\u0074askId":1}"#, true),
            (r#"{"text":"a taskId \u003c \u00e9"}"#, false),
        ] {
            assert_eq!(may_have_key(json.as_bytes(), &[Finder::new("\"taskId")]), expected, "{json}");
        }
    }

    #[test]
    fn object_borrows_input_and_rejects_arrays() {
        let json = br#"{"rest":[1, 2],"other":{},"name":"x"}"#;
        let named: Named<'_> = parse_object(json).expect("an object");
        assert!(matches!(named.name, Some(BorrowedText(Cow::Borrowed("x")))));
        let rest = named.rest.expect("the field is set").get();
        assert!(rest == "[1, 2]" && json.as_ptr_range().contains(&rest.as_ptr()));
        assert!(serde_json::from_slice::<Named<'_>>(br#"["x",1]"#).is_ok(), "serde alone accepts arrays");
        assert!(parse_object::<Named<'_>>(br#"["x",1]"#).is_err());
        assert!(parse_object::<Named<'_>>(b"{\"other\":\"\xff\",\"name\":\"x\"}").is_err());
    }
}
