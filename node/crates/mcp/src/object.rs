//! Reads parts of a JSON document without building a tree, which can take a hundred times the document's size.

use super::json::{Json, JsonError, Raw, to_text};
use memchr::memmem::Finder;
use serde::de::value::MapAccessDeserializer;
use serde::de::{DeserializeSeed, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};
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
pub(super) fn parse_object<'a, T: Deserialize<'a>>(json: impl Into<Json<'a>>) -> serde_json::Result<T> {
    match json.into().parse() {
        Ok(Object(parsed)) => Ok(parsed),
        Err(JsonError::NotUtf8(error)) => Err(serde::de::Error::custom(error)),
        Err(JsonError::Serde(error)) => Err(error),
    }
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

/// Folds the key and value of every entry of an object into a `T`, including repeated keys.
pub(super) fn fold_entries<'a, T: Default>(
    json: Json<'a>,
    on_entry: impl Fn(&mut T, &[u8], Raw<'a>),
) -> Option<T> {
    json.parse_with(EntryVisitor(&on_entry, PhantomData)).ok()
}

struct EntryVisitor<'f, F, T>(&'f F, PhantomData<T>);

impl<F, T> Clone for EntryVisitor<'_, F, T> {
    fn clone(&self) -> Self {
        Self(self.0, PhantomData)
    }
}

impl<'de, T: Default, F: Fn(&mut T, &[u8], Raw<'de>)> DeserializeSeed<'de> for EntryVisitor<'_, F, T> {
    type Value = T;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<T, D::Error> {
        deserializer.deserialize_map(self)
    }
}

impl<'de, T: Default, F: Fn(&mut T, &[u8], Raw<'de>)> Visitor<'de> for EntryVisitor<'_, F, T> {
    type Value = T;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<T, A::Error> {
        let mut folded = T::default();
        while let Some((RawText(key), value)) = map.next_entry()? {
            self.0(&mut folded, &key, value);
        }
        Ok(folded)
    }
}

/// Returns the raw JSON at a path of keys. For duplicate keys the last wins.
pub fn value_at<'a>(json: impl Into<Json<'a>>, path: &[impl AsRef<str>]) -> Option<&'a str> {
    let found = path.iter().try_fold(json.into(), |json, wanted| value_of(json, wanted.as_ref()))?;
    to_text(found.bytes()).ok()
}

/// Parses the value at a path of keys.
pub(super) fn parse_at<'a, T: Deserialize<'a>>(json: impl Into<Json<'a>>, path: &[&str]) -> Option<T> {
    serde_json::from_str(value_at(json, path)?).ok()
}

fn value_of<'a>(object: Json<'a>, wanted: &str) -> Option<Json<'a>> {
    fold_entries(object, |found, key, value| {
        if key == wanted.as_bytes() {
            *found = Some(Json::from(value));
        }
    })?
}

/// Returns every value that some parser might read at a path of keys, given duplicate and lookalike keys.
pub fn possible_values_at<'a>(json: impl Into<Json<'a>>, path: &[&str]) -> Vec<&'a str> {
    let mut values = vec![json.into()];
    for wanted in path {
        let wanted = wanted.to_ascii_lowercase();
        let collect = |found: &mut Vec<_>, key: &[u8], value| {
            if is_lookalike(key, &wanted) {
                found.push(Json::from(value));
            }
        };
        values = values.into_iter().filter_map(|object| fold_entries(object, collect)).flatten().collect();
    }
    values.into_iter().filter_map(|value| to_text(value.bytes()).ok()).collect()
}

/// Returns the byte range of `value` in the `text` that it borrows from.
pub(super) fn range_of(value: &str, text: &[u8]) -> Range<usize> {
    let start = value.as_ptr().addr() - text.as_ptr().addr();
    start..start + value.len()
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
        rest: Option<Raw<'a>>,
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
