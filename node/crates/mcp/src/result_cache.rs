//! Derives something once for each distinct result. A server repeats its lists for every client, and only the id differs.

use crate::value_at;
use lru::LruCache;
use memchr::{memchr, memrchr};
use ringway_runtime::{Digest, MutexExt};
use std::hash::Hash;
use std::sync::{LazyLock, Mutex};

/// Limit on the text around a result, which is mostly the id.
const ENVELOPE_LEN_MAX: usize = 512;

/// Identifies a response's result, whatever the response's id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ResultKey(Digest);

impl ResultKey {
    /// Hashes the result without parsing it. `message` may be invalid; of two messages with one key, both or neither are.
    ///
    /// Returns `None` unless the first object inside the message is its result, and only a short text surrounds that.
    pub fn of(message: &[u8]) -> Option<Self> {
        let outer_start = memchr(b'{', message)? + 1;
        let start = outer_start + memchr(b'{', &message[outer_start..])?;
        let end = memrchr(b'}', &message[..memrchr(b'}', message)?])? + 1;
        let result = message.get(start..end)?;
        if message.len() - result.len() > ENVELOPE_LEN_MAX {
            return None;
        }

        // The address shows that the result is this object, and not another value with that key.
        let envelope = [&message[..start], b"{}", &message[end..]].concat();
        let found = value_at(&envelope, &["result"])?;
        (found.as_ptr() == envelope[start..].as_ptr()).then(|| Self(Digest::of(result)))
    }
}

/// The `CAPACITY` values that were last derived from results. `K` is a [`ResultKey`], with whatever else a value depends on.
///
/// This only caches a pure function, so no outcome depends on who shares it.
pub struct ResultCache<K, V, const CAPACITY: usize>(LazyLock<Mutex<LruCache<K, V>>>);

impl<K: Hash + Eq, V: Clone, const CAPACITY: usize> ResultCache<K, V, CAPACITY> {
    #[expect(clippy::new_without_default, reason = "a cache is a static, which needs a const function")]
    pub const fn new() -> Self {
        Self(LazyLock::new(|| Mutex::new(LruCache::unbounded())))
    }

    pub fn get(&self, key: &K) -> Option<V> {
        self.0.locked().get(key).cloned()
    }

    pub fn insert(&self, key: K, value: V) {
        let mut values = self.0.locked();
        values.put(key, value);
        if values.len() > CAPACITY {
            values.pop_lru();
        }
    }

    /// Without a key, the value is derived every time.
    pub fn get_or_derive(&self, key: Option<K>, derive: impl FnOnce() -> V) -> V {
        let Some(key) = key else { return derive() };
        self.get(&key).unwrap_or_else(|| {
            let value = derive();
            self.insert(key, value.clone());
            value
        })
    }
}

impl<K, V, const CAPACITY: usize> std::fmt::Debug for ResultCache<K, V, CAPACITY> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ResultCache")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn key(message: &str) -> Option<ResultKey> {
        ResultKey::of(message.as_bytes())
    }

    #[test]
    fn key_ignores_the_id_and_the_order_of_fields() {
        let first = key(r#"{"jsonrpc":"2.0","id":1,"result":{"tools":[{"name":"a"}]}}"#);
        assert!(first.is_some());
        assert_eq!(first, key(" {\"result\": {\"tools\":[{\"name\":\"a\"}]}, \"id\": \"b\"}\n"));
        assert_ne!(first, key(r#"{"jsonrpc":"2.0","id":1,"result":{"tools":[{"name":"b"}]}}"#));
    }

    #[test]
    fn other_messages_have_no_key() {
        for message in [
            r#"{"id":1,"error":{"code":1}}"#,
            r#"{"id":"{}","result":1}"#,
            r#"{"result":{},"result":1}"#,
            r#"{"result":{},"id":"}"}"#,
            r#"[{"id":1,"result":{}}]"#,
            r#"{"id":1,"result":{}"#,
            "}}{{",
            "",
        ] {
            assert_eq!(key(message), None, "{message}");
        }
    }

    #[test]
    fn least_recently_used_value_is_derived_again() {
        let cache = ResultCache::<u8, char, 2>::new();
        let found = [(1, 'a'), (2, 'b'), (1, 'c'), (3, 'd'), (1, 'e'), (2, 'f')]
            .map(|(key, value)| cache.get_or_derive(Some(key), || value));
        assert_eq!(String::from_iter(found), "abadaf");
    }

    fn fragments() -> impl Strategy<Value = String> {
        let tokens =
            ["{", "}", "{}", "[", "]", ",", "\"", "\\", "1", " ", r#""result":"#, r#","id":1"#, r#","x":"#];
        prop::collection::vec(prop::sample::select(tokens.to_vec()), 0..4).prop_map(|tokens| tokens.concat())
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(5_000))]

        #[test]
        fn equal_keys_mean_equal_results(inside in fragments(), head in fragments(), tail in fragments()) {
            let plain = format!(r#"{{"result":{{{inside}}}}}"#);
            let other = format!(r#"{{{head}"result":{{{inside}}}{tail}}}"#);
            if key(&plain).is_some() && key(&plain) == key(&other) {
                prop_assert_eq!(value_at(&plain, &["result"]), value_at(&other, &["result"]));
            }
        }
    }
}
