//! Matches responses to requests without copying or parsing their ids again.

use super::object::unquote;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Identifies a request's id, however a server spells the id in its response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct IdHash(u64);

impl IdHash {
    pub(super) fn of(json: &[u8]) -> Self {
        Self(match (unquote(json), json) {
            (Some(text), _) => xxh3_64_with_seed(&text, 1),
            // JSON-RPC has no such ids, and the scanner does not report their text.
            (None, [] | [b'[' | b'{', ..]) => 0,
            // JavaScript echoes 1.0 as 1, and Gson 1 as 1.0.
            (None, [number @ .., b'.', b'0'] | number) => xxh3_64_with_seed(number, 0),
        })
    }
}
